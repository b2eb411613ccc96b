"""CPU time per job and memory per pending job with several cells: `python -m bench.cells`.

Each cell is one node with one tenant and one worker. All programs know only the address of `home`,
and find their cell as they would in production. The cells are loaded one after another while all of
them run, so that they do not compete for the cores of one machine. The CPU time is that of the
loaded node, with its share of copying the directory. One cell is an ordinary cluster.
Memory is measured in new processes, because freed memory of earlier work would hide some growth.
"""

import argparse
import asyncio
import contextlib
import math
import os
import secrets
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean

import aiohttp

from bench.harness import QUIET, batch_body, post_batch
from bench.usage import rss_bytes, usage_of
from chaos.live.processes import WORKER, Child, LocalCluster
from quorate import Client

BATCH = 1_000
READINGS = 20
SUBMITTERS = 32
PAYLOAD = "x" * 98
END_S = 600.0
TARGET_RATE = 100_000  # single submissions per second
BUSY_SHARE = 0.6  # of a core, which leaves room for peaks
NODES_PER_CELL, CORES_PER_MACHINE = 3, 8


@dataclass(frozen=True)
class Cell:
    cluster: LocalCluster
    key: str  # of its tenant
    clients: list[Client]  # One for each submitter, because a client joins concurrent submissions.

    @property
    def pid(self) -> int:
        return self.cluster.nodes[0].pid

    async def run_jobs(self, count: int) -> None:
        """Submits jobs one at a time from many tasks, and waits until all have ended."""
        left = iter(range(count))

        async def submit(client: Client) -> None:
            for _ in left:
                await client.submit("noop", PAYLOAD)

        await asyncio.gather(*map(submit, self.clients))

        async def have_ended() -> bool:
            queues = await self.clients[0].queues.list()
            return not any(each.ready or each.running for each in queues)

        await self.cluster.until(have_ended, "all jobs to end", END_S)

    async def go_direct(self) -> None:
        """Runs jobs until the clients have found this cell's node."""

        async def is_direct() -> bool:
            await self.run_jobs(SUBMITTERS)
            return all(client.transport.node == self.cluster.urls for client in self.clients)

        await self.cluster.until(is_direct, "the clients to find their cell", END_S)

    async def hold_jobs(self, count: int) -> None:
        """Submits jobs to a queue that no worker serves."""
        body = batch_body(BATCH, "noop", extra=',"queue":"held"')
        async with aiohttp.ClientSession(
            headers={"Authorization": f"Bearer {self.key}"}
        ) as session:
            for _ in range(count // BATCH):
                await post_batch(session, self.cluster.urls, body)


@contextlib.contextmanager
def folder_with_admin_key() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="quorate-bench-") as name:
        os.environ["QUORATE_KEY"] = f"qrt_0_{secrets.token_hex(32)}"
        Path(name, "admin.key").write_text(os.environ["QUORATE_KEY"])
        yield Path(name)


async def start_cells(
    stack: contextlib.AsyncExitStack, folder: Path, count: int, flags: tuple[str, ...] = ()
) -> list[Cell]:
    flags += (*QUIET, "--access-key-file", str(folder / "admin.key"))
    flags += ("--queue-jobs-max", "1000000000")
    cells: list[Cell] = []
    for number in range(1, count + 1):
        (own := folder / f"{count}-{number}").mkdir()
        cluster = await stack.enter_async_context(LocalCluster(own, nodes=1, flags=flags))
        home, tenant = (cells[0].cluster if cells else cluster).urls, f"tenant{number}"
        async with Client(home) as admin:
            if cells:
                await admin.cells.add(f"c{number}", cluster.urls)
                await admin.cells.place(tenant, f"c{number}")
            key = (await admin.access.create("bench", "admin", tenant=tenant)).key
            quotas = {"submissions_per_minute": None}
            await admin.transport.json("PUT", f"/v1/tenants/{tenant}", quotas)
        clients = [Client(home, key=key) for _ in range(SUBMITTERS)]
        for client in clients:
            await stack.enter_async_context(client)
        cells.append(Cell(cluster, key, clients))
        argv = [*WORKER, "bench.tasks:app", "--nodes", home, "--slots", "256"]
        cluster.workers.append(Child("worker", argv, own, {"QUORATE_KEY": key}))
        await cluster.workers[0].start()
    return cells


async def cpu_us(folder: Path, count: int, jobs: int) -> float:
    """Returns the CPU time per job that is submitted singly and runs to its end."""
    async with contextlib.AsyncExitStack() as stack:
        cells = await start_cells(stack, folder, count)
        await asyncio.gather(*(cell.go_direct() for cell in cells))
        cpu_s = 0.0
        for cell in cells:
            await cell.run_jobs(jobs // 10)  # Warm up.
            cpu_s -= usage_of(cell.pid).cpu_s
            await cell.run_jobs(jobs)
            cpu_s += usage_of(cell.pid).cpu_s
    return cpu_s * 1e6 / (jobs * count)


async def memory(folder: Path, count: int, pending: int) -> tuple[float, list[float]]:
    """Returns the bytes of an empty node, and each cell's bytes per pending job.

    A node keeps the log since its last snapshot in memory, so its size rises and falls by tens of
    megabytes. One reading would mostly show where in that cycle the node is. Each figure is
    therefore the mean of READINGS readings over the second half of the filling.
    """
    async with contextlib.AsyncExitStack() as stack:
        cells = await start_cells(stack, folder, count)
        for cell in cells:
            await cell.cluster.workers.pop().kill()
        empty, per_job = [rss_bytes(cell.pid) for cell in cells], []
        step = pending // (2 * READINGS * BATCH) * BATCH
        for cell, before in zip(cells, empty, strict=True):
            await cell.hold_jobs(step * READINGS)
            readings = []
            for steps in range(READINGS + 1, 2 * READINGS + 1):
                await cell.hold_jobs(step)
                readings.append((rss_bytes(cell.pid) - before) / (steps * step))
            per_job.append(fmean(readings))
    return fmean(empty), per_job


def calculation(job_us: float) -> str:
    cells = math.ceil(TARGET_RATE * job_us / 1e6 / BUSY_SHARE)
    machines = max(NODES_PER_CELL, math.ceil(cells * NODES_PER_CELL / CORES_PER_MACHINE))
    return (
        f"Calculation, not a measurement: at {job_us:.0f} microseconds per job and "
        f"{BUSY_SHARE:.0%} of a core per node, {TARGET_RATE:,} single submissions per second need "
        f"{cells} cells. With {NODES_PER_CELL} nodes each, that is {machines} machines of "
        f"{CORES_PER_MACHINE} cores. The cost of replication is not included."
    )


def print_cpu(counts: list[int], jobs: int) -> None:
    print("| cells | CPU per job (microseconds) | change |\n|---|---|---|")
    found: list[float] = []
    for count in counts:
        with folder_with_admin_key() as folder:
            found.append(asyncio.run(cpu_us(folder, count, jobs)))
        print(f"| {count} | {found[-1]:.1f} | {found[-1] / found[0] - 1:+.0%} |", flush=True)
    print(f"\n{calculation(found[-1])}\n")


def print_memory(counts: list[int], pending: int) -> None:
    print("| cells | empty node (MB) | bytes per pending job | change | range among the cells |")
    print("|---|---|---|---|---|")
    found: list[float] = []
    for count in counts:
        with folder_with_admin_key() as folder:
            empty, per_job = asyncio.run(memory(folder, count, pending))
        found.append(fmean(per_job))
        print(
            f"| {count} | {empty / 1e6:.1f} | {found[-1]:.0f} | {found[-1] / found[0] - 1:+.1%} | "
            f"{min(per_job):.0f} to {max(per_job):.0f} |",
            flush=True,
        )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.cells", description=__doc__)
    parser.add_argument("--cells", default="1,2,4,8", help="numbers of cells, separated by commas")
    parser.add_argument("--jobs", type=int, default=20_000, help="jobs to run in each cell")
    parser.add_argument("--pending", type=int, default=2_000_000, help="jobs to hold in each cell")
    parser.add_argument("--only", choices=("cpu", "memory"), help="measure only this")
    arguments, least = parser.parse_args(), 2 * READINGS * BATCH
    if arguments.jobs < 1 or arguments.pending < least:
        parser.error(f"--jobs must be at least 1, and --pending at least {least}")
    counts = [*map(int, arguments.cells.split(","))]
    if arguments.only != "memory":
        print_cpu(counts, arguments.jobs)
    if arguments.only != "cpu":
        print_memory(counts, arguments.pending)


if __name__ == "__main__":
    main()
