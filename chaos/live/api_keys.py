"""Turns on API keys for the clusters of a scenario or a benchmark."""

import contextlib
import os
import secrets
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest import mock


@contextlib.contextmanager
def requiring_keys() -> Iterator[None]:
    """Turn on API keys, by putting an admin key into the environment of all processes."""
    with tempfile.TemporaryDirectory(prefix="quorate-key-") as folder:
        key = f"qrt_0_{secrets.token_hex(32)}"
        file = Path(folder, "admin.key")
        file.write_text(key)
        with mock.patch.dict(os.environ, QUORATE_KEY=key, QUORATE_ACCESS_KEY_FILE=str(file)):
            yield
