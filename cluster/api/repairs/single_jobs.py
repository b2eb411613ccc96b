"""The routes that retry or clone a single job."""

from functools import partial

from aiohttp import web

from cluster.api.http.endpoint_framework import ApiRequest, ExtraResponse, Routes, respond
from cluster.api.http.submission_keys import IDEMPOTENCY_KEY, KEY_TTL, key_reader
from cluster.api.jobs.single_jobs import submission_response
from cluster.api.undo import UNDO, UNDO_REQUEST_HEADER, open_undo_if_requested, undo_headers
from cluster.services.access.role_permissions import SUBMIT_JOBS, SUBMIT_QUEUE
from cluster.services.base.job_ids import parse_job_id
from cluster.services.base.parameters import Query
from cluster.services.repairs import single_jobs as service
from cluster.services.repairs.single_jobs import Clone
from quorate.wire import jobs as wire
from quorate.wire.jobs import JobRetryRequest

routes = Routes("jobs")


@routes.add(
    "POST",
    "/v1/jobs/{job_id}/retry",
    "Run a failed job again, optionally changed",
    need=SUBMIT_QUEUE,
    needs_idempotency=lambda body: not body.dry_run,
    answer=wire.JobView,
    headers=(UNDO_REQUEST_HEADER,),
    response_headers=(UNDO,),
    problems=("not_retryable", "unconfirmed", "confirmation_required", "spans_shards"),
)
async def retry_job(call: ApiRequest[JobRetryRequest, Query]) -> web.Response:
    job_id = parse_job_id(call.path("job_id"))
    open_record = partial(open_undo_if_requested, call, "retry jobs", job_id)
    answer, undo = await service.retry_job(call.node, job_id, call.body, open_record)
    return respond(answer, headers=undo_headers(undo))


@routes.add(
    "POST",
    "/v1/jobs/{job_id}/clone",
    "Submit a copy of a job, optionally changed",
    need=SUBMIT_JOBS,
    answer=wire.JobView,
    status=201,
    other_responses=(ExtraResponse(200, wire.JobView, "A dry run: the original job"),),
    headers=(IDEMPOTENCY_KEY, KEY_TTL),
    problems=(
        "queue_full",
        "idempotency_mismatch",
        "not_retryable",
        "unconfirmed",
        "confirmation_required",
        "spans_shards",
    ),
)
async def clone_job(call: ApiRequest[wire.RepeatRequest, Query]) -> web.Response:
    clone = await service.clone_job(
        call.node, parse_job_id(call.path("job_id")), call.body, key_reader(call)
    )
    if not isinstance(clone, Clone):
        return respond(clone)
    return await submission_response(
        call.node, clone.result, warnings=clone.warnings, preview=clone.preview
    )
