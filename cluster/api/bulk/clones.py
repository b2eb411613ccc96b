"""POST /v1/jobs/clone: submits copies of many jobs, for example after a mistaken cancellation."""

from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.api.http.submission_keys import IDEMPOTENCY_KEY, KEY_TTL, key_reader
from cluster.services.access.role_permissions import SUBMIT_JOBS
from cluster.services.base.parameters import Query
from cluster.services.bulk import clones as service
from quorate.wire.bulk_operations import ClonesAnswer, ClonesRequest

routes = Routes("jobs")


@routes.add(
    "POST",
    "/v1/jobs/clone",
    "Submit a copy of each job that matches a filter",
    need=SUBMIT_JOBS,
    headers=(IDEMPOTENCY_KEY, KEY_TTL),
    problems=(
        "queue_full",
        "idempotency_mismatch",
        "not_retryable",
        "unconfirmed",
        "confirmation_required",
    ),
)
async def clone_jobs(call: ApiRequest[ClonesRequest, Query]) -> ClonesAnswer:
    """Jobs are cloned newest first. Each request submits all of its clones or none. If an original
    was scheduled for a time that is still in the future, its clone runs at that time."""
    return await service.clone_jobs(call.node, call.body, key_reader(call))
