"""/v1/calendars: named lists of explicit dates, such as holidays, that schedules refer to.

When a calendar changes, the leader replans every schedule that uses it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial
from itertools import islice
from operator import attrgetter
from typing import Any

import msgspec
from aiohttp import web

from cluster.actors.proposals.audit_context import replacing
from cluster.actors.services_for_api import Services
from cluster.api.access.role_permissions import OPERATE, READ
from cluster.api.endpoint_framework import Call, ExtraResponse, Query, ReadQuery, Routes, respond
from cluster.api.errors import ProblemError, refusal, require_rules
from cluster.api.http.request_body_decoding import encode_json
from cluster.api.job_rendering import time_field
from cluster.api.pagination import NamesQuery, page_by_name
from cluster.api.schedules.date_conversion import (
    EPOCH_ORDINAL,
    Named,
    date_of,
    named_days,
    number_of,
    text_of,
)
from cluster.machine import calendars
from cluster.machine.calendars import CalendarRow
from cluster.machine.command_results import Rejected
from cluster.machine.commands import DeleteCalendar, PutCalendar
from quorate.wire import calendars as wire
from quorate.wire.base import Page
from quorate.wire.calendars import ImportRequest

routes = Routes("calendars")

CHANGE_TRIES = 5
IMPORTS_KEPT = 50
USERS_SHOWN = 1_000  # a hundred thousand schedules may name the same calendar


def _users(row: CalendarRow) -> list[str]:
    return sorted(islice(row.users, USERS_SHOWN))


def _summary(row: CalendarRow) -> wire.CalendarSummary:
    return wire.CalendarSummary(
        name=row.name,
        description=row.description,
        version=row.version,
        day_count=len(row.days),
        first=date_of(row.days[0]) if row.days else None,
        last=date_of(row.days[-1]) if row.days else None,
        used_by=_users(row),
        changed_at=time_field(row.changed_ms),
    )


def _answer(row: CalendarRow) -> wire.CalendarView:
    return wire.CalendarView(
        name=row.name,
        description=row.description,
        version=row.version,
        days=[
            wire.CalendarDay(date_of(day), label)
            for day, label in zip(row.days, row.labels, strict=True)
        ],
        used_by=_users(row),
        imports=_imports(row),
        changed_at=time_field(row.changed_ms),
    )


def _imports(row: CalendarRow) -> Any:
    """Decodes the calendar's import records. The public type of this field is `dict`."""
    return msgspec.json.decode(row.source, type=list[wire.ImportRecord]) if row.source else []


def _find(services: Services, name: str) -> CalendarRow:
    row = calendars.calendar(services.raft.state, name)
    if row is None:
        raise ProblemError("unknown_calendar", f"no calendar is called {name!r:.80}")
    return row


def _created(row: CalendarRow) -> web.Response:
    return respond(_answer(row), 201, {"Location": f"/v1/calendars/{row.name}"})


async def _put(
    services: Services,
    name: str,
    named: Named,
    description: str,
    imports: list[wire.ImportRecord],
    seen: CalendarRow | None,
) -> CalendarRow | None:
    """Stores the calendar and returns it. Returns None if it has changed since the version
    `seen`."""
    if len(named) > wire.DAYS_MAX:
        raise ProblemError(
            "validation", f"a calendar has at most {wire.DAYS_MAX:,} days", pointer=""
        )
    command = PutCalendar(
        name=name,
        days=sorted(named),
        labels=[named[day] for day in sorted(named)],
        description=description,
        source=msgspec.json.encode(imports[-IMPORTS_KEPT:]).decode() if imports else "",
        expected_version=seen.version if seen is not None else 0,
    )
    result = await services.proposer.propose(command)
    if result is Rejected.STALE_VERSION:
        return None
    if isinstance(result, Rejected):
        raise refusal(result)
    return _find(services, name)


def _named(row: CalendarRow) -> Named:
    return dict(zip(row.days, row.labels, strict=True))


@routes.add("GET", "/v1/calendars", "List the calendars", need=READ)
async def list_calendars(call: Call[None, NamesQuery]) -> Page[wire.CalendarSummary]:
    find = partial(calendars.calendars, call.services.raft.state)
    found = await page_by_name(call.services, call.query, find, attrgetter("name"), _summary)
    return Page(*found)


@routes.add(
    "POST",
    "/v1/calendars",
    "Create a calendar from dates",
    need=OPERATE,
    once=True,
    answer=wire.CalendarView,
    status=201,
    problems=("conflict",),
)
async def create_calendar(call: Call[wire.CalendarRequest, Query]) -> web.Response:
    services, request = call.services, call.body
    named = named_days(request.days, "/days")
    if calendars.calendar(services.raft.state, request.name) is not None:
        raise ProblemError(
            "conflict", f"the calendar {request.name} exists already", pointer="/name"
        )
    row = await _put(services, request.name, named, request.description, [], None)
    assert row is not None  # No version was expected, so there is no conflict.
    return _created(row)


@routes.add(
    "POST",
    "/v1/calendars/import",
    "Import public holidays or an exchange's closing days into a calendar",
    need=OPERATE,
    problems=("import_unavailable", "version_mismatch"),
)
async def import_calendar(call: Call[wire.ImportRequest, Query]) -> wire.CalendarView:
    """The dates are looked up once and stored, so upgrading the `holidays` package does not change
    them."""
    request = call.body
    found = await asyncio.to_thread(holidays_of, request)
    record = wire.ImportRecord(
        sorted(set(request.years)),
        f"holidays {holidays_version()}",
        request.country,
        request.subdivision,
        request.exchange,
    )

    def merged(seen: CalendarRow | None) -> tuple[Named, str, list[wire.ImportRecord]]:
        if seen is None:
            return found, "", [record]
        if request.replace:
            return found, seen.description, [record]
        return {**_named(seen), **found}, seen.description, [*_imports(seen), record]

    for _ in range(CHANGE_TRIES):
        seen = calendars.calendar(call.services.raft.state, request.name)
        row = await _put(call.services, request.name, *merged(seen), seen)
        if row is not None:
            return _answer(row)
    raise _busy(request.name)


@routes.add(
    "GET",
    "/v1/calendars/{name}",
    "Show a calendar with its days",
    need=READ,
    problems=("unknown_calendar",),
)
async def get_calendar(call: Call[None, ReadQuery]) -> wire.CalendarView:
    return _answer(_find(call.services, call.path("name")))


@routes.add(
    "PUT",
    "/v1/calendars/{name}",
    "Create a calendar or replace all of its days",
    need=OPERATE,
    places={"name": wire.CalendarName},
    answer=wire.CalendarView,
    also=(ExtraResponse(201, wire.CalendarView, "The calendar was created"),),
)
async def put_calendar(call: Call[wire.CalendarContent, Query]) -> web.StreamResponse:
    services = call.services
    request = _request(call.path("name"), call.body)
    is_new = calendars.calendar(services.raft.state, request.name) is None
    named = named_days(request.days, "/days")
    row = await _put(services, request.name, named, request.description, [], None)
    assert row is not None  # No version was expected, so there is no conflict.
    return _created(row) if is_new else respond(_answer(row))


def _request(name: str, content: wire.CalendarContent) -> wire.CalendarRequest:
    request = wire.CalendarRequest(name, content.days, content.description)
    require_rules(request)
    return request


@routes.add(
    "PATCH",
    "/v1/calendars/{name}",
    "Add and remove days",
    need=OPERATE,
    problems=("unknown_calendar", "version_mismatch"),
)
async def change_calendar(call: Call[wire.CalendarChange, Query]) -> wire.CalendarView:
    name, change = call.path("name"), call.body
    added = named_days(change.add, "/add")
    removed = {number_of(day, f"/remove/{i}") for i, day in enumerate(change.remove)}
    if both := sorted(added.keys() & removed):
        raise ProblemError(
            "validation",
            f"the day {text_of(both[0])} is both added and removed: list it in only one of "
            "`add` and `remove`",
            pointer="/remove",
        )
    for _ in range(CHANGE_TRIES):
        seen = _find(call.services, name)
        named = {d: label for d, label in _named(seen).items() if d not in removed} | added
        description = seen.description if change.description is None else change.description
        row = await _put(call.services, name, named, description, _imports(seen), seen)
        if row is not None:
            return _answer(row)
    raise _busy(name)


def _busy(name: str) -> ProblemError:
    return ProblemError(
        "version_mismatch",
        f"other requests keep changing the calendar {name}; nothing was done, try again",
    )


@routes.add(
    "DELETE",
    "/v1/calendars/{name}",
    "Delete a calendar that no schedule uses",
    need=OPERATE,
    problems=("unknown_calendar", "in_use"),
)
async def delete_calendar(call: Call[None, Query]) -> None:
    name = call.path("name")
    found, level = _find(call.services, name), call.services.raft.feature_level
    with replacing(lambda: encode_json(_answer(found)), level):
        result = await call.services.proposer.propose(DeleteCalendar(name))
    if result is Rejected.IN_USE:
        row = _find(call.services, name)
        shown = ", ".join(_users(row)[:5]) + (", ..." if len(row.users) > 5 else "")
        raise ProblemError(
            "in_use",
            f"the calendar cannot be deleted while it is in use: {name} is named by "
            f"{len(row.users)} schedule(s): {shown}",
        )
    if isinstance(result, Rejected):
        raise refusal(result)


# -- public holidays -------------------------------------------------------------------------------
# Looks up public holidays with the optional package `holidays`.
#
# The lookup happens once, on import, and only the dates are replicated. A node's version of the
# package therefore never decides when a schedule fires. Loading it is slow, so call this module in
# a thread.


def holidays_of(request: ImportRequest) -> Named:
    """Returns the holidays as days since 1970 with labels. Raises ProblemError that names the
    field."""
    library = _library()
    years = sorted(set(request.years))
    if request.exchange is not None:
        found = _of_exchange(library, request.exchange, years)
    else:
        assert request.country is not None  # Request validation ensures this.
        found = _of_country(library, request.country, request.subdivision, years)
    named = {day.toordinal() - EPOCH_ORDINAL: label for day, label in found.items()}
    if not named:
        raise _invalid("/years", "no holidays are known for these years")
    return named


def holidays_version() -> str:
    """Returns the version of the holidays package, which is recorded as the source of the dates."""
    return str(_library().__version__)


def _library() -> Any:
    try:
        import holidays
    except ImportError:
        raise ProblemError(
            "import_unavailable",
            "the leader lacks the package holidays: install quorate[calendars] on every node, or "
            "create the calendar from dates",
        ) from None
    return holidays


def _of_country(library: Any, country: str, subdivision: str | None, years: list[int]) -> Any:
    known = library.list_supported_countries()
    if country not in known:
        raise _invalid("/country", _unknown("country", country, known, "write an ISO code like DE"))
    parts = known[country]
    if subdivision is not None and subdivision not in parts:
        example = f"{country} has {', '.join(sorted(parts)[:8])}" if parts else "it has none"
        raise _invalid("/subdivision", _unknown("subdivision", subdivision, parts, example))
    return library.country_holidays(country, subdiv=subdivision, years=years)


def _of_exchange(library: Any, exchange: str, years: list[int]) -> Any:
    known = library.list_supported_financial()
    if exchange not in known:
        raise _invalid("/exchange", _unknown("exchange", exchange, known, "write a code like XNYS"))
    return library.financial_holidays(exchange, years=years)


def _unknown(what: str, given: str, known: Iterable[str], example: str) -> str:
    from difflib import get_close_matches

    close = get_close_matches(given.upper(), list(known), n=1)
    hint = f"did you mean {close[0]}?" if close else f"write {example}"
    return f"{given!r} is not a known {what}: {hint}"


def _invalid(pointer: str, text: str) -> ProblemError:
    return ProblemError("validation", text, pointer=pointer)
