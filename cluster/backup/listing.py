"""Lists the full backups in a folder or object store, and chooses one to restore.

A backup that the cluster wrote is identified by its file name. For a renamed or compressed file,
the manifest at its start is read.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import BinaryIO

from cluster.history.transfer.gaps import subtract_ranges
from cluster.settings import mask_url_credentials

from .atomic_files import TEMPORARY_SUFFIX
from .errors import BackupError
from .layout_and_retention import FULL_BACKUP_NAME, OWNER_FILE, covered_ranges
from .log_archive import COPY_NAME as LOG
from .log_archive import format_utc
from .manifest import MANIFEST, Manifest, decode_manifest
from .object_store import ObjectStoreFolder, describe_error, is_url
from .open_compressed_backup import open_plain, read_manifest

# In a store, only objects with these suffixes are opened.
BACKUP_SUFFIXES = (".tar", ".tgz", ".gz", ".bz2", ".xz", ".zip")


@dataclass(frozen=True)
class ListedBackup:
    """A full backup that was found. `folder` is the path or URL of its location."""

    folder: str
    name: str
    index: int
    created_ms: int
    bytes: int

    @property
    def at(self) -> str:
        return f"{self.folder}/{self.name}"

    def json_entry(self) -> dict[str, int | str]:
        """Return this backup's entry in the JSON output of `list`."""
        return {
            "at": self.at,
            "index": self.index,
            "created_at": format_utc(self.created_ms),
            "created_ms": self.created_ms,
            "bytes": self.bytes,
        }


def list_backups(text: str) -> list[ListedBackup]:
    """List the full backups at a path or URL and in its direct subfolders (one per cluster), oldest
    first within each folder. Raises BackupError."""
    try:
        found = list(_in_store(text) if is_url(text) else _in_folder(Path(text), text))
    except BackupError:
        raise
    except Exception as error:  # Store libraries raise their own exception types.
        raise BackupError(
            f"the backups in {text} cannot be listed: {describe_error(error)}"
        ) from error
    return sorted(
        found, key=lambda backup: (backup.folder, backup.index, backup.created_ms, backup.name)
    )


def _in_folder(root: Path, text: str) -> Iterator[ListedBackup]:
    """Yield the backups under a local path, including ones that were unpacked into a folder."""
    if root.is_file():
        yield from _backup_in(
            str(root.parent), root.name, root.stat().st_size, partial(open_plain, root)
        )
        return
    folders = [(text.rstrip("/") or "/", root)]
    for path in sorted(root.iterdir()):
        if path.is_dir():
            folders.append((f"{folders[0][0]}/{path.name}", path))
    for location, folder in folders:
        for path in sorted(folder.iterdir()):
            if path.is_file():
                size = path.stat().st_size
                yield from _backup_in(location, path.name, size, partial(open_plain, path))


def _in_store(text: str) -> Iterator[ListedBackup]:
    root = text.rstrip("/")
    with closing(ObjectStoreFolder(root)) as store:
        sizes = store.listed()
        for name in [name for name in sizes if name and "." not in name]:  # files have a "."
            yield from _in_subfolder(f"{root}/{name}")
        for name, size in sizes.items():
            if FULL_BACKUP_NAME.fullmatch(name) or name.lower().endswith(BACKUP_SUFFIXES):
                yield from _backup_in(root, name, size, partial(store.open, name))


def _in_subfolder(address: str) -> Iterator[ListedBackup]:
    with closing(ObjectStoreFolder(address)) as store:
        for name, size in store.sizes().items():
            yield from _backup_in(address, name, size, partial(store.open, name))


def _backup_in(
    location: str, name: str, size: int, open_file: Callable[[], BinaryIO]
) -> Iterator[ListedBackup]:
    """Yield the file if it is a backup, judging by its name or else by its manifest."""
    match = FULL_BACKUP_NAME.fullmatch(name)
    if match is not None:
        yield ListedBackup(location, name, int(match[1]), int(match[2]), size)
        return
    if LOG.search(name) or name == OWNER_FILE or name.endswith(TEMPORARY_SUFFIX):
        return
    try:
        with open_file() as file:
            manifest = decode_manifest(file.read()) if name == MANIFEST else read_manifest(file)
    except TimeoutError:
        raise
    except (OSError, ValueError) as error:
        if name.lower().endswith(BACKUP_SUFFIXES):  # The name suggests a backup, so warn.
            text = f"quorate: {location}/{name} is not a backup: {error}"
            print(mask_url_credentials(text), file=sys.stderr)
        return
    if name == MANIFEST:  # An unpacked backup.
        location, _, name = location.rpartition("/")
        size = sum(part.bytes for part in manifest.parts.values())
    yield ListedBackup(location, name, manifest.index, manifest.created_ms, size)


def choose_backup(text: str, index: int = 0, at_ms: int = 0) -> ListedBackup | None:
    """Choose the newest backup at a path or URL that is not after `index` or `at_ms` (0: no
    limit).

    Return None if `text` names a backup instead of a folder. Raises BackupError if none
    qualifies.
    """
    if is_url(text):
        is_folder = "." not in text.rstrip("/").rpartition("/")[2]
    elif not Path(text).exists():
        raise BackupError(f"the backup location {text} does not exist")
    else:
        is_folder = Path(text).is_dir() and not (Path(text) / MANIFEST).is_file()
    if not is_folder:
        return None
    found = list_backups(text)
    folders = sorted({backup.folder for backup in found})
    if len(folders) > 1:
        raise BackupError(
            f"the location {text} has backups in {len(folders)} folders, perhaps of as many "
            f"clusters: give one of them, e.g. {folders[-1]}"
        )
    if not found:
        raise BackupError(f"the location {text} has no full backup (full-....tar) in it")
    eligible = [
        backup
        for backup in found
        if (not index or backup.index <= index) and (not at_ms or backup.created_ms <= at_ms)
    ]
    if not eligible:
        first = found[0]
        raise BackupError(
            f"the oldest backup in {text} is of log index {first.index}, "
            f"{format_utc(first.created_ms)}: an earlier state cannot be restored from it"
        )
    return eligible[-1]


def earlier_backup_with_more_history(
    choice: ListedBackup, manifest: Manifest
) -> ListedBackup | None:
    """Return the newest earlier backup in the same folder that has finished jobs that `choice`
    lacks, or None."""
    covered = covered_ranges(manifest) or []
    for backup in reversed(list_backups(choice.folder)):
        if backup.folder != choice.folder or backup.index >= choice.index:
            continue
        try:
            with _opened(backup) as file:
                if subtract_ranges(covered_ranges(read_manifest(file)) or [], covered):
                    return backup
        except Exception:  # Skip backups that are damaged or unreachable.
            continue
    return None


@contextmanager
def _opened(backup: ListedBackup) -> Iterator[BinaryIO]:
    if is_url(backup.folder):
        with closing(ObjectStoreFolder(backup.folder)) as store, store.open(backup.name) as file:
            yield file
    else:
        with open_plain(Path(backup.at)) as file:
            yield file


def has_log(text: str) -> bool:
    """Return whether a folder or URL contains archived log files."""
    try:
        if is_url(text):
            with closing(ObjectStoreFolder(text)) as store:
                names = list(store.sizes())
        else:
            names = [path.name for path in Path(text).iterdir()]
    except Exception:  # A later read reports the error.
        return False
    return any(map(LOG.search, names))


def folder_of(text: str) -> str:
    """Return the path or URL of the folder that contains a backup."""
    return text.rpartition("/")[0] if is_url(text) else str(Path(text).parent)
