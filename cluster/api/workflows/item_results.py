"""GET /v1/workflows/{workflow_id}/results: lists the results of a map step's items."""

from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.services.access.role_permissions import READ_QUEUE
from cluster.services.workflows import item_results as service
from cluster.services.workflows.item_results import ResultsQuery
from quorate.wire import workflows as wire
from quorate.wire.base import Page

routes = Routes("workflows")


@routes.add(
    "GET",
    "/v1/workflows/{workflow_id}/results",
    "List the results of a step's completed items, in item order",
    need=READ_QUEUE,
    problems=("conflict", "unknown_job"),
)
async def list_results(call: ApiRequest[None, ResultsQuery]) -> Page[wire.ItemResult]:
    """A workflow keeps these results if a later step receives them or fans out over them.
    Otherwise they come from the job history, and the response is 404 if it has lost one."""
    return await service.list_results(call.node, call.path("workflow_id"), call.query)
