"""Three real nodes, a worker and a client in one event loop, and counters over all of them.

Sockets, disks and threads are real, but the clock is stopped once the cluster is up. Each round
moves the clock by a few milliseconds, however long it really takes. A timer can therefore fall into
one round but not into all of them, and a test takes the cheapest of several rounds.
"""

import asyncio
import contextlib
import sqlite3
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any, cast
from unittest.mock import patch

import aiohttp
import pytest
from aiohttp import web

from bench.harness import varied_body
from bench.tasks import app
from cluster import Node, Settings
from cluster.consensus.raft_protocol import RaftCore
from cluster.consensus.replication import replicator
from cluster.machine.effects import Effects
from quorate.testing import free_port
from quorate.worker import Worker
from quorate.worker.watchdog import Watchdog
from tests.stopped_clock import StoppedClock, stopped_clock

PAYLOAD_BYTES = 100
GIVE_UP_S = 60.0
POLL_S = 0.01


class FrameCounter:
    """Counts WebSocket frames and their bytes by sender, and the leader's Raft heartbeats."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.frames: Counter[str] = Counter()
        self.bytes: Counter[str] = Counter()
        self.heartbeats = 0
        heartbeat_due = RaftCore.heartbeat_due

        def beat(core: RaftCore) -> None:
            self.heartbeats += 1
            heartbeat_due(core)

        monkeypatch.setattr(RaftCore, "heartbeat_due", beat)
        self._watch(monkeypatch, web.WebSocketResponse, "leader")
        self._watch(monkeypatch, aiohttp.ClientWebSocketResponse, "worker")

    def _watch(self, monkeypatch: pytest.MonkeyPatch, sender: Any, name: str) -> None:
        send_bytes = sender.send_bytes

        async def counted(socket: Any, data: bytes, *arguments: Any) -> None:
            self.frames[name] += 1
            self.bytes[name] += len(data)
            await send_bytes(socket, data, *arguments)

        monkeypatch.setattr(sender, "send_bytes", counted)


class NoWatchdog(Watchdog):
    """The watchdog process reads the real clock. It would take the stopped loop for a blocked one
    and send heartbeats of its own."""

    def start_process(self) -> None:
        pass


class UnwatchedWorker(Worker):
    make_watchdog = NoWatchdog


class Rig:
    """Runs jobs on the three nodes. Any of them may be the leader, so use `leader`."""

    def __init__(
        self, nodes: list[Node], session: aiohttp.ClientSession, clock: StoppedClock
    ) -> None:
        self.nodes = nodes
        self._clock = clock
        self._session = session
        self._submitted = 0
        self._applied = asyncio.Event()
        for node in nodes:
            node.raft.on_effects(self._on_effects)

    @property
    def leader(self) -> Node:
        return next(node for node in self.nodes if node.raft.is_leader)

    @property
    def followers(self) -> list[Node]:
        return [node for node in self.nodes if not node.raft.is_leader]

    def _on_effects(self, effects: Effects, index: int) -> None:
        self._applied.set()

    async def run(self, jobs: int) -> None:
        """Submits one batch, and waits until every node has completed it and stored its history."""
        await self._submit(jobs)
        await self._completed()
        await self._settled()

    async def _completed(self) -> None:
        await self.until(lambda: self.leader.raft.state.totals.completed == self._submitted)
        self._clock.forward(replicator.ANNOUNCE_AFTER_S)  # The followers learn of the commit.
        await self.until(self._is_done)

    async def _submit(self, jobs: int) -> None:
        self._submitted += jobs
        url = f"http://{self.leader.settings.http}/v1/jobs/batch"
        headers = {"Content-Type": "application/json", "Prefer": "return=minimal"}
        body = varied_body(jobs, "noop", PAYLOAD_BYTES)
        async with self._session.post(url, data=body, headers=headers) as answer:
            assert answer.status == 201, await answer.text()

    async def _settled(self) -> None:
        for node in self.nodes:
            await node.history.flushed(node.raft.applied_index)
        url = f"http://{self.leader.settings.http}/livez"
        async with aiohttp.request("GET", url) as answer:  # lets the last frames leave
            await answer.read()  # on a separate connection, as clients reserve one for jobs

    def history_bytes(self) -> int:
        """Returns the size of the leader's history database."""
        path = self.leader.settings.data / "history.sqlite"
        with contextlib.closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
            (pages,) = database.execute("PRAGMA page_count").fetchone()
            (page_bytes,) = database.execute("PRAGMA page_size").fetchone()
        return int(pages * page_bytes)

    def _is_done(self) -> bool:
        return all(n.raft.state.totals.completed == self._submitted for n in self.nodes)

    async def until(self, condition: Callable[[], bool]) -> None:
        """Waits for `condition`, which is checked whenever a node has applied an entry."""
        while not condition():
            self._applied.clear()
            await self._applied.wait()


def _is_at_rest(nodes: list[Node]) -> bool:
    """Whether all nodes are at the highest feature level and have applied the whole log."""
    last = max(cast(int, node.raft.consensus.status()["last_index"]) for node in nodes)
    return all(
        node.raft.feature_level == node.raft.support.highest_allowed
        and node.raft.applied_index == last
        for node in nodes
    )


@contextlib.asynccontextmanager
async def three_nodes(folder: Path) -> AsyncIterator[Rig]:
    """Starts the rig. Heartbeats are rare, to keep counts stable, but elections stay quick. The
    nodes behave as in a quiet cluster, although all entries come at the same stopped time."""
    rafts = [f"127.0.0.1:{free_port()}" for _ in range(3)]
    with (
        stopped_clock() as clock,
        patch.object(Node, "_defers_successes", False),
        patch.object(replicator, "PAUSE_S", 0),
    ):
        nodes = [
            Node(
                Settings(
                    listen=raft,
                    http=f"127.0.0.1:{free_port()}",
                    peers=tuple(rafts),
                    data=folder / f"n{number}",
                    heartbeat_ms=400,
                    election_min_ms=1_300,
                    election_max_ms=2_600,
                    loop_stall_warn_ms=0,  # The watchdog reads the real clock.
                )
            )
            for number, raft in enumerate(rafts)
        ]
        async with clock.stopped_inside(_running(nodes)) as session:
            rig = Rig(nodes, session, clock)
            await rig.run(10)
            yield rig


@contextlib.asynccontextmanager
async def _running(nodes: list[Node]) -> AsyncIterator[aiohttp.ClientSession]:
    async with contextlib.AsyncExitStack() as stack:
        session = await stack.enter_async_context(aiohttp.ClientSession())
        for node in nodes:
            await node.start()
            stack.push_async_callback(node.stop)
        await asyncio.gather(*(node.ready(GIVE_UP_S) for node in nodes))
        urls = [f"http://{node.settings.http}" for node in nodes]
        worker = UnwatchedWorker(app, nodes=urls, slots=2_000, name="w1")
        await stack.enter_async_context(worker)
        await worker.registered.wait()
        while not _is_at_rest(nodes):  # noqa: ASYNC110  (no single event tells it)
            await asyncio.sleep(POLL_S)
        yield session


@contextlib.contextmanager
def readings(take: Callable[[], dict[str, float]]) -> Iterator[dict[str, float]]:
    """Yields a dict that, once the block ends, holds how much each counter grew inside it."""
    added: dict[str, float] = {}
    before = take()
    yield added
    added.update({name: value - before[name] for name, value in take().items()})
