"""Helpers that write files atomically, durably and with restricted permissions.

A new file survives a power failure only if both the file and its directory were synced.
"""

import contextlib
import errno
import os
import stat
from pathlib import Path
from typing import BinaryIO, Self

from ..system.disk_sync import sync_file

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


def share_with_group(path: Path) -> None:
    """If the group of the parent directory may write there, lets that group read this new file, or
    use this new directory. A public directory such as /tmp shares nothing. Does nothing if the
    process is not in the group, or if the file system has no permissions."""
    parent = path.parent.stat()
    is_public = parent.st_mode & stat.S_ISVTX and parent.st_mode & stat.S_IWOTH
    if is_public or not parent.st_mode & stat.S_IWGRP:
        return
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        # Another member of the group could have replaced the path with a link.
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW)
        stack.callback(os.close, descriptor)
        own = os.fstat(descriptor)
        if own.st_gid != parent.st_gid:
            os.fchown(descriptor, -1, parent.st_gid)
        added = stat.S_IRWXG if stat.S_ISDIR(own.st_mode) else stat.S_IRGRP
        # This drops an inherited setgid bit, which systemd's DynamicUser forbids in a chmod.
        os.fchmod(descriptor, own.st_mode & 0o777 | added)


def make_synced_folder(path: Path, *, shares: bool = False) -> None:
    """Creates a directory and its missing parents, and syncs them. With `shares`, it calls
    `share_with_group` for each new directory."""
    missing = [folder for folder in (path, *path.parents) if not folder.exists()]
    path.mkdir(parents=True, exist_ok=True)
    for folder in reversed(missing):
        if shares:
            share_with_group(folder)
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
