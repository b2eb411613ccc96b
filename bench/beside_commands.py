"""The operator commands that `bench.beside` measures, each with a check of its response."""

from __future__ import annotations

import asyncio
import json
import resource
import signal
import sys
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from bench.harness import batch_body
from bench.throughput import Load
from chaos.live.processes import ROOT, LocalCluster
from cluster.api.jobs.write_route_helpers import COST_PER_S
from quorate.resources.backups import LOG

BATCH = 10_000
SPARE, LEAVING = 20, 5
POLLS = 5
OK = 200
MASS = 100_000  # jobs that are purged or cancelled
KEYED = 50_000  # The same for jobs with limit keys, which take longer.
# A script that downloads a URL, discards the data, and fails if the response is incomplete.
READER = """
import sys, urllib.request
answer, room = urllib.request.urlopen(sys.argv[1]), bytearray(1 << 20)
sys.exit(answer.length != sum(iter(lambda: answer.readinto(room), 0)))
"""


def parts_of(jobs: int, mass: int) -> dict[str, int]:
    """Return the number of pending jobs of each kind, without the `KEYED` jobs."""
    calls = jobs // 5 // BATCH * BATCH
    return {"mail": jobs - calls - 2 * mass, "bulk": mass, "night": mass, "calls": calls}


def waiting(jobs: int, mass: int = MASS) -> Iterator[bytes]:
    """Yield batches of jobs that no worker takes: identical ready jobs, jobs with a priority and a
    tag, delayed jobs, and jobs with a customer as their limit key."""
    callers = Load(jobs, BATCH, customers=jobs // 20 + 1, name="call").bodies()
    extras = {
        "mail": ',"queue":"mail"',
        "bulk": ',"queue":"bulk","priority":3,"tags":["gold"]',
        "night": ',"queue":"night","delay_seconds":36000',
    }
    for kind, count in parts_of(jobs, mass).items():
        body = batch_body(BATCH, kind, extra=extras[kind]) if kind in extras else b""
        for _ in range(count // BATCH):
            yield body or next(callers)
    bills = batch_body(BATCH, "bill", extra=',"queue":"bills","keys":{"customer":"c1"}')
    yield from [bills] * (KEYED // BATCH)


@dataclass
class Command:
    """One command. `run` executes it and returns whether the response was right. `before` is setup
    and is not measured. A command that `is_long` takes minutes and has fewer rounds. `paced_s` is
    the duration of a bulk action under full load at its normal pace."""

    name: str
    run: Callable[[], Awaitable[bool]]
    before: Callable[[], Awaitable[Any]] | None = None
    is_long: bool = False
    paced_s: float = 0.0


class Commands:
    """The commands, ordered so that each finds what it needs and the jobs end up unchanged."""

    def __init__(self, cluster: LocalCluster, jobs: int, folder: Path, mass: int = MASS) -> None:
        self._cluster = cluster
        self._folder = folder
        self._jobs = parts_of(jobs, mass) | {"bills": KEYED}
        self._undo = ""
        self._since = datetime.now(UTC)
        self._round = 0

    def all(self) -> list[Command]:
        mass_s, keyed_s = self._jobs["bulk"] / COST_PER_S, 2 * KEYED / COST_PER_S
        return [
            Command("scaling", self._scaling),
            Command("workers release", self._release, self._hire),
            Command("report --cost", self._report),
            Command("forecast", self._forecast),
            Command("queues purge", lambda: self._purge("bulk"), paced_s=mass_s),
            Command("undo of the purge", lambda: self._take_back("bulk"), paced_s=mass_s),
            Command("jobs cancel", self._cancel, paced_s=mass_s),
            Command("undo of the cancellation", lambda: self._take_back("night"), paced_s=mass_s),
            Command("purge of jobs with keys", lambda: self._purge("bills"), paced_s=keyed_s),
            Command("undo of that", lambda: self._take_back("bills"), paced_s=keyed_s),
            Command("fetching the log, for the next three", self._fetch),
            Command("bisect", self._bisect, self._pause, is_long=True),
            Command("incident export", self._export, self._pause, is_long=True),
            Command("rehearse", self._rehearse, is_long=True),
        ]

    async def quorate(self, *words: str) -> Any:
        """Run the CLI and return its JSON output. Raises RuntimeError if it fails."""
        argv = [sys.executable, "-m", "quorate", *words, "--json", "--nodes", self._cluster.urls]
        pipe = asyncio.subprocess.PIPE
        child = await asyncio.create_subprocess_exec(*argv, stdout=pipe, stderr=pipe, cwd=ROOT)
        try:
            told, complaint = await child.communicate()
        finally:
            if child.returncode is None:  # Like Ctrl-C, so that it stops its children.
                child.send_signal(signal.SIGINT)
                await child.wait()
        if child.returncode:
            text = (complaint + told).decode(errors="replace")
            raise RuntimeError(f"quorate {' '.join(words)}: code {child.returncode}: {text[:2000]}")
        rows = [json.loads(line) for line in told.splitlines()]
        return rows[0] if len(rows) == 1 else rows

    async def _scaling(self) -> bool:
        """Run `quorate scaling`, and poll the API once a second as an autoscaler would."""
        found = await self.quorate("scaling")
        for _ in range(POLLS):
            await self._cluster.get("/v1/scaling")
            await asyncio.sleep(1.0)
        waits = {queue: pool["waiting_jobs"] for pool in found for queue in pool["queues"]}
        return self._are_there(waits)

    def _are_there(self, waits: dict[str, int]) -> bool:
        return all(waits.get(queue) == self._jobs[queue] for queue in ("mail", "bulk"))

    async def _hire(self) -> None:
        """Register spare workers. They send no heartbeats, and are released before that matters."""
        self._round += 1
        body = {"tasks": ["spare"], "slots": 4, "labels": {"pool": self._pool}}
        for _ in range(SPARE):
            await self._cluster.request("POST", "/v1/workers", json=body)

        async def is_known() -> bool:
            path = f"/v1/scaling?pool={self._pool}"
            status, told = await self._cluster.request("GET", path)
            return status == OK and told["items"][0]["workers"] == SPARE

        await self._cluster.until(is_known, "the pool to be known", 10.0)

    @property
    def _pool(self) -> str:
        return f"spare{self._round}"

    async def _release(self) -> bool:
        left = await self.quorate("workers", "release", self._pool, "--count", str(LEAVING))
        return len(left) == LEAVING

    async def _report(self) -> bool:
        """Check only that the report has costs, because the newest jobs may not be in it yet."""
        told = await self.quorate("report", "--cost")
        rows = told if isinstance(told, list) else [told]
        return any(row["name"] == "noop" and row["priced"] > 0 < row["cost_micros"] for row in rows)

    async def _forecast(self) -> bool:
        told = await self.quorate("forecast")
        return self._are_there({each["queue"]: each["waiting_jobs"] for each in told["queues"]})

    async def _purge(self, queue: str) -> bool:
        told = await self.quorate("queues", "purge", queue)
        self._undo = told["undo"]
        return bool(told["cancelled"] == self._jobs[queue])

    async def _cancel(self) -> bool:
        told = await self.quorate("jobs", "cancel", "--queue", "night")
        self._undo = told["undo"]
        return bool(told["count"] == self._jobs["night"])

    async def _take_back(self, kind: str) -> bool:
        told = await self.quorate("undo", self._undo)
        return bool(told["undone"] == self._jobs[kind])

    async def _fetch(self) -> bool:
        """Download the log, which is all that a node sees of a command run on another machine."""
        leader = await self._cluster.leader()
        node = next(each for each in self._cluster.nodes if each is not leader)
        since = datetime.now(UTC) - timedelta(minutes=1)
        url = f"{node.url}{LOG}?{urlencode({'since': since.isoformat()})}"
        child = await asyncio.create_subprocess_exec(sys.executable, "-c", READER, url)
        return await child.wait() == 0

    async def _pause(self) -> None:
        await self.quorate("queues", "resume", "night")
        self._since = datetime.now(UTC)
        await self.quorate("queues", "pause", "night")

    def _trouble(self) -> tuple[str, ...]:
        return "--until", "paused(night)", "--from", self._since.isoformat()

    async def _bisect(self) -> bool:
        told = await self.quorate("bisect", *self._trouble())
        return bool(told["found"] and told["did"][0]["what"] == "paused queue night")

    async def _export(self) -> bool:
        file = self._folder / f"{self._since:%H%M%S}.incident"
        told = await self.quorate("incident", "export", *self._trouble(), str(file))
        return bool(told["shows_it"] and file.exists())

    async def _rehearse(self) -> bool:
        told = await self.quorate("rehearse")
        return bool(told["good"] and told["compared"])


def children_cpu_s() -> float:
    """Return the CPU time of the commands that have exited, including their child processes."""
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime
