"""POST /v1/broker/messages: submits a Celery task that has a countdown, or whose message exceeds
`payload_max_bytes`."""

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.api.http.submission_keys import IDEMPOTENCY_KEY, KEY_TTL, key_reader
from cluster.services.access.role_permissions import SUBMIT_JOBS
from cluster.services.base.parameters import Query
from cluster.services.broker import large_messages as service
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
    await service.submit_message(call.node, call.body, key_reader(call))
