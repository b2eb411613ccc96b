"""Forwards an authenticated request to the cell that it concerns.

The other cell authenticates the caller again with its own copy of the keys, and checks by its own
directory that the request belongs to it. A node with an outdated directory can therefore delay a
request, but cannot make the wrong cell apply it.
"""

import asyncio
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import Annotated, Any
from urllib.parse import unquote

import aiohttp
import msgspec
from aiohttp import web
from msgspec import Meta, Struct
from multidict import CIMultiDict

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.api.http.caller_address import add_caller_address
from cluster.api.http.cell_coverage import COVERS_ALL_CELLS, ID_PARAMETERS, UNPREFIXED_ROUTES, Cells
from cluster.api.http.client_disconnect import ClientDisconnectedError
from cluster.api.http.endpoint_framework import Endpoint, EndpointHandler
from cluster.api.http.errors import HeaderProblemError
from cluster.api.http.finished_job_peer_lookup import SAFE_METHODS
from cluster.api.http.forwarding import (
    FORWARDED_BY,
    FORWARDED_MAX,
    NEVER_SENT,
    RELAY_HEADER,
    SESSION,
    LeaderTransferredError,
    end_to_end,
    forward_to,
    relay_websocket,
)
from cluster.api.http.minimal_http import BATCH_PATH, INDEX_HEADER
from cluster.cells.cluster_registry import ClusterRegistry
from cluster.cells.peer_cell_client import PeerCellClient, unreachable_problem
from cluster.cells.shard_routing import (
    cell_of_outbox_batch,
    shard_of_request,
    switches_sharded_queue,
)
from cluster.cells.stranded_work import holds_work_of
from cluster.machine.reducers.cells import directory
from cluster.machine.reducers.shards.shard_map import shard_map
from cluster.machine.state import State
from cluster.machine.stored.cells.tables import HOME, ID_RANGE_BITS
from cluster.services.access.principals import Principal
from cluster.services.base.decoding import MSGPACK_TYPES, NDJSON_TYPES, media_type
from cluster.services.base.errors import ProblemError, outcome_unknown
from quorate.wire import decoders
from quorate.wire.cluster import CELL_HEADER
from quorate.wire.cluster_identity import QUEUE_HEADER
from quorate.wire.public_ids import cell_number_of
from quorate.wire.shards import FORWARDED_HEADER

ROUTED_TO = "X-Quorate-Routed-To"  # Each node that forwards a request adds the target cell.
HOPS_MAX = 2


class CellRouter:
    """Forwards the requests of one node. `forwarded` counts them by cell."""

    def __init__(self, node: NodeParts, peers: PeerCellClient, registry: ClusterRegistry) -> None:
        self._registry = registry
        self._node = node
        self._peers = peers
        self._in_flight: Counter[str] = Counter()
        self.forwarded: Counter[str] = Counter()

    async def forward(
        self, request: web.Request, endpoint_handler: EndpointHandler, principal: Principal
    ) -> web.StreamResponse | None:
        """Return another cell's response, or None if this cell has to answer."""
        state, endpoint = self._node.raft.state, endpoint_handler.endpoint
        own_cell, hops = directory.own_cell(state), request.headers.getall(ROUTED_TO, [])
        if (
            principal.is_pinned
            and principal.cell != own_cell
            and directory.cells(state).find(principal.cell) is None
        ):
            raise ProblemError(
                "unknown_cell", f"No cell is called {principal.cell:.40}. See `quorate cells list`."
            )
        if await _covers_all_cells(self._node, request, endpoint_handler, principal):
            if not hops:
                endpoint_handler.require_body_size(request.content_length or 0)
                return await self._send_to_all(request, endpoint)
            if hops == [own_cell]:
                request[COVERS_ALL_CELLS] = True
                return None
            text = f"The cell {hops[0]:.40} has forwarded a request that covers all cells."
            raise ProblemError("conflict", text)
        if shard_map(state) is None:
            cells = await targets_of(state, request, endpoint_handler, principal)
        else:
            cells, is_shard = await self._targets_with_shards(request, endpoint_handler, principal)
            if is_shard and cells != [own_cell]:
                return await self.send_to_shard(request, endpoint, cells[0])
        if endpoint.method == "DELETE" and endpoint.path == TENANT_ROUTE:
            cells = cells if hops[-1:] == cells else [HOME]  # `home` leads a tenant's deletion.
        if hops and hops[-1] in cells:
            cells = hops[-1:]
        if cells == [own_cell]:
            return None
        return await self._forward_to(cells, request, endpoint_handler, principal)

    async def _forward_to(
        self,
        cells: list[str],
        request: web.Request,
        endpoint_handler: EndpointHandler,
        principal: Principal,
    ) -> web.StreamResponse | None:
        endpoint = endpoint_handler.endpoint
        own_cell = directory.own_cell(self._node.raft.state)
        if len(request.headers.getall(ROUTED_TO, [])) >= HOPS_MAX:
            raise ProblemError(
                "not_ready",
                "The cells do not agree yet on where this request belongs. Nothing was applied. "
                "Try again.",
            )
        if endpoint.upgrade:
            return await self._relay(request, cells[0], principal)
        endpoint_handler.require_body_size(request.content_length or 0)
        if len(cells) > 1:
            return await self._search(request, endpoint, cells)
        response = await self._send(request, endpoint, cells[0])
        if (
            response.status == 401
            and own_cell == HOME
            and principal.id
            and not endpoint.need.is_open
        ):
            # `home` knows the key, and a 401 would make a worker give up.
            raise ProblemError(
                "not_ready",
                f"The cell {cells[0]} has not copied this API key from the home cell yet. Nothing "
                "was applied. Try again.",
            )
        if cells[0] == principal.cell and not response.prepared:
            response.headers[CELL_HEADER] = principal.cell
        return response

    async def _targets_with_shards(
        self, request: web.Request, handler: EndpointHandler, principal: Principal
    ) -> tuple[list[str], bool]:
        """Like `targets_of`, and also return whether the shard map has chosen the cell. If this
        cell is the caller's usual one, its handler decides, so that the body is decoded once."""
        node = self._node
        try:
            cells = await targets_of(node.raft.state, request, handler, principal)
        except ProblemError as problem:
            if problem.code != "spans_cells":
                raise
            if shard := await shard_of_request(node, request, handler, spans_cells=True):
                return [shard], True
            raise
        if cells != [directory.own_cell(node.raft.state)] and (
            shard := await shard_of_request(node, request, handler, spans_cells=False)
        ):
            return [shard], True
        return cells, False

    async def send_to_shard(
        self, request: web.Request, endpoint: Endpoint, cell: str
    ) -> web.StreamResponse:
        """Forward a request to the cell of its jobs, and tell the client that it has missed it."""
        if len(request.headers.getall(ROUTED_TO, [])) >= HOPS_MAX:
            raise ProblemError(
                "not_ready",
                "The cells do not agree on the shard of this job. Nothing was applied. Try again, "
                "and check that `quorate apps list` shows the same release in all cells.",
            )
        response = await self._send(request, endpoint, cell)
        if not response.prepared:
            response.headers[FORWARDED_HEADER] = cell
        return response

    async def _send_to_all(self, request: web.Request, endpoint: Endpoint) -> web.StreamResponse:
        """Apply a repeatable request in every cell, and return the response of `home`. A cell that
        fails does not hold up the others."""
        await request.read()  # A streamed body could be sent only once.
        rows = directory.cells(self._node.raft.state).active()
        cells = sorted({HOME, *(row.name for row in rows)})
        responses: dict[str, web.StreamResponse] = {}

        async def send(cell: str) -> None:
            with suppress(ProblemError):
                responses[cell] = await self._send(request, endpoint, cell)

        await asyncio.gather(*map(send, cells))
        done = [cell for cell in cells if cell in responses and responses[cell].status < 300]
        if done == cells or (not done and HOME in responses):
            return responses[HOME]
        missing = ", ".join(cell for cell in cells if cell not in done)
        raise ProblemError(
            "outcome_unknown",
            f"The request was applied in {', '.join(done) or 'no cell'}, but not confirmed by "
            f"{missing}. Repeat it, or choose one cell with `--cell NAME` or a key that ends with "
            "`@NAME`.",
        )

    async def _search(
        self, request: web.Request, endpoint: Endpoint, cells: list[str]
    ) -> web.StreamResponse:
        """Ask the cells in turn until one knows the resource. A 404 counts only if every cell has
        answered with it."""
        await request.read()  # A streamed body could be sent only once.
        failure: ProblemError | None = None
        for cell in cells:
            try:
                response = await self._send(request, endpoint, cell)
            except ProblemError as problem:
                if problem.code == "outcome_unknown":
                    raise
                failure = problem.detached()
                continue
            if response.status != 404 or response.prepared:
                return response
        if failure is not None:
            raise failure
        return response

    async def _send(
        self, request: web.Request, endpoint: Endpoint, cell: str
    ) -> web.StreamResponse:
        """Send the request to a node of `cell`. A write that a node may have received is not sent
        to a second one."""
        if self._in_flight[cell] >= FORWARDED_MAX:
            raise ProblemError(
                "overloaded", f"Too many requests wait for the cell {cell}. Try again later."
            )
        is_safe_method = request.method in SAFE_METHODS
        if is_safe_method and request.body_exists:
            await request.read()
        headers, reason = self._headers(request, cell), "the cell has been removed"
        self._in_flight[cell] += 1
        self.forwarded[cell] += 1
        try:
            for url in self._urls(cell):
                self._peers.note_request(url)
                try:
                    response = await forward_to(request, endpoint, url, headers, {})
                except ClientDisconnectedError:
                    raise
                except (
                    aiohttp.ClientError,
                    TimeoutError,
                    OSError,
                    LeaderTransferredError,
                ) as error:
                    self._peers.failed(url)
                    if not (
                        is_safe_method or isinstance(error, (*NEVER_SENT, LeaderTransferredError))
                    ):
                        raise outcome_unknown() from None
                    reason = "no node of that cell accepts the request"
                else:
                    self._peers.note_response(cell, url, response.status, response.headers)
                    return response
        finally:
            self._in_flight[cell] -= 1
        raise unreachable_problem(cell, reason)

    async def _relay(
        self, request: web.Request, cell: str, principal: Principal
    ) -> web.StreamResponse:
        """Handle a worker that has connected to the wrong cell. `/v1/cluster` shows most workers
        their own cell's leader, so they only have to ask again."""
        if RELAY_HEADER not in request.headers and (
            principal.tenant or principal.is_pinned or principal.role == "worker"
        ):
            # A signed response would name this cell's leader, and the worker would return to it.
            index_header = {INDEX_HEADER: str(self._node.raft.applied_index)}
            text = f"This worker must connect to the cell {cell}."
            raise HeaderProblemError("not_leader", text, leader=None, headers=index_header)
        headers = self._headers(request, cell)
        headers[RELAY_HEADER] = "1"
        for url in self._urls(cell):
            try:
                return await relay_websocket(request, request.app[SESSION], url, headers)
            except ProblemError as problem:
                if problem.code != "not_leader":
                    raise
                self._peers.failed(url)
        raise unreachable_problem(cell, "no node of that cell accepts the worker's connection")

    def _urls(self, cell: str) -> list[str]:
        raft = self._node.raft
        if cell == directory.own_cell(raft.state):
            return [raft.own_url]
        row = directory.cells(raft.state).find(cell)
        return self._peers.ranked_urls(cell, () if row is None else row.urls)

    def _headers(self, request: web.Request, cell: str) -> CIMultiDict[str]:
        headers = end_to_end(request.headers)
        headers.popall(FORWARDED_BY, None)  # Each cell counts the hops to its leader by itself.
        headers.add(ROUTED_TO, cell)
        add_caller_address(headers, request, self._node.raft.state)
        headers.update(self._registry.expected(cell).header())
        return headers


# -- target cell lookup ----------------------------------------------------------------------------
# Decides which cell a request concerns, within what its endpoint declares (`Endpoint.cells`).
#
# A tenant's key always leads to the tenant's cell. For other callers, each name and id in the
# request allows one cell or a few, and the request goes to a cell that all of them allow:
#
# * A name with a tenant's prefix, such as `red.mail`, allows that tenant's cell.
# * Any other name allows the caller's cell, which is `home` unless the key ends with `@cell`.
# * An id allows the cell that issued it, and the cells that were split from that cell.
#
# If no cell remains, the request would span cells and is refused. For the jobs of a sharded
# application, the shard map overrides this choice (see `shard_routing`).

CELL_ROUTE = "/v1/cells/{name}"
SPLIT_ROUTE = "/v1/cells/{name}/split"
TENANT_ROUTE = "/v1/tenants/{name}"
ENCRYPTION_ROUTE = "/v1/tenants/{name}/encryption"
# Clients and workers find their nodes through these routes.
DISCOVERY_ROUTES = ("/v1/cluster", "/v1/cluster/members")
# The bodies of these routes define jobs, and a job without a queue goes to the default queue.
DEFINES_JOBS = (
    *("/jobs", "/v1/jobs", "/v1/jobs/batch", "/v1/workflows", "/v1/schedules"),
    *("/v1/schedules/{schedule_id}", "/v1/hooks/{name}", "/v1/rules/{name}"),
)
# The bodies of these routes may name queues, locks or jobs.
NAMES_IN_BODY = (
    *DEFINES_JOBS,
    *("/v1/dlq", "/v1/messages", "/v1/workers", "/v1/tasks", "/v1/steps"),
)
ITEMS_MAX = 100_000
_ID = re.compile(r"[a-z]?([0-9]{1,19})(?:-|\Z)")

Scalar = str | int | float | bool | None


class RoutingFields(Struct, gc=False):
    """The fields of any request body that tie it to a cell. The decoder skips payloads. A value of
    the wrong type is accepted here, because the route's handler reports it."""

    name: Any = None
    command: Any = None
    queue: Any = None
    queues: Any = None
    locks: Any = None
    keys: Any = None
    id: Any = None
    ids: Any = None
    job_id: Any = None
    job_ids: Any = None
    depends_on: Any = None
    job: RoutingValue = None
    jobs: RoutingValue = None
    like: RoutingValue = None
    steps: RoutingValue = None
    workflow: RoutingValue = None
    filter: RoutingValue = None
    changes: RoutingValue = None
    on_success: RoutingValue = None
    on_failure: RoutingValue = None
    undo: RoutingValue = None


RoutingValue = (
    RoutingFields | Annotated[list[RoutingFields | Scalar], Meta(max_length=ITEMS_MAX)] | Scalar
)
_json: msgspec.json.Decoder[Any] = decoders.decoder(RoutingValue)
_msgpack: msgspec.msgpack.Decoder[Any] = decoders.msgpack_decoder(RoutingValue)


class CellChoice:
    """Narrows down which cells can serve one request, from the names and ids in it. It remembers
    the reason for the error that a request spanning cells gets.
    """

    def __init__(self, state: State, default: str, *, is_pinned: bool = False) -> None:
        self._is_pinned = is_pinned
        self._state = state
        self._default: str | None = default
        self._by_number: dict[int, list[str]] = {}
        self.cells: list[str] = []  # Empty as long as nothing restricts the choice.
        self._reason = ""

    def restrict_to(self, cells: list[str], subject: str) -> None:
        """Keep only `cells`. Raises ProblemError if none is left."""
        reason = f"{subject} belongs to the cell {' or '.join(cells)}"
        remaining = [cell for cell in self.cells if cell in cells] if self.cells else cells
        if not remaining:
            raise ProblemError(
                "spans_cells",
                f"This request would span cells: {self._reason}, but {reason}. Nothing was "
                "changed. Batches, dependencies, locks and workers stay within one cell, so send "
                "a separate request for each cell.",
            )
        if remaining != self.cells:
            self.cells, self._reason = remaining, reason

    def name(self, kind: str, name: object) -> None:
        if isinstance(name, str) and name:
            cell = directory.owner_of(self._state, name) or self._default
            if cell is not None and self.cells != [cell] and not self._is_stranded(name):
                self.restrict_to([cell], f"the {kind} {name!r:.130}")

    def _is_stranded(self, name: str) -> bool:
        """Return whether the caller has chosen this cell, and the name's tenant has stranded work
        here. Admission still refuses new jobs for that tenant."""
        is_here = self._is_pinned and self.cells == [directory.own_cell(self._state)]
        return is_here and holds_work_of(self._state, name.partition(".")[0])

    def id(self, text: object) -> None:
        if not isinstance(text, str | int):
            return
        shown = str(text)
        if (number := cell_number_of(shown)) is None:
            if (match := _ID.match(shown)) is None:
                return
            shown, number = match[1], int(match[1]) >> ID_RANGE_BITS
        if number not in self._by_number:
            self._by_number[number] = self._cells_holding_id(number)
        if cells := self._by_number[number]:
            self.restrict_to(cells, f"the id {shown}")

    def narrow_by_path_id(self, text: str) -> None:
        """Narrow the choice to the cells that may hold an id from the URL path. Names without a
        tenant prefix then refer to the id's cell.
        """
        self.id(text)
        self._default = None

    def _cells_holding_id(self, number: int) -> list[str]:
        """Return the cells that may hold an id issued by the cell with this number: that cell and
        those split from it, without the removed ones.
        """
        family: dict[str, bool] = {}
        for row in sorted(directory.cells(self._state).rows(), key=lambda row: row.number):
            if row.number == number or row.parent in family:
                family[row.name] = bool(row.urls)
        return [name for name, is_active in family.items() if is_active]

    def narrow_by_body(self, part: RoutingValue, *, defines_jobs: bool) -> None:
        """Narrow the choice of cells by the names and ids in a decoded request body."""
        previous = None
        for item in part if isinstance(part, list) else (part,):
            if (
                isinstance(item, RoutingFields) and item != previous
            ):  # The jobs of a batch are mostly alike.
                self._narrow_by_fields(item, defines_jobs=defines_jobs)
                previous = item

    def _narrow_by_fields(self, names: RoutingFields, *, defines_jobs: bool) -> None:
        is_job = (names.name or names.command) and not (names.steps or names.workflow)
        self.name("queue", names.queue or ("default" if defines_jobs and is_job else None))
        for kind, values in (("queue", names.queues), ("lock", names.locks), ("key", names.keys)):
            for name in _as_iterator(values):
                self.name(kind, name)
        for values in (names.job_id, names.job_ids, names.ids, names.depends_on):
            for job_id in _as_iterator(values):
                self.id(job_id)
        for part in (
            *(names.job, names.jobs, names.like, names.steps, names.workflow, names.filter),
            *(names.changes, names.on_success, names.on_failure, names.undo),
        ):
            if part is not None:
                self.narrow_by_body(part, defines_jobs=defines_jobs)


def _as_iterator(value: object) -> Iterator[object]:
    return iter(value if isinstance(value, list | dict) else (value,))


def changes_directory(endpoint: Endpoint) -> bool:
    """Return whether a request to this route may change what the other cells copy from `home`."""
    is_write = endpoint.method != "GET" or endpoint.path == "/v1/access/return"
    is_deletion = endpoint.method == "DELETE" and endpoint.path == TENANT_ROUTE
    return is_deletion or (is_write and endpoint.cells is Cells.HOME)


def is_about_cluster(endpoint: Endpoint) -> bool:
    """Return whether the route operates a cluster or serves a page, and touches nothing of a
    tenant."""
    is_page = endpoint.local and endpoint.need.is_open
    is_about_cells = endpoint.path in ("/v1/access", "/v1/cells", CELL_ROUTE)
    return endpoint.cells is Cells.NODE or is_about_cells or is_page


def sets_pause_or_secret(endpoint: Endpoint) -> bool:
    """Return whether an operator may need the route to make a restored cell agree with another."""
    is_switch = endpoint.cells in (Cells.ALL, Cells.ALL_FOR_QUEUE, Cells.ALL_FOR_KEY)
    return is_switch or endpoint.path == "/v1/secrets/{name}"


async def _covers_all_cells(
    node: NodeParts, request: web.Request, handler: EndpointHandler, principal: Principal
) -> bool:
    """Return whether the request pauses or resumes a task or all queues, for every tenant, or
    concerns every shard."""
    if principal.tenant or principal.is_pinned:
        return False
    cells, shards = handler.endpoint.cells, shard_map(node.raft.state)
    if cells is Cells.ALL_FOR_KEY:
        return shards is not None and shards.key == request.match_info["key"]
    if cells is not Cells.ALL_FOR_QUEUE:
        return cells is Cells.ALL
    if request.match_info["name"] == "*" and not handler.endpoint.is_partial_update:
        return True
    if shards is None:
        return False
    is_sent_here = request.headers.getall(ROUTED_TO, []) == [directory.own_cell(node.raft.state)]
    return await switches_sharded_queue(node, request, handler, is_sent_here=is_sent_here)


async def targets_of(
    state: State, request: web.Request, endpoint_handler: EndpointHandler, principal: Principal
) -> list[str]:
    """Return the cells that may answer a request, in the order in which to try them. Raises
    ProblemError if the request would span cells."""
    endpoint, own_cell, default = (
        endpoint_handler.endpoint,
        directory.own_cell(state),
        principal.cell or HOME,
    )
    path = endpoint.path
    if endpoint.cells is Cells.COPIED or (endpoint.local and endpoint.need.is_open):
        return [own_cell]
    if endpoint.cells is Cells.HOME:
        return [HOME]
    if endpoint.need.is_open:
        return _open_route_targets(state, request)
    if principal.tenant:
        cell = directory.cell_of(state, principal.tenant)
        if default != cell and (default, path) != (HOME, "/v1/audit"):
            raise ProblemError(
                "forbidden",
                f"This key's tenant does not live in the cell {default:.40}. Leave out `--cell`, "
                "and any `@` at the end of the key.",
            )
        return [default]
    if path == SPLIT_ROUTE:
        source = directory.cells(state).find(request.match_info["name"])
        return [source.name if source is not None and source.urls else own_cell]
    if endpoint.cells is Cells.NODE:
        is_discovery = path in DISCOVERY_ROUTES and principal.role in ("worker", "submitter")
        return [
            default if (principal.is_pinned or is_discovery) and path != CELL_ROUTE else own_cell
        ]
    if path == BATCH_PATH and (cell := cell_of_outbox_batch(state, request)):
        return [cell]
    return await _targets_by_names(state, request, endpoint_handler, principal)


async def _targets_by_names(
    state: State, request: web.Request, endpoint_handler: EndpointHandler, principal: Principal
) -> list[str]:
    """Return the cells that the names and ids in a request allow."""
    endpoint = endpoint_handler.endpoint
    path = endpoint.path
    own_cell = directory.own_cell(state)
    default = principal.cell or HOME
    choice = CellChoice(state, default, is_pinned=principal.is_pinned)
    if principal.is_pinned:
        if default != own_cell:
            return [default]  # That cell checks the names, because it may hold stranded work.
        choice.restrict_to([default], "what you address with `--cell` or `@`")
    elif queue := request.headers.get(QUEUE_HEADER):
        choice.name("queue", unquote(queue))
    elif (endpoint.method, path) == ("GET", "/v1/limits/{key}/{value}"):
        shards = shard_map(state)
        if shards is not None and shards.key == request.match_info["key"]:
            return [shards.cell_of(request.match_info["value"])]  # It counts the value's jobs.
    _narrow_by_url(state, choice, request, endpoint)
    if endpoint.method != "GET" and request.body_exists and path.startswith(NAMES_IN_BODY):
        part = _decode(await endpoint_handler.read(request), request.headers.get("Content-Type"))
        if path == "/v1/schedules" and isinstance(part, RoutingFields):
            choice.name("schedule", part.id)
        choice.narrow_by_body(
            part, defines_jobs=path in DEFINES_JOBS and not endpoint.is_partial_update
        )
    return choice.cells or [default]


def _open_route_targets(state: State, request: web.Request) -> list[str]:
    """Return the cells that may serve a route that needs no API key. Webhooks, check-ins and answer
    links carry their own credential, so only the URL counts."""
    choice = CellChoice(state, HOME)
    choice.id(request.match_info.get("link"))
    owner = directory.owner_of(state, request.match_info.get("name", ""))
    return choice.cells or (
        [owner] if owner else [*dict.fromkeys((directory.own_cell(state), HOME))]
    )


def _narrow_by_url(
    state: State, choice: CellChoice, request: web.Request, endpoint: Endpoint
) -> None:
    path_params, path = request.match_info, endpoint.path
    if ids := [path_params[name] for name in ID_PARAMETERS if name in path_params]:
        choice.narrow_by_path_id(ids[0])
    elif path.startswith(TENANT_ROUTE):
        if (tenant := path_params["name"]) != NO_TENANT:
            choice.restrict_to([directory.cell_of(state, tenant)], f"the tenant {tenant:.40}")
    elif not path.startswith(UNPREFIXED_ROUTES):
        choice.name(
            "name",
            path_params.get("name") or path_params.get("key") or path_params.get("schedule_id"),
        )
    choice.id(request.query.get("job_id"))
    choice.name("queue", request.query.get("queue"))
    choice.name("schedule", request.query.get("schedule_id") or request.query.get("schedule"))


def _decode(raw: bytes, content_type: str | None) -> Any:
    kind = media_type(content_type)
    try:
        if kind in MSGPACK_TYPES:
            return _msgpack.decode(raw)
        return _json.decode_lines(raw) if kind in NDJSON_TYPES else _json.decode(raw)
    except msgspec.DecodeError, RecursionError:
        return None  # The handler reports the error, and admits no job for another cell's queue.
