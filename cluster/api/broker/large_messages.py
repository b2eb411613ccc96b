"""POST /v1/broker/messages: submits a Celery task that has a countdown, or whose message exceeds
`payload_max_bytes`."""

from __future__ import annotations

from msgspec import UNSET
from msgspec.structs import replace

from cluster.api.access.role_permissions import SUBMIT_JOBS
from cluster.api.broker.common import checked_payload
from cluster.api.broker.revocations import cancel_if_revoked
from cluster.api.cell_coverage import Cells
from cluster.api.endpoint_framework import ApiRequest, Query, Routes
from cluster.api.jobs.job_routes import submit_one_job
from cluster.api.jobs.name_validation import validation_error
from cluster.api.jobs.write_route_helpers import (
    IDEMPOTENCY_KEY,
    KEY_TTL,
    submitted_ids,
    unique_conflict,
)
from quorate.wire.jobs import JobRequest

routes = Routes("broker", cells=Cells.NAMED)


@routes.add(
    "POST",
    "/v1/broker/messages",
    "Submit a job whose payload may have `message_max_bytes`",
    need=SUBMIT_JOBS,
    large=True,
    fills_memory=True,
    headers=(IDEMPOTENCY_KEY, KEY_TTL),
    problems=("queue_full", "conflict", "idempotency_mismatch"),
)
async def submit_message(call: ApiRequest[JobRequest, Query]) -> None:
    settings = call.services.settings
    if call.body.schedule is not None:
        raise validation_error("/schedule", "a message cannot recur: use POST /v1/schedules")
    if call.body.payload is not UNSET:
        checked_payload(call.body.payload, settings, "/payload")
    limits = replace(settings, payload_max_bytes=settings.message_max_bytes)
    job_id = submitted_ids(await submit_one_job(call, limits))[0]
    if job_id < 1:
        raise unique_conflict(job_id)
    if call.body.delay_seconds:
        await cancel_if_revoked(call, job_id)
