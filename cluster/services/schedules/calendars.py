"""Stores calendars: named lists of explicit dates, such as holidays, that schedules refer to.

When a calendar changes, the leader replans every schedule that uses it.
"""

import asyncio
from collections.abc import Iterable
from functools import partial
from itertools import islice
from operator import attrgetter
from typing import Any

import msgspec

from cluster.actors.node_parts import NodeParts
from cluster.actors.proposals.audit_context import audit_old_definition
from cluster.machine.base.command_results import Rejected
from cluster.machine.commands import DeleteCalendar, PutCalendar
from cluster.machine.reducers.schedules import calendars
from cluster.machine.stored.schedules.tables.calendars import CalendarRow
from cluster.services.base.decoding import encode_json
from cluster.services.base.errors import ProblemError, enforce_rules, problem_from_rejection
from cluster.services.base.pagination import NamesQuery, page_by_name
from cluster.services.base.times import time_field
from cluster.services.schedules.date_conversion import (
    EPOCH_ORDINAL,
    LabelsByDay,
    date_of,
    day_number,
    day_text,
    labels_by_day_of,
)
from quorate.wire import calendars as wire
from quorate.wire import decoders
from quorate.wire.base import Page
from quorate.wire.calendars import ImportRequest

CHANGE_TRIES = 5
IMPORTS_KEPT = 50
USERS_SHOWN = 1_000  # a hundred thousand schedules may name the same calendar


def _schedules_using(row: CalendarRow) -> list[str]:
    return sorted(islice(row.users, USERS_SHOWN))


def _calendar_summary(row: CalendarRow) -> wire.CalendarSummary:
    return wire.CalendarSummary(
        name=row.name,
        description=row.description,
        version=row.version,
        day_count=len(row.days),
        first=date_of(row.days[0]) if row.days else None,
        last=date_of(row.days[-1]) if row.days else None,
        used_by=_schedules_using(row),
        changed_at=time_field(row.changed_ms),
    )


def _calendar_view(row: CalendarRow) -> wire.CalendarView:
    return wire.CalendarView(
        name=row.name,
        description=row.description,
        version=row.version,
        days=[
            wire.CalendarDay(date_of(day), label)
            for day, label in zip(row.days, row.labels, strict=True)
        ],
        used_by=_schedules_using(row),
        imports=_imports(row),
        changed_at=time_field(row.changed_ms),
    )


def _imports(row: CalendarRow) -> Any:
    """Decodes the calendar's import records. The public type of this field is `dict`."""
    return decoders.decode(row.source, type=list[wire.ImportRecord]) if row.source else []


def _find_calendar(node: NodeParts, name: str) -> CalendarRow:
    row = calendars.calendar(node.raft.state, name)
    if row is None:
        raise ProblemError("unknown_calendar", f"no calendar is called {name!r:.80}")
    return row


async def list_calendars(node: NodeParts, query: NamesQuery) -> Page[wire.CalendarSummary]:
    find = partial(calendars.calendars, node.raft.state)
    name_of = attrgetter("name")
    return Page(*await page_by_name(node, query, find, name_of, _calendar_summary, name_of))


def get_calendar(node: NodeParts, name: str) -> wire.CalendarView:
    return _calendar_view(_find_calendar(node, name))


async def create_calendar(node: NodeParts, request: wire.CalendarRequest) -> wire.CalendarView:
    labels_by_day = labels_by_day_of(request.days, "/days")
    if calendars.calendar(node.raft.state, request.name) is not None:
        raise ProblemError(
            "conflict", f"the calendar {request.name} exists already", pointer="/name"
        )
    return await _overwrite(node, request, labels_by_day)


async def put_calendar(
    node: NodeParts, name: str, content: wire.CalendarContent
) -> tuple[wire.CalendarView, bool]:
    """Creates a calendar or replaces its days. Also returns whether the calendar is new."""
    request = wire.CalendarRequest(name, content.days, content.description)
    enforce_rules(request)
    is_new = calendars.calendar(node.raft.state, name) is None
    return await _overwrite(node, request, labels_by_day_of(request.days, "/days")), is_new


async def _overwrite(
    node: NodeParts, request: wire.CalendarRequest, labels_by_day: LabelsByDay
) -> wire.CalendarView:
    row = await _store_calendar(node, request.name, labels_by_day, request.description, [], None)
    assert row is not None  # No version was expected, so there is no conflict.
    return _calendar_view(row)


async def _store_calendar(
    node: NodeParts,
    name: str,
    labels_by_day: LabelsByDay,
    description: str,
    imports: list[wire.ImportRecord],
    current: CalendarRow | None,
) -> CalendarRow | None:
    """Stores the calendar and returns it. Returns None if it has changed since the version
    `current`."""
    if len(labels_by_day) > wire.DAYS_MAX:
        raise ProblemError(
            "validation", f"a calendar has at most {wire.DAYS_MAX:,} days", pointer=""
        )
    command = PutCalendar(
        name=name,
        days=sorted(labels_by_day),
        labels=[labels_by_day[day] for day in sorted(labels_by_day)],
        description=description,
        source=msgspec.json.encode(imports[-IMPORTS_KEPT:]).decode() if imports else "",
        expected_version=current.version if current is not None else 0,
    )
    result = await node.proposer.propose(command)
    if result is Rejected.STALE_VERSION:
        return None
    if isinstance(result, Rejected):
        raise problem_from_rejection(result)
    return _find_calendar(node, name)


def _labels_by_day(row: CalendarRow) -> LabelsByDay:
    return dict(zip(row.days, row.labels, strict=True))


async def import_calendar(node: NodeParts, request: wire.ImportRequest) -> wire.CalendarView:
    found = await asyncio.to_thread(holidays_of, request)
    record = wire.ImportRecord(
        sorted(set(request.years)),
        f"holidays {holidays_version()}",
        request.country,
        request.subdivision,
        request.exchange,
    )

    def merged(current: CalendarRow | None) -> tuple[LabelsByDay, str, list[wire.ImportRecord]]:
        if current is None:
            return found, "", [record]
        if request.replace:
            return found, current.description, [record]
        return (
            {**_labels_by_day(current), **found},
            current.description,
            [*_imports(current), record],
        )

    for _ in range(CHANGE_TRIES):
        current = calendars.calendar(node.raft.state, request.name)
        row = await _store_calendar(node, request.name, *merged(current), current)
        if row is not None:
            return _calendar_view(row)
    raise _contention_error(request.name)


async def change_calendar(
    node: NodeParts, name: str, change: wire.CalendarChange
) -> wire.CalendarView:
    added = labels_by_day_of(change.add, "/add")
    removed = {day_number(day, f"/remove/{i}") for i, day in enumerate(change.remove)}
    if conflicting := sorted(added.keys() & removed):
        raise ProblemError(
            "validation",
            f"the day {day_text(conflicting[0])} is both added and removed: list it in only one of "
            "`add` and `remove`",
            pointer="/remove",
        )
    for _ in range(CHANGE_TRIES):
        current = _find_calendar(node, name)
        labels_by_day = {
            d: label for d, label in _labels_by_day(current).items() if d not in removed
        } | added
        description = current.description if change.description is None else change.description
        row = await _store_calendar(
            node, name, labels_by_day, description, _imports(current), current
        )
        if row is not None:
            return _calendar_view(row)
    raise _contention_error(name)


def _contention_error(name: str) -> ProblemError:
    return ProblemError(
        "version_mismatch",
        f"other requests keep changing the calendar {name}; nothing was done, try again",
    )


async def delete_calendar(node: NodeParts, name: str) -> None:
    found = _find_calendar(node, name)
    with audit_old_definition(lambda: encode_json(_calendar_view(found))):
        result = await node.proposer.propose(DeleteCalendar(name))
    if result is Rejected.IN_USE:
        row = _find_calendar(node, name)
        shown = ", ".join(_schedules_using(row)[:5]) + (", ..." if len(row.users) > 5 else "")
        raise ProblemError(
            "in_use",
            f"the calendar cannot be deleted while it is in use: {name} is named by "
            f"{len(row.users)} schedule(s): {shown}",
        )
    if isinstance(result, Rejected):
        raise problem_from_rejection(result)


# Looks up public holidays with the optional package `holidays`.
#
# The lookup happens once, on import, and only the dates are replicated. A node's version of the
# package therefore never decides when a schedule fires. Loading it is slow, so call this module in
# a thread.


def holidays_of(request: ImportRequest) -> LabelsByDay:
    """Returns the holidays as days since 1970 with labels. Raises ProblemError that names the
    field."""
    library = _library()
    years = sorted(set(request.years))
    if request.exchange is not None:
        found = _of_exchange(library, request.exchange, years)
    else:
        assert request.country is not None  # Request validation ensures this.
        found = _of_country(library, request.country, request.subdivision, years)
    labels_by_day = {day.toordinal() - EPOCH_ORDINAL: label for day, label in found.items()}
    if not labels_by_day:
        raise _invalid("/years", "no holidays are known for these years")
    return labels_by_day


def holidays_version() -> str:
    """Returns the version of the holidays package, which is recorded as the source of the dates."""
    return str(_library().__version__)


def _library() -> Any:
    try:
        import holidays
    except ImportError:
        raise ProblemError(
            "import_unavailable",
            "the leader lacks the package holidays: install quorate-scheduler[calendars] on every "
            "node, or create the calendar from dates",
        ) from None
    return holidays


def _of_country(library: Any, country: str, subdivision: str | None, years: list[int]) -> Any:
    supported = library.list_supported_countries()
    if country not in supported:
        raise _invalid(
            "/country",
            _unknown_value_text("country", country, supported, "write an ISO code like DE"),
        )
    subdivisions = supported[country]
    if subdivision is not None and subdivision not in subdivisions:
        example = (
            f"{country} has {', '.join(sorted(subdivisions)[:8])}"
            if subdivisions
            else "it has none"
        )
        raise _invalid(
            "/subdivision", _unknown_value_text("subdivision", subdivision, subdivisions, example)
        )
    return library.country_holidays(country, subdiv=subdivision, years=years)


def _of_exchange(library: Any, exchange: str, years: list[int]) -> Any:
    supported = library.list_supported_financial()
    if exchange not in supported:
        raise _invalid(
            "/exchange",
            _unknown_value_text("exchange", exchange, supported, "write a code like XNYS"),
        )
    return library.financial_holidays(exchange, years=years)


def _unknown_value_text(what: str, value: str, supported: Iterable[str], advice: str) -> str:
    from difflib import get_close_matches

    close = get_close_matches(value.upper(), list(supported), n=1)
    hint = f"did you mean {close[0]}?" if close else advice
    return f"{value!r} is not a known {what}: {hint}"


def _invalid(pointer: str, text: str) -> ProblemError:
    return ProblemError("validation", text, pointer=pointer)
