"""Gaps: ranges of log entries whose finished jobs are missing from this node's history.

A node that installs a snapshot never applies the entries before it. That range is recorded in
the same transaction as the later progress, and shrinks in the transactions that write its rows.
Rows are transferred in the order of (log entry, job id), so any peer can resume where another
stopped.
"""

import sqlite3
from collections.abc import Iterable, Iterator
from typing import NamedTuple

SCHEMA = """
CREATE TABLE IF NOT EXISTS gap (
  first_index INTEGER PRIMARY KEY,
  after_id INTEGER NOT NULL,
  last_index INTEGER NOT NULL,
  until_ms INTEGER NOT NULL
);
"""


class LogCursor(NamedTuple):
    """A cursor for transferring history: the position just after job `after_id` among the jobs that
    log entry `entry` finished. 0 is the start of the entry."""

    entry: int
    after_id: int = 0


class HistoryGap(NamedTuple):
    """A range of finished jobs that this node's history is missing: those after job `after_id` of
    log entry `first_index`, through entry `last_index`. All finished at or before `until_ms`."""

    first_index: int
    after_id: int
    last_index: int
    until_ms: int

    @property
    def start(self) -> LogCursor:
        return LogCursor(self.first_index, self.after_id)

    @property
    def entries(self) -> tuple[int, int]:
        """The first and the last log entry with missing rows."""
        return self.first_index, self.last_index


def subtract(gap: HistoryGap, start: LogCursor, end: LogCursor) -> list[HistoryGap]:
    """Returns what remains of a gap once the rows after `start` through `end` are present."""
    remaining = []
    if start > gap.start:
        remaining.append(HistoryGap(gap.first_index, gap.after_id, start.entry - 1, gap.until_ms))
    if end.entry <= gap.last_index:
        remaining.append(HistoryGap(*max(end, gap.start), gap.last_index, gap.until_ms))
    return remaining


def overlaps(gap: HistoryGap, ranges: Iterable[tuple[int, int]]) -> Iterator[tuple[LogCursor, int]]:
    """Yields (start, last index) for each overlap of a gap with the (first, last) ranges."""
    for first, last in ranges:
        start = gap.start if first <= gap.first_index else LogCursor(first)
        end = min(last, gap.last_index)
        if start.entry <= end:
            yield start, end


def complete_ranges(
    complete_to: int, missing: Iterable[tuple[int, int]]
) -> Iterator[tuple[int, int]]:
    """Yields the (first, last) ranges of entries up to `complete_to` that are not in `missing`."""
    first = 1
    for begin, end in sorted(missing):
        if first < begin:
            yield first, begin - 1
        first = max(first, end + 1)
    if first <= complete_to:
        yield first, complete_to


def subtract_ranges(
    ranges: Iterable[tuple[int, int]], others: Iterable[tuple[int, int]]
) -> list[tuple[int, int]]:
    """Subtracts the ranges `others` from `ranges`. All ranges are inclusive (first, last)."""
    remaining = sorted(ranges)
    for begin, end in others:
        parts = [
            ((first, min(last, begin - 1)), (max(first, end + 1), last))
            for first, last in remaining
        ]
        remaining = [part for pair in parts for part in pair if part[0] <= part[1]]
    return remaining


def read(db: sqlite3.Connection) -> list[HistoryGap]:
    """Returns all gaps, in the order of the log."""
    rows = db.execute(
        "SELECT first_index, after_id, last_index, until_ms FROM gap ORDER BY first_index"
    )
    return [HistoryGap(*row) for row in rows]


def replace(db: sqlite3.Connection, old: HistoryGap, new: Iterable[HistoryGap]) -> bool:
    """Replaces a gap in the open transaction. Returns False and changes nothing if `old` is
    absent."""
    deleted = db.execute(
        "DELETE FROM gap WHERE first_index = ? AND after_id = ? AND last_index = ?", old[:3]
    )
    if not deleted.rowcount:
        return False
    add(db, new)
    return True


def add(db: sqlite3.Connection, new: Iterable[HistoryGap]) -> None:
    """Adds gaps in the open transaction, merging those that overlap."""
    all_gaps = merge_gaps([*read(db), *new])
    db.execute("DELETE FROM gap")
    db.executemany("INSERT INTO gap VALUES (?, ?, ?, ?)", all_gaps)


def merge_gaps(gaps: Iterable[HistoryGap]) -> list[HistoryGap]:
    """Returns the gaps in log order, with overlapping gaps merged."""
    result: list[HistoryGap] = []
    for gap in sorted(gaps):
        if not result or gap.first_index > result[-1].last_index:
            result.append(gap)
            continue
        result[-1] = result[-1]._replace(
            last_index=max(result[-1].last_index, gap.last_index),
            until_ms=max(result[-1].until_ms, gap.until_ms),
        )
    return result


def total_entries(gaps: Iterable[HistoryGap]) -> int:
    """Returns how many log entries lie in the gaps."""
    return sum(gap.last_index - gap.first_index + 1 for gap in gaps)
