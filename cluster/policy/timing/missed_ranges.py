"""Compresses occurrences that are not launched into a few records: reason, first, last, count."""

from __future__ import annotations

from cluster.plan import Missed

RECORDS_MAX = 100  # Beyond this number, occurrences merge into the last record of their reason.


class Records:
    """Collects missed occurrences in order, merging consecutive ones that have the same reason."""

    __slots__ = ("_of_reason", "_rows")

    def __init__(self) -> None:
        self._rows: list[tuple[str, int, int, int]] = []
        self._of_reason: dict[str, int] = {}

    def add(self, reason: str, first_ms: int, last_ms: int, count: int = 1) -> None:
        """Add a range of occurrences, which must be later than all that were added before."""
        rows = self._rows
        place = len(rows) - 1
        if place >= 0 and rows[place][0] != reason:
            place = self._of_reason.get(reason, -1) if place + 1 >= RECORDS_MAX else -1
        if place >= 0:
            _, start_ms, _, before = rows[place]
            rows[place] = (reason, start_ms, last_ms, before + count)
        else:
            self._of_reason[reason] = len(rows)
            rows.append((reason, first_ms, last_ms, count))

    def take(self) -> list[tuple[str, int, int, int]]:
        """Remove and return all rows."""
        rows, self._rows = self._rows, []
        self._of_reason = {}
        return rows

    def all(self) -> list[Missed]:
        return [Missed(*row) for row in self._rows]
