"""Data folders that release 0.7.0 wrote at lower feature levels, with `make.py`."""

from __future__ import annotations

import tarfile
from contextlib import AbstractAsyncContextManager
from pathlib import Path

from quorate.testing import local_node

from .make import LISTEN


def stored_node(name: str, folder: Path) -> AbstractAsyncContextManager[str]:
    """Runs a node on a copy of a stored data folder, and yields its URL."""
    with tarfile.open(Path(__file__).with_name(f"{name}.tar.xz")) as archive:
        archive.extractall(folder, filter="data")
    return local_node(folder, listen=LISTEN)
