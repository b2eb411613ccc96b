"""POST /v1/jobs/cancel, /retry and /status: act on jobs selected by ids or by a filter, and return
one result per job."""

from cluster.api.http.endpoint_framework import BULK_TIMEOUT_S, ApiRequest, Header, Routes
from cluster.api.http.peer_statuses import peer_statuses
from cluster.services.access.role_permissions import READ_QUEUE, SUBMIT_QUEUE
from cluster.services.base.parameters import Query, ReadQuery
from cluster.services.bulk import cancel_retry_status as service
from quorate.wire.bulk_operations import (
    PREFER_HEADER,
    WITH_JOBS,
    BulkAnswer,
    BulkCancelRequest,
    BulkRetryRequest,
    StatusAnswer,
    StatusRequest,
)

PREFER = Header(PREFER_HEADER, f"With `{WITH_JOBS}`, the response has `jobs`.")

routes = Routes("jobs")


@routes.add(
    "POST",
    "/v1/jobs/cancel",
    "Cancel many jobs",
    need=SUBMIT_QUEUE,
    needs_idempotency=lambda body: body.filter is not None or body.counted is not None,
    forward_timeout_s=BULK_TIMEOUT_S,
)
async def cancel_jobs(call: ApiRequest[BulkCancelRequest, Query]) -> BulkAnswer:
    return await service.cancel_jobs(call.node, call.body)


@routes.add(
    "POST",
    "/v1/jobs/retry",
    "Run many failed jobs again",
    need=SUBMIT_QUEUE,
    needs_idempotency=True,
    problems=(
        "unconfirmed",
        "confirmation_required",
    ),
    forward_timeout_s=BULK_TIMEOUT_S,
)
async def retry_jobs(call: ApiRequest[BulkRetryRequest, Query]) -> BulkAnswer:
    return await service.retry_jobs(call.node, call.body)


@routes.add(
    "POST", "/v1/jobs/status", "Show the status of many jobs", need=READ_QUEUE, headers=(PREFER,)
)
async def status_jobs(call: ApiRequest[StatusRequest, ReadQuery]) -> StatusAnswer:
    return await service.status_jobs(
        call.node,
        call.body,
        call.query,
        peer_statuses(call),
        wants_jobs=call.request.headers.get(PREFER_HEADER) == WITH_JOBS,
    )
