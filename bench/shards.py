"""Shows what one sharded application carries: `python -m bench.shards`.

It measures the CPU time per job in one cell of three nodes. It then runs many cells of one node at
a low rate, to show that a job costs only its own cell anything. The capacity that follows from both
is a calculation. Every job is submitted singly through the SDK, with a unique key and a shard key.

With `--nodes`, it measures an existing deployment instead, which must have a shard map. It deploys
the application bench-shards there, and starts a worker for each cell. The rate comes from the
cells' own counters, so you can run the command on several machines at once to add load.
"""

import argparse
import asyncio
import contextlib
import math
import multiprocessing
import secrets
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import NamedTuple

from bench import shard_tasks
from bench.cells import BUSY_SHARE, NODES_PER_CELL, TARGET_RATE
from bench.spread import STEADY
from bench.usage import usage_of
from chaos.live.api_keys import requiring_keys
from chaos.live.processes import START_S, WORKER, Child, LocalCluster
from quorate import Client, QuorateError
from quorate.utils.child_processes import stop_children
from quorate.wire.shards import bucket_of

VALUES = [f"customer{number}" for number in range(5_000)]
FORWARDED = "quorate_cell_forwarded_requests{"
WARM_UP_S = 3.0
POLL_S = 0.5


class Load(NamedTuple):
    """Each caller has its own client, because a client joins concurrent submissions."""

    seconds: float
    callers: int
    rate: float = math.inf
    values: Sequence[str] = VALUES


async def submit_jobs(nodes: str, load: Load) -> int:
    """Submits single jobs at up to the load's rate, and returns their number."""
    numbers, run = count(), secrets.token_hex(4)
    began_at = time.monotonic()
    submitted = 0

    async def call() -> None:
        nonlocal submitted
        task = shard_tasks.make_task(nodes)
        async with task.app.client:
            for number in numbers:
                elapsed_s = time.monotonic() - began_at
                if max(elapsed_s, number / load.rate) > load.seconds:
                    return
                await asyncio.sleep(number / load.rate - elapsed_s)
                value = load.values[number % len(load.values)]
                await task.submit(value, number, key=f"{run}-{number}/{value}")
                submitted += 1

    await asyncio.gather(*(call() for _ in range(load.callers)))
    return submitted


def _start() -> None:
    """Makes a process of the pool import this module."""


def _submit_in_process(nodes: str, load: Load) -> int:
    return asyncio.run(submit_jobs(nodes, load))


@dataclass
class Deployment:
    """Cells with the benchmark's application."""

    nodes: str
    admin: Client
    cells: list[str]

    async def jobs(self, counter: str) -> list[int]:
        stats = await asyncio.gather(*(self.admin.in_cell(each).stats() for each in self.cells))
        return [each["totals"][counter] for each in stats]

    async def wait_until_idle(self) -> None:
        async with asyncio.timeout(START_S):
            for cell in self.cells:
                queues = self.admin.in_cell(cell).queues
                while any(  # noqa: ASYNC110  (another process runs the jobs)
                    each.name == shard_tasks.NAME and (each.ready or each.running)
                    for each in await queues.list()
                ):
                    await asyncio.sleep(POLL_S)

    async def run(self, load: Load) -> int:
        submitted = await submit_jobs(self.nodes, load)
        await self.wait_until_idle()
        return submitted


@contextlib.asynccontextmanager
async def deployed(nodes: str, cells: list[str], folder: Path) -> AsyncIterator[Deployment]:
    """Deploys the application, and runs one worker in each cell."""
    target = [f"{shard_tasks.__name__}:app", "--nodes", nodes, "--release", "1"]
    command = Child("deploy", [*WORKER[:-1], "apps", "deploy", *target], folder, {})
    await command.start()
    if await command.wait():
        sys.exit(f"The application was not deployed. {command.log_text()}")
    argv = [*WORKER, *target, "--slots", "256", "--cell"]
    workers = [Child(f"worker-{cell}", [*argv, cell], folder, {}) for cell in cells]
    async with Client(nodes) as admin:
        try:
            for cell, worker in zip(cells, workers, strict=True):
                await worker.start()
                await admin.in_cell(cell).apps.promote(shard_tasks.NAME, "1")
            yield Deployment(nodes, admin, cells)
        finally:
            await stop_children(workers)


@contextlib.asynccontextmanager
async def local_cells(
    cells: int, nodes: int
) -> AsyncIterator[tuple[Deployment, list[LocalCluster]]]:
    names = ["home", *(f"c{number}" for number in range(2, cells + 1))]
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(requiring_keys())
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-bench-")))
        clusters = []
        for name in names:
            (folder / name).mkdir()
            cluster = LocalCluster(folder / name, nodes, STEADY)
            clusters.append(await stack.enter_async_context(cluster))
        async with Client(clusters[0].urls) as admin:
            for name, cluster in zip(names[1:], clusters[1:], strict=True):
                await admin.cells.add(name, cluster.urls)
            await admin.cells.shard(shard_tasks.SHARD_KEY, names)
        yield await stack.enter_async_context(deployed(clusters[0].urls, names, folder)), clusters


async def measure_one_cell(seconds: float, callers: int) -> float:
    """Prints the cost of a job at the planned rate, and returns the leader's seconds per job."""
    async with local_cells(1, NODES_PER_CELL) as (deployment, (cluster,)):

        async def cost(load: Load) -> tuple[float, float, float]:
            leader = await cluster.leader()
            before = {node.pid: usage_of(node.pid) for node in cluster.nodes}
            jobs = await deployment.run(load)
            used = {pid: (usage_of(pid) - usage).cpu_s / jobs for pid, usage in before.items()}
            return jobs / load.seconds, used.pop(leader.pid), sum(used.values()) / len(used)

        await deployment.run(Load(min(WARM_UP_S, seconds), callers))
        planned = BUSY_SHARE / (await cost(Load(seconds / 2, callers)))[1]
        rate, leader_s, follower_s = await cost(Load(seconds, callers, planned))
    print(f"One cell of {NODES_PER_CELL} nodes, with {callers} callers:")
    print(f"  planned rate, at {BUSY_SHARE:.0%} of the leader's core: {planned:,.0f} jobs/s")
    print(f"  rate that this machine reached: {rate:,.0f} jobs/s")
    print(f"  CPU time per job: leader {leader_s * 1e6:.0f} us, follower {follower_s * 1e6:.0f} us")
    return leader_s


async def measure_many_cells(cells: int, seconds: float, rate: float) -> None:
    async with local_cells(cells, 1) as (deployment, clusters):

        async def entries() -> list[int]:
            return [(await each.get("/v1/cluster"))["commit_index"] for each in clusters]

        async def forwarded() -> float:
            lines = "".join([await each.get("/metrics") for each in clusters]).splitlines()
            return sum(float(line.split()[-1]) for line in lines if line.startswith(FORWARDED))

        # A new client compares each cell's addresses once, and `home` forwards that request.
        at_start = await forwarded()
        load = Load(WARM_UP_S + seconds, 4, rate)
        submitting = asyncio.create_task(submit_jobs(deployment.nodes, load))
        await asyncio.sleep(WARM_UP_S)
        early_jobs = sum(await deployment.jobs("submitted"))  # These reads are forwarded too.
        after_warm_up = await forwarded()
        jobs = await submitting
        later = await forwarded() - after_warm_up
        await deployment.wait_until_idle()
        shares = await deployment.jobs("completed")

        buckets = (await deployment.admin.cells.shard_map()).buckets
        of_last_cell = [each for each in VALUES if buckets[bucket_of(each)] == cells - 1]
        before = await entries()
        await asyncio.sleep(seconds / 2)
        idle = await entries()
        own_jobs = await deployment.run(Load(seconds / 2, 4, rate, of_last_cell))
        loaded = await entries()
    mean = jobs / cells
    print(f"{cells} cells of one node, with {jobs:,} jobs at {jobs / load.seconds:,.0f} jobs/s:")
    print(f"  jobs per cell: {min(shares) / mean:.2f} to {max(shares) / mean:.2f} times the mean")
    print(
        f"  forwarded requests: {after_warm_up - at_start:.0f} in the first {WARM_UP_S:.0f} s, "
        f"then {later:.0f} for {jobs - early_jobs:,} jobs"
    )
    print(
        f"  log entries in all other cells, while one cell ran {own_jobs:,} jobs: "
        f"{sum(loaded[:-1]) - sum(idle[:-1])}; in as long a time without jobs: "
        f"{sum(idle[:-1]) - sum(before[:-1])}"
    )


def calculation(leader_s: float, cells: int) -> str:
    rate = BUSY_SHARE / leader_s
    needed = math.ceil(TARGET_RATE / rate)
    return (
        f"Calculated, not measured: with a core for each node, {cells} cells carry "
        f"{cells * rate:,.0f} jobs/s. {TARGET_RATE:,} single submissions a second need {needed} "
        f"cells, and so {needed * NODES_PER_CELL} cores for their nodes. Workers and callers need "
        "further cores."
    )


async def measure_deployment(nodes: str, load: Load, processes: int) -> None:
    async with Client(nodes) as client:
        shards = await client.cells.shard_map()
    if shards.key is None:
        sys.exit("This deployment has no shard map. Run `quorate cells shard KEY CELLS` first.")
    if shards.key != shard_tasks.SHARD_KEY:
        sys.exit(f"This deployment has another shard key. Set BENCH_SHARD_KEY={shards.key}.")
    cells = [each.name for each in shards.cells]
    loop, context = asyncio.get_running_loop(), multiprocessing.get_context("spawn")
    with (
        tempfile.TemporaryDirectory(prefix="quorate-bench-") as folder,
        ProcessPoolExecutor(processes, context) as pool,
    ):
        async with deployed(nodes, cells, Path(folder)) as deployment:
            # On a busy machine, a process may need longer for its imports than the warm-up lasts.
            await asyncio.gather(*(loop.run_in_executor(pool, _start) for _ in range(processes)))
            longer = load._replace(seconds=load.seconds + 2 * WARM_UP_S)
            callers = [
                loop.run_in_executor(pool, _submit_in_process, nodes, longer)
                for _ in range(processes)
            ]
            await asyncio.sleep(2 * WARM_UP_S)
            counters = "submitted", "completed"
            before = [sum(await deployment.jobs(each)) for each in counters]
            began_at = time.monotonic()
            await asyncio.sleep(load.seconds)
            after = [sum(await deployment.jobs(each)) for each in counters]
            elapsed_s = time.monotonic() - began_at
            await asyncio.gather(*callers)
            await deployment.wait_until_idle()
    print(f"Measured in {len(cells)} cells over {elapsed_s:.0f} s, for all their applications:")
    for counter, first, last in zip(counters, before, after, strict=True):
        print(f"  {counter}: {(last - first) / elapsed_s:,.0f} jobs/s")


async def main(options: argparse.Namespace) -> None:
    if options.nodes:
        load = Load(options.seconds, options.callers)
        await measure_deployment(options.nodes, load, options.processes)
        return
    leader_s = await measure_one_cell(options.seconds, options.callers)
    await measure_many_cells(options.cells, options.seconds, options.rate)
    print(calculation(leader_s, options.cells))


def parse_arguments(argv: Sequence[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.shards", description=__doc__)
    parser.add_argument("--cells", type=int, default=36, choices=range(2, 65), metavar="2..64")
    parser.add_argument("--seconds", type=float, default=20.0, help="of each measurement")
    parser.add_argument("--callers", type=int, default=256, help="in each process")
    parser.add_argument("--rate", type=float, default=200.0, help="of the run with many cells")
    parser.add_argument(
        "--nodes", help="of an existing deployment; set QUORATE_KEY to an admin key"
    )
    parser.add_argument("--processes", type=int, default=1, help="that submit jobs, with --nodes")
    options = parser.parse_args(argv)
    if min(options.seconds, options.callers, options.rate, options.processes) < 1:
        parser.error("--seconds, --callers, --rate and --processes must be at least 1")
    return options


if __name__ == "__main__":
    try:
        asyncio.run(main(parse_arguments()))
    except QuorateError as error:
        sys.exit(f"bench.shards: {error}")
