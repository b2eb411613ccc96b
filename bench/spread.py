"""Compares the leader's CPU time for single jobs and for batches: `python -m bench.spread`.

Three nodes with API keys and a worker run the same jobs in several ways: in batches of 500, and
singly from 256 connections to the leader or to the followers. A single job is a batch of one, as
the SDK sends it, or a `POST /v1/jobs`. Each request has its own idempotency key. The ways take
turns, with and without options, so that a change in the host's speed affects all of them. The times
cover all threads of a node, from submission until the jobs have completed.
"""

import argparse
import asyncio
import itertools
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, cast

from bench.harness import QUIET, job_json, replicas_equal
from bench.raw_requests import submission
from bench.spread_tasks import TASKS_MAX
from bench.usage import usage_of
from chaos.live.api_keys import requiring_keys
from chaos.live.processes import LocalCluster, NodeChild, shown_key

# Long election timeouts, so that a leader that waits for its core is not replaced.
STEADY = (*QUIET, "--election-min-ms", "6000", "--election-max-ms", "12000")
BATCH_JOBS = 500
BATCH_CONNECTIONS = 2
CUSTOMERS = 5_000
END_S = 60.0
BATCHES = "batches of 500"
HTTP_CALLERS = ("curl", "fetch", "httpx")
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


class Way(NamedTuple):
    producers: list[Producer]
    per_request: int = 1
    callers: Sequence[str] = ("batch",)


def requests_for(way: Way, jobs: int, tasks: Sequence[str], has_options: bool) -> list[bytes]:
    key = shown_key()["Authorization"].removeprefix("Bearer ")
    turns = zip(itertools.cycle(way.callers), itertools.cycle(tasks))
    return [
        submission(caller, key, [job(task, has_options) for _ in range(way.per_request)])
        for caller, task in itertools.islice(turns, jobs // way.per_request)
    ]


async def run_jobs(cluster: LocalCluster, way: Way, requests: list[bytes], cost: Cost) -> None:
    """Send the requests, wait until their jobs have completed, and add the CPU time to `cost`."""
    leader = await cluster.leader()
    jobs = len(requests) * way.per_request
    unsent = iter(requests)
    completed = (await cluster.jobs())["completed"]
    before = {node.pid: usage_of(node.pid) for node in cluster.nodes}
    async with asyncio.timeout(END_S):
        await asyncio.gather(*(producer.send(unsent) for producer in way.producers))
    if (await cluster.finished(END_S))["completed"] != completed + jobs:
        raise RuntimeError("the number of completed jobs is wrong")
    await asyncio.sleep(0.3)  # The nodes write their history.
    used = {pid: (usage_of(pid) - usage).cpu_s for pid, usage in before.items()}
    cost.jobs += jobs
    cost.leader_s += used.pop(leader.pid)
    cost.follower_s += sum(used.values()) / len(used)


async def limit_customers(cluster: LocalCluster, is_limited: bool) -> None:
    status, answer = await cluster.request("PUT", "/v1/limits/customer", json={"concurrency": 4})
    if status < 300 and not is_limited:
        status, answer = await cluster.request("DELETE", "/v1/limits/customer")
    assert status < 300, answer


async def measure(
    cluster: LocalCluster, options: argparse.Namespace
) -> dict[tuple[str, bool], Cost]:
    """Return the costs by way, and by whether the jobs have options."""
    leader = await cluster.leader()
    followers = [node for node in cluster.nodes if node is not leader]
    to_leader = await connect([leader], options.connections)
    to_followers = await connect(followers, options.connections)
    ways = {
        BATCHES: Way(to_leader[:BATCH_CONNECTIONS], BATCH_JOBS),
        "POST /v1/jobs, to the leader": Way(to_leader, callers=HTTP_CALLERS),
        "singly, to the leader": Way(to_leader),
        # Clients come to the followers after they have made the leader busy.
        "singly, through followers": Way(to_followers),
        "POST /v1/jobs, through followers": Way(to_followers, callers=HTTP_CALLERS),
    }
    costs: defaultdict[tuple[str, bool], Cost] = defaultdict(Cost)
    for turn, has_options in itertools.product(range(1 + options.rounds), (False, True)):
        await limit_customers(cluster, has_options)
        tasks = [f"{'logs' if has_options else options.task}_{n}" for n in range(options.tasks)]
        batches = max(options.jobs // BATCH_JOBS, 1) if turn else 1  # The first round warms up.
        for name, way in ways.items():
            requests = requests_for(way, batches * BATCH_JOBS, tasks, has_options)
            await run_jobs(cluster, way, requests, costs[name, has_options] if turn else Cost())
    for producer in to_leader + to_followers:
        producer.transport.close()
    return costs


async def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.spread", description=__doc__)
    parser.add_argument("--jobs", type=int, default=6_000, help="per round and way")
    parser.add_argument("--tasks", type=int, default=TASKS_MAX, choices=range(1, TASKS_MAX + 1))
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--connections", type=int, default=256)
    parser.add_argument("--nodes", type=int, default=3, choices=range(2, 10))
    parser.add_argument("--slots", type=int, default=64, help="of the worker")
    parser.add_argument(
        "--task", default="blocking", choices=("blocking", "noop"),
        help="of the jobs without options: a `def` task or an `async def` task",
    )  # fmt: skip
    options = parser.parse_args()
    print("| submitted | leader, us per job | with options | ratio | follower | with options |")
    print("|---|---|---|---|---|---|")
    with requiring_keys(), tempfile.TemporaryDirectory(prefix="quorate-spread-") as folder:
        async with LocalCluster(Path(folder), options.nodes, STEADY) as cluster:
            await cluster.worker("w1", "bench.spread_tasks:app", slots=options.slots)
            cluster.poll_s = 0.2  # Each poll costs the leader as much as many jobs.
            costs = await measure(cluster, options)
            for way in dict.fromkeys(way for way, _ in costs):
                plain = costs[way, False]
                other = costs[way, True]
                scale = 1e6 / plain.jobs
                print(
                    f"| {way} | {plain.leader_s * scale:.1f} | {other.leader_s * scale:.1f} "
                    f"| {other.leader_s / plain.leader_s:.2f} "
                    f"| {plain.follower_s * scale:.1f} | {other.follower_s * scale:.1f} |"
                )
            return 0 if await replicas_equal(cluster) else 1


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
