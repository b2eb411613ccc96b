"""Tests that `StepLink` delivers each function's moves once and in order, despite retries."""

import asyncio
import json

import pytest
from step_link_cluster import Cluster

from quorate.errors import (
    QueueFull,
    QuorateError,
    Unavailable,
    ValidationError,
)
from quorate.wire.moves import AnyMove, CompletedMove
from quorate.worker import step_store as steps


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steps, "PAUSE_SECONDS", 0.001)


def said(name: str) -> AnyMove:
    return CompletedMove(json.dumps(name).encode())


async def test_a_save_is_repeated_until_it_is_answered() -> None:
    cluster = Cluster(Unavailable("no leader"), QueueFull("busy"), QuorateError("down", status=502))
    assert (await cluster.link.store_of((1, 1)).send_move(said("a"))).code == ""
    assert cluster.heard == [[("1", 1, "a")]] * 4


async def test_an_invalid_move_is_refused_without_the_others_in_its_request() -> None:
    bad = ValidationError("no such kind", code="validation")
    cluster = Cluster(bad, lambda _: [""], bad)
    stores = [cluster.link.store_of((number, 1)) for number in (1, 2, 3)]
    answers = await asyncio.gather(*(store.send_move(said("a")) for store in stores))
    assert [answer.code for answer in answers] == ["", "validation", ""]


async def test_moves_after_a_refused_move_are_resent() -> None:
    cluster = Cluster(lambda moves: ["news", "again", "again", ""])
    one, other = cluster.link.store_of((1, 1)), cluster.link.store_of((2, 1))
    answers = [one.send_move(said(name)) for name in "abc"] + [other.send_move(said("d"))]
    assert [answer.code for answer in await asyncio.gather(*answers)] == ["news", "", "", ""]
    assert cluster.heard[1] == [("1", 4, "b"), ("1", 5, "c")]


async def test_jobs_share_requests_and_each_has_one_request_in_flight() -> None:
    cluster = Cluster()
    stores = [cluster.link.store_of((number, 1)) for number in range(1, 501)]
    first = [store.send_move(said("a")) for store in stores]
    await asyncio.sleep(0.001)
    second = [store.send_move(said("b")) for store in stores]
    await asyncio.gather(*first, *second)
    assert [len(moves) for moves in cluster.heard] == [500, 500]


async def test_an_outage_is_logged_once_in_a_while(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(steps, "LOG_AGAIN_SECONDS", 3600.0)
    cluster = Cluster(*[Unavailable("no leader")] * 5)
    await asyncio.gather(*(cluster.link.read((job, 1), 0, news=False) for job in range(3)))
    assert len(caplog.messages) == 1
    monkeypatch.setattr(steps, "LOG_AGAIN_SECONDS", 0.0)
    cluster.outcomes.append(Unavailable("still no leader"))
    await cluster.link.store_of((1, 1)).send_move(said("a"))
    assert "still no leader (4 more failures since the last warning)" in caplog.messages[1]
