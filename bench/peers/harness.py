"""Starts one peer and measures it for each of its tables.

Before each measurement the worker is warm and the queue is empty. Times come from the records that
tasks and producers write, all from one clock. The servers are only asked whether jobs are left.
"""

import asyncio
import math
import os
import signal
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from bench.harness import quantile
from bench.peers import catalogue, servers
from bench.peers.adapters import kit
from bench.peers.catalogue import ADAPTERS, MODULES, Peer
from bench.peers.cluster import Quorate
from bench.peers.outcome import Ledger, check, latencies_ms
from bench.peers.processes import ORDER_S, Driver, Process, cpu_seconds, memory_mib

FUNCTIONS = 32  # Concurrent durable functions.
RATE_PER_S = 200
SLOW_DISK_RATE_PER_S = 100
BOOT_S = 60.0
STALL_S = 20.0  # A load fails after this long without progress.
WARM_SHARE = 0.25  # of the duration of a measurement
JIT_WARM_SHARE = 1.0  # Node.js compiles code only after it has run many times.
WARM_MAX_S = 2.0
LOAD_MAX = 1_000_000  # jobs; the producers prepare all payloads in memory

Figures = dict[str, float]  # one row of one table in one round, by column


@dataclass(frozen=True)
class Plan:
    """How long to measure. Each peer gets about as many jobs as it can run in that time."""

    seconds: float = 30.0
    latency_s: float = 15.0


@dataclass(frozen=True)
class Timing:
    """One load, from the first submission until the last job has run."""

    count: int
    seconds: float
    cpu_s: Sequence[float]  # of the servers, the worker and the clients, until all is finished
    server_cpu_s: Mapping[int, float]  # by process id

    @property
    def capacity(self) -> float:
        """An estimate of the peer's rate. It also considers CPU time, so that one stall during the
        warm-up does not leave too few jobs for the measurement."""
        return self.count / min(self.seconds, 2 * sum(self.cpu_s))


class Run:
    """One started peer: its servers, its clients, its worker and their records."""

    def __init__(self, peer: Peer, folder: Path) -> None:
        (folder / "records").mkdir()
        (folder / "server").mkdir()
        self.peer, self.folder = peer, folder
        self.server = servers.make(peer, folder / "server")
        self.ledger = Ledger(folder / "records")
        self.clients = [
            Driver(f"client-{n}", _command(peer, peer.client), folder, self._env("submitter", n))
            for n in range(peer.producers if peer.workload == catalogue.SINGLES else 1)
        ]
        self.worker: Process | None = None
        self.submitted = 0
        self._counts: dict[Sequence[str], int] = {}  # the size of a measured load, by its tasks
        self.records_each = kit.STEPS if peer.workload == catalogue.DURABLE else 1

    def _env(self, role: str, client: int | None = None) -> dict[str, str]:
        path = [ADAPTERS]
        if self.peer.is_quorate:
            path += [self.peer.code, *self.peer.python_path]
        return {
            **os.environ,
            **self.peer.env,
            **(self.server.env(role) if isinstance(self.server, Quorate) else {}),
            "PYTHONPATH": os.pathsep.join(map(str, path)),
            "PEERS_URL": self.server.url,
            "PEERS_WORKLOAD": self.peer.workload,
            "PEERS_CLIENT": str(client),
            "PEERS_RECORDS": str(self.ledger.folder),
            "PEERS_MODULES": str(MODULES),
            "RQ_REDIS_URL": self.server.url,
        }

    async def start(self) -> None:
        await self.server.start()
        await self.clients[0].begin()  # It creates the schema, if the peer has one.
        await self.use_worker(self.peer.tables[0])
        await asyncio.gather(*(client.begin() for client in self.clients[1:]))

    async def use_worker(self, table: str) -> None:
        """Start the worker that the peer uses for this table, unless it is running already."""
        line = self.peer.workers.get(table, self.peer.worker)
        if not line or (self.worker and self.worker.argv == _command(self.peer, line)):
            return
        if self.worker is not None:
            await self.worker.end()
        self.worker = Process("worker", _command(self.peer, line), self.folder, self._env("worker"))
        await self.worker.start()

    async def stop(self) -> None:
        processes = [*self.clients, *([self.worker] if self.worker else [])]
        await asyncio.gather(*(process.end(signal.SIGKILL) for process in processes))
        await self.server.stop()

    def groups(self) -> tuple[list[int], list[int], list[int]]:
        """The process ids of the servers, the worker and the clients."""
        worker = [self.worker.pid] if self.worker else []
        return self.server.pids(), worker, [client.pid for client in self.clients]

    async def load(
        self, count: int, tasks: Sequence[str] = kit.QUICK, rate: int = 0, seconds: float = 0
    ) -> Timing:
        """Submit `count` jobs, as fast as possible or at `rate` a second, and wait for them.
        `seconds` is the expected duration."""
        first, stride = self.submitted, len(self.clients)
        share = {"first": first, "count": count, "stride": stride, "tasks": tasks, "rate": rate}
        await asyncio.gather(
            *(each.order("prepare", offset=n, **share) for n, each in enumerate(self.clients))
        )
        before = [cpu_seconds(group) for group in self.groups()]
        servers_before = {pid: cpu_seconds([pid]) for pid in self.server.pids()}
        start_ns, timeout_s = time.time_ns(), ORDER_S + 5 * seconds
        await asyncio.gather(
            *(each.order("go", timeout_s, start_ns=start_ns) for each in self.clients)
        )
        submitted_ns = time.time_ns()
        self.submitted += count
        await self._all_ran(BOOT_S if first == 0 else STALL_S)
        await self._nothing_left()
        cpu_s = [cpu_seconds(group) - s for group, s in zip(self.groups(), before, strict=True)]
        server_cpu_s = {pid: cpu_seconds([pid]) - s for pid, s in servers_before.items()}
        end_ns = max(submitted_ns, self.ledger.last_ns())
        return Timing(count, (end_ns - start_ns) / 1e9, cpu_s, server_cpu_s)

    async def timed(self, seconds: float, least: int, tasks: Sequence[str] = kit.QUICK) -> Timing:
        """Measure a load that takes about `seconds`. The first call warms up with growing loads."""
        if tasks not in self._counts:
            await self.load(len(self.clients), tasks)  # The clients connect and load their code.
            timing = await self.load(least, tasks)
            warm_s = min(
                seconds * (JIT_WARM_SHARE if self.peer.is_node else WARM_SHARE), WARM_MAX_S
            )
            while timing.count < timing.capacity * warm_s / 2:
                timing = await self.load(math.ceil(timing.capacity * warm_s), tasks)
            self._counts[tasks] = min(
                max(int(timing.capacity * seconds), least), LOAD_MAX // self.records_each
            )
        return await self.load(self._counts[tasks], tasks, seconds=seconds)

    async def _all_ran(self, stall_s: float) -> None:
        seen, since, expected = -1, time.monotonic(), self.submitted * self.records_each
        while (count := self.ledger.ran_count()) < expected:
            if self.worker is not None:
                self.worker.check_running()
            if count > seen:
                seen, since = count, time.monotonic()
            if time.monotonic() - since > stall_s:
                log = self.worker.log_text()[-2000:] if self.worker else ""
                raise TimeoutError(f"only {seen} of {expected} jobs ran\n{log}")
            await asyncio.sleep(0.02)

    async def _nothing_left(self) -> None:
        """Wait until the peer itself reports that every job is finished."""
        deadline = time.monotonic() + STALL_S
        while left := (await self.clients[0].order("left", submitted=self.submitted))["left"]:
            if time.monotonic() > deadline:
                raise TimeoutError(f"the peer reports {left} unfinished jobs")
            await asyncio.sleep(0.02)


async def measure(peer: Peer, plan: Plan, folder: Path) -> dict[str, Figures]:
    """The peer's figures by table. Raises ValueError unless every job ran exactly once."""
    run = Run(peer, folder)
    figures: dict[str, Figures] = {}
    try:
        await run.start()
        for table in peer.tables:
            await run.use_worker(table)
            figures[table] = await MEASUREMENTS[table](run, plan)
    finally:
        await run.stop()
    if faults := check(range(run.submitted * run.records_each), run.ledger.ran()):
        raise ValueError(f"not every job ran exactly once: {faults}")
    return figures


def _command(peer: Peer, line: str) -> list[str]:
    """The first word is a program in the peer's environment. Scripts are in the adapters folder."""
    program, *words = line.split()
    if not peer.is_node:
        home = peer.environment
        program = str((Path(sys.executable).parent if home is None else home / "bin") / program)
    return [program, *(str(ADAPTERS / w) if (ADAPTERS / w).is_file() else w for w in words)]


def _throughput(timing: Timing, each: int = 1) -> Figures:
    """The rate, and CPU microseconds per job. A durable function counts as `each` steps."""
    count = timing.count * each
    server, worker, client = (seconds / count * 1e6 for seconds in timing.cpu_s)
    return {
        "seconds": timing.seconds,
        "rate": count / timing.seconds,
        "server_us": server,
        "worker_us": worker,
        "client_us": client,
        "cpu_us": server + worker + client,
    }


async def _single_jobs(run: Run, plan: Plan) -> Timing:
    timing = await run.timed(plan.seconds, 4 * run.peer.producers)
    if run.peer.keeps_results:
        await asyncio.gather(*(client.order("verify") for client in run.clients))
    return timing


async def _matched(run: Run, plan: Plan) -> Figures:
    nodes = await servers.leader_first(run.server)
    timing = await _single_jobs(run, plan)
    if nodes != await servers.leader_first(run.server):
        raise RuntimeError("the leader changed during the measurement")
    leader_us, *followers = (timing.server_cpu_s[pid] / timing.count * 1e6 for pid in nodes)
    figures = _throughput(timing) | {"leader_us": leader_us}
    return figures | ({"follower_us": sum(followers) / len(followers)} if followers else {})


async def _singles(run: Run, plan: Plan) -> Figures:
    figures = _throughput(await _single_jobs(run, plan))
    server, worker, _ = run.groups()
    return figures | {"memory_mib": memory_mib([*server, *worker])}


async def _latency(run: Run, plan: Plan) -> Figures:
    """Milliseconds from just before the submitting call to the first line of the task."""
    rate = SLOW_DISK_RATE_PER_S if run.peer.sync_delay_ms else RATE_PER_S
    count = max(int(plan.latency_s * rate), 1)
    await run.load(run.peer.producers)  # The clients connect and load their code.
    await run.load(math.ceil(min(count * WARM_SHARE, rate * WARM_MAX_S)), rate=rate)
    first = run.submitted
    entries_before = await _log_entries(run)
    timing = await run.load(count, rate=rate, seconds=plan.latency_s)
    entries = await _log_entries(run) - entries_before
    sent = [record for record in run.ledger.sent() if record[0] >= first]
    latencies = latencies_ms(sent, run.ledger.ran())
    return {
        "seconds": timing.seconds,
        "p50_ms": quantile(latencies, 0.5),
        "p99_ms": quantile(latencies, 0.99),
        "server_us": _throughput(timing)["server_us"],
        "cpu_us": _throughput(timing)["cpu_us"],
    } | ({"entries": entries / count} if entries else {})


async def _log_entries(run: Run) -> int:
    return await run.server.log_entries() if isinstance(run.server, Quorate) else 0


async def _waiting(run: Run, plan: Plan) -> Figures:
    return _throughput(await run.timed(plan.seconds, 16 * run.peer.producers, (kit.WAITING,)))


async def _round_trips(run: Run, plan: Plan) -> Figures:
    return _throughput(await run.timed(plan.seconds, 4 * run.peer.producers, (kit.ROUND_TRIP,)))


async def _batches(run: Run, plan: Plan) -> Figures:
    return _throughput(await run.timed(plan.seconds, 50))


async def _durable(run: Run, plan: Plan) -> Figures:
    return _throughput(await run.timed(plan.seconds, FUNCTIONS), kit.STEPS)


MEASUREMENTS = {
    catalogue.MATCHED: _matched,
    catalogue.SINGLES: _singles,
    catalogue.LATENCY: _latency,
    catalogue.WAITING: _waiting,
    catalogue.ROUND_TRIPS: _round_trips,
    catalogue.BATCHES: _batches,
    catalogue.DURABLE: _durable,
}
