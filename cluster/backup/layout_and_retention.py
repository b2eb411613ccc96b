"""The layout and retention of a backup folder, which has one subfolder per cluster.

    <folder>/<cluster id>/full-<index>-<created ms>.tar
    <folder>/<cluster id>/log-<first index>-<writer id>.kept
    <folder>/<cluster id>/life.json         the owner, see `FolderOwner`

A restored cluster has a new id, so it never writes among the files of the original cluster.
"""

import contextlib
import re
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Protocol

import msgspec

from cluster.history.transfer.gaps import complete_ranges, subtract_ranges

from .atomic_files import TEMPORARY_SUFFIX, make_folder, replace_file
from .errors import BackupError
from .log_archive import archived_log_files, files_after, last_index
from .manifest import Manifest
from .open_compressed_backup import read_manifest

# A file that was not modified for this long may have been abandoned by its writer.
ABANDONED_AFTER_S = 3_600.0
FULL_BACKUP_NAME = re.compile(r"full-(\d{20})-(\d{14})\.tar")


@dataclass(frozen=True, order=True)
class FullBackup:
    """A full backup file, with the index and creation time from its name."""

    index: int
    created_ms: int
    path: Path


class BackupFolder:
    """The folder that holds one cluster's backups."""

    def __init__(self, folder: Path, cluster_id: str) -> None:
        self.folder = folder / cluster_id
        self.history_ranges = HistoryRangeCache(lambda name: (self.folder / name).open("rb"))

    @property
    def location(self) -> str:
        return str(self.folder)

    def mark(self) -> bytes | None:
        """Return the contents of the owner file, or None if there is none. Raises OSError."""
        try:
            return (self.folder / OWNER_FILE).read_bytes()
        except FileNotFoundError:
            return None

    def put_mark(self, data: bytes) -> None:
        """Write the owner file. Raises OSError."""
        make_folder(self.folder)
        replace_file(self.folder / OWNER_FILE, [data])

    def reach(self, *, exact: bool) -> int:
        """Return the highest log index in the folder, or 0 if it is empty. Unless `exact`, this
        uses only file names, which give just the first index of a log file. Raises OSError."""
        fulls = self.full_backups()
        files = archived_log_files(self.folder) if self.folder.is_dir() else []
        newest = files[-1] if files else None
        ends = [fulls[-1].index if fulls else 0, newest.first if newest is not None else 0]
        if exact and newest is not None:
            ends.append(last_index(newest.path))
        return max(ends)

    def prepare(self) -> None:
        """Create the folder and delete partial files left by killed nodes. Raises OSError."""
        make_folder(self.folder)
        for path in self.folder.glob(f"*{TEMPORARY_SUFFIX}"):
            with contextlib.suppress(FileNotFoundError):  # another node has just finished it
                if _is_idle(path):
                    path.unlink()

    def path_for(self, index: int, created_ms: int) -> Path:
        return self.folder / f"full-{index:020d}-{created_ms:014d}.tar"

    def full_backups(self) -> list[FullBackup]:
        """List the full backups, oldest first. Raises OSError."""
        if not self.folder.is_dir():
            return []
        matches = ((FULL_BACKUP_NAME.fullmatch(path.name), path) for path in self.folder.iterdir())
        return sorted(FullBackup(int(m[1]), int(m[2]), path) for m, path in matches if m)

    def prune(self, keep: int) -> list[Path]:
        """Delete all but the newest `keep` full backups, and the log that only older ones need. A
        backup with finished jobs that no newer one has is kept. Returns the deleted paths; raises
        OSError."""
        fulls = self.full_backups()
        if not fulls:
            return []
        retained = self.history_ranges.backups_to_retain([full.path.name for full in fulls], keep)
        to_delete = [full.path for full in fulls[:-keep] if full.path.name not in retained]
        files = archived_log_files(self.folder)
        oldest = fulls[-keep:][0].index
        needed_logs = {
            path for path in files_after(files, oldest) if not _is_abandoned(path, oldest)
        }
        to_delete += [file.path for file in files if file.path not in needed_logs]
        for path in to_delete:
            path.unlink(missing_ok=True)
        return to_delete


def _is_abandoned(path: Path, oldest: int) -> bool:
    """Return whether a log file is idle and ends no later than the oldest retained backup. If its
    writer is still alive, it notices the deletion and starts a new file."""
    return _is_idle(path) and last_index(path) <= oldest


def _is_idle(path: Path) -> bool:
    return time.time() - path.stat().st_mtime > ABANDONED_AFTER_S


# -- history coverage ------------------------------------------------------------------------------
# Tracks which finished jobs each full backup contains, for retention.
#
# A node with an incomplete history also writes backups, so an old backup may hold jobs that newer
# ones lack. Such a backup must not be deleted.

IndexRanges = list[tuple[int, int]]


class HistoryRangeCache:
    """Caches the history ranges of the backups in one location, which never change, by file
    name."""

    def __init__(self, open_file: Callable[[str], BinaryIO]) -> None:
        self._open = open_file
        self._ranges_by_name: dict[str, IndexRanges | None] = {}

    def of(self, name: str) -> IndexRanges | None:
        """Return the (first, last) log index ranges whose finished jobs a backup contains, or None
        if it has no history. Errors from `open_file` propagate."""
        if name not in self._ranges_by_name:
            with self._open(name) as file:
                try:
                    self._ranges_by_name[name] = covered_ranges(read_manifest(file))
                except ValueError:  # A damaged backup is not worth keeping.
                    self._ranges_by_name[name] = []
        return self._ranges_by_name[name]

    def backups_to_retain(self, names: Sequence[str], keep: int) -> set[str]:
        """Return the backups, other than the last `keep`, with finished jobs that no later one
        has."""
        older, newest = names[:-keep], names[-keep:]
        # If the newest backup has no history, the operator no longer wants old history either.
        if not older or self.of(newest[-1]) is None:
            return set()
        covered = [index_range for name in newest for index_range in self.of(name) or ()]
        retained = set()
        for name in reversed(older):
            ranges = self.of(name) or []
            if subtract_ranges(ranges, covered):
                retained.add(name)
                covered += ranges
        return retained


def covered_ranges(manifest: Manifest) -> IndexRanges | None:
    """Return the log index ranges that a backup's history covers, or None if it has no history."""
    if not manifest.has_history:
        return None
    return [*complete_ranges(manifest.index, manifest.history_lacks or ())]


# -- one incarnation per folder --------------------------------------------------------------------
# Ensures that a backup folder is used by only one incarnation of a cluster.
#
# The cluster id comes from the addresses and the secret. A cluster restarted with empty data
# folders therefore has the same id and backup folder as the lost one. It would mix its files with
# those needed for a restore, and its retention would delete them. To prevent that, an owner file
# (the "mark") lists the data folder ids of the cluster that uses the folder. A cluster knows the
# folder ids of all its current and former members, so it can recognize its own mark.

OWNER_FILE = "life.json"


class FolderOwner(msgspec.Struct, frozen=True):
    """The data folder ids of a cluster's current and former members, at membership `epoch`."""

    epoch: int
    folders: tuple[str, ...]

    def is_same_cluster(self, mark: FolderOwner) -> bool:
        """Return whether this is the cluster that wrote `mark`. A cluster remembers only 64 removed
        members, but the mark is updated long before that matters."""
        return set(mark.folders) <= set(self.folders)

    def has_news_for(self, mark: FolderOwner | None) -> bool:
        return mark is None or (mark.epoch < self.epoch and mark.folders != self.folders)


class OwnedFolder(Protocol):
    """A backup folder with an owner file, on disk or in an object store. All methods block."""

    @property
    def location(self) -> str: ...
    def mark(self) -> bytes | None: ...
    def put_mark(self, data: bytes) -> None: ...
    def reach(self, *, exact: bool) -> int: ...


def encode_owner(owner: FolderOwner) -> bytes:
    return msgspec.json.encode(owner) + b"\n"


def decode_owner(data: bytes, location: str) -> FolderOwner:
    """Parse an owner file. Raises BackupError if it is unreadable, as the owner is then unknown."""
    try:
        return msgspec.json.decode(data, type=FolderOwner)
    except msgspec.DecodeError as error:
        raise BackupError(
            f"the backup folder's owner file {OWNER_FILE} in {location} is unreadable: {error}"
        ) from error


def ownership_conflict(
    recorded_owner: FolderOwner | None,
    highest_index: int,
    this_cluster: FolderOwner,
    applied_index: int,
) -> str:
    """Return why a backup folder cannot belong to the cluster `this_cluster`, or "" if it can.

    `recorded_owner` is the folder's owner, if any, and `highest_index` is its highest log index.
    `applied_index` is the cluster's applied index.
    """
    if recorded_owner is not None and not this_cluster.is_same_cluster(recorded_owner):
        return "they were written by nodes with other data folders"
    if highest_index > applied_index:
        return f"they reach log index {highest_index}, but this cluster is only at {applied_index}"
    return ""
