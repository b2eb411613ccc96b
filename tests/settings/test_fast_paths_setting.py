"""Tests the setting `fast_paths` on real nodes, with real sockets and threads."""

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp
import pytest
from msgspec import Raw

from bench.tasks import app
from chaos.sim.fast_paths import PROBES, counting
from cluster import Node, Settings
from cluster.actors.dispatch.assignment_delivery import AssignmentSender
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from quorate import Client
from quorate.clients.job_request_builder import JobRequest
from quorate.testing import free_port
from quorate.worker import Worker

ROUNDS_MAX = 200
EXPECTED = {
    "blocks",
    "submit",
    "wait",
    "read with a plan",
    "save steps",
    "send slices",
    "one message",
}


async def work(folder: Path, fast_paths: bool, is_enough: Callable[[], bool]) -> None:
    """Whether a job takes a fast path also depends on timing, so the work may be repeated."""
    rafts = tuple(f"127.0.0.1:{free_port()}" for _ in range(3))
    nodes = [
        Node(Settings(
            listen=raft, http=f"127.0.0.1:{free_port()}", peers=rafts, data=folder / str(number),
            fast_paths=fast_paths, fsync=False, feature_level_delay_seconds=0,
        ))
        for number, raft in enumerate(rafts)
    ]  # fmt: skip
    async with asyncio.timeout(60), AsyncExitStack() as stack:
        for node in nodes:
            await node.start()
            stack.push_async_callback(node.stop)
        while any(node.raft.feature_level < HIGHEST_LEVEL for node in nodes):  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        urls = [
            f"http://{n.settings.http}" for n in sorted(nodes, key=lambda n: not n.raft.is_leader)
        ]
        worker = await stack.enter_async_context(Worker(app, nodes=urls, slots=100))
        await worker.registered.wait()
        client = await stack.enter_async_context(Client(urls))
        for _ in range(ROUNDS_MAX):
            await run_jobs(client)
            if is_enough():
                break


async def run_jobs(client: Client) -> None:
    for count in (50, 1, 1):
        jobs = await client.submit_many([JobRequest(name="noop", payload=Raw(b'"x"'))] * count)
        assert [await job.result() for job in jobs] == [None] * count
    (job,) = await client.submit_many([JobRequest(name="save_steps", payload=Raw(b"5"))])
    assert await job.result() == 5
    # A wait is fast only on a connection that has carried no other kind of request.
    url = f"{client.transport.node}/v1/jobs/{job.id}?wait=5"
    async with aiohttp.ClientSession() as session, session.get(url) as found:
        assert (await found.json())["output"] == 5


@pytest.mark.parametrize("fast_paths", [True, False])
async def test_jobs_end_alike_and_the_setting_decides_the_path(
    tmp_path: Path, fast_paths: bool
) -> None:
    taken = Counter[str]()
    expected = EXPECTED if fast_paths else set()
    with counting(taken, PROBES | {"send slices": (AssignmentSender, "try_deliver_ranges", bool)}):
        await work(tmp_path, fast_paths, lambda: expected <= {*taken})
    assert expected - {*taken} == set()
    assert fast_paths or not taken
