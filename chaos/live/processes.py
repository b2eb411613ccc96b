"""A cluster of real processes on loopback: nodes and workers that can be killed and restarted.

The demo, the end-to-end tests and the benchmarks use it. It signals only the process ids that it
started.
"""

import asyncio
import contextlib
import os
import random
import signal
import socket
import sys
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import aiohttp

from quorate.utils import child_processes as children
from quorate.utils.child_processes import Launch, Process, stop_children

ROOT = Path(__file__).resolve().parents[2]
START_S = 180.0  # many processes may share a slow machine
NODE = ROOT / "node.py"
WORKER = (sys.executable, "-m", "quorate", "worker")


PORTS_FROM = 10_000
EPHEMERAL = Path("/proc/sys/net/ipv4/ip_local_port_range")
PORT_TRIES = 200_000  # Enough to find the last free port of the range.
RESERVED_MAX = 128  # Each reservation is an open file.
taken: set[int] = set()  # This process has handed out these ports, or must not use them.
_reservations: deque[socket.socket] = deque()


def _reserve(port: int) -> bool:
    """Returns whether the TCP port is free, and reserves it if so.

    A port is unused until its server starts, and while that server is down. The reservation is a
    UDP socket with the same number, which keeps other processes that call this function away."""
    if port in taken:
        return False
    reservation = socket.socket(type=socket.SOCK_DGRAM)
    try:
        reservation.bind(("127.0.0.1", port))
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", port))
    except OSError:
        reservation.close()
        return False
    taken.add(port)
    _reservations.append(reservation)
    if len(_reservations) > RESERVED_MAX:
        _reservations.popleft().close()
    return True


def ephemeral_from() -> int:
    """Returns the first port that the kernel gives to outgoing connections."""
    return int(EPHEMERAL.read_text().split()[0]) if EPHEMERAL.exists() else 32_768


def use_only(first: int, count: int) -> None:
    """Restricts this process to `count` ports. Raises ValueError if `free_range` cannot hand out
    all of them."""
    highest = ephemeral_from() - count
    if not PORTS_FROM <= first <= highest:
        raise ValueError(
            f"--first-port must be from {PORTS_FROM} to {highest}, because the scenarios need "
            f"{count} ports below those of outgoing connections"
        )
    taken.update(range(first), range(first + count, 1 << 16))


def free_range(count: int) -> int:
    """Reserves `count` consecutive free ports, and returns the first.

    The ports are below the ephemeral range. Otherwise an outgoing connection could take the port of
    a node that is down, or a peer of that node could connect to itself."""
    below = ephemeral_from()
    for _ in range(PORT_TRIES):
        first = random.randrange(PORTS_FROM, below - count + 1)
        if all(map(_reserve, range(first, first + count))):
            return first
    raise OSError(f"found no {count} consecutive free ports from {PORTS_FROM} to {below - 1}")


def free_ports(count: int) -> list[int]:
    """Reserves `count` free ports, as `free_range` does, but not consecutive ones."""
    return [free_range(1) for _ in range(count)]


def shown_key() -> dict[str, str]:
    """Returns the Authorization header for QUORATE_KEY, if that is set."""
    key = os.environ.get("QUORATE_KEY")
    return {"Authorization": f"Bearer {key}"} if key else {}


async def execute(argv: Sequence[str], log_path: Path, env: Mapping[str, str]) -> Process:
    with log_path.open("ab") as log:
        return await asyncio.create_subprocess_exec(
            *argv, stdout=log, stderr=log, env=env, cwd=ROOT
        )


class Child(children.ChildProcess):
    """A process that runs this checkout, in the caller's process session. Linux divides CPU time
    between sessions first, so new sessions would distort measurements on a busy machine."""

    launch: Launch = staticmethod(execute)

    def __init__(
        self, name: str, argv: Sequence[str], folder: Path, env: Mapping[str, str]
    ) -> None:
        ours = {"PYTHONPATH": str(ROOT), "PYTHONUNBUFFERED": "1"}
        super().__init__(name, argv, folder, {**os.environ, **ours, **env})


@dataclass(frozen=True)
class NodeAddress:
    """A node's Raft and HTTP addresses, the prefix of its command line, and the addresses that it
    advertises if those differ."""

    raft: str
    http: str
    prefix: tuple[str, ...] = ()
    advertise: str = ""
    advertise_http: str = ""


def loopback_places(nodes: int, http_ports: Sequence[int] = ()) -> list[NodeAddress]:
    ports = free_ports(2 * nodes)
    https = http_ports or ports[nodes:]
    pairs = zip(ports[:nodes], https, strict=True)
    return [NodeAddress(f"127.0.0.1:{raft}", f"127.0.0.1:{http}") for raft, http in pairs]


class NodeChild(Child):
    """One node; keeps its addresses and data folder over restarts."""

    def __init__(
        self, number: int, place: NodeAddress, peers: Sequence[str], folder: Path,
        flags: Sequence[str], env: Mapping[str, str], program: Path = NODE,
        logs: Path | None = None,
    ) -> None:  # fmt: skip
        raft, http = place.raft, place.http
        self.raft = raft
        self.http = http
        self.url = f"http://{http}"
        self.node_id = place.advertise or raft
        self.data = folder / f"n{number}"
        argv = [*place.prefix, sys.executable, str(program)]
        argv += ["--listen", raft, "--http", http]
        argv += ["--data", str(self.data), "--name", f"n{number}", *flags]
        if place.advertise:
            argv += ["--advertise", place.advertise]
        if place.advertise_http:
            argv += ["--advertise-http", place.advertise_http]
        if len(peers) > 1:
            argv += ["--peers", ",".join(peers)]
        super().__init__(f"n{number}", argv, logs or folder, env)


class LocalCluster:
    """Nodes and workers under one folder. Use it as an async context manager, which kills all
    processes with SIGKILL on exit. To test a clean shutdown, call `stop` first."""

    poll_s = 0.02

    def __init__(
        self,
        folder: Path,
        nodes: int = 3,
        flags: Sequence[str] = (),
        env: Mapping[str, str] | None = None,
        http_ports: Sequence[int] = (),
        places: Sequence[NodeAddress] = (),
        program: Path = NODE,
        logs: Path | None = None,
        launch: Launch | None = None,
    ) -> None:
        """`places` overrides the loopback addresses, `program` replaces `node.py`, and `launch`
        changes how processes start. `logs` is a separate log folder, for tests that fill the disk.
        """
        places = places or loopback_places(nodes, http_ports)
        rafts = [place.advertise or place.raft for place in places]
        self.folder = folder
        self._logs = logs or folder
        self._env = dict(env or {})
        self.nodes = [
            NodeChild(i + 1, place, rafts, folder, flags, self._env, program, logs)
            for i, place in enumerate(places)
        ]
        self._launch = launch or Child.launch
        for node in self.nodes:
            node.launch = self._launch
        self.workers: list[Child] = []
        self._session: aiohttp.ClientSession | None = None

    @property
    def urls(self) -> str:
        """All nodes' addresses, as clients and workers take them."""
        return ",".join(node.url for node in self.nodes)

    async def __aenter__(self) -> Self:
        self._session = aiohttp.ClientSession(headers=shown_key())
        try:
            await self.start_nodes()
        except BaseException:
            await self.kill()
            raise
        return self

    async def __aexit__(self, *reason: object) -> None:
        await self.kill()

    async def start_nodes(self) -> None:
        await asyncio.gather(*(node.start() for node in self.nodes if not node.is_running))
        await self.ready(START_S)

    async def stop(self) -> None:
        """Stops all processes cleanly: workers first, so that they can deregister."""
        await stop_children(self.workers)
        await stop_children(self.nodes)
        await self._hang_up()

    async def kill(self) -> None:
        """kill -9 everything at once."""
        children = [child for child in (*self.workers, *self.nodes) if child.is_running]
        for child in children:
            child.signal(signal.SIGKILL)
        await asyncio.gather(*(child.wait() for child in children))
        await self._hang_up()

    async def _hang_up(self) -> None:
        if self._session is not None:
            await self._session.close()
            self._session = None

    async def kill_all_nodes(self) -> None:
        """kill -9 all nodes at once."""
        for node in self.nodes:
            node.signal(signal.SIGKILL)
        await asyncio.gather(*(node.wait() for node in self.nodes if node.is_running))

    async def worker(
        self,
        name: str,
        app: str | None = None,
        slots: int = 8,
        flags: Sequence[str] = (),
        env: Mapping[str, str] | None = None,
        program: Sequence[str] = WORKER,
    ) -> Child:
        """Start a worker and wait until the cluster knows it."""
        argv = [*program, *([app] if app else [])]
        argv += ["--nodes", self.urls, "--slots", str(slots), "--name", name, *flags]
        child = Child(name, argv, self._logs, {**self._env, **(env or {})})
        child.launch = self._launch
        self.workers.append(child)
        await child.start()

        async def known() -> bool:
            if not child.is_running:
                raise RuntimeError(f"worker {name} ended: {child.log_text()[-2000:]}")
            answer = await self.get("/v1/workers")
            return any(item["name"] == name for item in answer["items"])

        await self.until(known, f"worker {name} to register", START_S)
        return child

    # -- talking to it ---------------------------------------------------------------------------

    async def request(
        self, method: str, path: str, node: NodeChild | None = None, **options: Any
    ) -> tuple[int, Any]:
        """Status and decoded JSON from one node (the first that runs, when none is named)."""
        assert self._session is not None
        target = node or next(n for n in self.nodes if n.is_running)
        timeout = aiohttp.ClientTimeout(total=options.pop("timeout_s", 30.0))
        async with self._session.request(
            method, target.url + path, timeout=timeout, **options
        ) as response:
            body = await response.read()
            is_json = "json" in response.content_type
            return response.status, await response.json() if is_json else body.decode()

    async def get(self, path: str, node: NodeChild | None = None) -> Any:
        """Returns the decoded body, trying the running nodes until one responds with 200."""
        deadline = time.monotonic() + 20.0
        problem: object = None
        while time.monotonic() < deadline:
            for target in [node] if node else [n for n in self.nodes if n.is_running]:
                try:
                    status, answer = await self.request("GET", path, target, timeout_s=5.0)
                except (aiohttp.ClientError, TimeoutError) as error:
                    problem = repr(error)
                    continue
                if status == 200:
                    return answer
                problem = (status, answer)
            await asyncio.sleep(0.05)
        raise RuntimeError(f"GET {path} did not answer 200: {problem}")

    async def jobs(self) -> dict[str, int]:
        """Returns the number of jobs by status."""
        counts: dict[str, int] = (await self.get("/v1/stats"))["jobs_by_status"]
        return counts

    async def finished(self, timeout_s: float) -> dict[str, int]:
        """Waits until no job is pending or running, and returns the counts by status."""
        counts: dict[str, int] = {}

        async def ended() -> bool:
            counts.update(await self.jobs())
            return counts["pending"] + counts["running"] == 0

        await self.until(ended, "all jobs to end", timeout_s)
        return counts

    async def ready(self, timeout_s: float = START_S) -> None:
        """Wait until every running node is ready."""
        for node in self.nodes:
            if node.is_running:
                await self.until(lambda node=node: self._is_ready(node), f"{node.name}", timeout_s)

    async def _is_ready(self, node: NodeChild) -> bool:
        if not node.is_running:
            raise RuntimeError(f"{node.name} ended: {node.log_text()[-3000:]}")
        try:
            status, _ = await self.request("GET", "/readyz", node, timeout_s=2.0)
        except aiohttp.ClientError, TimeoutError:
            return False
        return status == 200

    async def leader(self, timeout_s: float = START_S, but: NodeChild | None = None) -> NodeChild:
        """Waits until a running node other than `but` reports that it leads, and returns it."""
        found: list[NodeChild] = []

        async def known() -> bool:
            for node in self.nodes:
                if not node.is_running or node is but:
                    continue
                with contextlib.suppress(aiohttp.ClientError, TimeoutError):
                    status, told = await self.request("GET", "/v1/cluster", node, timeout_s=2.0)
                    if status == 200 and told["is_leader"]:
                        found.append(node)
                        return True
            return False

        await self.until(known, "a leader", timeout_s)
        return found[0]

    async def until(
        self, condition: Callable[[], Any], what: str, timeout_s: float = START_S
    ) -> None:
        """Poll an async condition of a real process. Raises TimeoutError naming `what`."""
        deadline = time.monotonic() + timeout_s
        while not await condition():
            if time.monotonic() > deadline:
                raise TimeoutError(f"timed out after {timeout_s:g} s waiting for {what}")
            await asyncio.sleep(self.poll_s)
