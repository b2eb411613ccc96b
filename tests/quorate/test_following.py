"""Clients and workers go on when all nodes that they were given have been replaced."""

from __future__ import annotations

import asyncio
import gc
import logging
import weakref
from collections.abc import AsyncIterator
from itertools import pairwise

import pytest
from fake_cluster import FakeCluster, StartWorker, finished

from quorate import Client, Unavailable
from quorate.worker.connection_failure_logging import OutageLog


@pytest.fixture
async def following(fake: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Client]:
    """A client that was given the first of three nodes."""
    monkeypatch.setattr("quorate.clients.connection.member_discovery.FIRST_SECONDS", 0.0)
    monkeypatch.setattr("quorate.clients.connection.member_discovery.PAUSE_FIRST_SECONDS", 0.01)
    async with Client(fake.urls[0], retry_seconds=20) as client:
        yield client


def named(fake: FakeCluster, *numbers: int) -> dict[str, str]:
    return {f"n:{number}": fake.urls[number - 1] for number in numbers}


async def until_known(client: Client, urls: list[str]) -> None:
    async with asyncio.timeout(60):
        while client.transport.nodes != urls:  # noqa: ASYNC110  (nobody signals what it learns)
            await asyncio.sleep(0.01)


async def test_an_idle_client_learns_who_the_members_are(
    fake: FakeCluster, following: Client
) -> None:
    await fake.name(named(fake, 1, 2))
    await following.submit("simulate")
    await until_known(following, fake.urls[:2])
    await fake.until(lambda: fake.held)
    fake.leader = 2
    await fake.name(named(fake, 2, 3))
    await until_known(following, fake.urls)
    await fake.name(named(fake, 3))
    await until_known(following, [fake.urls[0], fake.urls[2]])
    await fake.nodes[0].stop()
    await fake.nodes[1].stop()
    await following.submit("simulate")
    assert len(fake.jobs) == 2


async def test_a_node_that_cannot_tell_is_followed_by_another_at_once(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The others may be replaced within seconds, too."""
    monkeypatch.setattr("quorate.clients.connection.member_discovery.FIRST_SECONDS", 0.0)
    monkeypatch.setattr("quorate.clients.connection.member_discovery.PAUSE_FIRST_SECONDS", 600.0)
    await fake.name(named(fake, 1, 2, 3))
    await fake.nodes[0].stop()
    await fake.nodes[1].stop()
    fake.leader = 2
    async with Client(fake.urls, retry_seconds=20) as client:
        await client.stats()
        await fake.until(lambda: ("GET", "/v1/cluster/members", b"") in fake.requests)


async def test_an_idle_client_costs_one_request_that_is_held(
    fake: FakeCluster, following: Client
) -> None:
    await fake.name(named(fake, 1))
    await following.stats()
    await fake.until(lambda: fake.held)
    asked = len(fake.asked)
    for _ in range(100):
        await asyncio.sleep(0)
    assert len(fake.asked) == asked


async def test_a_release_that_holds_no_request_is_asked_all_the_same(
    fake: FakeCluster, following: Client
) -> None:
    fake.holds = False
    await fake.name(named(fake, 1, 2))
    await following.stats()
    await until_known(following, fake.urls[:2])
    await fake.name(named(fake, 1, 3))
    await until_known(following, [fake.urls[0], fake.urls[2]])


async def test_an_address_where_another_node_answers_is_not_used(
    fake: FakeCluster, following: Client
) -> None:
    await fake.name({"n:1": fake.urls[0], "n:2": fake.urls[2], "n:4": "http://127.0.0.1:1"})
    await following.stats()
    await fake.until(lambda: fake.held)
    assert following.transport.nodes == fake.urls[:1]
    assert 2 in fake.asked


async def test_a_client_that_shall_ask_certain_nodes_asks_no_others(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.clients.connection.member_discovery.FIRST_SECONDS", 0.0)
    await fake.name(named(fake, 1, 2))
    async with Client(fake.urls[0], retry_seconds=0.1, follow_members=False) as client:
        await client.stats()
        assert "quorate-members" not in {task.get_name() for task in asyncio.all_tasks()}
        await fake.nodes[0].stop()
        with pytest.raises(Unavailable):
            await client.stats()


async def test_a_client_that_nobody_closes_can_be_forgotten(fake: FakeCluster) -> None:
    client = Client(fake.urls)
    await client.stats()
    session, transport = client.transport.session(), weakref.ref(client.transport)
    del client
    gc.collect()
    assert transport() is None
    left = [task for task in asyncio.all_tasks() if task.get_name() == "quorate-members"]
    await asyncio.wait(left, timeout=60)
    assert [task.cancelled() for task in left] == [True]
    await session.close()


async def test_a_worker_finds_members_that_it_was_not_given(
    fake: FakeCluster, start_worker: StartWorker
) -> None:
    first = fake.nodes[0]
    nodes, fake.nodes = fake.nodes, [first]  # what the worker is given
    await start_worker()
    fake.nodes = nodes
    await fake.name(named(fake, 2, 3))
    fake.leader = 2
    await first.stop()
    job = fake.add("simulate", {"duration_ms": 1})
    assert (await finished(fake, job))["status"] == "completed"


async def test_a_worker_that_polls_finds_them_too(
    fake: FakeCluster, start_worker: StartWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.clients.connection.member_discovery.FIRST_SECONDS", 0.0)
    first = fake.nodes[0]
    nodes, fake.nodes = fake.nodes, [first]
    await start_worker(protocol="poll")
    fake.nodes = nodes
    await fake.name(named(fake, 1, 2, 3))
    fake.held = 0
    await fake.until(lambda: {1, 2} <= {*fake.asked} and fake.held)
    fake.leader = 2
    await first.stop()
    job = fake.add("simulate", {"duration_ms": 1})
    assert (await finished(fake, job))["status"] == "completed"


def test_a_worker_says_again_and_again_that_it_finds_nobody(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    now = 1_000.0
    monkeypatch.setattr("quorate.worker.connection_failure_logging.time.monotonic", lambda: now)
    caplog.set_level(logging.INFO, "quorate.worker")
    trouble = OutageLog()
    said = []
    for second in range(86_400):
        now = 1_000.0 + second
        trouble.met("none of a, b answers" if second % 2 else "a does not lead (503)")
        if caplog.records:
            said.append((second, caplog.records[-1].levelname))
            caplog.clear()
    assert said[:6] == [
        (0, "INFO"), (1, "INFO"), (10, "WARNING"), (30, "WARNING"), (70, "WARNING"),
        (150, "WARNING"),
    ]  # fmt: skip
    assert {later - earlier for (earlier, _), (later, _) in pairwise(said[-9:])} == {600}
    trouble.over()
    trouble.met("none of a, b answers")
    assert [record.levelname for record in caplog.records] == ["INFO"]
