"""The file system interface of consensus, with the real implementation. Simulations replace it.

All calls are synchronous and fail only with OSError. As in POSIX, contents and names become durable
separately: `sync` covers a file's contents, and `sync_folder` covers directory entries.
"""

import contextlib
import enum
import errno
import fcntl
import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

from cluster.consensus.public_types import DiskAccount
from cluster.utils.under_gevent import call_blocking
from quorate.system.disk_sync import sync_file, sync_file_data
from quorate.system.fork_safety import fork_lock
from quorate.system.parent_only_descriptors import PARENT_ONLY_LOCKS

IOV_PARTS_MAX = 512  # below IOV_MAX (1,024) everywhere
FULL_ERRORS = frozenset({errno.ENOSPC, errno.EDQUOT})
NO_PREALLOCATION = frozenset({errno.EOPNOTSUPP, errno.EINVAL, errno.ENODEV, errno.ENOSYS})


class OpenMode(enum.Enum):
    """The modes in which a file can be opened. Every mode allows syncing and closing."""

    READ = os.O_RDONLY
    UPDATE = os.O_RDWR  # an existing file
    CREATE = os.O_RDWR | os.O_CREAT | os.O_EXCL  # a new file
    REPLACE = os.O_RDWR | os.O_CREAT | os.O_TRUNC  # a new or emptied file
    LOCK = os.O_RDWR | os.O_CREAT  # a file whose content does not matter


class FileSystem(Protocol):
    """The file system operations that consensus uses."""

    def list_names(self, folder: Path) -> list[str]:
        """Return the sorted names in a folder, or [] if it does not exist."""

    def exists(self, path: Path) -> bool: ...
    def make_folder(self, path: Path) -> None:
        """Create one folder, without parents, unless it exists."""

    def rename(self, old: Path, new: Path) -> None:
        """Rename atomically, replacing `new`. The rename is durable after `sync_folder`."""

    def remove(self, path: Path) -> None:
        """Remove a file if it exists."""

    def sync_folder(self, folder: Path) -> None:
        """Makes created, renamed and removed names durable."""

    def read(self, path: Path) -> bytes: ...
    def open(self, path: Path, mode: OpenMode) -> int: ...
    def close(self, descriptor: int) -> None: ...
    def file_bytes(self, descriptor: int) -> int: ...
    def read_at(self, descriptor: int, count: int, offset: int) -> bytes:
        """Read `count` bytes at `offset`. The result is shorter only at the end of the file."""

    def write_at(self, descriptor: int, parts: Sequence[bytes], offset: int) -> None:
        """Write all parts at `offset`. After an OSError, any prefix may have been written."""

    def allocate(self, descriptor: int, size: int) -> bool:
        """Preallocate zero-filled space. Return False if the file system does not support that."""

    def truncate(self, descriptor: int, size: int) -> None: ...
    def sync(self, descriptor: int) -> None:
        """Makes content and size durable."""

    def sync_data(self, descriptor: int) -> None:
        """Sync like `sync`, but skip metadata such as timestamps (fdatasync)."""

    def lock(self, path: Path) -> int:
        """Lock a file, creating it if needed. Raises BlockingIOError if it is already locked."""

    def unlock(self, descriptor: int) -> None:
        """Release the lock and close the descriptor, even if a forked child has a copy of it."""

    def free_bytes(self, folder: Path) -> int: ...


class OsFileSystem:
    """Implements `FileSystem` with the operating system's files."""

    def list_names(self, folder: Path) -> list[str]:
        try:
            return sorted(os.listdir(folder))  # noqa: PTH208 (names, not paths)
        except FileNotFoundError, NotADirectoryError:
            return []

    def exists(self, path: Path) -> bool:
        return path.exists()

    def make_folder(self, path: Path) -> None:
        path.mkdir(mode=0o700, exist_ok=True)

    def rename(self, old: Path, new: Path) -> None:
        old.rename(new)

    def remove(self, path: Path) -> None:
        path.unlink(missing_ok=True)

    def sync_folder(self, folder: Path) -> None:
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            sync_file(descriptor)
        finally:
            os.close(descriptor)

    def read(self, path: Path) -> bytes:
        return path.read_bytes()

    def open(self, path: Path, mode: OpenMode) -> int:
        return os.open(path, mode.value | os.O_CLOEXEC, 0o600)

    def close(self, descriptor: int) -> None:
        os.close(descriptor)

    def file_bytes(self, descriptor: int) -> int:
        return os.fstat(descriptor).st_size

    def read_at(self, descriptor: int, count: int, offset: int) -> bytes:
        data = os.pread(descriptor, count, offset)
        while len(data) < count:
            more = os.pread(descriptor, count - len(data), offset + len(data))
            if not more:
                break
            data += more
        return data

    def write_at(self, descriptor: int, parts: Sequence[bytes], offset: int) -> None:
        for start in range(0, len(parts), IOV_PARTS_MAX):
            group = parts[start : start + IOV_PARTS_MAX]
            group_bytes = sum(map(len, group))
            written = os.pwritev(descriptor, group, offset)
            if written < group_bytes:
                self._write_rest(descriptor, b"".join(group), offset, written)
            offset += group_bytes

    def _write_rest(self, descriptor: int, data: bytes, offset: int, written: int) -> None:
        """Continue after a short write, so that its cause is raised as an error."""
        while written < len(data):
            written += os.pwrite(descriptor, data[written:], offset + written)

    def allocate(self, descriptor: int, size: int) -> bool:
        if not hasattr(os, "posix_fallocate"):
            return False
        try:
            os.posix_fallocate(descriptor, 0, size)
        except OSError as error:
            if error.errno in NO_PREALLOCATION:
                return False
            raise
        return True

    def truncate(self, descriptor: int, size: int) -> None:
        os.ftruncate(descriptor, size)

    def sync(self, descriptor: int) -> None:
        sync_file(descriptor)

    def sync_data(self, descriptor: int) -> None:
        call_blocking(sync_file_data, descriptor)

    def lock(self, path: Path) -> int:
        with fork_lock():
            descriptor = self.open(path, OpenMode.LOCK)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError:
                os.close(descriptor)
                raise
            PARENT_ONLY_LOCKS.add(descriptor)
        return descriptor

    def unlock(self, descriptor: int) -> None:
        # A child that was forked a moment ago has not closed its copies yet.
        fcntl.flock(descriptor, fcntl.LOCK_UN)
        PARENT_ONLY_LOCKS.discard(descriptor)
        os.close(descriptor)

    def free_bytes(self, folder: Path) -> int:
        return shutil.disk_usage(folder).free


OS_FILES = OsFileSystem()


def free_bytes(account: DiskAccount | None, files: FileSystem, folder: Path) -> int:
    """Return the free space by a node's account. A tool or a test has none, and asks the files."""
    return files.free_bytes(folder) if account is None else account.free_bytes()


def is_disk_full(error: OSError) -> bool:
    """Return whether the error is a full disk or quota, the only recoverable write errors."""
    return error.errno in FULL_ERRORS


def make_folders(storage: FileSystem, path: Path) -> None:
    """Makes a folder and those above it."""
    missing = []
    while not storage.exists(path):
        missing.append(path)
        path = path.parent
    for folder in reversed(missing):
        storage.make_folder(folder)


def sync_path(storage: FileSystem, path: Path) -> None:
    """Sync a folder and all its ancestors that may be opened.

    All are synced because an earlier process may have died right after creating one of them.
    """
    for folder in (path, *path.absolute().parents):
        with contextlib.suppress(PermissionError):
            storage.sync_folder(folder)


def write_atomically(storage: FileSystem, path: Path, content: bytes) -> None:
    """Replaces a small file so that a crash leaves the old or the new content, whole."""
    temporary = path.with_suffix(".tmp")
    descriptor = storage.open(temporary, OpenMode.REPLACE)
    try:
        storage.write_at(descriptor, [content], 0)
        storage.sync(descriptor)
    finally:
        storage.close(descriptor)
    storage.rename(temporary, path)
    storage.sync_folder(path.parent)


class BufferedWriter:
    """Gathers small writes into large ones; `close` without `finish` leaves an unfinished file."""

    BUFFER_BYTES = 1 << 20
    SYNC_BYTES = 4 << 20  # One sync of a whole large file would hold up the journal's syncs.

    def __init__(self, storage: FileSystem, path: Path) -> None:
        self._storage = storage
        self._descriptor = storage.open(path, OpenMode.REPLACE)
        self._synced_offset = 0
        self._parts: list[bytes] = []
        self._buffered_bytes = 0
        self._offset = 0

    def write(self, data: bytes) -> None:
        self._parts.append(data)
        self._buffered_bytes += len(data)
        if self._buffered_bytes >= self.BUFFER_BYTES:
            self._flush()
        if self._offset - self._synced_offset >= self.SYNC_BYTES:
            self._storage.sync(self._descriptor)
            self._synced_offset = self._offset

    def finish(self) -> None:
        """Makes everything written durable."""
        self._flush()
        self._storage.sync(self._descriptor)

    def close(self) -> None:
        if self._descriptor >= 0:
            with contextlib.suppress(OSError):
                self._storage.close(self._descriptor)
            self._descriptor = -1

    def _flush(self) -> None:
        parts, self._parts, size = self._parts, [], self._buffered_bytes
        self._buffered_bytes = 0
        self._storage.write_at(self._descriptor, parts, self._offset)
        self._offset += size


class BufferedReader:
    """Reads a file sequentially through a large buffer."""

    BUFFER_BYTES = 1 << 20

    def __init__(self, storage: FileSystem, path: Path) -> None:
        self._storage = storage
        self._descriptor = storage.open(path, OpenMode.READ)
        self._buffer = b""
        self._position = 0
        self._offset = 0

    def read(self, count: int) -> bytes:
        """Read `count` bytes. The result is shorter only at the end of the file."""
        buffered = self._buffer[self._position : self._position + count]
        self._position += len(buffered)
        missing = count - len(buffered)
        if not missing:
            return buffered
        data = self._storage.read_at(
            self._descriptor, max(missing, self.BUFFER_BYTES), self._offset
        )
        self._offset += len(data)
        self._buffer, self._position = data, min(missing, len(data))
        return buffered + data[:missing]

    def close(self) -> None:
        self._storage.close(self._descriptor)
