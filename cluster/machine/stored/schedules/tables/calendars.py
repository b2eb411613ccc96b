"""Business calendars, which are named sets of dates that schedules refer to.

`cluster.policy` interprets the dates.
"""

from array import array
from collections.abc import Iterable, Iterator

from msgspec import Struct
from sortedcontainers import SortedDict

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.snapshot_record_splitting import DictRecords, SortedKeyPages


class CalendarRow(Struct, gc=False):
    """A stored calendar. `users` holds the ids of the schedules that refer to it."""

    name: str
    days: array[int]
    labels: tuple[str, ...]
    description: str
    source: str
    version: int
    changed_ms: int
    users: dict[str, None]


class CalendarEntry(Struct, array_like=True, gc=False):
    """A calendar in a snapshot. Its `users` are rebuilt from the schedules."""

    name: str
    days: list[int]
    labels: tuple[str, ...]
    description: str
    source: str
    version: int
    changed_ms: int


class Calendars(SortedDict):  # type: ignore[misc]  # which has no types
    """The table of calendars, sorted by name."""

    section = "calendars"
    record = list[CalendarEntry]

    def __init__(self) -> None:
        super().__init__()
        # Read by the policy. It is replaced instead of mutated, because a reader may be using it.
        self.days: dict[str, frozenset[int]] = {}

    def find(self, name: str) -> CalendarRow | None:
        row: CalendarRow | None = self.get(name)
        return row

    def put(self, row: CalendarRow) -> None:
        self[row.name] = row
        self.days = {**self.days, row.name: frozenset(row.days)}

    def drop(self, name: str) -> None:
        del self[name]
        self.days = {
            other_name: days for other_name, days in self.days.items() if other_name != name
        }

    def records_in_parts(self) -> DictRecords:
        return DictRecords(SortedKeyPages(self), self._records_of)

    def records(self) -> Iterator[list[CalendarEntry]]:
        return self._records_of(self)

    def _records_of(self, names: Iterable[str]) -> Iterator[list[CalendarEntry]]:
        """Yield one snapshot record per calendar, because each may have thousands of labelled
        days."""
        for row in map(self.__getitem__, names):
            yield [
                CalendarEntry(
                    name=row.name,
                    days=row.days.tolist(),
                    labels=row.labels,
                    description=row.description,
                    source=row.source,
                    version=row.version,
                    changed_ms=row.changed_ms,
                )
            ]

    def load(self, record: list[CalendarEntry]) -> None:
        for c in record:
            days = array("q", c.days)
            self.put(
                CalendarRow(
                    name=c.name,
                    days=days,
                    labels=c.labels,
                    description=c.description,
                    source=c.source,
                    version=c.version,
                    changed_ms=c.changed_ms,
                    users={},
                )
            )

    def set_back(self, shift: ClockCorrection) -> None:
        for row in self.values():
            row.changed_ms = shift.correct_past(row.changed_ms)

    def check(self) -> None:
        for name, row in self.items():
            assert self.days[name] == set(row.days), f"calendar {name}: wrong days"
        assert self.days.keys() == self.keys(), "the days of a deleted calendar remain"
