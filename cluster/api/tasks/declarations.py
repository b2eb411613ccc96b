"""POST /v1/tasks: workers declare the default options of their tasks."""

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.services.access.role_permissions import WORK
from cluster.services.base.parameters import Query
from cluster.services.tasks import declarations as service
from quorate.wire import tasks as wire

routes = Routes("workers", cells=Cells.NAMED)


@routes.add(
    "POST",
    "/v1/tasks",
    "Declare the default options of a worker's tasks",
    need=WORK,
)
async def declare_tasks(call: ApiRequest[wire.DeclareRequest, Query]) -> wire.DeclareAnswer:
    """The options apply to later jobs of these tasks in the worker's queues. Repeating the request
    changes nothing."""
    return await service.declare_tasks(call.node, call.body)
