"""GET /v1/problems: what needs attention now."""

from functools import partial

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.api.http.forwarding import SESSION
from cluster.api.problems.follower_warnings import follower_warnings
from cluster.services.access.role_permissions import READ_QUEUE
from cluster.services.base.pagination import NamesQuery
from cluster.services.problems import listing as service
from quorate.wire.problems import ProblemsPage

routes = Routes("cluster", cells=Cells.EACH)


@routes.add(
    "GET",
    "/v1/problems",
    "List what needs attention, with the fixes",
    need=READ_QUEUE,
    reads_leader_memory=True,
)
async def list_problems(call: ApiRequest[None, NamesQuery]) -> ProblemsPage:
    """The most urgent problems come first. An API key sees the problems of its tenant and queues.
    On a large or busy cluster, the list may be 15 seconds old. Only the leader knows every problem,
    and the list of another node has an entry that says so."""
    ask_followers = partial(follower_warnings, call.node, call.request.app[SESSION])
    return await service.page_of_problems(call.node, call.query, ask_followers)
