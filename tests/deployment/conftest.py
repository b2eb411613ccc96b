"""The folder of a test that runs containers."""

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest


@pytest.fixture
def folder() -> Iterator[Path]:
    """A short path on disk, because `tmp_path` may be in memory, and sockets have short names."""
    path = Path(tempfile.mkdtemp(prefix="quorate-"))
    yield path
    shutil.rmtree(path, ignore_errors=True)
