"""The routes that open and close circuit breakers manually."""

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.api.limits.settings import subject_from_url
from cluster.services.access.role_permissions import OPERATE, OPERATE_TENANT
from cluster.services.base.parameters import Query
from cluster.services.limits.settings import set_key_breaker
from cluster.services.tasks.settings import set_task_breaker
from quorate.wire.limits import BreakerRequest, LimitView
from quorate.wire.parsing.job_fields import Label, PrintableLabel
from quorate.wire.tasks import TaskNameView

routes = Routes(
    "queues", {"name": Label, "key": PrintableLabel, "value": PrintableLabel}, cells=Cells.EACH
)


@routes.add(
    "POST",
    "/v1/tasks/{name}/breaker",
    "Open or close the circuit breaker of a task",
    need=OPERATE_TENANT,
)
async def break_task(call: ApiRequest[BreakerRequest, Query]) -> TaskNameView:
    return await set_task_breaker(call.node, call.path("name"), call.body)


@routes.add(
    "POST",
    "/v1/limits/{key}/{value}/breaker",
    "Open or close the circuit breaker of one value of a key",
    cells=Cells.ALL_FOR_KEY,
    need=OPERATE,
)
async def break_key(call: ApiRequest[BreakerRequest, Query]) -> LimitView:
    return await set_key_breaker(call.node, subject_from_url(call), call.body)
