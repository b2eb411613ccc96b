"""Which cells an endpoint concerns, and what an answer says about the cells that it leaves out.

Each endpoint declares its `Cells`. The router (`cluster.cells.router`) follows that declaration,
and `check_coverage` enforces it on the node that answers. So no client needs a list of routes.
"""

from enum import Enum, auto
from typing import Any
from urllib.parse import unquote

from aiohttp import web
from msgspec import to_builtins

from cluster.api.http.minimal_http import JOBS_PATH
from cluster.api.http.response_warnings import warning_headers
from cluster.machine.reducers.cells import directory
from cluster.machine.reducers.shards.shard_map import shard_map
from cluster.machine.state import State
from cluster.services.access.principals import PRINCIPAL
from cluster.services.base.errors import ProblemError
from quorate.wire.cluster import OWN_CELL_HEADER
from quorate.wire.shard_rules import SPANS_SHARDS, as_warning, is_switch
from quorate.wire.shards import OMITTED_CELLS_HEADER, SHARD_KEY_HEADER
lazy from cluster.api.http.endpoint_framework import ApiRequest, Endpoint

ID_PARAMETERS = ("job_id", "workflow_id", "question_id", "undo_id", "incident_id", "worker_id")
# The names in these paths never have a tenant's prefix.
UNPREFIXED_ROUTES = ("/v1/tasks/", "/v1/calendars/")
COVERS_ALL_CELLS = web.RequestKey("covers_all_cells", bool)  # Every cell has got this request.
COVERAGE_HEADERS: web.RequestKey[dict[str, str]] = web.RequestKey("coverage_headers", dict)


class Cells(Enum):
    """An id, a name with a tenant's prefix, a tenant's key and a key with `@cell` each choose one
    cell. The members say what holds for a request that has none of them."""

    # One cell answers, and names the others.
    DIVIDED = auto()  # Shards divide this work, so a sharded application must choose a cell.
    EACH = auto()  # Every cell has its own of these.
    NODE = auto()  # It operates the cluster of the node that is called.
    # One cell has all that the request concerns.
    NAMED = auto()  # The request names one thing, or creates it. A list counts as `EACH`.
    HOME = auto()  # `home` manages it for all cells.
    COPIED = auto()  # Every cell answers from its copy of the directory.
    # The router sends the request to all cells.
    ALL = auto()
    ALL_FOR_QUEUE = auto()  # if it pauses or resumes `*` or a sharded queue; otherwise `DIVIDED`
    ALL_FOR_KEY = auto()  # if it changes the shard key's limits; otherwise `EACH`


_COMPLETE = (Cells.NAMED, Cells.HOME, Cells.COPIED, Cells.ALL)
_OF_QUEUES = (Cells.DIVIDED, Cells.ALL_FOR_QUEUE)


def check_coverage(endpoint: Endpoint, call: ApiRequest[Any, Any]) -> None:
    """Lets the answer name the cells that it leaves out. Raises ProblemError instead if the client
    of a sharded application would take one cell's jobs for all."""
    request, state = call.request, call.node.raft.state
    quoted_key = request.headers.get(SHARD_KEY_HEADER, "")
    if (call.node.cells is None and not quoted_key) or _is_complete(state, endpoint, call):
        return
    shard_key = unquote(quoted_key)
    headers = request[COVERAGE_HEADERS] = {}
    if shard_key and endpoint.cells in _OF_QUEUES and not _switches_queue(endpoint, call):
        fault = (
            f"This application is sharded by {shard_key:.128}, and {endpoint.method} "
            f"{endpoint.path} covers only one cell. Choose the cell with "
            "`app.client.in_cell(NAME)`."
        )
        if (shards := shard_map(state)) is not None and shards.key == shard_key:
            raise ProblemError(SPANS_SHARDS, fault)
        headers.update(warning_headers(as_warning(fault)))
    own = directory.own_cell(state)
    others = [row.name for row in directory.cells(state).active() if row.name != own]
    if others and not _is_in_one_queue(state, endpoint, call):
        headers[OWN_CELL_HEADER] = own
        headers[OMITTED_CELLS_HEADER] = ", ".join(others)


def _is_complete(state: State, endpoint: Endpoint, call: ApiRequest[Any, Any]) -> bool:
    """Returns whether the request concerns no cell besides this one, or reaches them too."""
    principal, request = PRINCIPAL.get(), call.request
    if endpoint.cells in _COMPLETE or endpoint.need.is_open or request.get(COVERS_ALL_CELLS):
        return True
    if principal.tenant or principal.is_pinned or principal.rights == {"node"}:
        return True
    if endpoint.cells is Cells.NODE:
        return endpoint.path.startswith("/v1/cells/")  # These are about one cell by their nature.
    query = request.query
    has_id = any(name in request.match_info for name in ID_PARAMETERS) or query.get("job_id")
    if has_id or isinstance(getattr(call.body, "ids", None), list):
        return True
    if query.get("name") and query.get("unique_key") and endpoint.path == JOBS_PATH:
        return shard_map(state) is not None  # The map has chosen the cell.
    names = (_queue_of(endpoint, call), *_prefixed_names(endpoint, request))
    return any(directory.owner_of(state, name) for name in names)


def _prefixed_names(endpoint: Endpoint, request: web.Request) -> list[str]:
    """Returns the names in the URL that may have a tenant's prefix."""
    in_path = () if endpoint.path.startswith(UNPREFIXED_ROUTES) else request.match_info.values()
    return [*in_path][:1] + [request.query.get(name, "") for name in ("schedule_id", "schedule")]


def _queue_of(endpoint: Endpoint, call: ApiRequest[Any, Any]) -> str:
    """Returns the queue to which a request is confined, or ""."""
    if endpoint.path.startswith("/v1/queues/"):
        return call.request.match_info["name"]
    queue = getattr(getattr(call.body, "filter", call.body), "queue", None)
    return queue if isinstance(queue, str) else call.request.query.get("queue", "")


def _is_in_one_queue(state: State, endpoint: Endpoint, call: ApiRequest[Any, Any]) -> bool:
    """Without shards, a queue without a tenant belongs to `home`. The router has sent the pause of
    a sharded queue to all cells."""
    queue = _queue_of(endpoint, call)
    if not queue or "*" in queue or endpoint.cells not in _OF_QUEUES:
        return False
    return shard_map(state) is None or _switches_queue(endpoint, call)


def _switches_queue(endpoint: Endpoint, call: ApiRequest[Any, Any]) -> bool:
    if endpoint.cells is not Cells.ALL_FOR_QUEUE:
        return False
    return not endpoint.is_partial_update or is_switch(to_builtins(call.body))
