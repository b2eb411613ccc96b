"""Files that appear whole or not at all, that only their owner can read, and that stay.

A power failure keeps of a new file what was synced, and its name only if its folder was.
"""

from __future__ import annotations

import contextlib
import errno
import os
from pathlib import Path
from typing import BinaryIO, Self

NO_SYNC = frozenset({errno.EINVAL, errno.ENOTSUP, errno.EACCES, errno.EPERM})


class NewFile:
    """Write to `file`, then `publish`: without that nothing is left at the end of the block."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.part = path.with_name(path.name + ".part")

    def __enter__(self) -> Self:
        self.part.unlink(missing_ok=True)  # whoever may read that one could read this one
        descriptor = os.open(self.part, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        self.file: BinaryIO = os.fdopen(descriptor, "wb")
        return self

    def publish(self) -> None:
        """Durable when it returns. Raises OSError."""
        self.file.flush()
        os.fsync(self.file.fileno())
        self.part.replace(self.path)
        sync_folder(self.path.parent)

    def __exit__(self, *reason: object) -> None:
        try:
            self.file.close()
        finally:
            self.part.unlink(missing_ok=True)


def create(path: Path, content: bytes, mode: int) -> None:
    """Durable when it returns. OSError if it exists, or cannot be written."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    with os.fdopen(descriptor, "wb") as file:
        file.write(content)
        file.flush()
        os.fsync(descriptor)
    sync_folder(path.parent)


def make_folder(path: Path) -> None:
    """With those above it; durable when it returns."""
    missing = [folder for folder in (path, *path.parents) if not folder.exists()]
    path.mkdir(parents=True, exist_ok=True)
    for folder in reversed(missing):
        sync_folder(folder.parent)


def sync_folder(folder: Path) -> None:
    """Makes the names in it durable, where the file system can and this user may: a folder that may
    be written but not read, or a mount that knows no such thing, takes files all the same."""
    descriptor = -1
    try:
        descriptor = os.open(folder, os.O_RDONLY)
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in NO_SYNC:
            raise
    finally:
        if descriptor >= 0:
            with contextlib.suppress(OSError):
                os.close(descriptor)
