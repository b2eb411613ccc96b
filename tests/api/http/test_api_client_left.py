"""Tests that a long poll ends when its client disconnects, also when it was forwarded."""

import asyncio

import pytest
from acceptor_rig import JOB, Served, post
from aiohttp import web
from aiohttp.test_utils import TestServer
from api_fakes import until

from cluster.machine.stored.workers.rows import WorkerSpec

WAITING = {
    "a job": b"GET /v1/jobs/1?wait=300 HTTP/1.1\r\nHost: here\r\n\r\n",
    "a result": b"GET /v1/jobs/1/result?wait=300 HTTP/1.1\r\nHost: here\r\n\r\n",
    "members": b"GET /v1/cluster/members?wait=300&epoch=0 HTTP/1.1\r\nHost: here\r\n\r\n",
    "jobs for a worker": post(b'{"wait":60}', path="/v1/workers/w1/poll"),
}


class SlowLeader:
    """A fake leader that records whether it answered a request or the caller disconnected."""

    def __init__(self) -> None:
        self.asked = asyncio.Event()
        self.go_on = asyncio.Event()
        self.ends: asyncio.Queue[str] = asyncio.Queue()

    async def answer(self, request: web.Request) -> web.Response:
        await request.read()
        self.asked.set()
        try:
            await self.go_on.wait()
        except asyncio.CancelledError:  # test servers cancel when the connection closes
            self.ends.put_nowait("left")
            raise
        self.ends.put_nowait("answered")
        return web.json_response({})


async def abandoned(served: Served, leader: SlowLeader, request: bytes) -> None:
    """Sends a request to the follower, and disconnects once it has reached the leader."""
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", leader.answer)
    async with TestServer(app) as server:
        served.node.follow("a", str(server.make_url("")).rstrip("/"))
        client = await served.connect()
        client.send(request)
        await leader.asked.wait()
        (connection,) = served.server.connections
        client.close()
        await until(lambda: connection.transport is None)
        if request.startswith(b"POST /v1/jobs "):
            leader.go_on.set()
        async with asyncio.timeout(60):
            leader.ends.put_nowait(await leader.ends.get())


@pytest.mark.parametrize("what", WAITING)
async def test_a_forwarded_wait_ends_with_its_client(served: Served, what: str) -> None:
    leader = SlowLeader()
    await abandoned(served, leader, WAITING[what])
    assert leader.ends.get_nowait() == "left"


async def test_a_forwarded_change_goes_on_without_its_client(served: Served) -> None:
    leader = SlowLeader()
    await abandoned(served, leader, post(JOB))
    assert leader.ends.get_nowait() == "answered"


@pytest.mark.parametrize("what", ["a job", "members", "jobs for a worker"])
async def test_a_wait_at_the_leader_ends_with_its_client(served: Served, what: str) -> None:
    node = served.node
    submitting = await served.connect()
    submitting.send(post())
    assert (await submitting.answer())[0] == 201
    worker_id = await node.polls.register(
        WorkerSpec("p", 1, ("default",), ("other",), {}, 9, "", "poll")
    )
    assert worker_id == 1

    def waits() -> bool:
        changes = next(value for key, value in node.app.items() if "member_changes" in str(key))
        return bool(
            node.waiters._watchers or changes._listeners or node.registry.sessions[worker_id].credit
        )

    client = await served.connect()
    client.send(WAITING[what])
    await until(waits)
    client.close()
    await until(lambda: not waits())
