"""/v1/calendars: named lists of explicit dates, such as holidays, that schedules refer to."""

from aiohttp import web

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, ExtraResponse, Routes, respond
from cluster.services.access.role_permissions import OPERATE, READ
from cluster.services.base.pagination import NamesQuery
from cluster.services.base.parameters import Query, ReadQuery
from cluster.services.schedules import calendars as service
from quorate.wire import calendars as wire
from quorate.wire.base import Page

routes = Routes("calendars", cells=Cells.EACH)


def _created(view: wire.CalendarView) -> web.Response:
    return respond(view, 201, {"Location": f"/v1/calendars/{view.name}"})


@routes.add("GET", "/v1/calendars", "List the calendars", need=READ)
async def list_calendars(call: ApiRequest[None, NamesQuery]) -> Page[wire.CalendarSummary]:
    return await service.list_calendars(call.node, call.query)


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
    return _created(await service.create_calendar(call.node, call.body))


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
    return service.get_calendar(call.node, call.path("name"))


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
    view, is_new = await service.put_calendar(call.node, call.path("name"), call.body)
    return _created(view) if is_new else respond(view)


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
