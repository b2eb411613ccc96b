"""Stores, deletes and lists business calendars."""

from array import array
from itertools import islice

from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.base.dict_with_sorted_index import YieldingSearch
from cluster.machine.effects import Effects
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.schedules.commands import DeleteCalendar, PutCalendar
from cluster.machine.stored.schedules.tables.calendars import CalendarRow

CALENDARS_MAX = 1_000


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
            name=command.name,
            days=array("q", command.days),
            labels=tuple(command.labels),
            description=command.description,
            source=command.source,
            version=version,
            changed_ms=state.now_ms,
            users=users,
        )
    )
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
