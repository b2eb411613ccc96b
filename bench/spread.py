"""Compares the leader's CPU time for single jobs and for batches: `python -m bench.spread`.

Three nodes and a worker run the same jobs in three ways: in batches of 500, singly from 256
connections to the followers, and singly from 256 connections to the leader. Each single job has its
own request and idempotency key. The ways take turns, so that a change in the host's speed affects
all of them. The times cover all threads of a node, from submission until the jobs have completed.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import cast

from bench.cores import STEADY
from bench.harness import job_json, replicas_equal
from bench.usage import usage_of
from chaos.live.processes import LocalCluster, NodeChild

BATCH_JOBS = 500
BATCH_CONNECTIONS = 2
CUSTOMERS = 5_000
END_S = 60.0
REQUEST = (
    b"POST /v1/jobs/batch HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n"
    b"Idempotency-Key: %b\r\nX-Quorate-Key-TTL: 380\r\nContent-Length: %d\r\n\r\n%b"
)
BATCHES, FOLLOWERS, LEADER = "batches of 500", "singly, through followers", "singly, to the leader"
_numbers = itertools.count()


@dataclass
class Cost:
    """The CPU seconds that the leader and an average follower have used for `jobs` jobs."""

    jobs: int = 0
    leader_s: float = 0.0
    follower_s: float = 0.0


class Producer(asyncio.Protocol):
    """Sends one request at a time until `requests`, which all producers share, is exhausted."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self._received = b""

    def send(self, requests: Iterator[bytes]) -> asyncio.Future[None]:
        self._requests = requests
        self._done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._send_next()
        return self._done

    def _send_next(self) -> None:
        if request := next(self._requests, None):
            self.transport.write(request)
        else:
            self._done.set_result(None)

    def data_received(self, data: bytes) -> None:
        self._received += data
        if self._received.endswith(b"}"):
            answer, self._received = self._received, b""
            if answer.startswith(b"HTTP/1.1 201"):
                self._send_next()
            else:
                self._done.set_exception(RuntimeError(answer.decode()))


async def connect(nodes: Sequence[NodeChild], count: int) -> list[Producer]:
    loop, producers = asyncio.get_running_loop(), []
    for node in itertools.islice(itertools.cycle(nodes), count):
        host, port = node.http.split(":")
        producers.append((await loop.create_connection(Producer, host, int(port)))[1])
    return producers


def job(task: str, has_options: bool) -> bytes:
    n = next(_numbers)
    options = (
        f',"unique_key":"order-{n}","keys":{{"customer":"c{n % CUSTOMERS}"}},'
        f'"metadata":{{"order":"{n}"}}'
    )
    return job_json(task, extra=options if has_options else "")


def requests_for(jobs: int, per_request: int, task: str, has_options: bool) -> list[bytes]:
    bodies = (
        b"[%b]" % b",".join(job(task, has_options) for _ in range(per_request))
        for _ in range(jobs // per_request)
    )
    return [REQUEST % (os.urandom(16).hex().encode(), len(body), body) for body in bodies]


async def measure(
    cluster: LocalCluster, options: argparse.Namespace, has_options: bool
) -> dict[str, Cost]:
    leader = await cluster.leader()
    followers = [node for node in cluster.nodes if node is not leader]
    ways = {
        BATCHES: (await connect([leader], BATCH_CONNECTIONS), BATCH_JOBS),
        LEADER: (await connect([leader], options.connections), 1),
        # Clients come to the followers after they have made the leader busy.
        FOLLOWERS: (await connect(followers, options.connections), 1),
    }
    costs = {way: Cost() for way in ways}
    task = "logs" if has_options else options.task
    for turn in range(1 + options.rounds):  # The first round warms up.
        batches = max(options.jobs // (2 if has_options else 1) // BATCH_JOBS, 1) if turn else 1
        for way, (producers, per_request) in ways.items():
            jobs = batches * BATCH_JOBS
            requests = iter(requests_for(jobs, per_request, task, has_options))
            completed = (await cluster.jobs())["completed"]
            before = {node.pid: usage_of(node.pid) for node in cluster.nodes}
            async with asyncio.timeout(END_S):
                await asyncio.gather(*(producer.send(requests) for producer in producers))
            if (await cluster.finished(END_S))["completed"] != completed + jobs:
                raise RuntimeError(f"{way}: the number of completed jobs is wrong")
            await asyncio.sleep(0.3)  # The nodes write their history.
            used = {pid: (usage_of(pid) - usage).cpu_s for pid, usage in before.items()}
            if turn:
                costs[way].jobs += jobs
                costs[way].leader_s += used.pop(leader.pid)
                costs[way].follower_s += sum(used.values()) / len(used)
    for producers, _ in ways.values():
        for producer in producers:
            producer.transport.close()
    return costs


async def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.spread", description=__doc__)
    parser.add_argument("--jobs", type=int, default=8_000, help="per round; half with options")
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--connections", type=int, default=256)
    parser.add_argument("--nodes", type=int, default=3, choices=range(2, 10))
    parser.add_argument("--slots", type=int, default=64, help="of the worker")
    parser.add_argument(
        "--task", default="blocking", choices=("blocking", "noop"),
        help="of the jobs without options: a `def` task or an `async def` task",
    )  # fmt: skip
    options = parser.parse_args()
    print("| jobs | submitted | leader, us per job | ratio to batches | each follower, us |")
    print("|---|---|---|---|---|")
    with tempfile.TemporaryDirectory(prefix="quorate-spread-") as folder:
        async with LocalCluster(Path(folder), options.nodes, STEADY) as cluster:
            await cluster.worker("w1", "bench.tasks:app", slots=options.slots)
            cluster.poll_s = 0.2  # Each poll costs the leader as much as many jobs.
            for has_options in (False, True):
                if has_options:
                    limit = {"concurrency": 4}
                    status, answer = await cluster.request("PUT", "/v1/limits/customer", json=limit)
                    assert status < 300, answer
                costs = await measure(cluster, options, has_options)
                for way, cost in costs.items():
                    print(
                        f"| {'with' if has_options else 'without'} options | {way} "
                        f"| {cost.leader_s / cost.jobs * 1e6:.1f} "
                        f"| {cost.leader_s / costs[BATCHES].leader_s:.2f} "
                        f"| {cost.follower_s / cost.jobs * 1e6:.1f} |",
                        flush=True,
                    )
            return 0 if await replicas_equal(cluster) else 1


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
