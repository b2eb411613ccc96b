"""The event loop's in-memory view of the history's gaps, which is slightly ahead of the file.

`complete_to` is the last log entry that was applied or skipped, and skipped entries are gaps. Both
are written in the same transaction as the rows, so after a crash the file never claims more than it
holds.
"""

from cluster.history.sqlite_store import WriteProgress
from cluster.history.transfer.gaps import HistoryGap, merge_gaps


class GapTracker:
    """Tracks the gaps: ranges of log entries whose finished jobs this node is missing. The writer
    thread moves new gaps from `unwritten` to `writing`, and back if the write fails."""

    def __init__(self, progress: WriteProgress) -> None:
        self.gaps = list(progress.gaps)
        self.unwritten: list[HistoryGap] = []
        self.writing: list[HistoryGap] = []
        self.complete_to = progress.complete_to

    def note_received(self, entry: int) -> None:
        """Records that the rows of all entries up to `entry` are written or buffered."""
        self.complete_to = max(self.complete_to, entry)

    def skip_to(self, entry: int, until_ms: int) -> bool:
        """Records a gap for the unapplied entries up to `entry`. Returns False if there are
        none."""
        if entry <= self.complete_to:
            return False
        gap = HistoryGap(self.complete_to + 1, 0, entry, until_ms)
        self.complete_to = entry
        self.unwritten.append(gap)
        self.gaps = merge_gaps([*self.gaps, gap])
        return True

    def pending(self) -> list[HistoryGap]:
        """Returns the gaps that may not have been recorded in the history file yet."""
        return [*self.writing, *self.unwritten]

    def update_from_file(self, stored: list[HistoryGap], pending_before: list[HistoryGap]) -> None:
        """Updates the gaps from the file's `stored` gaps. `pending_before` is the result of
        `pending` from before the file was read."""
        self.gaps = merge_gaps([*stored, *pending_before, *self.pending()])
