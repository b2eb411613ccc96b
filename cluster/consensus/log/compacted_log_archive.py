"""An archive of old snapshots and journal segments, for log replay (`bisect` and similar tools).

Compaction moves files here instead of deleting them. The oldest files are removed when the archive
is too large or too old, and all of them when the disk is full. The node never depends on the
archive, so errors are ignored and only shorten the replayable history.
"""

import contextlib
import logging
import math
import os
import re
import shutil
import threading
import time
from pathlib import Path
from typing import NamedTuple

from cluster.consensus.log.file_system_interface import OS_FILES
from cluster.consensus.public_types import ConsensusConfig, DiskAccount
from cluster.consensus.snapshots.file import SNAPSHOT_PATTERN as SNAPSHOT
from cluster.consensus.snapshots.file import SnapshotFile
from quorate.system.disk_sync import sync_file

logger = logging.getLogger("quorate.consensus.past")

ARCHIVE_FOLDER = "past"
SEGMENT = re.compile(r"(\d{16})-(\d{20})\.seg")  # Sequence number and base index.
GAP_MARKER = re.compile(r"from-(\d{20})")  # A marker file: entries before this index are missing.
FIRST_INDEX = 1  # The base index of a log that was never compacted; the state there is empty.
CHECK_INTERVAL_S = 10.0


class ArchivedSegment(NamedTuple):
    """A journal segment in the archive."""

    sequence: int
    base_index: int
    path: Path


class ArchiveContents(NamedTuple):
    """The usable contents of the archive, oldest first. No entries are missing between the segments
    or after any of the snapshots. Both lists may be empty."""

    segments: list[ArchivedSegment]
    snapshots: list[SnapshotFile]

    @property
    def starts(self) -> list[SnapshotFile]:
        """The snapshots from which a replay can start, including the empty state if the log is
        complete."""
        is_complete = bool(self.segments) and self.segments[0].base_index == FIRST_INDEX
        first = [SnapshotFile(Path(), FIRST_INDEX, 0)] if is_complete else []
        return [*first, *self.snapshots]


def list_archive(folder: Path) -> ArchiveContents:
    """List the contiguous segments and usable snapshots in an archive folder. Raises OSError."""
    paths = sorted(folder.iterdir()) if folder.is_dir() else []
    segments = [
        ArchivedSegment(int(match[1]), int(match[2]), path)
        for path in paths
        if (match := SEGMENT.fullmatch(path.name))
    ]
    for position in range(len(segments) - 1, 0, -1):
        if segments[position].sequence != segments[position - 1].sequence + 1:
            del segments[:position]
            break
    complete_from = max(
        (int(match[1]) for path in paths if (match := GAP_MARKER.fullmatch(path.name))), default=0
    )
    if segments:
        complete_from = max(complete_from, segments[0].base_index)
    snapshots = [
        SnapshotFile(path, int(match[1]), int(match[2]))
        for path in paths
        if (match := SNAPSHOT.fullmatch(path.name)) and int(match[1]) >= complete_from
    ]
    return ArchiveContents(segments, snapshots)


class LogArchive:
    """Maintains the archive folder. It is thread-safe, and no method raises."""

    _lock = threading.Lock()  # Shared, because `shrink_archive` uses an instance of its own.

    def __init__(
        self, data: Path, bytes_max: int, age_max_s: float, account: DiskAccount | None = None
    ) -> None:
        self._account = account
        self._folder = data / ARCHIVE_FOLDER
        self._bytes_max = bytes_max
        self._age_max_s = age_max_s
        self._checked_at = time.monotonic()

    def archive_segment(self, path: Path, base_index: int) -> None:
        self._move_in(path, f"{path.stem}-{base_index:020d}{path.suffix}")

    def sync(self) -> None:
        """Makes the moves into this folder durable. A sync of the folder that a file has left is
        not enough for that."""
        with contextlib.suppress(OSError):
            descriptor = os.open(self._folder, os.O_RDONLY)
            try:
                sync_file(descriptor)
            finally:
                os.close(descriptor)

    def archive_snapshot(self, path: Path) -> None:
        self._move_in(path, path.name)

    def _move_in(self, path: Path, name: str) -> None:
        """Move a file into the archive. On failure it stays in place, and the caller deletes it."""
        with self._lock, contextlib.suppress(OSError):
            self._folder.mkdir(mode=0o700, exist_ok=True)
            path.rename(self._folder / name)

    def record_gap(self, index: int) -> None:
        """Clear the archive and record that the log resumes after a gap, at `index`."""
        self.clear()
        with self._lock, contextlib.suppress(OSError):
            self._folder.mkdir(mode=0o700, exist_ok=True)
            (self._folder / f"from-{index:020d}").touch()

    def clear(self) -> bool:
        """Delete all archived files, and return whether there were any."""
        is_freed = False
        with self._lock, contextlib.suppress(OSError):
            for path in self._folder.iterdir() if self._folder.is_dir() else ():
                if not GAP_MARKER.fullmatch(path.name):
                    path.unlink(missing_ok=True)
                    is_freed = True
        return is_freed

    def prune_if_due(self) -> None:
        """Call `prune` at most every CHECK_INTERVAL_S, because other programs can fill the disk
        too."""
        if time.monotonic() - self._checked_at > CHECK_INTERVAL_S:
            self.prune()

    def prune(self) -> None:
        """Remove files that exceed the size limit, the age limit or the budget in the account."""
        self._checked_at = time.monotonic()
        with self._lock, contextlib.suppress(OSError):
            if self._folder.is_dir():
                self._prune()

    def _prune(self) -> None:
        stats = {path: path.stat() for path in self._folder.iterdir()}
        total = sum(each.st_size for each in stats.values())
        limit = self._bytes_max
        if self._account is not None:
            limit = min(limit, self._account.kept_log_bytes)

        def remove(path: Path) -> None:
            nonlocal total
            path.unlink(missing_ok=True)
            total -= stats[path].st_size

        contents = list_archive(self._folder)
        segments, starts = contents.segments, contents.starts
        usable_paths = {each.path for each in segments} | {each.path for each in starts}
        for path in set(stats) - usable_paths:
            if not GAP_MARKER.fullmatch(path.name):
                remove(path)
        for snapshot in _superfluous_snapshots(
            contents, {path: each.st_size for path, each in stats.items()}
        ):
            remove(snapshot.path)
            starts.remove(snapshot)
        cutoff_s = time.time() - self._age_max_s
        while True:
            while segments and (not starts or _is_before(segments, starts[0].index)):
                remove(segments.pop(0).path)
            is_old = len(starts) > 1 and stats[starts[1].path].st_mtime < cutoff_s
            if not starts or not (is_old or total > limit):
                return
            first = starts.pop(0)
            if first.path in stats:
                remove(first.path)


def _superfluous_snapshots(contents: ArchiveContents, sizes: dict[Path, int]) -> list[SnapshotFile]:
    """Return the snapshots that are larger than the log since the previous one. Removing them
    limits snapshots to half of the space. The newest is kept, as its log is still in the
    journal."""
    found, starts = [], contents.starts
    previous_index = starts[0].index if starts else 0
    for snapshot in starts[1:-1]:
        segment_paths = [
            each.path
            for each in contents.segments
            if previous_index <= each.base_index < snapshot.index
        ]
        if sum(sizes[path] for path in segment_paths) < sizes[snapshot.path]:
            found.append(snapshot)
        else:
            previous_index = snapshot.index
    return found


def _is_before(segments: list[ArchivedSegment], index: int) -> bool:
    """Return whether the first segment lies entirely before `index`."""
    return len(segments) > 1 and segments[1].base_index <= index


def shrink_archive(data: Path, bytes_max: int) -> None:
    """Remove the oldest files of a data folder's archive until it fits into `bytes_max`."""
    LogArchive(data, bytes_max, math.inf).prune()


def remove_archived(data: Path, first_snapshot: int, first_segment: int) -> None:
    """Durably remove the archived snapshots before an index, and the segments before a sequence
    number. Unlike pruning, this raises OSError."""
    folder = data / ARCHIVE_FOLDER
    if not folder.is_dir():
        return
    with LogArchive._lock:  # The journal's thread takes it too, so it is not held while deleting.
        paths = sorted(folder.iterdir())
    for path in paths:
        for pattern, first in ((SEGMENT, first_segment), (SNAPSHOT, first_snapshot)):
            if (match := pattern.fullmatch(path.name)) and int(match[1]) < first:
                path.unlink(missing_ok=True)
    OS_FILES.sync_folder(folder)


def open_archive(config: ConsensusConfig) -> LogArchive | None:
    """Return the archive. If archiving is off, delete any existing archive and return None."""
    if config.past_bytes:
        return LogArchive(
            config.data_dir, config.past_bytes, config.past_age_s, config.disk_account
        )
    if (config.data_dir / ARCHIVE_FOLDER).is_dir():
        shutil.rmtree(config.data_dir / ARCHIVE_FOLDER, ignore_errors=True)
    return None
