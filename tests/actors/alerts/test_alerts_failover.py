"""Tests that an alert's notifications are not duplicated or lost when the leader changes."""

import asyncio
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from cluster.actors.alerts import evaluator as watch
from quorate import Client
from quorate.errors import QuorateError
from quorate.node import Node, Settings
from quorate.testing import free_port

pytestmark = [pytest.mark.counts_work, pytest.mark.real]

PATIENT = {"heartbeat_ms": 300, "election_min_ms": 3_000, "election_max_ms": 6_000}


async def test_each_notification_is_created_once_across_leader_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "CHECK_INTERVAL_S", 0.1)
    told: asyncio.Queue[tuple[str, str]] = asyncio.Queue()

    async def take(request: web.Request) -> web.Response:
        kind = msgspec.json.decode(await request.read())["type"]
        told.put_nowait((kind, request.headers["webhook-id"]))
        return web.Response()

    people = web.Application()
    people.router.add_post("/hook", take)
    raft, http = ([f"127.0.0.1:{free_port()}" for _ in range(3)] for _ in range(2))
    nodes = [
        Node(
            Settings(
                listen=raft[n], http=http[n], peers=tuple(raft), data=tmp_path / f"{n}",
                fsync=False, **PATIENT,
            )
        )
        for n in range(3)
    ]  # fmt: skip
    async with AsyncExitStack() as stack:
        server = await stack.enter_async_context(TestServer(people))
        await asyncio.gather(*map(stack.enter_async_context, nodes))
        await asyncio.gather(*(node.ready() for node in nodes))
        client = await stack.enter_async_context(Client([f"http://{each}" for each in http]))
        await client.upgrade()
        await client.channels.set("ops", "webhook", url=str(server.make_url("/hook")))
        await client.alerts.set("full", "waiting", 1, queue="q", notify=["ops"], quiet=0)
        job = await client.submit("nobody takes it", queue="q")
        ids = set()
        for kind in ("alert.firing", "alert.over"):
            for _ in range(3):
                with suppress(QuorateError):  # the last change may still be under way
                    await client.transfer_leadership()
            # The same message may come again from a leader that was replaced while it sent.
            while (came := await asyncio.wait_for(told.get(), 60))[1] in ids:
                pass
            assert came[0] == kind
            ids.add(came[1])
            if kind == "alert.firing":
                await client.jobs.cancel(job.id)
        (incident,) = [each async for each in client.alerts.incidents()]
        assert {each.rpartition("_")[2] for each in ids} == set(incident.job_ids)
