"""Takes a fleet of workers on real sockets through a stopped and a killed leader.

Three nodes run as the manual deploys them: with TLS, API keys and the timeouts of production.toml.

The workers belong to an application. Each worker holds ten long jobs, and has one more slot
for a backlog of short jobs, which keeps the leader busy. The workers' ledger must show that no
worker was lost, and that every job started exactly once.
"""

import argparse
import asyncio
import gc
import signal
import sys
import tempfile
from collections.abc import Callable
from contextlib import closing, nullcontext, suppress
from pathlib import Path
from time import monotonic

import aiohttp
import uvloop

from bench.harness import QUIET, Result, production_flags, replicas_equal
from bench.protocol_worker import LONG_TASK, SHORT_TASK, Connection, Ledger, ProtocolWorker
from bench.secured_cluster import SecuredCluster
from bench.usage import rss_bytes, usage_of
from chaos.live.api_keys import requiring_keys
from chaos.live.processes import LocalCluster
from cluster.vitals.file_descriptors import raise_limit
from quorate.wire.applications import VERSION_LABEL
from quorate.wire.frames.from_worker import Offer
from quorate.worker.frame_decoding import CAPABILITIES

ROW = "P11"
TARGET = "no lost worker and no repeated job"
TASKS = 300
LONG_JOBS = 10  # per worker
BACKLOG = 5  # waiting jobs per worker
STARTED_TOGETHER = 250
BATCH_JOBS = 10_000
OBSERVE_S = 10.0
AFTERMATH_S = 35.0  # Workers that came back through a follower move to the leader in this time.
POLL_S = 0.05
# This one process computes all workers' TLS handshakes. With thousands at once, all would time out.
HANDSHAKES_AT_ONCE = 250
BURST = 600  # callers that connect at once
PATIENCE_S = 240.0  # for each step


class Fleet:
    """The workers, and the steps of the benchmark."""

    def __init__(self, cluster: LocalCluster, size: int) -> None:
        self._cluster = cluster
        self._tls = cluster.tls if isinstance(cluster, SecuredCluster) else None
        self._connecting = asyncio.Semaphore(size if self._tls is None else HANDSHAKES_AT_ONCE)
        self._size = size
        self._ledger = Ledger()
        self._workers: list[ProtocolWorker] = []
        self._links: list[asyncio.Task[None]] = []
        self._submitted = 0
        self._first_term = 0
        self._keeps_backlog = True
        self._results: list[Result] = []

    async def run(self) -> list[Result]:
        self._first_term = await self._term()
        await self._connect_at_once()
        async with asyncio.TaskGroup() as tasks:
            await self._start_workers(tasks)
            await self._submit(LONG_TASK, self._size * LONG_JOBS)
            await self._until(lambda: not self._waiting_jobs, "the long jobs to start")
            await self._observe(f"{self._submitted:,} running jobs", OBSERVE_S)
            feeder = tasks.create_task(self._keep_backlog())
            for worker in self._workers:
                worker.open_slot()
            await self._observe("with a backlog of short jobs", OBSERVE_S)
            for fault in (signal.SIGTERM, signal.SIGKILL):
                await self._replace_leader(fault)
                await self._observe("under the new leader", AFTERMATH_S)
            self._keeps_backlog = False
            await feeder
            await self._check_outcome()
            for link in self._links:
                link.cancel()
        return self._results

    @property
    def _waiting_jobs(self) -> int:
        return self._submitted - len(self._ledger.starts)

    async def _record(self, what: str, figures: dict[str, str], *, holds: bool = True) -> None:
        figures["elections so far"] = str(await self._term() - self._first_term)
        figures["lost workers"] = f"{self._ledger.lost_workers:,}"
        figures["repeated jobs"] = f"{self._ledger.repeated_jobs:,}"
        is_intact = not (self._ledger.lost_workers or self._ledger.repeated_jobs)
        result = Result(ROW, what, figures, TARGET, holds and is_intact)
        print(result.line(), file=sys.stderr, flush=True)
        self._results.append(result)

    async def _until(self, condition: Callable[[], bool], what: str) -> None:
        async def is_met() -> bool:
            return condition()

        await self._cluster.until(is_met, what, PATIENCE_S)

    async def _until_registered(self, since: float) -> None:
        await self._until(
            lambda: all(worker.registered_at > since for worker in reversed(self._workers)),
            "all workers to register",
        )

    async def _connect_at_once(self) -> None:
        leader = await self._cluster.leader()

        async def call() -> int:
            with closing(await Connection.open(leader.url, self._tls)) as connection:
                status, _ = await connection.get("/v1/cluster")
                return status

        began = monotonic()
        statuses = await asyncio.gather(*(call() for _ in range(BURST)))
        figures = {"all answered after": f"{monotonic() - began:.1f} s"}
        holds = set(statuses) == {200} and await self._term() == self._first_term
        await self._record(f"{BURST} callers connect at once", figures, holds=holds)

    async def _announce(self, names: list[str]) -> str:
        """Announce the application's version, and return the label for its workers."""
        task = {"parameters": [{"name": "number"}], "options": {"timeout_seconds": 3_600}}
        manifest = {"queues": ["default"], "tasks": dict.fromkeys(names, task)}
        body = {"manifest": manifest, "queues": ["default"], "starts_worker": True}
        status, answer = await self._cluster.request("POST", "/v1/apps/fleet/versions", json=body)
        if status != 200:
            raise RuntimeError(f"the application was refused: {answer}")
        return str(answer["label"])

    async def _start_workers(self, tasks: asyncio.TaskGroup) -> None:
        names = [LONG_TASK, SHORT_TASK, *(f"shop.tasks.task_{n}" for n in range(TASKS - 2))]
        labels = {VERSION_LABEL: await self._announce(names)}
        urls = [node.url for node in self._cluster.nodes]
        leader = await self._cluster.leader()
        follower = next(node.pid for node in self._cluster.nodes if node is not leader)
        memory_before = {pid: rss_bytes(pid) for pid in (leader.pid, follower)}
        for number in range(1, self._size + 1):
            offer = Offer(
                LONG_JOBS + 1, f"worker-{number}", tasks=names, labels=labels, speaks=CAPABILITIES
            )
            worker = ProtocolWorker(
                urls, offer, LONG_JOBS, self._ledger, self._tls, self._connecting
            )
            self._workers.append(worker)
            self._links.append(tasks.create_task(worker.run()))
            if number % STARTED_TOGETHER == 0 or number == self._size:
                await self._until_registered(0.0)

        def memory(pid: int) -> str:
            return f"{(rss_bytes(pid) - memory_before[pid]) / self._size / 1024:.0f} KiB"

        figures = {"each on the leader": memory(leader.pid), "on a follower": memory(follower)}
        await self._record(f"{self._size:,} workers with {TASKS} tasks", figures)

    async def _submit(self, task: str, count: int) -> None:
        end = self._submitted + count
        while self._submitted < end:
            numbers = range(self._submitted, min(self._submitted + BATCH_JOBS, end))
            await self._submit_batch(task, numbers)
            self._submitted = numbers.stop

    async def _submit_batch(self, task: str, numbers: range) -> None:
        jobs = [{"name": task, "payload": {"number": number}} for number in numbers]
        headers = {"Idempotency-Key": f"fleet-{numbers.start}", "Prefer": "return=minimal"}

        async def is_accepted() -> bool:
            with suppress(aiohttp.ClientError, TimeoutError):
                status, _ = await self._cluster.request(
                    "POST", "/v1/jobs/batch", json=jobs, headers=headers
                )
                return status in (200, 201)
            return False

        await self._cluster.until(is_accepted, "a batch to be accepted", PATIENCE_S)

    async def _keep_backlog(self) -> None:
        while self._keeps_backlog:
            await self._submit(SHORT_TASK, self._size * BACKLOG - self._waiting_jobs)
            await asyncio.sleep(POLL_S)

    async def _term(self) -> int:
        return int((await self._cluster.get("/v1/cluster"))["term"])

    async def _observe(self, what: str, duration_s: float) -> None:
        leader = await self._cluster.leader()
        usage = usage_of(leader.pid)
        acknowledged = self._ledger.acknowledged
        began = monotonic()
        await asyncio.sleep(duration_s)
        seconds = monotonic() - began
        cpu_s = (usage_of(leader.pid) - usage).loop_cpu_s
        completed = self._ledger.acknowledged - acknowledged
        status = await self._cluster.get("/v1/cluster", leader)
        figures = {
            "leader's loop": f"{cpu_s / seconds:.0%} of a core",
            "busy": f"{status['loop_busy_ratio']:.0%}",
            "completed": f"{completed / seconds:,.0f} jobs/s",
        }
        await self._record(what, figures)

    async def _replace_leader(self, fault: signal.Signals) -> None:
        await self._until(lambda: self._waiting_jobs >= self._size, "a backlog")
        old = await self._cluster.leader()
        before = {node.pid: usage_of(node.pid) for node in self._cluster.nodes}
        backlog = self._waiting_jobs
        began = monotonic()
        old.signal(fault)
        await self._until_registered(began)
        seconds = monotonic() - began
        used = {pid: usage_of(pid) - usage for pid, usage in before.items() if pid != old.pid}
        new = await self._cluster.leader(but=old)
        figures = {
            "all workers back after": f"{seconds:.1f} s",
            "new leader's CPU time per worker": (
                f"{used[new.pid].loop_cpu_s / self._size * 1000:.2f} ms"
            ),
        }
        await self._record(f"{fault.name} to the leader, with {backlog:,} waiting jobs", figures)
        await asyncio.wait_for(old.wait(), PATIENCE_S)
        await self._cluster.start_nodes()

    async def _check_outcome(self) -> None:
        await self._until(lambda: self._waiting_jobs <= 0, "the backlog to start")
        for worker in self._workers:
            worker.finish_long_jobs()
        counts = await self._cluster.finished(PATIENCE_S)
        await self._until_registered(0.0)
        holds = (
            self._ledger.starts.keys() == set(range(self._submitted))
            and counts["completed"] == self._submitted
            and await replicas_equal(self._cluster)
        )
        figures = {
            "submitted": f"{self._submitted:,}",
            "completed": f"{counts['completed']:,}",
            "registrations": f"{self._ledger.registrations:,}",
        }
        await self._record(
            "the ledger, after all long jobs have ended at once", figures, holds=holds
        )


async def measure(workers: int, folder: Path, *, is_plain: bool = False) -> list[Result]:
    raise_limit()
    gc.disable()  # A collection would pause all workers at once.
    try:
        with nullcontext() if is_plain else requiring_keys():
            if is_plain:
                cluster = LocalCluster(folder, flags=QUIET)
            else:
                cluster = SecuredCluster(folder, [*QUIET, *production_flags()])
            cluster.poll_s = POLL_S
            async with cluster:
                return await Fleet(cluster, workers).run()
    finally:
        gc.enable()


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.fleet", description=__doc__)
    parser.add_argument("--workers", type=int, default=10_000)
    parser.add_argument("--folder", type=Path, help="a new folder that keeps the nodes' logs")
    parser.add_argument("--plain", action="store_true", help="default settings, no TLS and no keys")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="quorate-bench-") as scratch:
        folder = arguments.folder or Path(scratch)
        results = uvloop.run(measure(arguments.workers, folder, is_plain=arguments.plain))
    return 0 if all(result.holds for result in results) else 1


if __name__ == "__main__":
    sys.exit(main())
