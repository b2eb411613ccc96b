"""Measures the throughput of a leader that has a core to itself: `python -m bench.cores`.

It measures the CPU time per job of the leader's event loop, which is the only part that cannot be
spread over cores. One second divided by that time is the predicted limit. To verify the prediction,
the leader of a single-node cluster is pinned to one core and saturated by clients and a worker on
the others. The time that it waited for its core is subtracted, so a busy machine is good enough.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import tempfile
import time
import uuid
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench.harness import QUIET, job_json
from bench.throughput import SLOTS, Load, end_to_end, submission
from bench.usage import Usage, usage_of
from chaos.live.processes import LocalCluster, NodeChild

# Long election timeouts, so that a leader that waits for its core is not replaced.
STEADY = (*QUIET, "--election-min-ms", "6000", "--election-max-ms", "12000")
CONNECTIONS = 400
END_S = 120.0
WARM_REQUESTS = 3  # Requests per connection before the measurement starts.
HEAD = (
    "POST /v1/jobs/batch HTTP/1.1\r\nHost: bench\r\nContent-Type: application/json\r\n"
    "Idempotency-Key: {key}\r\nContent-Length: {length}\r\n\r\n"
)


@dataclass(frozen=True)
class Row:
    """The leader's resource usage for `jobs` jobs."""

    what: str
    jobs: int
    used: Usage
    seconds: float

    def __str__(self) -> str:
        each = 1e6 / self.jobs
        loop_us, threads_us = self.used.loop_cpu_s * each, self.used.threads_cpu_s * each
        limit = f"{1e6 / (loop_us + threads_us):,.0f} to {1e6 / loop_us:,.0f}"
        reached = f"{self.jobs / (self.seconds - self.used.loop_waited_s):,.0f}"
        return f"| {self.what} | {loop_us:.1f} + {threads_us:.1f} | {limit} | {reached} |"


class Clients:
    """Clients that submit one job at a time on their own connections, as `Client.submit` does."""

    def __init__(self, node: NodeChild) -> None:
        self._address = node.http.split(":")
        self._body = b"[%b]" % job_json("noop")
        self._streams: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []
        self._left = 0

    async def connect(self) -> None:
        host, port = self._address
        for _ in range(CONNECTIONS):
            self._streams.append(await asyncio.open_connection(host, int(port)))
        await self.submit(CONNECTIONS * WARM_REQUESTS)

    async def submit(self, count: int) -> None:
        self._left = count
        await asyncio.gather(*(self._client(*stream) for stream in self._streams))

    async def _client(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while self._left > 0:
            self._left -= 1
            head = HEAD.format(key=uuid.uuid4().hex, length=len(self._body))
            writer.write(head.encode() + self._body)
            answer = await reader.readuntil(b"\r\n\r\n")
            if not answer.startswith(b"HTTP/1.1 201"):
                raise RuntimeError(answer.decode())
            length = answer.lower().partition(b"content-length: ")[2].partition(b"\r")[0]
            await reader.readexactly(int(length))


async def lone(folder: Path, nodes: int, jobs: int, is_run: bool) -> Row:
    async with LocalCluster(folder, nodes=nodes, flags=STEADY) as cluster:
        leader = await cluster.leader()
        if is_run:
            await cluster.worker("w1", "bench.tasks:app", slots=SLOTS)
        pin(cluster, leader)
        clients = Clients(leader)
        await clients.connect()
        await cluster.until(partial(are_done, cluster, is_run), "the first jobs")
        what = f"one at a time, {'to their end' if is_run else 'submit'}"
        used, began = usage_of(leader.pid), time.perf_counter()
        await clients.submit(jobs)
        await cluster.until(partial(are_done, cluster, is_run), "the last job", END_S)
        seconds = time.perf_counter() - began
        return Row(what, jobs, usage_of(leader.pid) - used, seconds)


async def are_done(cluster: LocalCluster, is_run: bool) -> bool:
    found = await cluster.jobs()
    return not is_run or found["pending"] == found["running"] == 0


async def batches(folder: Path, nodes: int, jobs: int, is_run: bool) -> Row:
    async with LocalCluster(folder, nodes=nodes, flags=STEADY) as cluster:
        leader = await cluster.leader()
        if is_run:
            await cluster.worker("w1", "bench.tasks:app", slots=SLOTS)
        pin(cluster, leader)
        flow = await (end_to_end if is_run else submission)(cluster, Load(jobs, clients=4))
        what = f"batches of 1,000, {'to their end' if is_run else 'submit'}"
        return Row(what, jobs, flow.shares["leader"], flow.seconds)


def pin(cluster: LocalCluster, leader: NodeChild) -> None:
    """Pin the leader to the last core, and all other processes to the remaining cores."""
    *others, last = range(os.cpu_count() or 1)
    aside = [child.pid for child in (*cluster.nodes, *cluster.workers) if child is not leader]
    for pid in (leader.pid, *aside, os.getpid()):
        for task in Path(f"/proc/{pid}/task").iterdir():
            os.sched_setaffinity(int(task.name), {last} if pid == leader.pid else others or {last})


async def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.cores", description=__doc__)
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument(
        "--jobs",
        type=int,
        default=20_000,
        help="jobs to submit singly; batch runs use 20 times as many",
    )
    options = parser.parse_args()
    nodes, jobs = options.nodes, options.jobs
    runs: list[Callable[[Path], Awaitable[Row]]] = [
        *(partial(lone, nodes=nodes, jobs=jobs, is_run=is_run) for is_run in (False, True)),
        *(partial(batches, nodes=nodes, jobs=20 * jobs, is_run=is_run) for is_run in (False, True)),
    ]
    print("| work | CPU us per job: loop + threads | limit, jobs/s | reached |\n|---|---|---|---|")
    with tempfile.TemporaryDirectory(prefix="quorate-cores-") as folder:
        for number, run in enumerate(runs):
            os.sched_setaffinity(0, range(os.cpu_count() or 1))
            print(await run(Path(folder) / str(number)), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
