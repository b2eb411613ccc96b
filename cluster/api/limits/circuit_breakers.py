"""The routes that open and close circuit breakers manually."""

from __future__ import annotations

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.api.limits.settings import subject_from_url
from cluster.machine import views
from cluster.machine.limits.table import LimitSubject
from cluster.services.access.role_permissions import OPERATE, OPERATE_TENANT
from cluster.services.base.parameters import Query
from cluster.services.limits import settings as service
from cluster.services.limits.settings import render_limit
from cluster.services.tasks.settings import render_task, stored_task_name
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
    name = stored_task_name(call.node, call.path("name"))
    await service.set_breaker(call.node, "task", name, "", call.body)
    return render_task(call.node, name)


@routes.add(
    "POST",
    "/v1/limits/{key}/{value}/breaker",
    "Open or close the circuit breaker of one value of a key",
    cells=Cells.ALL_FOR_KEY,
    need=OPERATE,
)
async def break_key(call: ApiRequest[BreakerRequest, Query]) -> LimitView:
    subject = subject_from_url(call)
    await service.set_breaker(call.node, "key", subject.name, subject.value, call.body)
    return render_limit(call.node, views.limit(call.node.raft.state, LimitSubject(*subject)))
