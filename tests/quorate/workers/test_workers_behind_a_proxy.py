"""Workers that reach three nodes through one address keep their jobs through a fault."""

import asyncio
import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest
from observed_nodes import ObservedCluster, simulation
from yarl import URL

from quorate.clients.connection.rotating_connector import RotatingConnector
from quorate.testing.simulation.process_task_tracking import PROCESS

ADDRESS = "127.0.1.99", 8000


class Balancer:
    """Passes each connection to the next node, and never checks a node's health."""

    def __init__(self, cluster: ObservedCluster) -> None:
        self._urls = [URL(url) for url in cluster.urls]
        self.turns = itertools.count()
        self._writers: list[asyncio.StreamWriter] = []
        self.frozen: int | None = None
        self.is_down = False

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self.is_down:
            writer.close()
            return
        node = next(self.turns) % len(self._urls)
        url = self._urls[node]
        with suppress(OSError, asyncio.CancelledError):
            node_reader, node_writer = await asyncio.open_connection(url.host, url.port)
            self._writers += [writer, node_writer]
            await asyncio.gather(
                self._copy(node, reader, node_writer), self._copy(node, node_reader, writer)
            )

    async def _copy(
        self, node: int, source: asyncio.StreamReader, target: asyncio.StreamWriter
    ) -> None:
        while data := await source.read(1 << 16):
            if node != self.frozen:
                target.write(data)
        if node != self.frozen:
            target.close()

    def stop(self) -> None:
        self.is_down = True
        for writer in self._writers:
            writer.close()


@pytest.fixture(autouse=True)
def firewall(monkeypatch: pytest.MonkeyPatch) -> None:
    """Drops the packets of workers to the nodes' own addresses."""
    connect = RotatingConnector.connect

    async def filtered(self: RotatingConnector, request: Any, *args: Any, **options: Any) -> Any:
        if PROCESS.get(None) is not None and request.url.host != ADDRESS[0]:
            await asyncio.Event().wait()
        return await connect(self, request, *args, **options)

    monkeypatch.setattr(RotatingConnector, "connect", filtered)


@asynccontextmanager
async def jobs_run_once(
    cluster: ObservedCluster, protocol: str = "stream"
) -> AsyncIterator[Balancer]:
    """Runs three jobs behind a balancer, and checks that no worker is lost in the block."""
    balancer = Balancer(cluster)
    started: list[int] = []

    @cluster.app.task()
    async def export(number: int) -> None:
        started.append(number)
        await asyncio.sleep(40)

    async with await asyncio.start_server(balancer.serve, *ADDRESS):
        nodes = "http://{}:{}".format(*ADDRESS)
        for node in range(3):
            balancer.turns = itertools.repeat(node)
            await cluster.start_worker(nodes=nodes, slots=2, protocol=protocol)
        balancer.turns = itertools.count()
        workers = cluster.workers
        handles = [await export.submit(number) for number in range(3)]
        await asyncio.sleep(5)
        yield balancer
        for handle in handles:
            assert (await handle.wait(120)).status == "completed"
        assert sorted(started) == [0, 1, 2]
        assert cluster.workers == workers
        balancer.frozen = None
        balancer.stop()


@pytest.mark.parametrize("protocol", ["stream", "poll"])
@pytest.mark.parametrize("frozen", [0, 1], ids=["leader", "follower"])
@pytest.mark.parametrize("after_seconds", [0, 1.5, 3])
@simulation(nodes=3)
async def test_a_frozen_node_repeats_no_job(
    cluster: ObservedCluster, protocol: str, frozen: int, after_seconds: float
) -> None:
    async with jobs_run_once(cluster, protocol) as balancer:
        await asyncio.sleep(after_seconds)
        balancer.frozen = frozen
        if frozen == 0:
            cluster.world.cut_leader("1h")


@pytest.mark.parametrize("protocol", ["stream", "poll"])
@simulation(nodes=3)
async def test_a_restart_of_the_proxy_repeats_no_job(
    cluster: ObservedCluster, protocol: str
) -> None:
    async with jobs_run_once(cluster, protocol) as balancer:
        balancer.stop()
        await asyncio.sleep(5)
        balancer.is_down = False


@simulation(nodes=3)
async def test_slow_commits_end_no_stream(cluster: ObservedCluster) -> None:
    async with jobs_run_once(cluster):
        cluster.stall_commits(8)
    assert len(cluster.streams) == 3


@pytest.mark.parametrize(("is_reported", "seconds"), [(True, 3), (False, 11)])
@simulation(nodes=3)
async def test_a_dead_worker_is_lost_after_its_ttl_or_its_watchdogs_report(
    cluster: ObservedCluster, is_reported: bool, seconds: int
) -> None:
    async with await asyncio.start_server(Balancer(cluster).serve, *ADDRESS):
        worker = await cluster.start_worker(nodes="http://{}:{}".format(*ADDRESS))
        cluster.kill_worker(worker)
        if is_reported:
            cluster.leader.registry.note_exit(cluster.workers[0])
        await asyncio.sleep(seconds)
        assert cluster.workers == []
