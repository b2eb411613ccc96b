"""PUT /v1/jobs/{job_id}/waits: records what a running job waits for, and rejects a wait that would
deadlock."""

from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.services.access.role_permissions import REPORT
from cluster.services.base.job_ids import parse_job_id
from cluster.services.base.parameters import Query
from cluster.services.workers import wait_reports_for_deadlocks as service
from quorate.wire.workers import WaitsRequest

routes = Routes("workers")


@routes.add(
    "PUT",
    "/v1/jobs/{job_id}/waits",
    "Report what a running job waits for; refused if the wait would deadlock",
    need=REPORT,
    problems=("stale_attempt", "lock_circle", "too_many_waiting"),
)
async def tell_wait(call: ApiRequest[WaitsRequest, Query]) -> None:
    await service.report_wait(call.node, parse_job_id(call.path("job_id")), call.body)
