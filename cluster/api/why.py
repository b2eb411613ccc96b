"""GET /v1/jobs/{job_id}/why: explains why a job has not started, or why it ran when it did."""

from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.services.access.role_permissions import READ_QUEUE
from cluster.services.base.job_ids import parse_job_id
from cluster.services.base.parameters import Query
from cluster.services.why import why_waiting as service
from quorate.wire.jobs import Why

routes = Routes("jobs")


@routes.add(
    "GET",
    "/v1/jobs/{job_id}/why",
    "Say what a job waits for, or why it ran where and when it did",
    need=READ_QUEUE,
    is_frequent=True,
)
async def why_job(call: ApiRequest[None, Query]) -> Why:
    """For the id of a workflow run, the answer explains the run's unfinished steps."""
    return await service.why_job(call.node, parse_job_id(call.path("job_id")))
