"""Copies backups to and from an object store or any other fsspec URL (`s3://`, `gs://`, `az://`,
`sftp://`, `file://`).

    <address>/<cluster id>/full-<index>-<created ms>.tar
    <address>/<cluster id>/log-<first index>-<last index>-<writer id>.kept
    <address>/<cluster id>/life.json

Backup objects appear atomically and are never modified. On `sftp://` and `file://`, they are
written under a temporary name and then renamed. If an object is truncated anyway, its size differs
from the local file's and it is uploaded again; readers detect it by its checksums.
"""

import contextlib
import importlib.util
import secrets
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO

from cluster.settings import mask_url_credentials
from quorate.system.file_stores.fsspec_transfer import get_file, put_file, rename_over_sftp
from quorate.system.file_stores.timed_file_system import (
    TimedFileSystem,
    close_file_system,
    file_system_class,
    open_file_system,
)

from .atomic_files import TEMPORARY_SUFFIX, final_name, make_folder, replace_file, temporary_name
from .errors import BackupError
from .layout_and_retention import FULL_BACKUP_NAME, OWNER_FILE, HistoryRangeCache
from .log_archive import COPY_NAME, last_index
from .log_archive import NAME as LOG
from .tar_format import CHUNK_BYTES
from .writable_check import require_folder

NO_LOG = float("inf")
INSTALL_HINT = "pip install 'quorate-scheduler[stores]'"
WRITER = secrets.token_hex(4)  # One per process, so that a retry overwrites its own partial upload.


def is_url(text: str) -> bool:
    """Return whether the text is a URL instead of a local path."""
    return "://" in text


def describe_error(error: Exception) -> str:
    """Describe a store library's error. This avoids `repr`, which may include request headers with
    credentials."""
    if isinstance(error, BackupError):
        return str(error)
    return f"{type(error).__name__}: {mask_url_credentials(str(error))}"


def require_supported_url(address: str) -> None:
    """Raise BackupError if no installed package supports the URL. This does not connect."""
    if importlib.util.find_spec("fsspec") is None:
        raise BackupError(f"the backup store {address} needs fsspec: {INSTALL_HINT}")
    schemes = [link.partition("://")[0] for link in address.split("::") if is_url(link)]
    try:
        for scheme in schemes:
            file_system_class(scheme)
    except (ImportError, ValueError) as error:  # The error names the missing package.
        raise BackupError(
            f"the backup store {address} cannot be used, because its URL scheme is unknown or "
            f"needs a package that is not installed: {error}"
        ) from error


class ObjectStoreFolder:
    """One folder in an fsspec store. All methods block, and the store library's errors
    propagate. Whoever creates it must close it."""

    def __init__(self, address: str) -> None:
        """Open the store, which for some schemes connects at once. Raises BackupError if the URL is
        invalid or its package is missing."""
        require_supported_url(address)
        from fsspec.implementations.local import LocalFileSystem

        try:
            self._filesystem, self._root = open_file_system(address)
        except ValueError as error:
            raise BackupError(f"the backup store {address} cannot be opened: {error}") from error
        self._is_folder = isinstance(self._filesystem, LocalFileSystem)
        self._is_sftp = "sftp" in self._filesystem.protocol
        # Bucket-based stores have no folders, and creating one would create the bucket.
        self._has_folders = self._root.startswith("/")
        self.address = address

    def close(self) -> None:
        close_file_system(self._filesystem)

    def late_seconds(self) -> float:
        """Return for how long a running call has been past its deadline, or 0. Does not block."""
        files = self._filesystem
        return files.late_seconds() if isinstance(files, TimedFileSystem) else 0.0

    def sizes(self) -> dict[str, int]:
        """Return the size of each object by name, or {} if the folder does not exist."""
        try:
            return self.listed()
        except FileNotFoundError:
            return {}

    def listed(self) -> dict[str, int]:
        """Return the size of each object by name. Raises FileNotFoundError for a missing folder."""
        self._filesystem.invalidate_cache()
        found: list[dict[str, Any]] = self._filesystem.ls(self._root, detail=True)
        return {one["name"].rsplit("/", 1)[-1]: one["size"] or 0 for one in found}

    @property
    def location(self) -> str:
        return mask_url_credentials(self.address)

    def mark(self) -> bytes | None:
        """Return the contents of the owner file, or None if there is none."""
        self._filesystem.invalidate_cache()
        try:
            found: bytes = self._filesystem.cat_file(f"{self._root}/{OWNER_FILE}")
        except FileNotFoundError:
            return None
        except PermissionError:  # So S3 reports a missing object to a key for one prefix.
            if OWNER_FILE in self.sizes():
                raise
            return None
        return found

    def put_mark(self, data: bytes) -> None:
        """Write the owner file. Raises BackupError if the bucket does not exist."""
        with self._writing_to():
            if self._is_folder:
                replace_file(Path(f"{self._root}/{OWNER_FILE}"), [data])
            else:
                self._filesystem.pipe_file(f"{self._root}/{OWNER_FILE}", data)

    @contextlib.contextmanager
    def _writing_to(self) -> Iterator[None]:
        """Wrap a write, creating the folder if needed. A bucket is never created, because a
        misspelled name would silently receive the backups."""
        if self._is_folder:
            make_folder(Path(self._root))
        elif self._has_folders:
            self._filesystem.makedirs(self._root, exist_ok=True)
        try:
            yield
        except FileNotFoundError as error:
            if self._has_folders or error.filename is not None:  # The missing file is local.
                raise
            raise self._no_bucket() from error

    def require_bucket(self) -> None:
        """Raise BackupError if the bucket does not exist, or if a local folder is not writable."""
        if self._is_folder:
            require_folder(Path(self._root))
        if self._has_folders:
            return
        try:
            self._find_bucket()
        except FileNotFoundError as error:
            raise self._no_bucket() from error

    def _find_bucket(self) -> None:
        try:
            self._filesystem.info(self._bucket)
        except FileNotFoundError, PermissionError:  # The key may be limited to one prefix.
            prefix = self._root.partition("/")[2].rstrip("/")
            if not (prefix and hasattr(self._filesystem, "call_s3")):
                raise
            self._filesystem.call_s3(
                "list_objects_v2", Bucket=self._bucket, Prefix=f"{prefix}/", MaxKeys=1
            )

    @property
    def _bucket(self) -> str:
        return str(self._root).partition("/")[0]

    def _no_bucket(self) -> BackupError:
        return BackupError(
            f"{self.address}: there is no bucket {self._bucket!r}, or none that these credentials "
            "may see: correct the address, or make the bucket"
        )

    def reach(self, *, exact: bool) -> int:
        """Return the highest log index in the store, or 0. Object names always give the exact
        index."""
        names = self.sizes()
        fulls = [_full_index(name) for name in names if FULL_BACKUP_NAME.fullmatch(name)]
        logs = [int(_last_log_index(name)) for name in names if _last_log_index(name) != NO_LOG]
        return max(fulls + logs, default=0)

    def put(self, path: Path, name: str) -> None:
        """Upload a file as `name`. Raises BackupError if the bucket does not exist."""
        with self._writing_to():
            self._put(path, f"{self._root}/{name}")

    def _put(self, path: Path, target: str) -> None:
        if self._is_folder:
            with path.open("rb") as file:
                replace_file(Path(target), iter(partial(file.read, CHUNK_BYTES), b""))
        elif self._is_sftp:
            put_file(self._filesystem, path, temporary_name(target, WRITER))
            rename_over_sftp(self._filesystem, temporary_name(target, WRITER), target)
        else:
            put_file(self._filesystem, path, target)

    def open(self, name: str) -> BinaryIO:
        """Open an object for reading, without downloading all of it."""
        file: BinaryIO = self._filesystem.open(f"{self._root}/{name}", "rb")
        return file

    def get(self, name: str, folder: Path) -> Path:
        get_file(self._filesystem, f"{self._root}/{name}", folder / name)
        return folder / name

    def remove(self, names: Iterable[str]) -> None:
        for name in names:
            with contextlib.suppress(FileNotFoundError):  # A former leader has deleted it.
                self._filesystem.rm_file(f"{self._root}/{name}")


class BackupUploader:
    """Uploads a backup folder's files to a store, and applies retention to both."""

    def __init__(self, store: ObjectStoreFolder) -> None:
        self.store = store
        self.history_ranges = HistoryRangeCache(self._open)
        self._names: dict[tuple[Path, int], str] = {}  # Object names of log files, by (path, size).
        self.sent_total = 0
        self.is_listed = False  # Whether `newest` has been read from the store.
        self.newest = (0, 0)  # Index and time (ms) of the newest full backup in the store.

    def _open(self, name: str) -> BinaryIO:
        return self.store.open(name)  # `self.store` may have been replaced since `__init__`.

    def send(self, folder: Path) -> None:
        """Upload the files that the store lacks. A log file that is still open is uploaded as it
        is, and again after it has grown."""
        remote_sizes = self.store.sizes()
        self._note_newest(remote_sizes)
        for path, name, size in self._files(folder):
            if remote_sizes.get(name) != size and self._put(path, name):
                self.sent_total += 1
                remote_sizes[name] = size
        self._note_newest(remote_sizes)

    def _put(self, path: Path, name: str) -> bool:
        """Upload a file. Return False if another node that shares the folder has just deleted
        it."""
        try:
            self.store.put(path, name)
        except FileNotFoundError:
            if path.exists():
                raise
            return False
        return True

    def _note_newest(self, names: Iterable[str]) -> None:
        matches = filter(None, map(FULL_BACKUP_NAME.fullmatch, names))
        self.is_listed = True
        self.newest = max(((int(match[1]), int(match[2])) for match in matches), default=(0, 0))

    def prune(self, folder: Path, keep: int, *, leads: bool) -> None:
        """Delete all but the newest `keep` full backups, and the log that only older ones need,
        from the folder and (on the leader) from the store. The store keeps a backup with finished
        jobs that no newer one has."""
        names = self.store.sizes()
        fulls = sorted(name for name in names if FULL_BACKUP_NAME.fullmatch(name))
        if len(fulls) < keep:
            return
        oldest, retained = fulls[-keep], self.history_ranges.backups_to_retain(fulls, keep)
        if leads:
            old = [name for name in names if _is_old(final_name(name), oldest)]
            self.store.remove([name for name in old if name not in retained])
        for path, name, _ in self._files(folder):
            if _is_old(name, oldest):
                path.unlink(missing_ok=True)
        self._names = {key: name for key, name in self._names.items() if key[0].exists()}

    def _files(self, folder: Path) -> list[tuple[Path, str, int]]:
        """Return (path, object name, size) for each file that belongs in the store."""
        if not folder.is_dir():
            return []
        found = []
        for path in sorted(folder.iterdir()):
            if path.suffix == TEMPORARY_SUFFIX:
                continue  # It is still being written.
            with contextlib.suppress(FileNotFoundError):  # Another node has deleted it.
                size = path.stat().st_size
                if name := self._name(path, size):
                    found.append((path, name, size))
        return found

    def _name(self, path: Path, size: int) -> str:
        if FULL_BACKUP_NAME.fullmatch(path.name):
            return path.name
        match = LOG.fullmatch(path.name)
        if match is None:
            return ""
        key = (path, size)
        if key not in self._names:
            last = last_index(path)
            self._names[key] = f"log-{match[1]}-{last:020d}-{match[2]}.kept" if last else ""
        return self._names[key]


def _is_old(name: str, oldest: str) -> bool:
    """Return whether an object is a backup before `oldest`, or log that ends no later than it."""
    if FULL_BACKUP_NAME.fullmatch(name):
        return name < oldest
    return _last_log_index(name) <= _full_index(oldest)


def _full_index(name: str) -> int:
    match = FULL_BACKUP_NAME.fullmatch(name)
    assert match is not None
    return int(match[1])


def _last_log_index(name: str) -> float:
    """Return the last index in a log object's name, or infinity for any other name."""
    parts = name.split("-")
    return int(parts[2]) if LOG.fullmatch(name) and len(parts) == 4 else NO_LOG


def local_copy(text: str, folder: Path) -> Path:
    """Return a local path for a backup, downloading it to `folder` if needed. Raises
    BackupError."""
    if not is_url(text):
        return Path(text)
    root, _, name = text.rpartition("/")
    try:
        with contextlib.closing(ObjectStoreFolder(root)) as store:
            return store.get(name, folder)
    except BackupError:
        raise
    except Exception as error:  # Store libraries raise their own exception types.
        raise BackupError(f"the backup {text} cannot be read: {describe_error(error)}") from error


def fetch_archived_log(text: str, folder: Path, after: int) -> Path:
    """Return a local folder with the archived log after index `after`, downloading it if needed.
    Raises BackupError, also if there is no log.
    """
    try:
        if not is_url(text):
            _require_log(text, [path.name for path in Path(text).iterdir()])
            return Path(text)
        with contextlib.closing(ObjectStoreFolder(text)) as store:
            names = list(store.sizes())
            _require_log(text, names)
            logs = [name for name in names if COPY_NAME.search(name)]
            newest = max(
                logs, key=lambda name: (_last_log_index(name) != NO_LOG, _last_log_index(name))
            )
            for name in logs:
                # The newest file shows where the log ends.
                if _last_log_index(name) > after or name == newest:
                    store.get(name, folder)
    except BackupError:
        raise
    except Exception as error:
        raise BackupError(
            f"the log archive {text} cannot be read: {describe_error(error)}"
        ) from error
    return folder


def _require_log(text: str, names: list[str]) -> None:
    """Raise BackupError if there is no log file, which would look like no changes since the
    backup."""
    if not any(map(COPY_NAME.search, names)):
        raise BackupError(
            f"the location {text} has no archived log (log-....kept): give the folder that the "
            "backups are in, <backup_folder>/<cluster id>"
        )
