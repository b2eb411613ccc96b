"""POST /v1/broker/revocations: cancels the pending jobs of revoked Celery tasks."""

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import BULK_TIMEOUT_S, ApiRequest, Routes
from cluster.services.access.role_permissions import SUBMIT_QUEUE
from cluster.services.base.parameters import Query
from cluster.services.broker import revocations as service
from quorate.wire import broker as wire

routes = Routes("broker", cells=Cells.NAMED)


@routes.add(
    "POST",
    "/v1/broker/revocations",
    "Cancel the pending jobs of Celery tasks, and tell the workers",
    need=SUBMIT_QUEUE,
    large=True,
    forward_timeout_s=BULK_TIMEOUT_S,
    problems=("queue_full",),
)
async def revoke_tasks(call: ApiRequest[wire.Revocation, Query]) -> None:
    await service.revoke_tasks(call.node, call.body)
