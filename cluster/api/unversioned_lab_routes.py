"""The unversioned routes for the lab exercises: a thin translation to /v1.

Every submission becomes an ordinary job or schedule of the task `simulate`. With a `name`,
`job_type` says when the job runs. Without one, `job_type` may be any text and serves as the
name.
"""

from typing import Annotated, Any, Literal

import msgspec
from aiohttp import web
from msgspec import UNSET, Meta, Raw, Struct, UnsetType

from cluster.actors.node_parts import NodeParts
from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import JSON_HEADERS, ApiRequest, Routes, respond
from cluster.api.http.finished_job_peer_lookup import AppliedButNotLocalError
from cluster.api.http.idempotency import REPLAYED
from cluster.api.http.submission_keys import IDEMPOTENCY_KEY, request_key
from cluster.machine import views
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.views import JobFilter, JobView, ScheduleView
from cluster.services.access.decryption import decrypt_payload
from cluster.services.access.role_permissions import READ, READ_PAYLOADS, SUBMIT
from cluster.services.base.decoding import encode_json
from cluster.services.base.errors import NotInLocalHistoryError, ProblemError
from cluster.services.base.job_ids import parse_job_id
from cluster.services.base.parameters import Query, ReadQuery
from cluster.services.base.times import time_field
from cluster.services.jobs.lookup_and_listing import find_job, list_jobs_page
from cluster.services.jobs.rendering import NULL, format_worker_id
from cluster.services.jobs.request_to_job_groups import definition_payload, empty_group_for
from cluster.services.jobs.submission import submit, submitted_ids
from cluster.services.nodes.counts_and_metrics import encode_stats
from cluster.services.schedules.management import create_idempotently
from cluster.services.workers.management import render_worker
from quorate.wire import decoders
from quorate.wire.base import JsonValue, Time
from quorate.wire.cross_field_rules import (
    ABSENT,
    GIVEN,
    FieldRule,
    FieldRules,
    RuleViolation,
    Schema,
    at_least_one,
    not_both,
    object_schema,
    optional_schema,
)
from quorate.wire.cross_field_rules import NULL as LEFT_OUT
from quorate.wire.jobs import Delay, JobRequest
from quorate.wire.parsing.job_fields import Label, Priority, Retries, RetryRequest
from quorate.wire.parsing.stored_secret_references import escape_text_refs
from quorate.wire.schedules import ScheduleRequest
from quorate.wire.stats import StatsAnswer
from quorate.wire.workers import WorkerView

routes = Routes("lab")

LIST_MAX = 500
TASK = "simulate"
TYPES = ("immediate", "delayed", "recurring")
RETRY = RetryRequest(base_seconds=2, jitter=False)  # 2 to the power of the attempt


MISSING_TYPE_MESSAGE = "this field is required: immediate, delayed or recurring"


def _job_type_error(request: Any) -> RuleViolation | None:
    """Returns the error if `job_type` contradicts the timing fields or lacks one, or else None."""
    job_type, has_name = request.job_type, request.name is not UNSET
    is_delayed = request.delay_seconds is not None
    is_recurring = request.cron_expression is not None
    if job_type is UNSET:
        return None
    if job_type == "delayed" and not is_delayed and not is_recurring:
        return "/delay_seconds", "a delayed job needs this field"
    if job_type == "recurring" and not is_recurring:
        return "/cron_expression", "a recurring job needs this field"
    if not has_name:
        return None
    if job_type not in TYPES:
        return "/job_type", f"there is no job type {job_type!r}: use {', '.join(TYPES)}"
    if is_delayed and job_type != "delayed":
        return "/delay_seconds", (
            f"only a delayed job may have this field, and this job's type is {job_type}"
        )
    if is_recurring and job_type != "recurring":
        return "/cron_expression", (
            f"only a recurring job may have this field, and this job's type is {job_type}"
        )
    return None


def _job_type_schema(name: str, **times: Schema) -> Schema:
    """Returns the JSON schema of one job type with its timing fields."""
    fields = dict.fromkeys(("delay_seconds", "cron_expression"), LEFT_OUT) | times
    fields["job_type"] = {"const": name}
    return object_schema(fields, *times, "job_type")


JOB_TYPE_SCHEMA: Schema = {
    "anyOf": [
        optional_schema({"job_type": ABSENT}),
        _job_type_schema("immediate"),
        _job_type_schema("delayed", delay_seconds=GIVEN),
        _job_type_schema("recurring", cron_expression=GIVEN),
        # Without a name, `job_type` serves as the name and may be any text.
        optional_schema({"name": ABSENT, "job_type": {"not": {"enum": ["delayed", "recurring"]}}}),
    ]
}


class LabJobRequest(Struct, forbid_unknown_fields=True):
    """A job of the lab: `immediate`, `delayed` (by `delay_seconds`) or `recurring` (by
    `cron_expression`). Without a `name`, `job_type` may be any text, and what else is given says
    when the job runs. A failed attempt is repeated after 2, 4, 8 ... seconds."""

    RULES = FieldRules(
        at_least_one("name", "job_type", message=MISSING_TYPE_MESSAGE, at="/job_type"),
        not_both("delay_seconds", "cron_expression"),
        FieldRule(_job_type_error, lambda kind: JOB_TYPE_SCHEMA),
    )

    name: Label | UnsetType = UNSET
    job_type: Label | UnsetType = UNSET
    execution_time_ms: Annotated[int, Meta(ge=0, le=86_400_000)] = 100
    fail_rate: Annotated[float, Meta(ge=0, le=1)] = 0.0
    delay_seconds: Delay | None = None
    cron_expression: str | None = None
    priority: Priority = 5
    max_retries: Retries = 3
    payload: Annotated[Raw | UnsetType, Meta(description="Any JSON value, kept with the job.")] = (
        UNSET
    )


class LabPayload(Struct):
    """The payload of a `simulate` job, from which the lab's fields are read back."""

    job_type: str = ""
    execution_time_ms: Any = None
    fail_rate: Any = None
    payload: Raw | UnsetType = UNSET
    name: str | UnsetType = UNSET


class LabJob(Struct):
    """A job as the lab's exercises read it."""

    id: str
    job_id: str
    name: str
    job_type: str
    payload: JsonValue
    status: str
    priority: int
    attempt: int
    max_retries: int
    worker_id: str | None
    created_at: Time | None
    scheduled_at: Time | None
    next_run: Time | None
    started_at: Time | None
    finished_at: Time | None
    error_message: str | None
    execution_time_ms: Any
    fail_rate: Any
    cron_expression: str | None
    run_count: int | None
    last_job_id: str | None


class LabQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    status: Literal["", "pending", "running", "completed", "failed", "cancelled", "skipped"] = ""
    limit: Annotated[int, Meta(ge=1, le=LIST_MAX)] = LIST_MAX


_decode_payload = decoders.decoder(LabPayload).decode


def _lab_fields(payload: bytes, task: str) -> LabPayload:
    """Reads the lab's fields from a payload. A job of another task shows its task name as its type,
    and its whole payload."""
    try:
        parts = _decode_payload(payload)
    except msgspec.DecodeError, RecursionError:
        parts = LabPayload()
    if not parts.job_type:
        return LabPayload(task, parts.execution_time_ms, parts.fail_rate, Raw(payload), task)
    if parts.name is UNSET:
        parts.name = parts.job_type
    return parts


def _payload_or_null(parts: LabPayload) -> Raw:
    return parts.payload if isinstance(parts.payload, Raw) else NULL


def _lab_job(node: NodeParts, view: JobView) -> LabJob:
    parts = _lab_fields(decrypt_payload(node, view.payload), view.spec.name)
    is_delayed = view.state in (lifecycle.SCHEDULED, lifecycle.RETRYING)
    due = time_field(view.run_at_ms)
    return LabJob(
        id=str(view.id),
        job_id=str(view.id),
        name=str(parts.name),
        job_type=parts.job_type,
        payload=_payload_or_null(parts),
        status=lifecycle.STATUS[view.state],
        priority=view.spec.priority,
        attempt=view.attempt,
        max_retries=view.spec.max_retries,
        worker_id=format_worker_id(view.worker_id),
        created_at=time_field(view.created_ms),
        scheduled_at=due,
        next_run=due if is_delayed else None,
        started_at=time_field(view.started_ms),
        finished_at=time_field(view.finished_ms),
        error_message=view.error_message or None,
        execution_time_ms=parts.execution_time_ms,
        fail_rate=parts.fail_rate,
        cron_expression=None,
        run_count=None,
        last_job_id=None,
    )


def _lab_schedule(node: NodeParts, view: ScheduleView) -> LabJob:
    parts = _lab_fields(decrypt_payload(node, view.payload), view.spec.name)
    return LabJob(
        id=view.id,
        job_id=view.id,
        name=str(parts.name),
        job_type=parts.job_type,
        payload=_payload_or_null(parts),
        status="paused" if view.paused else "pending",
        priority=view.spec.priority,
        attempt=0,
        max_retries=view.spec.max_retries,
        worker_id=None,
        created_at=time_field(view.created_ms),
        scheduled_at=time_field(view.next_fire_ms),
        next_run=time_field(view.next_fire_ms),
        started_at=time_field(view.last_fire_ms),
        finished_at=None,
        error_message=None,
        execution_time_ms=parts.execution_time_ms,
        fail_rate=parts.fail_rate,
        cron_expression=view.plan.triggers[0].cron or None,
        run_count=view.run_count,
        last_job_id=str(view.last_job_id) if view.last_job_id else None,
    )


def _type_of(request: LabJobRequest) -> str:
    if request.job_type is not UNSET:
        return str(request.job_type)
    if request.cron_expression is not None:
        return "recurring"
    return "immediate" if request.delay_seconds is None else "delayed"


def _payload(request: LabJobRequest) -> Raw:
    parts = LabPayload(
        _type_of(request),
        request.execution_time_ms,
        request.fail_rate,
        request.payload,
        request.name,
    )
    return Raw(escape_text_refs(encode_json(parts)))


@routes.add(
    "POST",
    "/jobs",
    "Submit a simulated job",
    cells=Cells.NAMED,
    need=SUBMIT,
    answer=LabJob,
    status=201,
    headers=(IDEMPOTENCY_KEY,),
    problems=("queue_full",),
)
async def submit_lab_job(call: ApiRequest[LabJobRequest, Query]) -> web.Response:
    request, node = call.body, call.node
    key = request_key(call.request, call.raw, node)
    if request.cron_expression is not None:
        return await _submit_recurring(call, request)
    job = JobRequest(
        name=TASK,
        payload=_payload(request),
        priority=request.priority,
        delay_seconds=request.delay_seconds,
        max_retries=request.max_retries,
        retry=RETRY,
    )
    group = empty_group_for(job, node.clock.now_ms(), node.settings)
    group.payloads.append(definition_payload(job, node.settings))
    result = await submit(node, [group], key)
    job_id = submitted_ids(result)[0]
    headers = {"Location": f"/jobs/{job_id}", **(REPLAYED if result.replayed else {})}
    try:
        lab_job = _lab_job(node, await find_job(node, job_id))
    except NotInLocalHistoryError:
        raise AppliedButNotLocalError(headers["Location"], 201, headers) from None
    if not result.replayed:
        # The job may have started already, but the exercises expect a pending job.
        lab_job.status, lab_job.attempt, lab_job.worker_id = "pending", 0, None
        lab_job.started_at = lab_job.finished_at = lab_job.error_message = None
    return respond(lab_job, 201, headers)


async def _submit_recurring(
    call: ApiRequest[LabJobRequest, Query], request: LabJobRequest
) -> web.Response:
    schedule = ScheduleRequest(
        name=TASK,
        schedule=request.cron_expression,
        payload=_payload(request),
        priority=request.priority,
        max_retries=request.max_retries,
        retry=RETRY,
    )
    key = request_key(call.request, call.raw, call.node)
    try:
        view, replayed = await create_idempotently(call.node, schedule, key)
    except ProblemError as problem:
        if problem.pointer == "/schedule":
            problem.pointer = "/cron_expression"
        raise
    headers = {"Location": f"/jobs/{view.id}", **(REPLAYED if replayed else {})}
    return respond(_lab_schedule(call.node, view), 201, headers)


@routes.add(
    "GET",
    "/jobs",
    "List jobs, newest first",
    need=READ_PAYLOADS,
    answer=list[LabJob],
    reads_history=True,
)
async def list_lab_jobs(call: ApiRequest[None, LabQuery]) -> web.StreamResponse:
    node, job_filter, room = call.node, JobFilter(call.query.status), call.query.limit
    found, before_id = await list_jobs_page(node, job_filter, 0, room)
    if not before_id or len(found) == room:
        return respond([_lab_job(node, view) for view in found])
    # The list has no cursor, so it is streamed one page at a time.
    response, separator = web.StreamResponse(headers=JSON_HEADERS), b"["
    if call.request.method == "HEAD":  # A body would be parsed as the next response.
        return response
    await response.prepare(call.request)
    try:
        while found:
            for view in found:
                text = encode_json(_lab_job(node, view))
                # The middleware does not decrypt a stream.
                await response.write(separator + decrypt_payload(node, text))
                separator = b","
            room -= len(found)
            if not before_id or not room:
                break
            found, before_id = await list_jobs_page(node, job_filter, before_id, room)
    except Exception:  # The status is sent, so only a broken connection can report the error.
        if call.request.transport is not None:
            call.request.transport.abort()
        raise
    await response.write_eof(b"]")
    return response


@routes.add("GET", "/jobs/{job_id}", "Show a job or schedule", need=READ_PAYLOADS)
async def get_lab_job(call: ApiRequest[None, Query]) -> LabJob:
    job_id = call.path("job_id")
    view = views.schedule(call.node.raft.state, job_id)
    if view is not None:
        return _lab_schedule(call.node, view)
    return _lab_job(call.node, await find_job(call.node, parse_job_id(job_id)))


@routes.add("GET", "/stats", "Count jobs, queues and workers", need=READ, answer=StatsAnswer)
async def get_lab_stats(call: ApiRequest[None, Query]) -> bytes:
    return await encode_stats(call.node)


@routes.add("GET", "/workers", "List workers", need=READ)
async def list_lab_workers(call: ApiRequest[None, Query]) -> list[WorkerView]:
    node: NodeParts = call.node
    found = views.workers(node.raft.state, 0, LIST_MAX)
    return [render_worker(node, view) for view in found]
