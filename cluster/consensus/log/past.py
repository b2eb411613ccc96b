"""What a node needs no more, but people who ask for the past do: old snapshots, and the journal's
old files.

They are moved here instead of removed, which costs no more. The oldest leave when all are too much
or too old, and all of them when the disk has no other space. Nothing that a node does rests on
them, so an error only means that there is less to look into.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import shutil
import threading
import time
from pathlib import Path
from typing import NamedTuple

from cluster.consensus.interface import ConsensusConfig
from cluster.consensus.snapshots.file import NAME as SNAPSHOT
from cluster.consensus.snapshots.file import SnapshotFile

logger = logging.getLogger("quorate.consensus.past")

FOLDER = "past"
SEGMENT = re.compile(r"(\d{16})-(\d{20})\.seg")  # sequence, where the log stood at its beginning
BROKEN = re.compile(r"from-(\d{20})")  # entries before that one are missing
FIRST_INDEX = 1  # of a log that nothing was taken from: there the state is empty
LOOK_EVERY_S = 10.0


class KeptSegment(NamedTuple):
    """A file of the journal, once it was moved."""

    sequence: int
    base_index: int
    path: Path


class Kept(NamedTuple):
    """What belongs together, oldest first: no entry is missing between the files of the log, nor
    behind a snapshot. Both may be empty."""

    segments: list[KeptSegment]
    snapshots: list[SnapshotFile]

    @property
    def starts(self) -> list[SnapshotFile]:
        """Where a search can begin. The empty state at the beginning of a log needs no file."""
        is_whole = bool(self.segments) and self.segments[0].base_index == FIRST_INDEX
        first = [SnapshotFile(Path(), FIRST_INDEX, 0)] if is_whole else []
        return [*first, *self.snapshots]


def kept_in(folder: Path) -> Kept:
    """Raises OSError."""
    paths = sorted(folder.iterdir()) if folder.is_dir() else []
    segments = [
        KeptSegment(int(match[1]), int(match[2]), path)
        for path in paths
        if (match := SEGMENT.fullmatch(path.name))
    ]
    for place in range(len(segments) - 1, 0, -1):
        if segments[place].sequence != segments[place - 1].sequence + 1:
            del segments[:place]
            break
    whole_from = max(
        (int(match[1]) for path in paths if (match := BROKEN.fullmatch(path.name))), default=0
    )
    if segments:
        whole_from = max(whole_from, segments[0].base_index)
    snapshots = [
        SnapshotFile(path, int(match[1]), int(match[2]))
        for path in paths
        if (match := SNAPSHOT.fullmatch(path.name)) and int(match[1]) >= whole_from
    ]
    return Kept(segments, snapshots)


class KeptPast:
    """For any thread. No method raises."""

    def __init__(self, data: Path, bytes_max: int, age_max_s: float) -> None:
        self._folder = data / FOLDER
        self._bytes_max = bytes_max
        self._age_max_s = age_max_s
        self._lock = threading.Lock()
        self._looked_at = time.monotonic()

    def keep_segment(self, path: Path, base_index: int) -> None:
        self._keep(path, f"{path.stem}-{base_index:020d}{path.suffix}")

    def sync(self) -> None:
        """Makes the moves into this folder durable. A sync of the folder that a file has left is
        not enough for that."""
        with contextlib.suppress(OSError):
            descriptor = os.open(self._folder, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)

    def keep_snapshot(self, path: Path) -> None:
        self._keep(path, path.name)

    def _keep(self, path: Path, name: str) -> None:
        """What cannot be kept stays where it is: its owner removes it."""
        with self._lock, contextlib.suppress(OSError):
            self._folder.mkdir(mode=0o700, exist_ok=True)
            path.rename(self._folder / name)

    def break_off(self, index: int) -> None:
        """The log goes on behind `index`, after a gap."""
        self.clear()
        with self._lock, contextlib.suppress(OSError):
            self._folder.mkdir(mode=0o700, exist_ok=True)
            (self._folder / f"from-{index:020d}").touch()

    def clear(self) -> bool:
        """Whether that gave space back."""
        is_freed = False
        with self._lock, contextlib.suppress(OSError):
            for path in self._folder.iterdir() if self._folder.is_dir() else ():
                if not BROKEN.fullmatch(path.name):
                    path.unlink(missing_ok=True)
                    is_freed = True
        return is_freed

    def look(self) -> None:
        """As `tidy`, but often asked: others fill the disk, too."""
        if time.monotonic() - self._looked_at > LOOK_EVERY_S:
            self.tidy()

    def tidy(self) -> None:
        """Removes what is too much, too old, or more than the disk has left."""
        self._looked_at = time.monotonic()
        with self._lock, contextlib.suppress(OSError):
            if self._folder.is_dir():
                self._tidy()

    def _tidy(self) -> None:
        stats = {path: path.stat() for path in self._folder.iterdir()}
        total = sum(each.st_size for each in stats.values())
        limit = min(self._bytes_max, (shutil.disk_usage(self._folder).free + total) // 2)

        def remove(path: Path) -> None:
            nonlocal total
            path.unlink(missing_ok=True)
            total -= stats[path].st_size

        kept = kept_in(self._folder)
        segments, starts = kept.segments, kept.starts
        of_use = {each.path for each in segments} | {each.path for each in starts}
        for path in set(stats) - of_use:
            if not BROKEN.fullmatch(path.name):
                remove(path)
        for snapshot in _superfluous(kept, {path: each.st_size for path, each in stats.items()}):
            remove(snapshot.path)
            starts.remove(snapshot)
        oldest_s = time.time() - self._age_max_s
        while True:
            while segments and (not starts or _is_before(segments, starts[0].index)):
                remove(segments.pop(0).path)
            is_old = len(starts) > 1 and stats[starts[1].path].st_mtime < oldest_s
            if not starts or not (is_old or total > limit):
                return
            first = starts.pop(0)
            if first.path in stats:
                remove(first.path)


def _superfluous(kept: Kept, sizes: dict[Path, int]) -> list[SnapshotFile]:
    """Snapshots that have less log before them than they are long: so at most half of the space is
    theirs. Not the newest one, as the log behind it is still the node's."""
    found, starts = [], kept.starts
    before = starts[0].index if starts else 0
    for snapshot in starts[1:-1]:
        log = [each.path for each in kept.segments if before <= each.base_index < snapshot.index]
        if sum(sizes[path] for path in log) < sizes[snapshot.path]:
            found.append(snapshot)
        else:
            before = snapshot.index
    return found


def _is_before(segments: list[KeptSegment], index: int) -> bool:
    """Whether all of the first file is before that entry."""
    return len(segments) > 1 and segments[1].base_index <= index


def open_past(config: ConsensusConfig) -> KeptPast | None:
    """None if nothing is to be kept; what an earlier life has kept goes then."""
    if config.past_bytes:
        return KeptPast(config.data_dir, config.past_bytes, config.past_age_s)
    if (config.data_dir / FOLDER).is_dir():
        shutil.rmtree(config.data_dir / FOLDER, ignore_errors=True)
    return None
