"""Tests that a node spreads a burst of requests or frames over turns of its event loop."""

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from unittest.mock import patch

import pytest
from acceptor_rig import Served
from api_fakes import Api
from worker_stream_link import linked

from cluster.api.http.turn_limit import TurnLimit
from cluster.api.workers import frame_codec
from cluster.api.workers.stream_websocket import FrameLimit

PER_TURN = 2
CALLERS = 12


@pytest.fixture(autouse=True)
def short_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TurnLimit, "per_turn", PER_TURN)
    monkeypatch.setattr(FrameLimit, "per_turn", PER_TURN)


async def most_in_one_turn(handled: Callable[[], int]) -> int:
    most = 0
    while (before := handled()) < CALLERS:
        await asyncio.sleep(0)
        most = max(most, handled() - before)
    return most


async def test_a_burst_of_requests_takes_several_turns(served: Served) -> None:
    clients = [await served.connect() for _ in range(CALLERS)]
    for client in clients:
        client.send(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n")
        client.send(b"\r\n")
    assert await most_in_one_turn(lambda: len(served.server.connections)) == PER_TURN
    assert [(await client.answer())[0] for client in clients] == [200] * CALLERS


async def test_a_burst_of_registrations_takes_several_turns(api: Api) -> None:
    async with AsyncExitStack() as stack:
        links = [await stack.enter_async_context(linked(api)) for _ in range(CALLERS)]
        with patch.object(frame_codec, "decode", wraps=frame_codec.decode) as decode:
            answers = asyncio.gather(*(link.register() for link in links))
            assert await most_in_one_turn(lambda: decode.call_count) == PER_TURN
        assert [answer[0] for answer in await answers] == ["registered"] * CALLERS


async def test_a_burst_of_frames_takes_several_turns(api: Api) -> None:
    async with AsyncExitStack() as stack:
        links = [await stack.enter_async_context(linked(api)) for _ in range(CALLERS)]
        await asyncio.gather(*(link.register() for link in links))
        with patch.object(frame_codec, "decode", wraps=frame_codec.decode) as decode:
            for link in links:
                await link.send("done", 1, [[7, 1]])
            assert await most_in_one_turn(lambda: decode.call_count) == PER_TURN
        assert [await link.next() for link in links] == [["ack", 1, [7]]] * CALLERS
