"""Real nodes whose traffic a test can read and disturb, for the tests of clients and workers.

`ObservedCluster` is the simulated cluster of `quorate.testing`, in virtual time and without
sockets. Use it unless the test needs signals or processes, or runs the command line. `ObservedNode`
serves those, on a real socket if the test is marked as real.
"""

import asyncio
import functools
import json
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import msgspec
from aiohttp import WSMsgType, web
from aiohttp.test_utils import TestClient, TestServer
from aiohttp.typedefs import Handler
from api_fakes import Api

from cluster.api.app import build_app
from cluster.api.fast_connections.fast_connection_acceptor import Acceptor
from cluster.api.http.errors import problem_response
from cluster.api.workers.stream_websocket import WorkerConnection
from cluster.machine.commands import Batch, ReleaseJobs, encode_batch
from cluster.machine.stored.jobs import lifecycle
from cluster.node import Node
from cluster.services.base.errors import ProblemError
from cluster.services.jobs.lookup_and_listing import describe_job, find_in_memory
from quorate import Handle, Scheduler, Worker
from quorate.testing.simulation import cluster as simulated_cluster
from quorate.testing.simulation.network import Line
from quorate.testing.simulation.node import MemoryHistory, SimulatedNode
from quorate.testing.simulation.process_task_tracking import SimulatedProcess
from quorate.testing.simulation.time_and_fault_control import World, simulate
from quorate.testing.simulation.worker import SimulatedWorker
from tests.scripted_node import ScriptedNode

START = datetime(2026, 1, 1, tzinfo=UTC)
TEST_SECONDS_MAX = 300.0  # In virtual time.
RESULTS = frozenset({"done", "completed", "failed", "released"})  # The frames that end attempts.

Test = Callable[..., Awaitable[None]]
StartWorker = Callable[..., Awaitable[Worker]]  # The fixture `start_worker`.
StartProcess = Callable[..., Awaitable[asyncio.subprocess.Process]]  # The fixture `start_process`.


class Request(NamedTuple):
    """A request from a client or a worker. `node` is the index of the node that received it."""

    node: int
    method: str
    path: str
    body: bytes
    consistency: str | None

    @property
    def json(self) -> Any:
        return json.loads(self.body or b"null")


class Observer(ABC):
    """Records the requests and frames that nodes receive, injects faults into them, and reads the
    leader's state without a request."""

    def __init__(self) -> None:
        self.requests: list[Request] = []
        self.refuse: list[str] = []  # The next writes are refused with these problem codes.
        self.lose_answers = 0  # This many writes are applied, and then their connection is cut.
        self.page_size = 0  # If set, a page of schedules has at most this many items.
        self.on_answered: Callable[[Request], None] = lambda request: None
        self.scripted: dict[str, Handler] = {}  # Handlers that replace the node's own, by path.
        self.streams: list[Stream] = []  # In the order in which they were opened.
        self.lost_frames: set[str] = set()  # Frames of these kinds never reach a worker.

    @property
    @abstractmethod
    def leader(self) -> Node: ...

    @abstractmethod
    async def until(self, condition: Callable[[], object]) -> None: ...

    # -- traffic ---------------------------------------------------------------------------------

    @property
    def asked(self) -> list[int]:
        """The index of the node that received each request."""
        return [request.node for request in self.requests]

    @property
    def writes(self) -> list[Request]:
        return [request for request in self.requests if request.method != "GET"]

    def to(self, path_end: str) -> list[Request]:
        return [request for request in self.requests if request.path.endswith(path_end)]

    def observe(self, app: web.Application, node: int) -> None:
        """Adds a middleware to the application of the node with this index."""

        @web.middleware
        async def middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
            if "X-Forwarded-By" in request.headers or "Upgrade" in request.headers:
                return await handler(request)
            if self.page_size and (request.method, request.path) == ("GET", "/v1/schedules"):
                request = request.clone(rel_url=request.rel_url.update_query(limit=self.page_size))
            body, level = await request.read(), request.query.get("consistency")
            self.requests.append(seen := Request(node, request.method, request.path, body, level))
            is_write = request.method != "GET"
            if self.refuse and is_write:
                code = self.refuse.pop(0)
                problem = ProblemError(code, f"the test refuses with {code}")
                return problem_response(problem, request)
            response = await self.scripted.get(request.path, handler)(request)
            self.on_answered(seen)
            if self.lose_answers and is_write and request.transport is not None:
                self.lose_answers -= 1
                request.transport.close()
            return response

        app.middlewares.insert(0, middleware)

    def _observing_streams(self) -> AbstractContextManager[object]:
        serve = WorkerConnection.serve

        async def serve_observed(connection: WorkerConnection) -> None:
            self.streams.append(stream := Stream(connection))
            stream.observe(connection._socket, self.lost_frames)
            await serve(connection)

        return patch.object(WorkerConnection, "serve", serve_observed)

    # -- the leader's state ----------------------------------------------------------------------

    @property
    def workers(self) -> list[int]:
        """The ids of the registered workers."""
        return list(self.leader.raft.state.tables.workers)

    @property
    def submitted(self) -> int:
        """The number of jobs that the cluster has accepted."""
        return self.leader.raft.state.totals.submitted

    def job(self, job_id: int | str) -> dict[str, Any]:
        """Returns a job as the API shows it, with the `log` of its last attempt."""
        services = self.leader.parts
        view = find_in_memory(services, int(job_id))
        assert view is not None
        return {**json.loads(msgspec.json.encode(describe_job(services, view))), "log": view.log}

    def status(self, job_id: int | str) -> str:
        return str(self.job(job_id)["status"])

    async def finished(self, job_id: int | str) -> dict[str, Any]:
        """Returns the job once it has ended."""
        await self.until(lambda: int(job_id) not in self.leader.raft.state.tables.jobs)
        return self.job(job_id)

    def ask_to_stop(self, job_id: int | str) -> None:
        """Asks a worker on a WebSocket to end a running attempt and to report how it ended."""
        job = self.leader.raft.state.tables.jobs[int(job_id)]
        sink = self.leader.registry.sessions[job.worker_id].sink
        assert sink is not None
        sink.send_stop([(job.id, job.attempt)])


class ObservedNode(Observer):
    """A `ScriptedNode` on a loopback port. `api` is the test's own client of it.

    The node's clock stands still and its failure detector does not run. The node therefore neither
    loses a worker nor times out an attempt, however slow the machine is."""

    api: Api

    @property
    def urls(self) -> list[str]:
        return [self.api.url]

    @asynccontextmanager
    async def running(self, folder: Path, **settings: Any) -> AsyncIterator[None]:
        with patch.object(ScriptedNode, "open_history", MemoryHistory):  # `job` reads no file.
            node = ScriptedNode(folder, **settings)
        self.observe(node.app, 0)
        async with TestClient(TestServer(node.app)) as client:
            self.api = Api(node, client)
            node.raft.own_url = self.api.url
            with self._observing_streams():
                yield
        await node.close()

    @property
    def leader(self) -> ScriptedNode:
        return self.api.node

    def set_worker_ttl(self, seconds: float) -> None:
        """Sets the TTL that the node announces to workers that register from now on."""
        services = self.leader.parts
        services.settings = msgspec.structs.replace(services.settings, worker_ttl_seconds=seconds)

    async def add(self, name: str, payload: Any = None, **fields: Any) -> int:
        """Submits a job, and returns its id."""
        return int(await self.api.submit(name=name, payload=payload, **fields))

    def releases(self, job_id: int) -> int:
        """Returns how often a worker has handed this job back."""
        commands = self.leader.log.commands()
        return sum(job_id in each.job_ids for each in commands if isinstance(each, ReleaseJobs))

    async def until(self, condition: Callable[[], object]) -> None:
        """Waits until the condition holds. Meanwhile, failed jobs are retried without delay."""
        async with asyncio.timeout(60):
            while not condition():
                self._skip_backoff()
                await asyncio.sleep(0.01)

    def _skip_backoff(self) -> None:
        node, jobs = self.leader, self.leader.raft.state.tables.jobs
        if due := [job.run_at_ms for job in jobs.rows_of(jobs) if job.state == lifecycle.RETRYING]:
            node.wall.advance(max(min(due) - node.wall.now_ms(), 1))
            node.log.apply(encode_batch(Batch(node.raft.epoch, node.clock.now_ms(), [])))

    async def schedule(self, schedule_id: str) -> Any:
        return await self.api.get(f"/v1/schedules/{schedule_id}")


@dataclass(eq=False)
class Stream:
    """One WebSocket connection of a worker, as the node sees it."""

    connection: WorkerConnection
    frames: list[list[Any]] = field(default_factory=list)  # The frames that the worker has sent.
    is_losing_results: bool = False  # The worker's results never reach the node.
    is_silent: bool = False  # The node's frames never reach the worker.

    @property
    def offer(self) -> dict[str, Any]:
        """The fields with which the worker registered."""
        return dict(self.frames[0][1])

    def sent(self, *kinds: str) -> list[list[Any]]:
        return [frame for frame in self.frames if frame[0] in kinds]

    @property
    def results(self) -> list[list[Any]]:
        return self.sent(*RESULTS)

    def observe(self, socket: Any, lost_frames: set[str]) -> None:
        receive, send = socket.receive, socket.send_bytes

        async def receive_observed() -> Any:
            while (message := await receive()).type is WSMsgType.BINARY:
                self.frames.append(msgspec.msgpack.decode(message.data))
                if not (self.is_losing_results and self.frames[-1][0] in RESULTS):
                    break
            return message

        async def send_observed(frame: bytes) -> None:
            if not self.is_silent and msgspec.msgpack.decode(frame)[0] not in lost_frames:
                await send(frame)

        socket.receive, socket.send_bytes = receive_observed, send_observed


class ObservedWorker(SimulatedWorker):
    """A simulated worker that takes all options of `Worker`."""

    task: asyncio.Task[None]  # It runs the worker.

    def __init__(
        self, world: World, process: SimulatedProcess, app: Scheduler, **options: Any
    ) -> None:
        Worker.__init__(self, app, **options)
        self.process, self._thread_scheduler = process, world.cluster.turns


class ObservedCluster(Observer):
    """The simulated cluster without workers. The first node leads at the start. It runs only in a
    test that is decorated with `simulation`."""

    world: World

    def __init__(self) -> None:
        super().__init__()
        self.app = Scheduler(name="shop", retry_seconds=5)
        self._workers: list[ObservedWorker] = []

    @asynccontextmanager
    async def running(self, nodes: int, settings: dict[str, Any]) -> AsyncIterator[None]:
        with ExitStack() as stack:
            self._patch(stack, settings)
            async with simulate(self.app, 0, {}, START, (nodes, 0, 0), 100_000) as self.world:
                # These tests are about heartbeats and timeouts, so no idle time is skipped.
                self.world.cluster.loop.clock.is_steady = lambda: False
                await self.move_leader(0)
                try:
                    yield
                finally:
                    for worker in self._workers:
                        worker.abort()
                        await asyncio.gather(worker.task, return_exceptions=True)

    def _patch(self, stack: ExitStack, settings: dict[str, Any]) -> None:
        def observed_app(services: Any) -> web.Application:
            app = build_app(services)
            self.observe(app, int(services.settings.data.name.removeprefix("node")) - 1)
            return app

        stack.enter_context(patch.dict(simulated_cluster.NODE_SETTINGS, settings))
        stack.enter_context(patch("cluster.api.server.build_app", observed_app))
        stack.enter_context(self._observing_streams())
        for fast_path in ("try_submit", "try_wait"):  # They would bypass the middleware.
            stack.enter_context(patch.object(Acceptor, fast_path, lambda *_: False))

    # -- nodes -----------------------------------------------------------------------------------

    @property
    def urls(self) -> list[str]:
        return self.world.cluster.urls

    @property
    def leader(self) -> SimulatedNode[Any]:
        leader = self.world.cluster.leader()
        assert leader is not None
        return leader

    async def move_leader(self, index: int) -> None:
        """Makes this node the leader, and waits until all nodes know."""
        cluster = self.world.cluster
        node = cluster.nodes[index]
        if cluster.leader() is not node:
            assert cluster.ledger.elect(node.raft.node_id)
        await self.until(lambda: cluster.leader() is node)
        nodes = cluster.nodes.values()
        await self.until(lambda: {each.raft.leader_id for each in nodes} == {node.raft.node_id})

    def kill(self, index: int) -> None:
        """Kills a node. It stays down until `restart`."""
        self.world.cluster.members[index].crash()

    def restart(self, index: int) -> None:
        self.world.cluster.members[index].boot()

    def stall_commits(self, seconds: float) -> None:
        cluster = self.world.cluster
        cluster.ledger.record_fault()
        cluster.ledger.stalled_until_s = cluster.loop.clock.awake_s + seconds

    def hide(self, index: int) -> None:
        """Cuts a node off from the test's own clients. Other nodes and workers still reach it."""
        network, hidden = self.world.cluster.loop.network, self.world.cluster.nodes[index].process
        is_cut = network.is_cut
        network.is_cut = lambda one, other: {one, other} == {None, hidden} or is_cut(one, other)
        for line in [getattr(each, "__self__", None) for each in hidden.on_kill]:
            if isinstance(line, Line) and line.other._process is None:
                line.abort()

    # -- workers and jobs ------------------------------------------------------------------------

    def new_worker(self, **options: Any) -> ObservedWorker:
        """Creates a worker of `app`, and does not start it."""
        process = SimulatedProcess(f"worker{len(self._workers) + 1}")
        return ObservedWorker(self.world, process, self.app, **options)

    def spawn_worker(self, **options: Any) -> ObservedWorker:
        """Starts a worker of `app` as a simulated process."""
        worker = self.new_worker(**options)
        worker.task = worker.process.spawn(worker.run())
        self._workers.append(worker)
        return worker

    async def start_worker(self, **options: Any) -> ObservedWorker:
        """Starts a worker, and waits until it has registered."""
        worker = self.spawn_worker(**options)
        await self.until(lambda: worker.registered.is_set() or worker.task.done())
        if worker.task.done():
            worker.task.result()
        return worker

    def kill_worker(self, worker: ObservedWorker) -> None:
        """Kills a worker like kill -9. No other worker replaces it."""
        self._workers.remove(worker)
        worker.process.kill()

    async def until_running(self, *handles: Handle[Any]) -> None:
        """Waits until these jobs are assigned. It sends no request."""
        jobs = self.leader.raft.state.tables.jobs
        await self.until(lambda: all(jobs[int(h.id)].state == lifecycle.RUNNING for h in handles))

    async def log_of(self, handle: Handle[Any]) -> str:
        return "".join(each.text for each in await self.app.client.jobs.logs(handle.id))

    async def until(self, condition: Callable[[], object]) -> None:
        """Lets virtual time pass until the condition holds, and at least a moment."""
        await asyncio.sleep(pause_s := 0.01)
        while not condition():  # noqa: ASYNC110  (no real time passes)
            await asyncio.sleep(pause_s := min(pause_s * 1.2, 0.2))


def simulation(nodes: int = 1, **settings: Any) -> Callable[[Test], Test]:
    """Runs a test that takes the fixture `cluster` inside the simulation, with these settings of
    the nodes. A fixture cannot do that, because it runs in another task than the test."""

    def decorate(test: Test) -> Test:
        @functools.wraps(test)
        async def run(**fixtures: Any) -> None:
            async with fixtures["cluster"].running(nodes, settings):
                async with asyncio.timeout(TEST_SECONDS_MAX):
                    await test(**fixtures)

        return run

    return decorate


async def ended(process: asyncio.subprocess.Process) -> str:
    """Waits for the process to end, and returns its standard error."""
    _, err = await process.communicate()
    return err.decode()
