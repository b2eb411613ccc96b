"""/v1/jobs: the routes that list jobs, and submit, show or cancel a single job."""

from functools import partial

from aiohttp import web
from msgspec import UNSET
from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, ExtraResponse, Routes, respond
from cluster.api.http.finished_job_peer_lookup import AppliedButNotLocalError, ForgottenJob
from cluster.api.http.idempotency import REPLAYED
from cluster.api.http.submission_keys import (
    FROM_JOB,
    IDEMPOTENCY_KEY,
    KEY_TTL,
    request_key,
)
from cluster.api.schedules.management import create_once
from cluster.api.undo import UNDO, UNDO_REQUEST_HEADER, open_undo_if_requested, undo_headers
from cluster.history import HistoryError
from cluster.machine.base.command_results import Submitted
from cluster.machine.reducers.gates import wait_reasons
from cluster.services.access.role_permissions import (
    READ_QUEUE,
    READ_QUEUE_PAYLOADS,
    SUBMIT_JOBS,
    SUBMIT_QUEUE,
)
from cluster.services.base.errors import (
    NotInLocalHistoryError,
    outcome_unknown,
)
from cluster.services.base.job_ids import parse_job_id
from cluster.services.base.parameters import JobsQuery, Query, WaitQuery
from cluster.services.jobs import single_jobs as service
from cluster.services.jobs.lookup_and_listing import (
    describe_job,
    find_and_describe_job,
    public_id_of,
)
from cluster.services.jobs.submission import (
    submitted_ids,
    unique_conflict,
)
from cluster.services.schedules.request_to_plan import schedule_request
from quorate.wire import jobs as wire
from quorate.wire.base import Page
from quorate.wire.jobs import JobRequest
from quorate.wire.repairs import RepairPreview
from quorate.wire.schedules import ScheduleView

routes = Routes("jobs")


@routes.add(
    "POST",
    "/v1/jobs",
    "Submit a job, or with `schedule` create a recurring one",
    cells=Cells.NAMED,
    need=SUBMIT_JOBS,
    answer=wire.JobView,
    status=201,
    other_responses=(
        ExtraResponse(
            201, ScheduleView, "The request had `schedule`, and this schedule was created"
        ),
        ExtraResponse(200, wire.JobView, "`unique_key` was already taken by this existing job"),
        ExtraResponse(200, ForgottenJob, "The job that took `unique_key` is no longer kept"),
    ),
    headers=(IDEMPOTENCY_KEY, KEY_TTL, FROM_JOB),
    problems=("queue_full", "conflict", "idempotency_mismatch", "spans_shards"),
)
async def submit_job(call: ApiRequest[JobRequest, Query]) -> web.StreamResponse:
    request, node = call.body, call.node
    read_key = partial(request_key, call.request, call.raw, node)
    if request.schedule is not None:
        key = read_key()
        return await create_once(node, schedule_request(request), key)
    request, warnings = await service.checked_submission(node, request)
    result = await service.submit_placed(node, request, read_key, node.settings)
    return await submission_response(node, result, warnings=warnings)


async def submission_response(
    node: NodeParts,
    result: Submitted,
    prefix: str = "/v1/jobs",
    warnings: list[str] | None = None,
    preview: RepairPreview | None = None,
) -> web.Response:
    """Builds the response to a submission: 201 for a new job, or 200 for an existing job that holds
    the unique key. A repeated request gets the same status as the original."""
    job_id = submitted_ids(result)[0]
    if job_id < 1:
        raise unique_conflict(node.raft.state, job_id)
    headers = {"Location": f"{prefix}/{job_id}"}
    if result.replayed:
        headers.update(REPLAYED)
    status = 200 if result.count == 0 else 201
    try:
        job_view = await find_and_describe_job(node, job_id)
    except NotInLocalHistoryError:
        raise AppliedButNotLocalError(headers["Location"], status, headers) from None
    except HistoryError:
        raise outcome_unknown() from None
    public_id = public_id_of(node, job_id) or UNSET
    job_view = replace(
        job_view, public_id=public_id, warnings=warnings or UNSET, preview=preview or UNSET
    )
    return respond(job_view, status, headers)


@routes.add("GET", "/v1/jobs", "List jobs, newest first", need=READ_QUEUE, reads_history=True)
async def list_jobs(call: ApiRequest[None, JobsQuery]) -> Page[wire.JobView]:
    return await service.list_jobs(call.node, call.query)


@routes.add(
    "GET",
    "/v1/jobs/{job_id}",
    "Show a job; with `wait`, once it is finished or the time is up",
    need=READ_QUEUE,
    is_frequent=True,
    answer=wire.JobView,
    forward_timeout_s=330.0,
)
async def get_job(call: ApiRequest[None, WaitQuery]) -> web.Response:
    job_id = parse_job_id(call.path("job_id"))
    job_view = describe_job(
        call.node, await service.wait_for_job(call.node, job_id, call.query, call.while_connected)
    )
    version = wait_reasons.version(call.node.raft.state, job_id)
    return respond(job_view, 200, {"ETag": f'"{version}"'} if version else None)


@routes.add(
    "GET",
    "/v1/jobs/{job_id}/result",
    "Show what a job returned",
    need=READ_QUEUE_PAYLOADS,
    is_frequent=True,
    forward_timeout_s=330.0,
)
async def get_result(call: ApiRequest[None, WaitQuery]) -> wire.ResultAnswer:
    return await service.get_result(
        call.node, parse_job_id(call.path("job_id")), call.query, call.while_connected
    )


@routes.add(
    "GET",
    "/v1/jobs/{job_id}/timeline",
    "Show what happened to a job, oldest first",
    need=READ_QUEUE,
)
async def get_timeline(call: ApiRequest[None, Query]) -> wire.Timeline:
    return await service.get_timeline(call.node, parse_job_id(call.path("job_id")))


@routes.add(
    "GET",
    "/v1/jobs/{job_id}/public-id",
    "Show a job's public id, which is safe to show to others",
    need=READ_QUEUE,
)
async def get_public_id(call: ApiRequest[None, Query]) -> wire.PublicIdAnswer:
    return await service.get_public_id(call.node, parse_job_id(call.path("job_id")))


@routes.add(
    "GET", "/v1/jobs/{job_id}/logs", "Show the log of each attempt", need=READ_QUEUE_PAYLOADS
)
async def get_logs(call: ApiRequest[None, Query]) -> wire.Logs:
    return await service.get_logs(call.node, parse_job_id(call.path("job_id")))


@routes.add(
    "POST",
    "/v1/jobs/{job_id}/cancel",
    "Cancel a job, and stop it if it is running",
    need=SUBMIT_QUEUE,
    is_frequent=True,
    answer=wire.JobView,
    headers=(UNDO_REQUEST_HEADER,),
    response_headers=(UNDO,),
    problems=("not_cancellable",),
)
async def cancel_job(call: ApiRequest[wire.JobCancelRequest, Query]) -> web.Response:
    job_id = parse_job_id(call.path("job_id"))
    open_record = partial(open_undo_if_requested, call, "cancel jobs", job_id)
    answer, undo = await service.cancel_job(call.node, job_id, call.body, open_record)
    return respond(answer, headers=undo_headers(undo))
