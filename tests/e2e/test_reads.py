"""Tests read consistency on followers, on a paused or cut-off leader, and without a quorum."""

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest

from chaos.live.processes import LocalCluster, NodeChild, free_ports
from quorate import Client
from tests.e2e.conftest import QUICK_FAILOVER, TASKS, insist, make_leader

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(120)]
quick_failover = pytest.mark.parametrize("flags", [QUICK_FAILOVER], ids=[""])

# A replaced leader returns the new state, or refuses because it has no leader or is behind.
NEVER_STALE = {(200, "cancelled"), (503, "no_quorum"), (503, "not_ready")}


async def submit_at(node: NodeChild) -> str:
    """Submits a job that stays pending. The client repeats a request whose outcome is unknown."""
    async with Client(node.url, follow_members=False) as client:
        return (await client.submit("quick", delay=3600)).id


async def cancel_at(node: NodeChild, job_id: str) -> None:
    async with Client(node.url, follow_members=False) as client:
        await client.jobs.cancel(job_id)


async def read(cluster: LocalCluster, node: NodeChild, job_id: str, level: str) -> tuple[int, str]:
    """Status code, and the job's status or the problem's code."""
    path = f"/v1/jobs/{job_id}?consistency={level}"
    status, answer = await cluster.request("GET", path, node, timeout_s=20.0)
    return status, answer["status"] if status == 200 else answer["code"]


async def read_at_last(cluster: LocalCluster, node: NodeChild, job_id: str) -> tuple[int, str]:
    """Repeats a linearizable read until the node no longer answers 503."""
    path = f"/v1/jobs/{job_id}?consistency=linearizable"
    status, answer = await insist(cluster, "GET", path, node)
    return status, answer["status"] if status == 200 else answer["code"]


async def test_every_node_reads_what_another_one_acknowledged(
    cluster: LocalCluster, client: Client
) -> None:
    """Each node reads a finished job from its own history, which reaches the disk a bit later."""
    await cluster.worker("w", TASKS, slots=8)
    for number in range(20):
        writer = cluster.nodes[number % 3]
        status, job = await insist(
            cluster, "POST", "/v1/jobs", writer, json={"name": "quick", "payload": "x"}
        )
        assert status == 201
        for node in cluster.nodes:
            assert (await read_at_last(cluster, node, job["job_id"]))[0] == 200
        assert (await client.handle(job["job_id"]).wait(60)).status == "completed"
        answers = [await read_at_last(cluster, node, job["job_id"]) for node in cluster.nodes]
        assert answers == [(200, "completed")] * 3


@quick_failover
async def test_a_paused_leader_serves_no_stale_read(cluster: LocalCluster) -> None:
    """The old leader resumes with the reads already in its socket, and still believes it leads."""
    for _ in range(3):
        old = await cluster.leader()
        heir = next(node for node in cluster.nodes if node is not old)
        ids = [await submit_at(old) for _ in range(5)]
        old.signal(signal.SIGSTOP)
        try:
            await cluster.until(partial(another_leads, cluster, heir, old), "a new leader")
            for job_id in ids:
                await cancel_at(heir, job_id)
            reads = [
                asyncio.ensure_future(read(cluster, old, job_id, "linearizable"))
                for job_id in ids * 4
            ]
            await asyncio.sleep(0.2)  # Lets the reads arrive, which cannot be observed.
        finally:
            old.signal(signal.SIGCONT)
        answers = set(await asyncio.gather(*reads))
        assert answers <= NEVER_STALE
        await cluster.ready()
        assert await read_at_last(cluster, old, ids[0]) == (200, "cancelled")


async def another_leads(cluster: LocalCluster, node: NodeChild, old: NodeChild) -> bool:
    _, seen = await cluster.request("GET", "/v1/cluster", node)
    return seen["leader_id"] not in (None, old.raft)


class Partition:
    """Relays in front of every node's Raft port. After `cut()`, they silently hold back all traffic
    to and from the victim."""

    def __init__(self, cluster: LocalCluster, victim: NodeChild) -> None:
        self._victim = victim
        self._joined = asyncio.Event()
        self._joined.set()
        self._inner: dict[str, str] = {}
        for node, port in zip(cluster.nodes, free_ports(len(cluster.nodes)), strict=True):
            self._inner[node.raft] = f"127.0.0.1:{port}"
            node.argv[node.argv.index("--listen") + 1] = self._inner[node.raft]
            node.argv += ["--advertise", node.raft]

    @contextlib.asynccontextmanager
    async def relaying(self) -> AsyncIterator[None]:
        async with contextlib.AsyncExitStack() as servers:
            for outer, inner in self._inner.items():
                host, port = outer.split(":")
                accept = partial(self._accept, outer, inner)
                await servers.enter_async_context(
                    await asyncio.start_server(accept, host, int(port))
                )
            yield
            self.heal()

    def cut(self) -> None:
        self._joined.clear()

    def heal(self) -> None:
        self._joined.set()

    async def _accept(
        self, outer: str, inner: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        host, port = inner.split(":")
        with contextlib.suppress(OSError):
            inner_reader, inner_writer = await asyncio.open_connection(host, int(port))
            ends = {outer}
            await asyncio.gather(
                self._pass(reader, inner_writer, ends), self._pass(inner_reader, writer, ends)
            )

    async def _pass(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, ends: set[str]
    ) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                if self._victim.raft.encode() in data[:1000]:
                    ends.add(self._victim.raft)  # each side says its id when it connects
                if self._victim.raft in ends:
                    await self._joined.wait()
                writer.write(data)
        writer.close()


async def test_a_leader_that_is_cut_off_serves_nothing_it_missed(tmp_path: Path) -> None:
    """The followers elect a new leader while the old one believes it leads. Clients reach both."""
    cluster = LocalCluster(tmp_path, flags=QUICK_FAILOVER)
    old, heir = cluster.nodes[:2]
    old.argv += ["--election-min-ms", "3000", "--election-max-ms", "4000"]  # It steps down later.
    partition = Partition(cluster, old)
    async with partition.relaying(), cluster:
        for _ in range(2):
            job_id = await submit_at(heir)
            await make_leader(cluster, old)
            partition.cut()
            await cluster.until(partial(another_leads, cluster, heir, old), "a new leader")
            await cancel_at(heir, job_id)
            reads = [
                asyncio.ensure_future(read(cluster, old, job_id, "linearizable")) for _ in range(50)
            ]
            answers = set(await asyncio.gather(*reads))
            assert answers <= NEVER_STALE
            partition.heal()
            await cluster.ready()
            assert await read_at_last(cluster, old, job_id) == (200, "cancelled")


@quick_failover
async def test_without_a_majority_only_stale_reads_are_answered(cluster: LocalCluster) -> None:
    survivor = await cluster.leader()
    job_id = await submit_at(survivor)
    assert await read_at_last(cluster, survivor, job_id) == (200, "pending")
    for node in cluster.nodes:
        if node is not survivor:
            await node.kill()
    assert await read(cluster, survivor, job_id, "linearizable") == (503, "no_quorum")
    assert await read(cluster, survivor, job_id, "stale") == (200, "pending")

    async def gave_up() -> bool:
        return await read(cluster, survivor, job_id, "leader") == (503, "no_quorum")

    await cluster.until(gave_up, "the cut-off leader to notice")
    assert await read(cluster, survivor, job_id, "stale") == (200, "pending")
    await cluster.start_nodes()
    assert await read_at_last(cluster, survivor, job_id) == (200, "pending")
