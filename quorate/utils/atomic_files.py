"""Helpers that write files atomically, durably and with restricted permissions.

A new file survives a power failure only if both the file and its directory were synced.
"""

from __future__ import annotations

import contextlib
import errno
import os
from pathlib import Path
from typing import BinaryIO, Self

from ..wire.disk_sync import sync_file

NO_SYNC = frozenset({errno.EINVAL, errno.ENOTSUP, errno.EACCES, errno.EPERM})


class AtomicFile:
    """Writes a file atomically. Write to `file`, then call `publish`. Leaving the block without
    `publish` discards the data."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.part = path.with_name(path.name + ".part")

    def __enter__(self) -> Self:
        self.part.unlink(missing_ok=True)  # A leftover file may have wider permissions.
        descriptor = os.open(self.part, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        self.file: BinaryIO = os.fdopen(descriptor, "wb")
        return self

    def publish(self) -> None:
        """Syncs the file and renames it into place. Raises OSError."""
        self.file.flush()
        sync_file(self.file.fileno())
        self.part.replace(self.path)
        sync_folder(self.path.parent)

    def __exit__(self, *reason: object) -> None:
        try:
            self.file.close()
        finally:
            self.part.unlink(missing_ok=True)


def create_synced_file(path: Path, content: bytes, mode: int) -> None:
    """Creates and syncs a new file. Raises OSError if it exists or cannot be written."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    with os.fdopen(descriptor, "wb") as file:
        file.write(content)
        file.flush()
        sync_file(descriptor)
    sync_folder(path.parent)


def make_synced_folder(path: Path) -> None:
    """Creates a directory and its missing parents, and syncs them."""
    missing = [folder for folder in (path, *path.parents) if not folder.exists()]
    path.mkdir(parents=True, exist_ok=True)
    for folder in reversed(missing):
        sync_folder(folder.parent)


def sync_folder(folder: Path) -> None:
    """Syncs a directory's entries. Does nothing if the directory is write-only or the file system
    cannot sync directories."""
    descriptor = -1
    try:
        descriptor = os.open(folder, os.O_RDONLY)
        sync_file(descriptor)
    except OSError as error:
        if error.errno not in NO_SYNC:
            raise
    finally:
        if descriptor >= 0:
            with contextlib.suppress(OSError):
                os.close(descriptor)
