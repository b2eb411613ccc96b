"""POST /v1/jobs/erase and /v1/workflows/erase, and the list of past erasures."""

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.services.access.role_permissions import ADMIN
from cluster.services.base.parameters import PageQuery, Query
from cluster.services.erasures import erasing as service
from quorate.wire.base import Page
from quorate.wire.erasures import (
    ERASE_SECONDS,
    EraseAnswer,
    EraseRequest,
    ErasureView,
)

routes = Routes("jobs")
NEED = ADMIN._replace(by_tenant=True)
PROBLEMS = ("conflict", "history_unavailable")


@routes.add(
    "POST",
    "/v1/jobs/erase",
    "Erase ended jobs with all their values and children",
    need=NEED,
    forward_timeout_s=ERASE_SECONDS,
    problems=PROBLEMS,
)
async def erase_jobs(call: ApiRequest[EraseRequest, Query]) -> EraseAnswer:
    """An erasure cannot be undone. A filter also selects the workflows whose steps match it. Work
    that is unfinished, needed or shared stays, and is listed in `left`."""
    return await service.erase(call.node, call.body, "job")


@routes.add(
    "POST",
    "/v1/workflows/erase",
    "Erase ended workflows with all their values and jobs",
    cells=Cells.EACH,
    need=NEED,
    forward_timeout_s=ERASE_SECONDS,
    problems=PROBLEMS,
)
async def erase_workflows(call: ApiRequest[EraseRequest, Query]) -> EraseAnswer:
    """An erasure cannot be undone. A workflow matches a filter by the metadata of its steps. Work
    that is unfinished, needed or shared stays, and is listed in `left`."""
    return await service.erase(call.node, call.body, "workflow")


@routes.add("GET", "/v1/erasures", "List past erasures with their ids, oldest first", need=NEED)
async def list_erasures(call: ApiRequest[None, PageQuery]) -> Page[ErasureView]:
    """A tenant's key sees the erasures that were made with the tenant's keys."""
    return await service.list_erasures(call.node, call.query)
