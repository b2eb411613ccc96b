"""/v1/calendars: named lists of explicit dates, such as holidays, that schedules refer to."""

from __future__ import annotations

from functools import partial
from operator import attrgetter

from aiohttp import web

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, ExtraResponse, Routes, respond
from cluster.machine import calendars
from cluster.machine.calendars import CalendarRow
from cluster.services.access.role_permissions import OPERATE, READ
from cluster.services.base.errors import ProblemError
from cluster.services.base.pagination import NamesQuery, page_by_name
from cluster.services.base.parameters import Query, ReadQuery
from cluster.services.schedules import calendars as service
from cluster.services.schedules.date_conversion import (
    labels_by_day_of,
)
from quorate.wire import calendars as wire
from quorate.wire.base import Page

routes = Routes("calendars", cells=Cells.EACH)


def _created(row: CalendarRow) -> web.Response:
    return respond(service.calendar_view(row), 201, {"Location": f"/v1/calendars/{row.name}"})


@routes.add("GET", "/v1/calendars", "List the calendars", need=READ)
async def list_calendars(call: ApiRequest[None, NamesQuery]) -> Page[wire.CalendarSummary]:
    find = partial(calendars.calendars, call.node.raft.state)
    found = await page_by_name(
        call.node, call.query, find, attrgetter("name"), service.calendar_summary
    )
    return Page(*found)


@routes.add(
    "POST",
    "/v1/calendars",
    "Create a calendar from dates",
    need=OPERATE,
    needs_idempotency=True,
    answer=wire.CalendarView,
    status=201,
    problems=("conflict",),
)
async def create_calendar(call: ApiRequest[wire.CalendarRequest, Query]) -> web.Response:
    node, request = call.node, call.body
    labels_by_day = labels_by_day_of(request.days, "/days")
    if calendars.calendar(node.raft.state, request.name) is not None:
        raise ProblemError(
            "conflict", f"the calendar {request.name} exists already", pointer="/name"
        )
    row = await service.store_calendar(
        node, request.name, labels_by_day, request.description, [], None
    )
    assert row is not None  # No version was expected, so there is no conflict.
    return _created(row)


@routes.add(
    "POST",
    "/v1/calendars/import",
    "Import public holidays or an exchange's closing days into a calendar",
    need=OPERATE,
    problems=("import_unavailable", "version_mismatch"),
)
async def import_calendar(call: ApiRequest[wire.ImportRequest, Query]) -> wire.CalendarView:
    """The dates are looked up once and stored, so upgrading the `holidays` package does not change
    them."""
    return await service.import_calendar(call.node, call.body)


@routes.add(
    "GET",
    "/v1/calendars/{name}",
    "Show a calendar with its days",
    need=READ,
    problems=("unknown_calendar",),
)
async def get_calendar(call: ApiRequest[None, ReadQuery]) -> wire.CalendarView:
    return service.calendar_view(service.find_calendar(call.node, call.path("name")))


@routes.add(
    "PUT",
    "/v1/calendars/{name}",
    "Create a calendar or replace all of its days",
    need=OPERATE,
    path_parameters={"name": wire.CalendarName},
    answer=wire.CalendarView,
    other_responses=(ExtraResponse(201, wire.CalendarView, "The calendar was created"),),
)
async def put_calendar(call: ApiRequest[wire.CalendarContent, Query]) -> web.StreamResponse:
    node = call.node
    request = service.calendar_request(call.path("name"), call.body)
    is_new = calendars.calendar(node.raft.state, request.name) is None
    labels_by_day = labels_by_day_of(request.days, "/days")
    row = await service.store_calendar(
        node, request.name, labels_by_day, request.description, [], None
    )
    assert row is not None  # No version was expected, so there is no conflict.
    return _created(row) if is_new else respond(service.calendar_view(row))


@routes.add(
    "PATCH",
    "/v1/calendars/{name}",
    "Add and remove days",
    need=OPERATE,
    problems=("unknown_calendar", "version_mismatch"),
)
async def change_calendar(call: ApiRequest[wire.CalendarChange, Query]) -> wire.CalendarView:
    return await service.change_calendar(call.node, call.path("name"), call.body)


@routes.add(
    "DELETE",
    "/v1/calendars/{name}",
    "Delete a calendar that no schedule uses",
    need=OPERATE,
    problems=("unknown_calendar", "in_use"),
)
async def delete_calendar(call: ApiRequest[None, Query]) -> None:
    await service.delete_calendar(call.node, call.path("name"))
