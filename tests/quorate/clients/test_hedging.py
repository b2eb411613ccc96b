"""One address may lead to many nodes, so a request that meets silence is sent again."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import pytest
from aiohttp import web
from canned_node import NO_QUORUM, SILENCE, CannedNode, Reply, canned_node, problem

from quorate import Client, errors
from quorate.clients.connection import default_retry_duration
from quorate.clients.connection.http1 import Response
from tests.quorate.clients.client_runs import BOTH, call

BATCH = "POST jobs/batch"
FULL = problem(429, "queue_full")


@pytest.fixture(params=["session", "fast connection"])
async def client(canned: CannedNode, request: pytest.FixtureRequest) -> AsyncIterator[Client]:
    async with Client(canned.url, follow_members=False) as client:
        if request.param == "fast connection":  # It is used after the first submission.
            canned.on(BATCH, b"ids")
            await submit(client)
            canned.requests.clear()
        yield client


@pytest.fixture
def in_web_server(monkeypatch: pytest.MonkeyPatch) -> None:
    """Gives each call two seconds."""
    monkeypatch.setattr(default_retry_duration, "is_in_web_server", lambda: True)


async def submit(client: Client) -> Response:
    return await client.transport.request("POST", "/v1/jobs/batch", b"[]")


@pytest.mark.usefixtures("in_web_server")
@pytest.mark.parametrize("silent_tries", [1, 2, 3])
async def test_a_web_server_gets_past_a_frozen_node(
    canned: CannedNode, client: Client, silent_tries: int
) -> None:
    canned.on(BATCH, *[SILENCE] * silent_tries, b"ids")
    assert (await submit(client)).body == b"ids"
    assert len({each.headers["Idempotency-Key"] for each in canned.requests}) == 1


@pytest.mark.usefixtures("in_web_server")
async def test_a_burst_gets_past_a_frozen_node(canned: CannedNode, client: Client) -> None:
    canned.on(BATCH, *[SILENCE] * 40, b"ids")
    responses = await asyncio.gather(*(submit(client) for _ in range(40)))
    assert {each.body for each in responses} == {b"ids"}


@pytest.mark.usefixtures("in_web_server")
@pytest.mark.parametrize("seconds", [1.8, 5])
async def test_a_slow_cluster_gets_few_extra_requests_and_keeps_its_time(
    canned: CannedNode, client: Client, seconds: float
) -> None:
    canned.on(BATCH, Reply(seconds=seconds))
    answered = 0
    for _ in range(40):
        with suppress(errors.OutcomeUnknown):
            await submit(client)
            answered += 1
    assert answered == (40 if seconds < 2 else 0)
    assert len(canned.requests) <= 40 + 10 + 4


async def test_a_copy_goes_to_another_address_which_is_then_kept(canned: CannedNode) -> None:
    async with (
        canned_node() as other,
        Client([canned.url, other.url], follow_members=False) as client,
    ):
        canned.on(BATCH, SILENCE)
        other.on(BATCH, b"ids")
        async with asyncio.timeout(1.5):
            await submit(client)
            await submit(client)
        assert (len(canned.requests), len(other.requests)) == (1, 2)


@pytest.mark.parametrize(
    ("route", "options"),
    [
        ("GET jobs/7", {"params": {"wait": 8}}),
        ("GET forecast", {"answer_seconds": 60}),
        (BATCH, {"body": bytes(200_000)}),
        (BATCH, {"replayable": False}),
        ("PUT secrets/token", {}),  # A late copy would undo the caller's next write.
        ("DELETE locks/door", {}),
    ],
)
async def test_long_large_and_order_dependent_requests_are_sent_once(
    canned: CannedNode, client: Client, route: str, options: dict[str, Any]
) -> None:
    canned.on(route, Reply(seconds=8))
    method, path = route.split()
    await client.transport.request(method, f"/v1/{path}", **options)
    assert canned.routes == [route]


@pytest.mark.parametrize(
    ("first", "copy", "error"),
    [
        (SILENCE, FULL, errors.OutcomeUnknown),
        (FULL._replace(seconds=1.5), SILENCE, errors.OutcomeUnknown),
        (NO_QUORUM._replace(seconds=1.5), SILENCE, errors.OutcomeUnknown),
        (FULL._replace(seconds=1.5), FULL._replace(seconds=1.5), errors.QueueFull),
    ],
)
async def test_a_write_counts_as_refused_only_if_every_copy_was(
    canned: CannedNode, client: Client, first: Reply, copy: Reply, error: type[Exception]
) -> None:
    client.transport.retry_seconds = 1
    canned.on(BATCH, first, copy)
    with pytest.raises(error):
        await submit(client)
    assert len(canned.requests) == 2


async def test_an_accepted_copy_overrules_a_refusal(canned: CannedNode, client: Client) -> None:
    canned.on(BATCH, FULL._replace(seconds=1.5), Reply(b"ids", seconds=1))
    assert (await submit(client)).body == b"ids"


async def test_any_answer_settles_a_read(canned: CannedNode, client: Client) -> None:
    canned.on("GET jobs/7", SILENCE, problem(404, "unknown_job"))
    with pytest.raises(errors.NotFound):
        await asyncio.wait_for(client.jobs.get("7"), 1.5)


async def test_a_cancelled_call_sends_no_more_copies(canned: CannedNode, client: Client) -> None:
    canned.on(BATCH, SILENCE)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(submit(client), 1.5)
    await asyncio.sleep(10)
    assert len(canned.requests) == 2


@pytest.mark.real
@pytest.mark.parametrize("client", ["fast connection"], indirect=True)
@BOTH
@pytest.mark.parametrize("answered", [0, 1], ids=["first", "copy"])
async def test_either_connection_may_answer(
    canned: CannedNode, client: Client, is_blocking: bool, answered: int
) -> None:
    connections: list[object] = []
    both_arrived = asyncio.Event()

    async def answer_one(request: web.BaseRequest) -> web.Response:
        number = len(connections)
        connections.append(request.transport)
        if number:
            both_arrived.set()
        await (both_arrived if number == answered else asyncio.Event()).wait()
        return web.Response(body=b"ids")

    client.transport.retry_seconds = 0
    canned.on(BATCH, answer_one)
    assert (await call(client, submit(client), is_blocking)).body == b"ids"
    assert connections[0] is not connections[1]


@pytest.mark.usefixtures("in_web_server")
async def test_a_call_uses_its_time_while_a_proxy_restarts(
    canned: CannedNode, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("random.uniform", max)  # The sixth pause would pass the deadline.
    canned.on(BATCH, Reply(status=502))
    asyncio.get_running_loop().call_later(1.7, canned.on, BATCH, b"ids")
    assert (await submit(client)).body == b"ids"
