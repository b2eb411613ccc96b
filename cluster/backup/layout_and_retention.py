"""The layout and retention of a backup folder, which has one subfolder per cluster.

    <folder>/<cluster id>/full-<index>-<created ms>.tar
    <folder>/<cluster id>/log-<first index>-<writer id>.kept
    <folder>/<cluster id>/life.json         the owner, see `one_incarnation_per_folder.py`

A restored cluster has a new id, so it never writes among the files of the original cluster.
"""

from __future__ import annotations

import contextlib
import re
import time
from dataclasses import dataclass
from pathlib import Path

from .atomic_files import PART, make_folder, replace_file
from .history_coverage import HistoryRangeCache
from .log_archive import kept_files, last_index, needed
from .one_incarnation_per_folder import MARK

# A file that was not modified for this long may have been abandoned by its writer.
LEFT_S = 3_600.0
FULL = re.compile(r"full-(\d{20})-(\d{14})\.tar")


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
        self.holdings = HistoryRangeCache(lambda name: (self.folder / name).open("rb"))

    @property
    def where(self) -> str:
        return str(self.folder)

    def mark(self) -> bytes | None:
        """Return the contents of the owner file, or None if there is none. Raises OSError."""
        try:
            return (self.folder / MARK).read_bytes()
        except FileNotFoundError:
            return None

    def put_mark(self, data: bytes) -> None:
        """Write the owner file. Raises OSError."""
        make_folder(self.folder)
        replace_file(self.folder / MARK, [data])

    def reach(self, *, exact: bool) -> int:
        """Return the highest log index in the folder, or 0 if it is empty. Unless `exact`, this
        uses only file names, which give just the first index of a log file. Raises OSError."""
        fulls = self.fulls()
        files = kept_files(self.folder) if self.folder.is_dir() else []
        newest = files[-1] if files else None
        ends = [fulls[-1].index if fulls else 0, newest.first if newest is not None else 0]
        if exact and newest is not None:
            ends.append(last_index(newest.path))
        return max(ends)

    def prepare(self) -> None:
        """Create the folder and delete partial files left by killed nodes. Raises OSError."""
        make_folder(self.folder)
        for path in self.folder.glob(f"*{PART}"):
            with contextlib.suppress(FileNotFoundError):  # another node has just finished it
                if _is_idle(path):
                    path.unlink()

    def path_for(self, index: int, created_ms: int) -> Path:
        return self.folder / f"full-{index:020d}-{created_ms:014d}.tar"

    def fulls(self) -> list[FullBackup]:
        """List the full backups, oldest first. Raises OSError."""
        if not self.folder.is_dir():
            return []
        matches = ((FULL.fullmatch(path.name), path) for path in self.folder.iterdir())
        return sorted(FullBackup(int(m[1]), int(m[2]), path) for m, path in matches if m)

    def prune(self, keep: int) -> list[Path]:
        """Delete all but the newest `keep` full backups, and the log that only older ones need. A
        backup with finished jobs that no newer one has is kept. Returns the deleted paths; raises
        OSError."""
        fulls = self.fulls()
        if not fulls:
            return []
        spared = self.holdings.spared([full.path.name for full in fulls], keep)
        gone = [full.path for full in fulls[:-keep] if full.path.name not in spared]
        files = kept_files(self.folder)
        oldest = fulls[-keep:][0].index
        wanted = {path for path in needed(files, oldest) if not _is_abandoned(path, oldest)}
        gone += [file.path for file in files if file.path not in wanted]
        for path in gone:
            path.unlink(missing_ok=True)
        return gone


def _is_abandoned(path: Path, oldest: int) -> bool:
    """Return whether a log file is idle and ends no later than the oldest retained backup. If its
    writer is still alive, it notices the deletion and starts a new file."""
    return _is_idle(path) and last_index(path) <= oldest


def _is_idle(path: Path) -> bool:
    return time.time() - path.stat().st_mtime > LEFT_S
