"""`CellRuntime`: everything that a node does because it is part of a group of cells.

A restored cell has an outdated directory: it may accept revoked keys, and hold the jobs of tenants
that have moved away since. It therefore stays *unconfirmed*, and neither serves nor starts jobs,
until it has compared its directory with `home`. A restored `home` waits for all other cells.
Then it stays unconfirmed until an operator has made its pauses and secrets agree with theirs.
During that second wait, it forwards the requests that belong to other cells.

A cell that another cluster has *replaced* does not serve either (see `cluster_registry`).
"""

import asyncio
import contextlib
import contextvars
import json
import logging
from collections.abc import Callable
from functools import partial

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.api.http.api_key_headers import request_api_key
from cluster.api.http.cluster_identity import ExpectedCluster
from cluster.api.http.endpoint_framework import Endpoint, EndpointHandler
from cluster.api.http.errors import PROBLEM_TYPE, HeaderProblemError
from cluster.api.http.minimal_http import INDEX_HEADER
from cluster.cells.cluster_registry import ClusterRegistry, KnownClusters
from cluster.cells.directory_replication import (
    ABSENT_SECONDS,
    DirectoryPublisher,
    DirectorySubscriber,
    SyncRequest,
    SyncResponse,
    unregistered_reason,
)
from cluster.cells.pauses_and_secrets import (
    SETTINGS_PATH,
    PausesAndSecrets,
    difference,
    own_settings,
)
from cluster.cells.peer_cell_client import CellResponse, PeerCellClient, own_urls
from cluster.cells.router import (
    ENCRYPTION_ROUTE,
    ROUTED_TO,
    TENANT_ROUTE,
    CellRouter,
    changes_directory,
    is_about_cluster,
    sets_pause_or_secret,
)
from cluster.cells.shard_change import ShardChangeLock
from cluster.cells.split_coordinator import SplitCoordinator
from cluster.cells.stranded_work import (
    StrandedWork,
    departed_tenants,
    last_served_incarnation,
    split_towards,
)
from cluster.machine.commands import Command
from cluster.machine.reducers.cells import directory
from cluster.machine.reducers.shards.shard_map import shard_map
from cluster.machine.reducers.splits.views import splits
from cluster.machine.stored.cells.commands import (
    ConfirmDirectory,
    CopyDirectory,
    PlaceTenant,
    PutCell,
)
from cluster.machine.stored.cells.tables import HOME
from cluster.machine.stored.splits.commands import DropMoved
from cluster.machine.stored.tenants.rows import TenantRecord
from cluster.services.access.principals import PRINCIPAL, Keyring, Principal
from cluster.services.access.proposing import propose
from cluster.services.base.errors import ProblemError, problem_from_exception
from cluster.services.jobs.shard_placement import InOtherCellError
from cluster.utils.node_warning import NodeWarning
from quorate.wire import decoders
from quorate.wire.cluster import OWN_CELL_HEADER, WARNINGS_HEADER
from quorate.wire.cluster_identity import ALL_CELLS_HEADER

log = logging.getLogger("quorate.cells")

BEHIND_HEADER = "X-Quorate-Cells-Behind"
MSGPACK = "application/msgpack"
RETRY_SECONDS = 0.25
CHECK_SECONDS = 1.0
DELETION_SECONDS = 25.0
SILENT_SECONDS = 2.0  # `home` contacts a cell that has not polled for this long.
FIRST_CONTACT_SECONDS = 2.0  # How long a cell that starts waits to hear whether it was replaced.


def _not_ready(detail: str) -> ProblemError:
    """Return a refusal that names no leader, because a worker would return to that address. The
    index header keeps the leader's header out of the response."""
    return HeaderProblemError("not_ready", detail, headers={INDEX_HEADER: "0"})


class CellRuntime:
    """Routes this node's requests and, on the leader, keeps the directory in sync.

    `check_workers` closes the connections of workers whose keys are no longer valid.
    `on_change` is called when `is_ready` may have changed without a change of the state.
    """

    def __init__(
        self, node: NodeParts, check_workers: Callable[[], None], on_change: Callable[[], None]
    ) -> None:
        self._on_change = on_change
        self._node = node
        self._raft = node.raft
        self._check_workers = check_workers
        self._keyring = Keyring.of(node)
        self.peers = PeerCellClient(node.settings)
        self.registry = ClusterRegistry(node)
        self._router = CellRouter(node, self.peers, self.registry)
        self.stranded = StrandedWork()
        self._is_told_replaced = False
        self._was_replaced = False  # As of the last `update`.
        self._replaced_pollers: dict[str, tuple[tuple[str, ...], float]] = {}  # URLs, last poll
        # Set once the other cells had a chance to say that this cluster was replaced.
        self._first_contact = asyncio.Event()
        if node.raft.is_leader and len(directory.cells(node.raft.state)) < 2:
            self._first_contact.set()
        self.splitter = SplitCoordinator(node, self.peers)
        self.shard_change = ShardChangeLock(node)
        self.publisher: DirectoryPublisher | None = None  # Set on the leader of `home`.
        self._subscriber: DirectorySubscriber | None = None  # Set on the leader of any other cell.
        self._task: asyncio.Task[None] | None = None
        self._last_error = ""  # Why the last round failed.
        # For each cell that has a current directory and is unconfirmed, what keeps it waiting.
        self._differences: dict[str, str] = {}
        self._is_closed = False
        self._add_metrics()

    @property
    def name(self) -> str:
        return directory.own_cell(self._raft.state)

    @property
    def is_replaced(self) -> bool:
        return self._is_told_replaced or self.registry.is_replaced(self.registry.own)

    @property
    def is_ready(self) -> bool:
        """Whether this cell may serve requests and start jobs."""
        is_starting = self._raft.is_leader and not self._first_contact.is_set()
        return self.is_confirmed and not is_starting and not self.is_replaced

    @property
    def is_confirmed(self) -> bool:
        state = self._raft.state
        if directory.identity(state) is None:
            return not (self._node.settings.restore_awaits_cells and state.first_id_after_restore)
        return directory.is_confirmed(state)

    # -- requests --------------------------------------------------------------------------------

    async def forward(
        self, request: web.Request, endpoint_handler: EndpointHandler, principal: Principal
    ) -> web.StreamResponse | None:
        """Return another cell's response, or None if this cell has to answer."""
        if principal.rights == {"node"}:
            return None
        if self._task is not None:
            await self._first_contact.wait()
        endpoint = endpoint_handler.endpoint
        if not is_about_cluster(endpoint) and (problem := self.unready()) is not None:
            if self.is_replaced:
                raise problem
            has_current_directory = bool(self.differences_of(self.name))
            # A follower passes the request on, and its leader decides.
            may_agree = has_current_directory or not self._raft.is_leader
            if may_agree and sets_pause_or_secret(endpoint):
                return await self._router.forward(request, endpoint_handler, principal)
            # Callers prefer a node that answers, so a refusal would keep them from their own cell.
            if has_current_directory:
                response = await self._router.forward(request, endpoint_handler, principal)
                if response is not None:
                    return response
            raise problem
        if endpoint.path == "/v1/cluster/members" and self.is_replaced:
            raise self.replaced_problem()  # Clients must discover their nodes elsewhere.
        return await self._router.forward(request, endpoint_handler, principal)

    def replaced_problem(self) -> ProblemError:
        return _not_ready(
            f"Another cluster has replaced this one as the cell {self.name}, so this one accepts "
            "and starts no jobs. Stop its nodes, and keep their data folders or a backup if you "
            "need its last jobs."
        )

    def unready(self) -> ProblemError | None:
        if self.is_ready:
            return None
        if self.is_replaced:
            return self.replaced_problem()
        if self.differences_of(self.name):
            return _not_ready(f"Nothing was applied. {self._differences_text()}")
        return _not_ready(
            f"The cell {self.name} is new, was restored or has failed over, and has not yet "
            "compared its directory with the other cells. Nothing was applied. Try again, or see "
            "`quorate cells list`."
        )

    def _differences_text(self) -> str:
        return (
            f"The cell {self.name} starts no jobs until its pauses and secrets agree with the "
            f"other cells: {self.differences_of(self.name)}. Repeat those commands with `--cell "
            f"all`. To start the cell as it is, run `quorate cells confirm --cell {self.name}`."
        )

    def problem_with(self, queue: str) -> ProblemError | None:
        """Return the error for a job or a worker of this queue, unless this cell may take it."""
        owner = directory.owner_of(self._raft.state, queue)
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
        if endpoint.path == ENCRYPTION_ROUTE and self._raft.is_leader:  # A follower only forwards.
            return partial(self._share_encryption, handler)
        if not changes_directory(endpoint):
            return partial(self._forward_to_shard, endpoint, handler)
        if self.publisher is None:
            return handler
        if endpoint.path == TENANT_ROUTE:
            return partial(self._delete_tenant, handler)
        return partial(self._publish, handler)

    async def _forward_to_shard(
        self, endpoint: Endpoint, handler: Handler, request: web.Request
    ) -> web.StreamResponse:
        try:
            return await handler(request)
        except InOtherCellError as error:
            cell = error.cell
        return await self._router.send_to_shard(request, endpoint, cell)

    async def _add_cell_header(self, handler: Handler, request: web.Request) -> web.StreamResponse:
        """Run the handler, and add a response header with this cell's name. It tells the dashboard,
        drills and shared workers that there are cells.
        """
        response = await handler(request)
        response.headers[OWN_CELL_HEADER] = self.name
        caller = PRINCIPAL.get()
        active = (
            directory.cells(self._raft.state).active() if caller.id and not caller.tenant else []
        )
        response.headers[ALL_CELLS_HEADER] = ",".join(row.name for row in active)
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

    async def _share_encryption(self, handler: Handler, request: web.Request) -> web.StreamResponse:
        """Hold back the response to a change of encryption until another cell has the tenant's
        record, from which a restore of this cell gets the change back. Warn if none has it."""
        response = await handler(request)
        record = self._raft.state.tables.tenant_records.find(request.match_info["name"])
        if response.status >= 400 or record is None or await self._await_other_copy(record):
            return response
        text = (
            f"The encryption setting of {record.name} is in effect in the cell {self.name}, but no "
            f"other cell has confirmed a copy of it. If you restore {self.name} from an older "
            "backup now, the setting is lost and payloads may be stored in plain text. Check "
            "`quorate cells list`, and repeat this request until it no longer warns."
        )
        warnings = json.loads(response.headers.get(WARNINGS_HEADER, "[]"))
        response.headers[WARNINGS_HEADER] = json.dumps([*warnings, text])
        return response

    async def _await_other_copy(self, record: TenantRecord) -> bool:
        """Return False if there are other cells, and none confirms a copy of the record in time."""
        if self._subscriber is not None:
            return await self._subscriber.await_copy(record)
        if self.publisher is None or not (others := self.publisher.other_cells()):
            return len(directory.cells(self._raft.state).active()) < 2
        lagging_cells = await self.publisher.await_copies()
        return any(cell not in lagging_cells for cell in others)

    async def _delete_tenant(self, handler: Handler, request: web.Request) -> web.StreamResponse:
        """Delete a tenant's data in its cell, and its keys in `home`. Every step can be repeated.

        The cell goes first, because it refuses if the tenant still has jobs. It goes a second time
        once the keys are gone, because the tenant may have stored something in between.
        """
        tenant = request.match_info["name"]
        cell = directory.cell_of(self._raft.state, tenant)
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
            await propose(self._node, PlaceTenant(tenant, HOME))
            return response

        return await self._publish(release, request)

    async def _delete_in(self, cell: str, request: web.Request) -> web.Response | None:
        reply = await self.peers.call(
            cell,
            self.urls_of(cell),
            ("DELETE", request.rel_url.raw_path),
            key=request_api_key(request.headers),
            seconds=DELETION_SECONDS,
            headers={ROUTED_TO: cell, **self.registry.expected(cell).header()},
        )
        if reply.status < 300:
            return None
        return web.Response(status=reply.status, body=reply.body, content_type=PROBLEM_TYPE)

    def urls_of(self, cell: str) -> tuple[str, ...]:
        row = directory.cells(self._raft.state).find(cell)
        return () if row is None else row.urls

    # -- the leader's work -----------------------------------------------------------------------

    def update(self) -> None:
        """Start or stop the leader's work. Call this when leadership or the directory changes."""
        is_leader, is_home = self._raft.is_leader and not self._is_closed, self.name == HOME
        was_replaced, self._was_replaced = self._was_replaced, self.is_replaced
        if self._was_replaced and not was_replaced:
            log.error("%s", self.replaced_problem().detail)
            self._node.registry.disconnect_all()
        self.splitter.update(may_lead=is_leader and self.is_ready)
        if self.publisher is not None:
            self.publisher.wake()
        if self._task is not None and (not is_leader or is_home != (self.publisher is not None)):
            self._task.cancel()
            self._task = self.publisher = self._subscriber = None
        if is_leader and self._task is None:
            arguments = (lambda: self._raft.state), self._propose, self._node.clock
            self._last_error, self._differences = "", {}
            if is_home:
                self.publisher = DirectoryPublisher(*arguments)
            else:
                self._subscriber = DirectorySubscriber(
                    *arguments, self._ask_home, self.registry.known
                )
            if not self._first_contact.is_set():
                asyncio.get_running_loop().call_later(FIRST_CONTACT_SECONDS, self._note_contact)
            self._task = asyncio.create_task(self._run(), context=contextvars.Context())

    def _note_contact(self) -> None:
        """End the wait after the start, and act on what the other cells have said."""
        has_changed = not self._first_contact.is_set() or self.is_replaced != self._was_replaced
        self._first_contact.set()
        if has_changed and not self._is_closed:
            self._on_change()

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
            self._note_contact()
            await asyncio.sleep(pause_s)

    async def _round(self) -> float:
        """Do one round of the leader's work. Return the seconds until the next."""
        if self.is_ready:
            await TimeSlicer(self._node.clock).run(self.stranded.refresh(self._raft.state))
        urls = own_urls(self._raft, self.urls_of(self.name))
        if (subscriber := self._subscriber) is not None:
            if await subscriber.poll(urls) and not self.is_confirmed:
                await self._confirm_if_equal_to([HOME])
            return CHECK_SECONDS if subscriber.is_stuck else 0.0
        assert self.publisher is not None
        if directory.identity(self._raft.state) is None:
            return CHECK_SECONDS
        publisher = self.publisher
        asks_all = not self._first_contact.is_set()
        silent = [
            name for name, s in publisher.silences_s().items() if asks_all or s > SILENT_SECONDS
        ]
        await asyncio.gather(*map(self._exchange_clusters, silent))
        if self.is_replaced:
            return CHECK_SECONDS
        if not self.is_confirmed and not publisher.unsynced_cells() and not self._may_lack_cells():
            await self._confirm_if_equal_to(publisher.other_cells())
        await self.shard_change.release()
        if self.is_ready and self.publisher.other_cells() and urls != self.urls_of(HOME):
            await self._propose(PutCell(HOME, urls))
        return CHECK_SECONDS if self.is_ready else RETRY_SECONDS

    async def _confirm_if_equal_to(self, cells: list[str]) -> None:
        own = await TimeSlicer(self._node.clock).run(own_settings(self._node))
        found = await asyncio.gather(*(self._difference_from(cell, own) for cell in cells))
        self._differences[self.name] = "; ".join(filter(None, found))
        if not any(found):
            await self.confirm()

    async def _difference_from(self, cell: str, own: PausesAndSecrets) -> str:
        shards = shard_map(self._raft.state)
        is_shard = shards is not None and (self.name if cell == HOME else cell) in shards.cells
        shard_key = shards.key if shards and is_shard else ""
        reply = await self.peers.call(
            cell,
            self.urls_of(cell),
            ("POST", SETTINGS_PATH),
            key=self._keyring.node_token() or "",
            headers=self.headers_for(cell),
        )
        if reply.status != 200:
            raise ProblemError("conflict", reply.problem[1])
        other = decoders.decode_msgpack(reply.body, type=PausesAndSecrets)
        return difference(own, other, cell, shard_key)

    def _may_lack_cells(self) -> bool:
        """Return whether a restored `home` knows no other cell, although it may have been split
        since its backup.
        """
        state = self._raft.state
        is_expected = self._node.settings.restore_awaits_cells or splits(state).current
        return bool(is_expected) and len(directory.cells(state).active()) < 2

    async def _send_clusters(self, cell: str) -> CellResponse:
        return await self.peers.call(
            cell,
            self.urls_of(cell),
            ("POST", "/v1/cells/clusters"),
            key=self._keyring.node_token() or "",
            headers=self.headers_for(cell),
            body=msgspec.msgpack.encode(self.registry.known()),
        )

    async def _exchange_clusters(self, cell: str) -> None:
        """Contact a cell that does not poll. It may follow an older or a newer `home`."""
        with contextlib.suppress(ProblemError, msgspec.DecodeError):
            reply = await self._send_clusters(cell)
            if reply.status == 200:
                await self.registry.learn(decoders.decode_msgpack(reply.body, type=KnownClusters))

    def headers_for(self, cell: str) -> dict[str, str]:
        """Return the headers of this node's own requests to a cell. Unlike a forwarded request,
        they also reach a restored cluster that is not registered yet."""
        expected = ExpectedCluster(cell=self.registry.expected(cell).cell)
        return {"Content-Type": MSGPACK, **expected.header()}

    async def answer_poll(
        self, publisher: DirectoryPublisher, request: SyncRequest
    ) -> SyncResponse:
        """Check both clusters' registrations, and answer a cell's poll. Raises ProblemError."""
        registry, known = self.registry, request.clusters
        reason = unregistered_reason(self._raft.state, request)
        if not reason:
            await registry.learn(known)
        if self.is_replaced:
            raise self.replaced_problem()
        # A cluster that was replaced before it could be registered has no id on record.
        was_the_cell = not {*request.cell.urls}.isdisjoint(request.urls)
        if registry.is_replaced(known.sender) or (reason and was_the_cell):
            now_s = asyncio.get_running_loop().time()
            self._replaced_pollers[request.cell.name] = request.urls, now_s
            return SyncResponse(clusters=registry.known(), is_replaced=True)
        if reason:
            raise ProblemError("conflict", reason)
        await registry.register(known.sender)
        await registry.register(registry.own)
        self._differences[request.cell.name] = request.differences
        answer = await publisher.answer(request)
        answer.differences = self.differences_of(HOME)
        answer.clusters = registry.known()
        return answer

    async def _ask_home(self, request: SyncRequest) -> SyncResponse:
        request.differences = self.differences_of(self.name)
        reply = await self.peers.call(
            HOME,
            self.urls_of(HOME),
            ("POST", "/v1/cells/sync"),
            key=self._keyring.node_token() or "",
            body=msgspec.msgpack.encode(request),
            headers=self.headers_for(HOME),
        )
        if reply.status == 401:
            raise ProblemError(
                "conflict",
                "The home cell does not accept this cell. All cells need the same cluster_secret.",
            )
        if reply.status != 200:
            raise ProblemError("conflict", reply.problem[1])
        answer = decoders.decode_msgpack(reply.body, type=SyncResponse)
        self._is_told_replaced = answer.is_replaced
        self._differences[HOME] = answer.differences
        if answer.clusters is not None:
            await self.registry.learn(answer.clusters)
        if answer.is_replaced:
            raise self.replaced_problem()
        return answer

    async def _propose(self, command: Command) -> None:
        await propose(self._node, command)
        if isinstance(command, CopyDirectory) and (command.keys or command.revoked):
            self._check_workers()

    async def _leftover_copies(self, *, is_forced: bool) -> list[str]:
        """Return the tenants that a split has copied to another cell, and for which this cell has
        accepted nothing since. Raises ProblemError if a cell does not answer, unless `is_forced`.
        """
        state, awaits_cells = self._raft.state, self._node.settings.restore_awaits_cells
        departed = await TimeSlicer(self._node.clock).run(departed_tenants(state))
        served = last_served_incarnation(state, awaits_cells=awaits_cells)
        by_cell, copies = dict[str, set[str]](), set[str]()
        for tenant in departed:
            if cell := split_towards(state, tenant):
                by_cell.setdefault(cell, set()).add(tenant)
        for cell, tenants in by_cell.items():
            try:
                copies |= await self._moved_since(served, cell, tenants)
            except ProblemError:
                if not is_forced:
                    raise
        return sorted(copies)

    async def _moved_since(self, incarnation: int, cell: str, tenants: set[str]) -> set[str]:
        """Return the tenants that the split into `cell` moved in this incarnation or a later one.
        A cell that was removed cannot tell, so its tenants stay."""
        if not self.urls_of(cell):
            return set()
        reply = await self._send_clusters(cell)
        if reply.status != 200:
            raise ProblemError("conflict", reply.problem[1])
        split = decoders.decode_msgpack(reply.body, type=KnownClusters).origin
        return tenants & {*split.tenants} if split and split.incarnation >= incarnation else set()

    async def confirm(self, *, is_forced: bool = False) -> None:
        """Mark a restored cell's directory as current, so that the cell may serve requests and
        start jobs. First delete its leftover copies of tenants. Raises ProblemError.
        """
        if departed := await self._leftover_copies(is_forced=is_forced):
            log.warning(
                "Deleting this cell's leftover copy of tenants that now live in other cells: %s",
                ", ".join(departed[:20]),
            )
            await propose(self._node, DropMoved(tuple(departed)))
        await propose(self._node, ConfirmDirectory())

    # -- monitoring ------------------------------------------------------------------------------

    def ages_s(self) -> dict[str, float]:
        """Return how long ago each copy of the directory that this node watches was current."""
        if self._subscriber is not None:
            return {self.name: asyncio.get_running_loop().time() - self._subscriber.synced_s}
        return {} if self.publisher is None else self.publisher.silences_s()

    def silences_s(self) -> dict[str, float]:
        """Return for how long this leader has not heard from each cell that it watches."""
        if self._subscriber is not None:
            return {HOME: self.ages_s()[self.name]}
        return self.ages_s()

    def differences_of(self, cell: str) -> str:
        """Return the pauses and secrets for which a cell is unconfirmed, or ""."""
        return "" if cell == self.name and self.is_confirmed else self._differences.get(cell, "")

    def warnings(self) -> list[NodeWarning]:
        if self.is_replaced:
            return [NodeWarning("cells.replaced", self.replaced_problem().detail)]
        messages = [
            NodeWarning(
                f"cells.absent.{name}",
                f"The cell {name} has not copied the directory of tenants and API keys from the "
                f"home cell for {age_s:.0f} s, so it still accepts keys that were revoked since.",
            )
            for name, age_s in self.ages_s().items()
            if age_s > ABSENT_SECONDS
        ]
        messages += [
            NodeWarning(
                f"cells.replaced.{name}",
                f"A cluster that was replaced as the cell {name} still runs at {', '.join(urls)}. "
                "It has been told to stop serving. Stop its nodes.",
            )
            for name, (urls, polled_s) in self._replaced_pollers.items()
            if asyncio.get_running_loop().time() - polled_s < ABSENT_SECONDS
        ]
        if self.stranded.tenants and self._raft.is_leader:
            messages.append(
                NodeWarning(
                    "cells.stranded",
                    f"The cell {self.name} has jobs or schedules of tenants that live in other "
                    "cells and cannot see them. Run `quorate cells stranded --export FILE`.",
                )
            )
        if self.differences_of(self.name):
            messages.append(NodeWarning("cells.unconfirmed", self._differences_text()))
        elif not self.is_confirmed:
            messages.append(
                NodeWarning(
                    "cells.unconfirmed",
                    f"The cell {self.name} is new, was restored or has failed over, and starts no "
                    "jobs until it has compared its directory with the other cells. If they are "
                    "gone for good, run `quorate cells confirm` against a node of this cell.",
                )
            )
        if self._subscriber is not None and self._subscriber.is_stuck:
            messages.append(
                NodeWarning(
                    "cells.disagree",
                    f"The cell {self.name} and the home cell disagree about a tenant or a cell. "
                    "Compare their directories before you place further tenants.",
                )
            )
        return (
            [*messages, NodeWarning("cells.error", self._last_error)]
            if self._last_error
            else messages
        )

    def _add_metrics(self) -> None:
        metrics = self._node.metrics
        metrics.add_gauge(
            "quorate_cell_ready",
            "1 if this node's cell serves requests and starts jobs",
            "name",
            lambda: {self.name: float(self.is_ready)},
        )
        metrics.add_gauge(
            "quorate_cell_directory_age_seconds",
            "Time since a cell last copied the directory",
            "name",
            self.ages_s,
        )
        metrics.add_gauge(
            "quorate_cell_forwarded_requests",
            "Requests that this node has forwarded to a cell",
            "name",
            lambda: dict(self._router.forwarded),
        )
