"""Read-only routes that show a schedule's next runs, preview a new schedule, and diff a change."""

from msgspec import Raw

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.services.access.role_permissions import READ_QUEUE, READ_QUEUE_PAYLOADS
from cluster.services.base.decoding import SentBodyDecoder
from cluster.services.base.parameters import Query
from cluster.services.schedules import next_runs_and_diff as service
from cluster.services.schedules.create_and_update import find
from cluster.services.schedules.query_parameters import DiffQuery, NextQuery
from quorate.wire import schedules as wire

routes = Routes("schedules", cells=Cells.NAMED)

_decode_fields: SentBodyDecoder[dict[str, Raw]] = SentBodyDecoder(
    dict[str, Raw], False, wire.ScheduleRequest
)


@routes.add(
    "GET",
    "/v1/schedules/{schedule_id}/next",
    "Show a schedule's next runs, with the reasons for irregular runs",
    need=READ_QUEUE,
)
async def next_runs(call: ApiRequest[None, NextQuery]) -> wire.Forecast:
    """A pause is ignored, because it may end at any time."""
    return await service.next_runs(call.node, call.path("schedule_id"), call.query)


@routes.add(
    "POST",
    "/v1/schedules/preview",
    "Preview a schedule's runs without creating it",
    need=READ_QUEUE,
)
async def preview_schedule(call: ApiRequest[wire.PreviewRequest, Query]) -> wire.Forecast:
    return await service.preview_schedule(call.node, call.body)


@routes.add(
    "POST",
    "/v1/schedules/{schedule_id}/diff",
    "Show what a change would do to the next runs",
    need=READ_QUEUE_PAYLOADS,
    body=wire.ScheduleRequest,
    decodes=False,
    is_partial_update=True,
    body_optional=False,
)
async def diff_schedule(call: ApiRequest[None, DiffQuery]) -> wire.ScheduleDiff:
    """The body is the same as for PATCH: the fields to change, with null for fields to remove."""
    view = find(call.node, call.path("schedule_id"))
    content_type = call.request.headers.get("Content-Type")
    fields = await _decode_fields.read(call.raw, content_type, call.node.clock)
    return await service.diff_schedule(call.node, view, fields, call.query)
