"""The chores that `bench.beside` gives the nodes. Each checks its outcome."""

import asyncio
import contextlib
import itertools
import json
import random
import sys
import tempfile
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Any

import aiohttp

from bench.harness import batch_body
from bench.rows.p13_pages import PAGES, read_as_page
from bench.steady_traffic import ordinary_job
from chaos.live.processes import ROOT, LocalCluster

BATCH = 2_000
DELAY_S = 36_000
CANCELLED = 50_000
SPILLED = 800  # jobs, whose payloads exceed the node's memory budget several times
SPILLED_BYTES = 100_000
FINISHED_PER_BATCH = 40
FINISHED_BATCHES = 200
SEARCHES = 8
PAGES_S = 6.0


def backlog(jobs: int, batch: int = BATCH) -> Iterator[bytes]:
    """Yield batches of delayed jobs with keys and metadata. The first CANCELLED are `echo` jobs."""
    for first in range(0, jobs, batch):
        items = []
        for number in range(first, min(first + batch, jobs)):
            name = "echo" if number < CANCELLED else "stamp"
            items.append(ordinary_job(name, number, f"{number:080}") | {"delay_seconds": DELAY_S})
        yield json.dumps(items).encode()


@dataclass(frozen=True)
class Chore:
    name: str
    run: Callable[[], Awaitable[bool]]  # It returns whether the outcome is right.


class Chores:
    """The chores, in an order in which each finds what it needs."""

    def __init__(
        self,
        cluster: LocalCluster,
        session: aiohttp.ClientSession,
        url: str,
        jobs: int,
        batch: int,
    ) -> None:
        self._cluster = cluster
        self._session = session
        self._url = url
        self._jobs = jobs
        self._backlog = list(backlog(jobs, batch))
        self._undo_id = ""

    def others(self) -> list[Chore]:
        """Return the chores that follow `fill`."""
        return [
            Chore("spilling", self._spill),
            Chore("snapshot and backup", self._back_up),
            Chore("history and retention", self._finish_jobs),
            Chore("search", self._search),
            Chore("apps plan", self._plan),
            Chore("forecast", self._forecast),
            Chore("dashboard pages", self._open_pages),
            Chore("bulk cancellation", self._cancel),
            Chore("undo of the cancellation", self._undo),
        ]

    async def fill(self) -> bool:
        return all([await self._submit(body) for body in self._backlog])

    async def _submit(self, body: bytes) -> bool:
        url = f"{self._url}/v1/jobs/batch"
        headers = {"Content-Type": "application/json"}
        async with self._session.post(url, data=body, headers=headers) as response:
            await response.read()
        return response.status == HTTPStatus.CREATED

    async def _submit_steadily(self, body: bytes, count: int, pause_s: float) -> bool:
        for each in itertools.repeat(body, count):
            if not await self._submit(each):
                return False
            await asyncio.sleep(pause_s)
        return True

    async def _spill(self) -> bool:
        payload = random.Random(1).randbytes(SPILLED_BYTES // 2).hex()
        job = {"name": "stamp", "payload": payload, "delay_seconds": DELAY_S}
        return await self._submit_steadily(json.dumps([job]).encode(), SPILLED, 0.005)

    async def _finish_jobs(self) -> bool:
        body = batch_body(FINISHED_PER_BATCH, "noop", extra=',"metadata":{"source":"import"}')
        return await self._submit_steadily(body, FINISHED_BATCHES, 0.02)

    async def _back_up(self) -> bool:
        """Write the backup to memory, because it would not go to the node's own disk."""
        with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
            file = Path(folder, "backup")
            await self._quorate("backup", "take", str(file))
            return file.exists()

    async def _search(self) -> bool:
        paths = ["/v1/jobs/search?argument=absent", "/v1/jobs?metadata=user=absent"] * SEARCHES
        return not any([(await self._cluster.get(path))["items"] for path in paths])

    async def _plan(self) -> bool:
        return bool(await self._quorate("apps", "plan", "bench.tasks:app"))

    async def _forecast(self) -> bool:
        return bool((await self._quorate("forecast"))["queues"])

    async def _open_pages(self) -> bool:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(PAGES_S), asyncio.TaskGroup() as group:
                for _ in range(PAGES):
                    group.create_task(read_as_page(self._session, self._url))
                    await asyncio.sleep(PAGES_S / PAGES / 2)
        return True

    async def _cancel(self) -> bool:
        answer = await self._quorate("jobs", "cancel", "--name", "echo")
        self._undo_id = answer["undo"]
        return bool(answer["count"] == min(self._jobs, CANCELLED))

    async def _undo(self) -> bool:
        answer = await self._quorate("undo", self._undo_id)
        return bool(answer["undone"] == min(self._jobs, CANCELLED))

    async def _quorate(self, *words: str) -> Any:
        """Run the CLI and return the last line of its output. Raises RuntimeError if it fails.
        It has the lowest priority, because it shares a core with the measured traffic."""
        argv = ["nice", "-n", "19", sys.executable, "-m", "quorate", *words]
        argv += ["--json", "--nodes", self._cluster.urls]
        pipe = asyncio.subprocess.PIPE
        child = await asyncio.create_subprocess_exec(*argv, stdout=pipe, stderr=pipe, cwd=ROOT)
        try:
            output, errors = await child.communicate()
        finally:
            if child.returncode is None:
                child.kill()
        if child.returncode:
            text = (errors + output).decode(errors="replace")
            raise RuntimeError(f"quorate {' '.join(words)}: code {child.returncode}: {text[:2000]}")
        return json.loads(output.splitlines()[-1])
