"""`CellRuntime`: everything that a node does because it is part of a group of cells.

A restored cell has an outdated directory: it may accept revoked keys, and hold the jobs of tenants
that have moved away since. It therefore stays *unconfirmed*, and neither serves nor starts jobs,
until it has compared its directory with `home`. A restored `home` waits for all other cells.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
from collections.abc import Callable
from functools import partial

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from cluster.actors.services_for_api import Services
from cluster.actors.time_slicing import TimeSlicer
from cluster.api.access.principals import Keyring, Principal, request_api_key
from cluster.api.endpoint_framework import Endpoint, EndpointHandler
from cluster.api.errors import PROBLEM_TYPE, ProblemError, problem_from_exception
from cluster.api.jobs.write_route_helpers import propose
from cluster.cells.directory_replication import (
    ABSENT_SECONDS,
    DirectoryPublisher,
    DirectorySubscriber,
    SyncRequest,
    SyncResponse,
)
from cluster.cells.peer_cell_client import PeerCellClient, own_urls
from cluster.cells.router import (
    ROUTED_TO,
    TENANT_ROUTE,
    CellRouter,
    changes_directory,
    is_about_cluster,
)
from cluster.cells.split_coordinator import SplitCoordinator
from cluster.machine import cells as tables
from cluster.machine.base.named_resources import NamedTable
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.cell_split_table import DropMoved, splits
from cluster.machine.cells import HOME, ConfirmDirectory, CopyDirectory, PlaceTenant, PutCell
from cluster.machine.commands import Command
from cluster.machine.state import State
from quorate.wire import decoders
from quorate.wire.cluster import OWN_CELL_HEADER

log = logging.getLogger("quorate.cells")

BEHIND_HEADER = "X-Quorate-Cells-Behind"
MSGPACK = "application/msgpack"
RETRY_SECONDS = 0.25
CHECK_SECONDS = 1.0
DELETION_SECONDS = 25.0
NAMES_PER_YIELD = 500


def departed_tenants(state: State) -> Yielding[list[str]]:
    """Find the tenants that have work or definitions in this cell, but live in another."""
    state_tables = state.tables
    names = [
        *state_tables.queues,
        *state_tables.dead.by_queue,
        *state_tables.schedules,
        *state_tables.locks.by_name,
    ]
    names += [f"{row.owner}." for row in state_tables.workflows.by_id.values()]
    for table in state_tables.standalone.values():
        names += table.by_name if isinstance(table, NamedTable) else ()
    local_owners, departed = (None, tables.own_cell(state)), set()
    for count, name in enumerate(names, 1):
        if tables.owner_of(state, name) not in local_owners:
            departed.add(name.partition(".")[0])
        if count % NAMES_PER_YIELD == 0:
            yield
    return sorted(departed)


class CellRuntime:
    """Routes this node's requests and, on the leader, keeps the directory in sync.

    `check_workers` closes the connections of workers whose keys are no longer valid.
    """

    def __init__(self, services: Services, check_workers: Callable[[], None]) -> None:
        self._services = services
        self._raft = services.raft
        self._check_workers = check_workers
        self._keyring = Keyring.of(services)
        self.peers = PeerCellClient(services.settings)
        self._router = CellRouter(services, self.peers)
        self.splitter = SplitCoordinator(services, self.peers)
        self.publisher: DirectoryPublisher | None = None  # Set on the leader of `home`.
        self._subscriber: DirectorySubscriber | None = None  # Set on the leader of any other cell.
        self._task: asyncio.Task[None] | None = None
        self._last_error = ""  # Why the last round failed.
        self._is_closed = False
        self._add_metrics()

    @property
    def name(self) -> str:
        return tables.own_cell(self._raft.state)

    @property
    def is_ready(self) -> bool:
        """Whether this cell may serve requests and start jobs."""
        state = self._raft.state
        if tables.identity(state) is None:
            return not (
                self._services.settings.restore_awaits_cells and state.first_id_after_restore
            )
        return tables.is_confirmed(state)

    # -- requests --------------------------------------------------------------------------------

    async def forward(
        self, request: web.Request, endpoint_handler: EndpointHandler, principal: Principal
    ) -> web.StreamResponse | None:
        """Return another cell's response, or None if this cell has to answer."""
        if principal.rights == {"node"}:
            return None
        if (
            not is_about_cluster(endpoint_handler.endpoint)
            and (problem := self.unready()) is not None
        ):
            raise problem
        return await self._router.forward(request, endpoint_handler, principal)

    def unready(self) -> ProblemError | None:
        if self.is_ready:
            return None
        return ProblemError(
            "not_ready",
            f"The cell {self.name} is new, was restored or has failed over, and has not yet "
            "compared its directory with the other cells. Nothing was applied. Try again, or see "
            "`quorate cells list`.",
        )

    def problem_with(self, queue: str) -> ProblemError | None:
        """Return the error for a job or a worker of this queue, unless this cell may take it."""
        owner = tables.owner_of(self._raft.state, queue)
        if owner is None or owner == self.name:
            return self.unready()
        return ProblemError(
            "spans_cells",
            f"The queue {queue!r:.130} belongs to the cell {owner}, but this request went to the "
            f"cell {self.name}. Use a key of the queue's tenant, or append `@{owner}` to the key.",
        )

    def wrap_handler(self, endpoint: Endpoint, handler: Handler) -> Handler:
        """Return the handler for a request that this cell answers."""
        if endpoint.path == "/v1/access":
            return partial(self._add_cell_header, handler)
        if self.publisher is None or not changes_directory(endpoint):
            return handler
        if endpoint.path == TENANT_ROUTE:
            return partial(self._delete_tenant, handler)
        return partial(self._publish, handler)

    async def _add_cell_header(self, handler: Handler, request: web.Request) -> web.StreamResponse:
        """Run the handler, and add a response header with this cell's name. It tells the dashboard,
        drills and shared workers that there are cells.
        """
        response = await handler(request)
        response.headers[OWN_CELL_HEADER] = self.name
        return response

    async def _publish(self, handler: Handler, request: web.Request) -> web.StreamResponse:
        """Hold back the response to a change until the other cells know the change. A new key then
        works everywhere at once, and a revoked key nowhere."""
        response = await handler(request)
        publisher = self.publisher
        if (
            response.status < 400
            and publisher
            and (lagging_cells := await publisher.await_copies())
        ):
            response.headers[BEHIND_HEADER] = ", ".join(lagging_cells)
        return response

    async def _delete_tenant(self, handler: Handler, request: web.Request) -> web.StreamResponse:
        """Delete a tenant's data in its cell, and its keys in `home`. Every step can be repeated.

        The cell goes first, because it refuses if the tenant still has jobs. It goes a second time
        once the keys are gone, because the tenant may have stored something in between.
        """
        tenant = request.match_info["name"]
        cell = tables.cell_of(self._raft.state, tenant)
        if cell == HOME:
            return await self._publish(handler, request)
        if (error_response := await self._delete_in(cell, request)) is not None:
            return error_response
        response = await self._publish(handler, request)
        if response.status >= 400:
            return response
        if (error_response := await self._delete_in(cell, request)) is not None:
            return error_response

        async def release(_: web.Request) -> web.StreamResponse:
            await propose(self._services, PlaceTenant(tenant, HOME))
            return response

        return await self._publish(release, request)

    async def _delete_in(self, cell: str, request: web.Request) -> web.Response | None:
        reply = await self.peers.call(
            cell, self.urls_of(cell), ("DELETE", request.rel_url.raw_path),
            key=request_api_key(request.headers), headers={ROUTED_TO: cell},
            seconds=DELETION_SECONDS,
        )  # fmt: skip
        if reply.status < 300:
            return None
        return web.Response(status=reply.status, body=reply.body, content_type=PROBLEM_TYPE)

    def urls_of(self, cell: str) -> tuple[str, ...]:
        row = tables.cells(self._raft.state).find(cell)
        return () if row is None else row.urls

    # -- the leader's work -----------------------------------------------------------------------

    def update(self) -> None:
        """Start or stop the leader's work. Call this when leadership or the directory changes."""
        is_leader, is_home = self._raft.is_leader and not self._is_closed, self.name == HOME
        self.splitter.update(may_lead=is_leader and self.is_ready)
        if self.publisher is not None:
            self.publisher.wake()
        if self._task is not None and (not is_leader or is_home != (self.publisher is not None)):
            self._task.cancel()
            self._task = self.publisher = self._subscriber = None
        if is_leader and self._task is None:
            arguments = (lambda: self._raft.state), self._propose, self._services.clock
            self._last_error = ""
            if is_home:
                self.publisher = DirectoryPublisher(*arguments)
            else:
                self._subscriber = DirectorySubscriber(*arguments, self._ask_home)
            self._task = asyncio.create_task(self._run(), context=contextvars.Context())

    async def close(self) -> None:
        task, self._is_closed = self._task, True
        self.update()
        if task is not None:
            await asyncio.gather(task, return_exceptions=True)
        await self.peers.close()

    async def _run(self) -> None:
        while True:
            try:
                pause_s = await self._round()
                self._last_error = ""
            except Exception as error:
                problem, pause_s = problem_from_exception(error), RETRY_SECONDS
                message = repr(error) if problem is None else problem.detail
                if not self._last_error:
                    log.warning(
                        "The directory of cells and tenants is not in sync: %s",
                        message,
                        exc_info=not problem,
                    )
                self._last_error = message
            await asyncio.sleep(pause_s)

    async def _round(self) -> float:
        """Do one round of the leader's work. Return the seconds until the next."""
        urls = own_urls(self._raft, self.urls_of(self.name))
        if (subscriber := self._subscriber) is not None:
            if await subscriber.poll(urls) and not self.is_ready:
                await self.confirm()
            return CHECK_SECONDS if subscriber.is_stuck else 0.0
        assert self.publisher is not None
        if tables.identity(self._raft.state) is None:
            return CHECK_SECONDS
        if not self.is_ready and not self.publisher.unsynced_cells() and not self._may_lack_cells():
            await self.confirm()
        if self.is_ready and self.publisher.other_cells() and urls != self.urls_of(HOME):
            await self._propose(PutCell(HOME, urls))
        return CHECK_SECONDS if self.is_ready else RETRY_SECONDS

    def _may_lack_cells(self) -> bool:
        """Return whether a restored `home` knows no other cell, although it may have been split
        since its backup.
        """
        state = self._raft.state
        is_expected = self._services.settings.restore_awaits_cells or splits(state).current
        return bool(is_expected) and len(tables.cells(state).active()) < 2

    async def _ask_home(self, request: SyncRequest) -> SyncResponse:
        reply = await self.peers.call(
            HOME, self.urls_of(HOME), ("POST", "/v1/cells/sync"),
            key=self._keyring.node_token() or "", body=msgspec.msgpack.encode(request),
            headers={"Content-Type": MSGPACK},
        )  # fmt: skip
        if reply.status == 401:
            raise ProblemError(
                "conflict",
                "The home cell does not accept this cell. All cells need the same cluster_secret.",
            )
        if reply.status != 200:
            raise ProblemError("conflict", reply.problem[1])
        return decoders.decode_msgpack(reply.body, type=SyncResponse)

    async def _propose(self, command: Command) -> None:
        await propose(self._services, command)
        if isinstance(command, CopyDirectory) and (command.keys or command.revoked):
            self._check_workers()

    async def confirm(self) -> None:
        """Mark a restored cell's directory as current, so that the cell may serve requests and
        start jobs. First delete its data of tenants that now live in other cells. Raises
        ProblemError.
        """
        departed = await TimeSlicer(self._services.clock).run(departed_tenants(self._raft.state))
        if departed:
            log.warning(
                "Deleting this cell's leftover copy of tenants that now live in other cells: %s",
                ", ".join(departed[:20]),
            )
            await propose(self._services, DropMoved(tuple(departed)))
        await propose(self._services, ConfirmDirectory())

    # -- monitoring ------------------------------------------------------------------------------

    def ages_s(self) -> dict[str, float]:
        """Return how long ago each copy of the directory that this node watches was current."""
        if self._subscriber is not None:
            return {self.name: asyncio.get_running_loop().time() - self._subscriber.synced_s}
        return {} if self.publisher is None else self.publisher.silences_s()

    def warnings(self) -> list[str]:
        messages = [
            f"The cell {name} has not copied the directory of tenants and API keys from the home "
            f"cell for {age_s:.0f} s, so it still accepts keys that were revoked since."
            for name, age_s in self.ages_s().items()
            if age_s > ABSENT_SECONDS
        ]
        if not self.is_ready:
            messages.append(
                f"The cell {self.name} is new, was restored or has failed over, and starts no jobs "
                "until it has compared its directory with the other cells. If they are gone for "
                "good, run `quorate cells confirm` against a node of this cell."
            )
        if self._subscriber is not None and self._subscriber.is_stuck:
            messages.append(
                f"The cell {self.name} and the home cell disagree about a tenant or a cell. "
                "Compare their directories before you place further tenants."
            )
        return [*messages, self._last_error] if self._last_error else messages

    def _add_metrics(self) -> None:
        metrics = self._services.metrics
        metrics.add_gauge(
            "quorate_cell_ready", "1 if this node's cell serves requests and starts jobs", "name",
            lambda: {self.name: float(self.is_ready)},
        )  # fmt: skip
        metrics.add_gauge(
            "quorate_cell_directory_age_seconds", "Time since a cell last copied the directory",
            "name", self.ages_s,
        )  # fmt: skip
        metrics.add_gauge(
            "quorate_cell_forwarded_requests", "Requests that this node has forwarded to a cell",
            "name", lambda: dict(self._router.forwarded),
        )  # fmt: skip
