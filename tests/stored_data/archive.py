"""Unpacks an archive, starts today's nodes on it in virtual time, and compares their answers."""

import asyncio
import json
import os
import tarfile
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from chaos.live.processes import LocalCluster
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from quorate import Client
from quorate.node import Node, Settings
from quorate.testing import free_port
from quorate.testing.simulation.node_clock import WorldClock
from quorate.testing.simulation.patched_time import patch_time_module

ARCHIVES = Path(__file__).parent / "archives"
DOWNTIME_S = 5
COUNTDOWNS = {"due_seconds"}
# Each heartbeat costs CPU time, and the tests wait for minutes of virtual time.
SLOW_HEARTBEATS = {"heartbeat_ms": 1_000, "election_min_ms": 4_000, "election_max_ms": 5_000}


class Facts(msgspec.Struct, kw_only=True):
    """What `make.py` has recorded. `jobs` and `workflows` have ids by the program's labels."""

    level: int
    nodes: list[str]
    time: float
    answers: dict[str, Any]
    effects: list[list[str]]
    jobs: dict[str, str]
    workflows: dict[str, str] = {}
    key: str | None = None


def unpack(name: str, ending: str, target: Path) -> Facts:
    """Puts the data folders and the folder `backups` into `target`."""
    with tarfile.open(ARCHIVES / f"{name}.tar.xz") as tar:
        for member in tar:
            if Path(member.name).is_relative_to(ending):
                path = target / Path(member.name).relative_to(ending)
                path.parent.mkdir(parents=True, exist_ok=True)
                path.touch(0o600)
                path.write_bytes(tar.extractfile(member).read())
                os.truncate(path, int(member.pax_headers["comment"]))
    return msgspec.json.decode((target / "facts.json").read_bytes(), type=Facts)


def backup_in(unpacked: Path) -> Path:
    """Returns the manual backup, or the folder with the automatic backup and its archived log."""
    (backup,) = (unpacked / "backups").iterdir()
    return backup


@contextmanager
def shortly_after(facts: Facts) -> Iterator[None]:
    """Sets the virtual clock, so that the data is a few seconds old whenever the test runs."""
    loop: Any = asyncio.get_running_loop()
    with ExitStack() as stack:
        clock = WorldClock(loop, round(facts.time + DOWNTIME_S) * 1000)
        patch_time_module(stack, clock, loop.turns)
        yield


@dataclass
class Cluster:
    facts: Facts
    nodes: list[Node]
    client: Client

    @property
    def urls(self) -> list[str]:
        return [f"http://{node.settings.http}" for node in self.nodes]

    async def get(self, path: str) -> Any:
        return json.loads((await self.client.transport.request("GET", path)).body)

    async def raise_level(self) -> None:
        await self.client.transport.request("POST", "/v1/cluster/upgrade")
        assert (await self.get("/v1/cluster"))["feature_level"]["level"] == HIGHEST_LEVEL

    async def statuses(self) -> dict[str, str]:
        """Returns the status of the program's jobs by label."""
        jobs = self.facts.jobs.items()
        return {label: (await self.client.jobs.get(job_id)).status for label, job_id in jobs}


@asynccontextmanager
async def running(facts: Facts, folder: Path, **options: Any) -> AsyncIterator[Cluster]:
    """Runs a node on each of the data folders `n1`, `n2` and so on."""
    peers = tuple(facts.nodes) if len(facts.nodes) > 1 else ()
    nodes = [
        Node(
            Settings(
                listen=address, peers=peers, http=f"127.0.0.1:{free_port()}", fsync=False,
                data=folder / f"n{number}", drain_seconds=0.1, **SLOW_HEARTBEATS, **options,
            )
        )
        for number, address in enumerate(facts.nodes, 1)
    ]  # fmt: skip
    urls = [node.settings.http for node in nodes]
    try:
        await asyncio.gather(*(node.start() for node in nodes))
        async with Client(urls, key=facts.key, retry_seconds=60) as client:
            yield Cluster(facts, nodes, client)
    finally:
        await asyncio.gather(*(node.stop() for node in nodes))


@dataclass
class Change:
    """A value of an answer that differs. `parent` is the earlier object that had the value."""

    place: str
    old: Any
    new: Any
    parent: dict[str, Any] | None

    @property
    def field(self) -> str:
        return self.place.rpartition(".")[2]

    def __str__(self) -> str:
        return f"{self.place}: {self.old!r} became {self.new!r}"


async def changed_answers(
    cluster: Cluster | LocalCluster,
    answers: Mapping[str, Any],
    is_expected: Callable[[Change], bool] = lambda change: False,
) -> list[str]:
    """Asks a cluster again, and describes each value that it now lacks or has changed. Its answers
    may have new fields."""
    changes: list[Change] = []
    for path, old in answers.items():
        changes += _changes(
            path, _comparable(path, old), _comparable(path, await cluster.get(path))
        )
    return [str(change) for change in changes if not is_expected(change)]


def _changes(place: str, old: Any, new: Any, parent: Any = None) -> Iterator[Change]:
    if isinstance(old, dict) and isinstance(new, dict):
        for name in old.keys() - COUNTDOWNS:
            yield from _changes(f"{place}.{name}", old[name], new.get(name, "(missing)"), old)
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for index, pair in enumerate(zip(old, new, strict=True)):
            yield from _changes(f"{place}[{index}]", *pair, parent)
    elif old != new:
        yield Change(place, old, new, parent)


def _comparable(path: str, answer: Any) -> Any:
    """Leaves out the dates without a run, which some releases list only on request."""
    if path.endswith("/dates"):
        return [each for each in answer["items"] if each["status"] != "missing"]
    return answer
