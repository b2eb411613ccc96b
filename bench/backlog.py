"""Holds a very large backlog in real processes: `python -m bench.backlog`.

Each cell is one node with one tenant. The cells are filled one after another through the HTTP API,
in batches whose payloads all differ. Filling ends early if the nodes reach the budget of memory or
disk. Then every cell must count its jobs, return a random sample, and run its oldest jobs. To save
disk space, the nodes keep no old log for `quorate bisect`.
"""

import argparse
import asyncio
import contextlib
import random
import sys
import time
from pathlib import Path

import aiohttp

from bench.cells import END_S, Cell, folder_with_admin_key, start_cells
from bench.harness import post_batch
from bench.usage import rss_bytes, usage_of
from chaos.live.processes import WORKER, Child

BATCH = 10_000
SAMPLE = 1_000
CHECK_BATCHES = 25  # The budgets are checked after this many batches.
GB = 1_000_000_000
MARK = "########"
# With the batch's number in front and two quotes, a payload has 80 bytes.
TAILS = [random.Random(place).randbytes(35).hex() for place in range(BATCH)]
BODY = ",".join(f'{{"name":"echo","queue":"held","payload":"{MARK}{tail}"}}' for tail in TAILS)


class Backlog:
    """The jobs that one cell has acknowledged."""

    def __init__(self, cell: Cell) -> None:
        self.cell, self.client = cell, cell.clients[0]
        self.batches: list[tuple[int, int]] = []  # The number and the first job id of each batch.

    def __len__(self) -> int:
        return len(self.batches) * BATCH

    def job(self, place: int) -> tuple[str, str]:
        """Return the id and the payload of a job."""
        number, first_id = self.batches[place // BATCH]
        return str(first_id + place % BATCH), f"{number:08d}{TAILS[place % BATCH]}"

    async def add(self, session: aiohttp.ClientSession, number: int) -> None:
        body = f"[{BODY.replace(MARK, f'{number:08d}')}]".encode()
        answer = await post_batch(session, self.cell.cluster.urls, body)
        self.batches.append((number, int(answer["first"])))

    async def read_sample(self) -> None:
        counted = (await self.client.transport.json("GET", "/v1/queues/held"))["ready"]
        assert counted == len(self), f"a cell holds {counted} jobs instead of {len(self)}"
        for job_id, payload in map(self.job, random.sample(range(len(self)), SAMPLE)):
            job = await self.client.jobs.get(job_id)
            assert (job.status, job.payload) == ("pending", payload), job

    async def run_oldest(self, home: str) -> None:
        argv = [*WORKER, "bench.tasks:app", "--nodes", home, "--queues", "held", "--slots", "8"]
        cluster = self.cell.cluster
        cluster.workers.append(
            Child("sample", argv, cluster.folder, {"QUORATE_KEY": self.cell.key})
        )
        await cluster.workers[-1].start()
        async with asyncio.timeout(END_S):
            await self.client.handle(self.job(SAMPLE - 1)[0]).result()
        await cluster.workers[-1].stop()
        for job_id, payload in map(self.job, range(SAMPLE)):
            assert await self.client.handle(job_id).result() == payload, job_id


def disk_bytes(folder: Path) -> int:
    total = 0
    for path in folder.rglob("*"):
        with contextlib.suppress(FileNotFoundError):  # A node has just deleted the file.
            total += path.stat().st_blocks * 512
    return total


async def measure(folder: Path, options: argparse.Namespace) -> None:
    async with contextlib.AsyncExitStack() as stack:
        cells = await start_cells(stack, folder, options.cells, ("--past-mb", "0"))
        for cell in cells:
            await cell.cluster.workers.pop().kill()
        backlogs, began_s = [Backlog(cell) for cell in cells], time.monotonic()

        def used() -> tuple[int, int]:
            return sum(rss_bytes(cell.pid) for cell in cells), disk_bytes(folder)

        def has_room() -> bool:
            memory, disk = used()
            return memory < options.memory_gb * GB and disk < options.disk_gb * GB

        numbers = iter(range(sys.maxsize))
        for backlog in backlogs:
            headers = {"Authorization": f"Bearer {backlog.cell.key}"}
            async with aiohttp.ClientSession(headers=headers) as session:
                for count in range(options.jobs // options.cells // BATCH):
                    if count % CHECK_BATCHES == 0 and not has_room():
                        break
                    await backlog.add(session, next(numbers))
            held, (memory, disk) = sum(map(len, backlogs)), used()
            print(
                f"{held:,} pending jobs after {time.monotonic() - began_s:.0f} s: "
                f"{memory / GB:.2f} GB of memory ({memory / held:.0f} bytes per job), "
                f"{disk / GB:.1f} GB of disk",
                flush=True,
            )
        print(f"CPU time of the nodes: {sum(usage_of(cell.pid).cpu_s for cell in cells):.0f} s")
        filled = [backlog for backlog in backlogs if backlog]
        for backlog in filled:
            await backlog.read_sample()
        print(f"{SAMPLE * len(filled):,} random jobs were read with the right payload", flush=True)
        for backlog in filled:
            await backlog.run_oldest(cells[0].cluster.urls)
        print(f"{SAMPLE * len(filled):,} jobs ran and returned the right payload")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.backlog", description=__doc__)
    parser.add_argument("--jobs", type=int, default=100_000_000, help="jobs in all cells together")
    parser.add_argument("--cells", type=int, default=10)
    parser.add_argument("--memory-gb", type=float, default=14.0, help="total for all nodes")
    parser.add_argument("--disk-gb", type=float, default=32.0, help="total for all nodes")
    options = parser.parse_args()
    if options.cells < 1 or options.jobs < options.cells * BATCH:
        parser.error(f"there must be at least one cell, and {BATCH} jobs for each cell")
    with folder_with_admin_key() as folder:
        asyncio.run(measure(folder, options))


if __name__ == "__main__":
    main()
