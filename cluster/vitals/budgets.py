"""Divides a node's memory and volume among the things that it keeps.

The journal, the snapshots and the scratch files hold unfinished work, so they come first, together
with the room that they need to grow. The history may use the rest of the volume, except for a
share that stays free for other programs. The kept log may use what the history leaves.
"""

import contextlib
import os
import shutil
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

MIB = 1 << 20
UNLIMITED = sys.maxsize

COLD_MEMORY_DIVISOR = 32
COLD_MEMORY_BYTES_MAX = 64 * MIB
# Two snapshots are kept, a third is being written, and a backup can hold a fourth open.
SNAPSHOTS_AT_PEAK = 4
INTERIM_PREFIX = "interim"
# The journal reaches back to the older snapshot, and a leader waits 1.5 intervals for the next one.
JOURNAL_INTERVALS_AT_PEAK = 3
SPARE_JOURNAL_BYTES = 32 * MIB  # The journal is allocated and deleted in whole segments.
MARGIN_DIVISOR = 20  # This part of the volume absorbs the writes between two measurements.
MARGIN_BYTES_MAX = 1024 * MIB
SWING_DECAY_BYTES = MIB // 4  # per measurement
REFUSED_SNAPSHOT_MEASUREMENTS = 600  # long enough to prune the history and receive the snapshot
# The state needs three snapshots and the journal between them. An interval is half a snapshot.
STATE_COPIES = SNAPSHOTS_AT_PEAK - 1 + JOURNAL_INTERVALS_AT_PEAK / 2
SPILLED_LOG_COPIES = 0.75  # One interval of the leader's log can be in scratch files too.
COPY_DIVISOR = 32  # A fork that reads the state may copy this part of the memory limit.
# A fork's buffers, and the pages of the interpreter that a busy node changes meanwhile. The
# interpreter is no smaller on a small node.
FORK_BYTES_MIN, FORK_BYTES_MAX, FORK_DIVISOR = 24 * MIB, 32 * MIB, 10


@dataclass(frozen=True)
class DiskUse:
    """One measurement of the volume, in bytes. `volume` is 0 if it could not be measured."""

    volume: int = 0
    free: int = 0
    journal: int = 0
    snapshots: int = 0
    scratch: int = 0
    history: int = 0
    kept_log: int = 0
    reserve: int = 0  # The free space that the journal, the next snapshot and a backup need.
    swing: int = 0  # How much more the unfinished work has needed recently.

    @property
    def available(self) -> int:
        """The part of the volume that other programs' files leave to this node."""
        own = self.journal + self.snapshots + self.scratch + self.history + self.kept_log
        return self.free + own

    @property
    def need(self) -> int:
        """The bytes that unfinished work takes or reserves."""
        return self.journal + self.snapshots + self.scratch + self.reserve

    @property
    def spare(self) -> int:
        """The bytes that unfinished work does not need. Negative if the reserve does not fit."""
        return self.free + self.history + self.kept_log - self.reserve - self.swing


class Budgets:
    """The byte budgets of one node. Any thread may read them, and its properties do no I/O.

    The disk budgets follow the last call of `measure`, and are `UNLIMITED` before the first.
    """

    def __init__(
        self,
        memory_limit: int = 0,
        folder: Path | None = None,
        snapshot_journal_bytes: int = 0,
        *,
        history_yields: bool = True,
        history_bytes_max: int = UNLIMITED,
        free_share: float = 0.0,
    ) -> None:
        self.memory_limit = memory_limit
        self.is_memory_short = False  # Work that can wait should not take memory now.
        self.disk = DiskUse()
        self.history_yields = history_yields
        self.is_history_full = False  # Jobs that are kept forever alone fill its budget.
        self.history_bytes_max = history_bytes_max
        self.next_snapshot_bytes = 0  # An estimate, which the node's account keeps up to date.
        self.scratch_bytes: Callable[[], int] = int
        self._folder = folder
        self._snapshot_journal_bytes = snapshot_journal_bytes
        self._free_share = free_share
        self._refused_snapshot_bytes = 0  # It counts for the next measurements.
        self._refused_snapshot_measurements = 0

    @property
    def cold_memory_bytes(self) -> int:
        """The memory that values may keep although they could be in scratch files."""
        return min(self.memory_limit // COLD_MEMORY_DIVISOR or UNLIMITED, COLD_MEMORY_BYTES_MAX)

    @property
    def can_history_shrink(self) -> bool:
        return self.history_yields and not self.is_history_full

    @property
    def history_bytes(self) -> int:
        """The size that the history's files may have together."""
        spare = max(self.disk.spare - self._left_free_bytes, 0) if self.disk.volume else UNLIMITED
        return min(spare, self.history_bytes_max)

    @property
    def _left_free_bytes(self) -> int:
        """What finished jobs leave free beyond the margin. On a volume that other programs have
        nearly filled, they still get half of the rest."""
        disk = self.disk
        share = min(round(disk.volume * self._free_share), disk.available // 2)
        return max(share - _margin(disk.volume), 0)

    @property
    def kept_log_bytes(self) -> int:
        """The size that the kept log may have. It reaches 0 before the history has to shrink."""
        disk = self.disk
        left = disk.spare - self._left_free_bytes - disk.history
        return max(left, 0) if disk.volume else UNLIMITED

    @property
    def work_bytes(self) -> int:
        """The disk space for everything that is never dropped: see `disk_demand`. The rest is for
        the journal of an empty state, the margin, and the newest part of the history."""
        disk = self.disk
        journal = JOURNAL_INTERVALS_AT_PEAK * self._snapshot_journal_bytes + SPARE_JOURNAL_BYTES
        rest = journal + _margin(disk.available)
        if not self.history_yields:
            rest += self._left_free_bytes
        return max(disk.available - rest, disk.available // 2) if disk.volume else UNLIMITED

    @staticmethod
    def disk_demand(snapshot: float, scratch: float) -> int:
        """Return the peak disk space of rows with these sizes in a snapshot and in scratch files.

        Admission uses this instead of the files' sizes. Files shrink only with later snapshots,
        which a node that refuses all work would never take.
        """
        return round(snapshot * (STATE_COPIES + SPILLED_LOG_COPIES) + scratch)

    @property
    def copy_bytes(self) -> int:
        """The memory that a fork may copy while it reads a large table."""
        return self.memory_limit // COPY_DIVISOR

    @property
    def _fork_bytes(self) -> int:
        return min(max(self.memory_limit // FORK_DIVISOR, FORK_BYTES_MIN), FORK_BYTES_MAX)

    def snapshot_memory_bytes(self, state_bytes: int) -> int:
        """Return the memory to keep free for the forks of a snapshot or backup. The node copies
        pages too, when it changes rows in the meantime."""
        copied = 2 * self.copy_bytes
        return self._fork_bytes + min(copied, state_bytes) if self.memory_limit else 0

    @property
    def fork_brake_bytes(self) -> int:
        """With less free memory, a node stops changing its state during a snapshot. The rest is for
        the fork's readers, and for the pages that requests and heartbeats still change."""
        return 2 * (self._fork_bytes + self.copy_bytes)

    @property
    def fork_refusal_bytes(self) -> int:
        """With less free memory during a snapshot, a leader hands over or refuses large backlogs.
        The distance to the brake is for the writes that remain."""
        return self.fork_brake_bytes + 2 * self.copy_bytes

    def free_bytes(self) -> int:
        """Return the free space of this moment. The journal and the snapshots may use all of it,
        and the history may use it to prune itself. This blocks, and raises OSError."""
        if self._folder is None:
            return UNLIMITED
        _, _, free = shutil.disk_usage(self._folder)
        return free

    def make_room_for_snapshot(self, size: int) -> None:
        """Reserve space for a snapshot that is larger than expected, such as one from the leader.
        The history yields only if that lets the snapshot fit."""
        if size <= self.disk.free + self.disk.history + self.disk.kept_log:
            self._refused_snapshot_bytes = size
            self._refused_snapshot_measurements = REFUSED_SNAPSHOT_MEASUREMENTS

    def measure(self) -> DiskUse:
        """Measure the data folder and its volume. This blocks, so call it in a thread."""
        if self._folder is not None:
            with contextlib.suppress(OSError):  # The journal reports a disk that fails.
                self.disk = self._measure(self._folder)
        return self.disk

    def _measure(self, folder: Path) -> DiskUse:
        _, used, free = shutil.disk_usage(folder)
        journal = sum(_sizes(folder / "journal"))
        snapshots = _sizes(folder / "snapshots", without=INTERIM_PREFIX)
        # Interim snapshots borrow from the reserve, and are deleted when their space is needed.
        borrowed = sum(_sizes(folder / "snapshots", INTERIM_PREFIX))
        used -= borrowed
        free += borrowed
        scratch = self.scratch_bytes()
        snapshot = max([self.next_snapshot_bytes, *snapshots])
        if self._refused_snapshot_measurements:
            self._refused_snapshot_measurements -= 1
            snapshot = max(snapshot, self._refused_snapshot_bytes)
        interval = max(self._snapshot_journal_bytes, snapshot // 2)
        reserve = (
            max(SNAPSHOTS_AT_PEAK * snapshot - sum(snapshots), snapshot)
            + max(JOURNAL_INTERVALS_AT_PEAK * interval - journal, interval)
            + interval  # The same entries in scratch files.
            + SPARE_JOURNAL_BYTES
            + _margin(used + free)
        )
        history, kept_log = sum(_sizes(folder, "history")), sum(_sizes(folder / "past"))
        # The need rises and falls with each snapshot. A history that followed it would move
        # hundreds of MiB within its file each time.
        need = journal + sum(snapshots) + scratch + reserve
        peak = self.disk.need + self.disk.swing - SWING_DECAY_BYTES
        swing = min(max(peak - need, 0), JOURNAL_INTERVALS_AT_PEAK * self._snapshot_journal_bytes)
        return DiskUse(
            volume=used + free,
            free=free,
            journal=journal,
            snapshots=sum(snapshots),
            scratch=scratch,
            history=history,
            kept_log=kept_log,
            reserve=reserve,
            swing=swing,
        )


def _margin(volume: int) -> int:
    return min(volume // MARGIN_DIVISOR, MARGIN_BYTES_MAX)


def volume_bytes(folder: Path) -> int:
    """Return the size of the volume that holds `folder`, or 0 if the folder does not exist."""
    try:
        return shutil.disk_usage(folder).total
    except OSError:
        return 0


def _sizes(folder: Path, prefix: str = "", *, without: str = "") -> list[int]:
    """Return the allocated bytes of each file in and below `folder`, for names with `prefix`."""
    sizes: list[int] = []
    with contextlib.suppress(FileNotFoundError), os.scandir(folder) as entries:
        for entry in entries:
            if not entry.name.startswith(prefix) or (without and entry.name.startswith(without)):
                continue
            if entry.is_dir(follow_symlinks=False):
                sizes += _sizes(Path(entry.path))
            else:
                with contextlib.suppress(FileNotFoundError):
                    sizes.append(entry.stat().st_blocks * 512)
    return sizes
