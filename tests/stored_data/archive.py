"""Unpacks an archive, starts today's nodes on it in virtual time, and compares their answers."""

from __future__ import annotations

import asyncio
import json
import os
import tarfile
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from quorate import Client
from quorate.node import Node, Settings
from quorate.testing import free_port
from quorate.testing.simulation.node_clock import WorldClock
from quorate.testing.simulation.patched_time import patch_time_module

ARCHIVES = Path(__file__).parent / "archives"
DOWNTIME_S = 5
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


def differences(old: Any, new: Any, path: str, ignored: frozenset[str]) -> Iterator[str]:
    """Yields each place where `new` lacks or changes a value of `old`. It may have more fields."""
    if isinstance(old, dict) and isinstance(new, dict):
        for name in old.keys() - ignored:
            yield from differences(old[name], new.get(name, "(missing)"), f"{path}.{name}", ignored)
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for index, pair in enumerate(zip(old, new, strict=True)):
            yield from differences(*pair, f"{path}[{index}]", ignored)
    elif old != new:
        yield f"{path}: {old!r} became {new!r}"


async def changed_answers(
    cluster: Any, answers: Mapping[str, Any], ignored: frozenset[str] = frozenset()
) -> list[str]:
    """Asks a cluster again, and returns the differences apart from the `ignored` fields."""
    changes: list[str] = []
    for path, old in answers.items():
        new = await cluster.get(path)
        changes += differences(_comparable(path, old), _comparable(path, new), path, ignored)
    return changes


def _comparable(path: str, answer: Any) -> Any:
    """Leaves out the dates without a run, which some releases list only on request."""
    if path.endswith("/dates"):
        return [each for each in answer["items"] if each["status"] != "missing"]
    return answer
