"""Business calendars, which are named sets of dates that schedules refer to.

This module has their row, commands, table and views. `cluster.policy` interprets the dates.
"""

from array import array
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import TYPE_CHECKING

from msgspec import Struct
from sortedcontainers import SortedDict

from cluster.machine.base.column_validation import check_same_length, is_increasing
from cluster.machine.base.dict_with_sorted_index import YieldingSearch
from cluster.machine.base.feature_levels import BASE_LEVEL
from cluster.machine.base.reducer_registry import reduces
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.schedule_timing_types import Count
from cluster.machine.base.snapshot_record_splitting import DictRecords, SortedKeyPages
from cluster.machine.command_results import DONE, Rejected, Result

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State
    from cluster.machine.time.correct_one_timestamp import ClockCorrection

CALENDARS_MAX = 1_000
CALENDAR_DAYS_MAX = 10_000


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


class PutCalendar(Struct, array_like=True, frozen=True, gc=False, tag=21):
    """Create or replace a calendar. `days` are local dates as days since 1970-01-01, each with a
    label."""

    name: str
    days: list[Count]
    labels: list[str]
    description: str = ""
    source: str = ""
    expected_version: Count = 0

    def __post_init__(self) -> None:
        check_same_length(self.days, self.labels)
        if len(self.days) > CALENDAR_DAYS_MAX or not is_increasing(self.days):
            raise ValueError(
                "the log command is malformed: the calendar has too many days, or its days are "
                "not in ascending order"
            )


class DeleteCalendar(Struct, array_like=True, frozen=True, gc=False, tag=22):
    name: str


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
                    row.name, row.days.tolist(), row.labels, row.description, row.source,
                    row.version, row.changed_ms,
                )
            ]  # fmt: skip

    def load(self, record: list[CalendarEntry]) -> None:
        for c in record:
            days = array("q", c.days)
            self.put(
                CalendarRow(
                    c.name, days, c.labels, c.description, c.source, c.version, c.changed_ms, {}
                )
            )

    def set_back(self, shift: ClockCorrection) -> None:
        for row in self.values():
            row.changed_ms = shift.correct_past(row.changed_ms)

    def check(self) -> None:
        for name, row in self.items():
            assert self.days[name] == set(row.days), f"calendar {name}: wrong days"
        assert self.days.keys() == self.keys(), "the days of a deleted calendar remain"


@reduces(PutCalendar)
def put_calendar(state: State, command: PutCalendar, effects: Effects) -> Result:
    table = state.tables.calendars
    old = table.find(command.name)
    if command.expected_version and (old is None or old.version != command.expected_version):
        return Rejected.STALE_VERSION
    if old is None and len(table) >= CALENDARS_MAX:
        return Rejected.FULL
    version = old.version + 1 if old is not None else state.first_version
    users = old.users if old is not None else {}
    table.put(
        CalendarRow(
            command.name, array("q", command.days), tuple(command.labels), command.description,
            command.source, version, state.now_ms, users,
        )
    )  # fmt: skip
    effects.calendars_changed.append(command.name)
    return DONE


@reduces(DeleteCalendar)
def delete_calendar(state: State, command: DeleteCalendar, effects: Effects) -> Result:
    table = state.tables.calendars
    row = table.find(command.name)
    if row is None:
        return Rejected.UNKNOWN_CALENDAR
    if row.users:
        return Rejected.IN_USE
    table.drop(command.name)
    state.forget_version(row.version)
    effects.calendars_changed.append(command.name)
    return DONE


# -- view ----------------------------------------------------------------------------------------


def calendar(state: State, name: str) -> CalendarRow | None:
    """Return the calendar with this name. The caller must not modify the row."""
    return state.tables.calendars.find(name)


def calendars(state: State, after: str, limit: int) -> YieldingSearch[list[CalendarRow]]:
    """Return a page of calendars whose names sort after `after`. The rows are read-only."""
    table, found = state.tables.calendars, list[CalendarRow]()
    for name in list(islice(table.irange(after, inclusive=(False, True)), limit)):
        if name in table:
            found.append(table[name])
        yield
    return found


CALENDAR_TYPE = ResourceType(
    name="calendar",
    level=BASE_LEVEL,
    counts_as="definitions",
    tables=(Calendars,),
    audited={PutCalendar: "store", DeleteCalendar: "delete"},
    shown=lambda row: {"version": row.version, "days": len(row.days)},
    refusals={
        Rejected.UNKNOWN_CALENDAR: ("unknown_calendar", "no calendar has this name"),
        Rejected.IN_USE: ("in_use", "a schedule uses this calendar: change the schedule first"),
    },
)
