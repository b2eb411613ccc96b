"""Stores large payloads and results while workers are killed between upload and completion.

    python -m chaos.live.stored --results 500 --megabytes 20 --kills 50

Every result must be correct, and no job may refer to a missing file. Once the cluster has deleted
the finished jobs, the store may hold only the payload of one waiting job. The Raft log must grow by
at most 1 KiB per result. Otherwise the exit code is 1.
"""

import argparse
import asyncio
import re
import sys
import tempfile
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any

from chaos.live.processes import Child, LocalCluster
from chaos.live.programs.dying_worker import DEATHS_VARIABLE
from chaos.live.programs.stored_tasks import grow, text_of
from quorate import Client, Handle, NotFound

APP = "chaos.live.programs.stored_tasks:app"
WORKER = [sys.executable, "-m", "chaos.live.programs.dying_worker"]
WORKERS, SLOTS = 3, 4
PAYLOAD_BYTES = 1_000_000
READERS = 4  # results that are read at the same time
LOG_BYTES_MAX = 1 << 10  # per result
DAY_S = 86_400
FORGOTTEN_S = 300.0  # beyond the retention period; nodes and workers clean up once a minute
LOOK_S = 2.0
WAITING_FILES = 2
_WRITTEN = re.compile(r"^quorate_\w*journal_bytes_written\w* ([0-9.e+]+)$", re.MULTILINE)


class Stage:
    """A cluster, its store of large outputs, and the violations found so far."""

    def __init__(self, cluster: LocalCluster, client: Client, folder: Path) -> None:
        self.store, self.deaths = folder / "store", folder / "deaths"
        self.faults = Counter[str]()
        self._cluster = cluster
        self._client = client
        self._started = 0

    async def worker(self) -> Child:
        self._started += 1
        flags = ["--large-outputs", f"file://{self.store}"]
        env = {DEATHS_VARIABLE: str(self.deaths)}
        name = f"w{self._started}"
        return await self._cluster.worker(name, APP, SLOTS, flags, env, WORKER)

    async def keep_workers(self) -> None:
        workers = list(await asyncio.gather(*(self.worker() for _ in range(WORKERS))))
        while True:
            await asyncio.sleep(0.1)
            for place, worker in enumerate(workers):
                if not worker.is_running:
                    workers[place] = await self.worker()

    async def log_bytes(self) -> float:
        """Returns the number of bytes that the leader has written to its journal."""
        _, text = await self._cluster.request("GET", "/metrics", await self._cluster.leader())
        (written,) = _WRITTEN.findall(text)
        return float(written)

    def files(self) -> set[str]:
        return {path.name for path in self.store.iterdir()} if self.store.exists() else set()

    async def look(self) -> int:
        """Records a violation for each missing file of a job, and returns the number of jobs."""
        count = 0
        async for job in self._client.jobs.iterate(name="grow"):
            count += 1
            for where in (job.payload, job.output):
                for reference in _references(where):
                    path = Path(reference.removeprefix("file://"))
                    if not path.exists() and await self.is_known(job.id):
                        self.faults[f"job {job.id} refers to the missing file {path.name}"] += 1
        return count

    async def is_clean(self) -> bool:
        """Whether only the waiting job's payload and its marker file remain."""
        return len(self.files()) <= WAITING_FILES

    async def is_known(self, job_id: str) -> bool:
        with suppress(NotFound):
            return bool(await self._client.jobs.get(job_id))
        return False

    async def keep_looking(self) -> None:
        while True:
            await self.look()
            await asyncio.sleep(LOOK_S)


def _references(value: Any) -> list[str]:
    if not isinstance(value, dict):
        return []
    if "$stored" in value:
        return [value["$stored"]]
    return [found for inner in value.values() for found in _references(inner)]


async def _run(stage: Stage, client: Client, results: int, size: int) -> float:
    """Runs the jobs, checks their results, and returns the log's growth in bytes per result."""
    turns = asyncio.Semaphore(READERS)

    async def check(job: Handle[Any], number: int) -> None:
        await job.wait()
        async with turns:
            if await job.result() != text_of(number, size):
                stage.faults[f"job {job.id} returned the wrong result"] += 1

    async def submit(number: int) -> Handle[Any]:
        async with turns:
            return await client.submit_request(
                grow.job(text_of(number, PAYLOAD_BYTES), number, size)
            )

    before = await stage.log_bytes()
    jobs = await asyncio.gather(*map(submit, range(results)))
    await asyncio.gather(*map(check, jobs, range(results)))
    return (await stage.log_bytes() - before) / results


async def play(results: int, size: int, kills: int, kept_s: float, folder: Path) -> list[str]:
    """Runs the test and returns the violations."""
    flags = ["--history-retention-days", f"{kept_s / DAY_S:.6f}", "--worker-ttl-seconds", "3"]
    (folder / "deaths").mkdir()
    for number in range(kills):
        (folder / "deaths" / str(number)).touch()
    async with (
        LocalCluster(folder / "cluster", flags=flags) as cluster,
        Client(cluster.urls, retry_seconds=60, large_outputs=f"file://{folder}/store") as client,
    ):
        stage, began = Stage(cluster, client, folder), time.monotonic()
        beside = [asyncio.create_task(stage.keep_workers())]
        waiting = await client.submit_request(
            grow.with_options(delay=DAY_S).job(text_of(7, PAYLOAD_BYTES), 7, 1)
        )
        beside.append(asyncio.create_task(stage.keep_looking()))
        log_bytes = await _run(stage, client, results, size)
        killed = kills - len(list(stage.deaths.iterdir()))
        ran_s = time.monotonic() - began
        then = len(stage.files())
        with suppress(TimeoutError):
            await cluster.until(stage.is_clean, "a clean store", kept_s + FORGOTTEN_S)
        left, records = stage.files(), await stage.look()
        for task in beside:
            task.cancel()
        await asyncio.gather(*beside, return_exceptions=True)
        if records != 1 or len(left) != WAITING_FILES or not await stage.is_known(waiting.id):
            stage.faults[f"{len(left)} files are left, and {records} records"] += 1
    if killed != kills:
        stage.faults[f"only {killed} workers were killed"] += 1
    if log_bytes > LOG_BYTES_MAX:
        stage.faults["the log has grown by too much"] += 1
    print(
        f"{results} results of {size / 1e6:g} MB in {ran_s:.0f} s, {killed} workers killed between "
        f"upload and completion; {log_bytes:.0f} bytes of log for each; {then} files at the "
        f"end, {len(left)} after {time.monotonic() - began - ran_s:.0f} s more",
        flush=True,
    )
    return list(stage.faults)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--results", type=int, default=100)
    parser.add_argument("--megabytes", type=float, default=20.0, help="size of each result")
    parser.add_argument("--kills", type=int, default=10)
    parser.add_argument("--kept-seconds", type=float, default=120.0, help="history retention")
    args = parser.parse_args()
    size = round(args.megabytes * 1e6)
    with tempfile.TemporaryDirectory(prefix="quorate-stored-") as text:
        wrong = asyncio.run(play(args.results, size, args.kills, args.kept_seconds, Path(text)))
    print("\n".join(wrong) if wrong else "CLEAN")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
