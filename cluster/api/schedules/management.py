"""/v1/schedules: creates, lists, changes, pauses and deletes schedules (recurring work)."""

from functools import partial

from aiohttp import web
from msgspec import UNSET, Raw
from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import (
    ApiRequest,
    Empty,
    ExtraResponse,
    Header,
    Routes,
    respond,
)
from cluster.api.http.idempotency import REPLAYED
from cluster.api.http.submission_keys import IDEMPOTENCY_KEY, request_key
from cluster.api.schedules.preconditions import (
    ETAG,
    IF_MATCH,
    checked_version,
    etag,
    precondition_of,
)
from cluster.api.undo import UNDO, undo_headers
from cluster.services.access.role_permissions import READ_QUEUE, SUBMIT_QUEUE
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.base.decoding import SentBodyDecoder
from cluster.services.base.parameters import Query
from cluster.services.jobs.submission import IdempotencyKey
from cluster.services.jobs.submission_warnings import schedule_warnings
from cluster.services.schedules import management as service
from cluster.services.schedules.argument_checks import require_fitting_arguments
from cluster.services.schedules.create_and_update import (
    UpdateResult,
    find,
    resume,
    starts_workflow,
    update,
    with_default_failure_rule,
    without_stale_types,
)
from cluster.services.schedules.query_parameters import SchedulesQuery
from cluster.services.schedules.render import render_resumed, render_schedule
from quorate.wire import schedules as wire
from quorate.wire.base import Page

routes = Routes("schedules", cells=Cells.NAMED)


NEW_TYPES = Header(
    wire.NEW_TYPES_HEADER,
    "The SDK has made `payload_types` for this payload. Otherwise, edited parts lose their types.",
)
IF_NONE_MATCH = Header(
    "If-None-Match", "With `*`, the request succeeds only if no schedule has this id."
)

_decode_fields: SentBodyDecoder[dict[str, Raw]] = SentBodyDecoder(
    dict[str, Raw], False, wire.ScheduleRequest
)


@routes.add(
    "POST",
    "/v1/schedules",
    "Create a schedule",
    need=SUBMIT_QUEUE,
    answer=wire.ScheduleView,
    status=201,
    headers=(IDEMPOTENCY_KEY,),
    response_headers=(ETAG,),
    problems=("conflict", "idempotency_mismatch"),
)
async def create_schedule(call: ApiRequest[wire.ScheduleRequest, Query]) -> web.Response:
    request = with_default_failure_rule(call.body)
    return await create_once(call.node, request, request_key(call.request, call.raw, call.node))


async def create_once(
    node: NodeParts, request: wire.ScheduleRequest, key: IdempotencyKey
) -> web.Response:
    """Creates a schedule, also for the routes that submit a job or a template."""
    await require_fitting_arguments(node, request)
    view, replayed = await service.create_idempotently(node, request, key)
    headers = {"Location": f"/v1/schedules/{without_tenant(view.id)}", **etag(view)}
    answer = replace(
        render_schedule(node.raft.state, view),
        warnings=schedule_warnings(node, view) or UNSET,
    )
    return respond(answer, 201, {**headers, **(REPLAYED if replayed else {})})


@routes.add(
    "GET", "/v1/schedules", "List schedules in order of id, or those that run next", need=READ_QUEUE
)
async def list_schedules(call: ApiRequest[None, SchedulesQuery]) -> Page[wire.ScheduleView]:
    return await service.list_schedules(call.node, call.query)


@routes.add(
    "GET",
    "/v1/schedules/{schedule_id}",
    "Show a schedule",
    need=READ_QUEUE,
    response_headers=(ETAG,),
    answer=wire.ScheduleView,
)
async def get_schedule(call: ApiRequest[None, Query]) -> web.Response:
    view = find(call.node, call.path("schedule_id"))
    return respond(render_schedule(call.node.raft.state, view), 200, etag(view))


@routes.add(
    "PUT",
    "/v1/schedules/{schedule_id}",
    "Create a schedule or replace its definition",
    need=SUBMIT_QUEUE,
    answer=wire.ScheduleChange,
    other_responses=(ExtraResponse(201, wire.ScheduleChange, "The schedule was created"),),
    headers=(IF_MATCH, IF_NONE_MATCH, NEW_TYPES),
    response_headers=(ETAG,),
    path_parameters={"schedule_id": wire.ScheduleId},
    problems=("conflict", "version_mismatch"),
)
async def put_schedule(call: ApiRequest[wire.ScheduleRequest, Query]) -> web.Response:
    """Returns 201 for a new schedule. An existing schedule keeps its history and counts, and stays
    paused unless `paused` is given. Sending the stored definition again changes nothing."""
    schedule_id = call.path("schedule_id")
    work = "workflow" if starts_workflow(call.body) else "name"
    with service.replacing_work(call.node, schedule_id, [work]):
        requested = service.requested_with_id(call.node, call.body, schedule_id)
        await require_fitting_arguments(call.node, requested.request)
        condition = precondition_of(call.request)
        if NEW_TYPES.name in call.request.headers:
            stored = await update(call.node, schedule_id, lambda _: requested, condition)
        else:
            build = partial(without_stale_types, requested)
            stored = await update(call.node, schedule_id, build, condition)
    return _change_response(call.node, stored)


@routes.add(
    "PATCH",
    "/v1/schedules/{schedule_id}",
    "Change fields of a schedule",
    need=SUBMIT_QUEUE,
    body=wire.ScheduleRequest,
    decodes=False,
    is_partial_update=True,
    answer=wire.ScheduleChange,
    headers=(IF_MATCH,),
    response_headers=(ETAG,),
    problems=("version_mismatch",),
    needs_idempotency=True,
)
async def change_schedule(call: ApiRequest[None, Query]) -> web.Response:
    """All fields are optional, and null resets a field to its default. A new `schedule`,
    `every_seconds`, `at` or `any_of` replaces the previous trigger."""
    schedule_id = call.path("schedule_id")
    content_type = call.request.headers.get("Content-Type")
    fields = await _decode_fields.read(call.raw, content_type, call.node.clock)
    build = service.patch_builder(call.node, schedule_id, fields)
    with service.replacing_work(call.node, schedule_id, fields):
        if fields.keys() & {"payload", "parameters"}:
            await require_fitting_arguments(call.node, build(None).request)
        stored = await update(call.node, schedule_id, build, precondition_of(call.request))
    return _change_response(call.node, stored)


def _change_response(node: NodeParts, stored: UpdateResult) -> web.Response:
    headers = etag(stored.view)
    if stored.outcome == "created":
        headers["Location"] = f"/v1/schedules/{without_tenant(stored.view.id)}"
    status = 201 if stored.outcome == "created" else 200
    return respond(service.describe_change(node, stored), status, headers)


@routes.add(
    "DELETE",
    "/v1/schedules/{schedule_id}",
    "Delete a schedule; the jobs that it started are kept",
    need=SUBMIT_QUEUE,
    headers=(IF_MATCH,),
    response_headers=(UNDO,),
    status=204,
    problems=("version_mismatch",),
    needs_idempotency=True,
)
async def delete_schedule(call: ApiRequest[None, Query]) -> web.Response:
    schedule_id = call.path("schedule_id")
    version = checked_version(call.node, call.request, schedule_id)
    undo = await service.delete_schedule(call.node, schedule_id, version)
    return web.Response(status=204, headers=undo_headers(undo))


@routes.add(
    "POST",
    "/v1/schedules/{schedule_id}/pause",
    "Pause a schedule, so that it starts no runs until it is resumed",
    need=SUBMIT_QUEUE,
    answer=wire.ScheduleView,
    headers=(IF_MATCH,),
    response_headers=(ETAG,),
    problems=("version_mismatch",),
)
async def pause_schedule(call: ApiRequest[wire.PauseRequest, Query]) -> web.Response:
    schedule_id = call.path("schedule_id")
    version = checked_version(call.node, call.request, schedule_id)
    view = await service.pause_schedule(call.node, schedule_id, call.body, version)
    return respond(render_schedule(call.node.raft.state, view), 200, etag(view))


@routes.add(
    "POST",
    "/v1/schedules/{schedule_id}/resume",
    "Resume a schedule with its next occurrence after now",
    need=SUBMIT_QUEUE,
    answer=wire.ScheduleResumed,
    headers=(IF_MATCH,),
    response_headers=(ETAG,),
    problems=("version_mismatch",),
)
async def resume_schedule(call: ApiRequest[Empty, Query]) -> web.Response:
    """The response says which occurrences the pause skipped. To run them, backfill that period."""
    node, schedule_id = call.node, call.path("schedule_id")
    version = checked_version(node, call.request, schedule_id)
    missed = await resume(node, find(node, schedule_id), version)
    view = find(node, schedule_id)
    return respond(render_resumed(node.raft.state, view, missed), 200, etag(view))
