"""Tests the server-sent stream of job counts, and the time series that the dashboard reads."""

import asyncio
import itertools
import json

import pytest
from api_fakes import until

from cluster.api.dashboard import job_count_event_stream
from cluster.api.dashboard.job_count_event_stream import (
    BUFFERED_EVENTS_MAX,
    STREAM,
    CountsSubscriber,
)


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(job_count_event_stream, "EVERY_SECONDS", 0.01)


async def events(answer):
    """Yields `(id, kind, data)` for each event, and skips comments."""
    fields = {}
    async for line in answer.content:
        text = line.decode().rstrip("\n")
        if text and not text.startswith(":"):
            name, _, value = text.partition(": ")
            fields[name] = value
        elif fields:
            yield fields.get("id"), fields.get("event", "message"), json.loads(fields["data"])
            fields = {}


async def test_the_first_event_has_all_counts_and_later_events_only_changes(api):
    async with api.client.get("/v1/stats/stream") as answer:
        assert answer.headers["Content-Type"].startswith("text/event-stream")
        told = events(answer)
        index, _, first = await anext(told)
        assert first["jobs"]["pending"] == 0 and first["leader"] == "127.0.0.1:7001"
        await api.submit()
        later, _, changed = await anext(told)
        assert int(later) > int(index)
        assert changed["jobs"]["pending"] == 1 and "workers" not in changed


async def test_a_transient_value_that_only_a_new_reader_saw_is_corrected(api, monkeypatch):
    """The other readers never saw the value, so for them nothing changes when it reverts."""
    running = 0
    monkeypatch.setattr(job_count_event_stream, "counts_of", lambda services: {"running": running})
    async with api.client.get("/v1/stats/stream") as first:
        assert (await anext(events(first)))[2] == {"running": 0}
        running = 1
        with api.client.server.app[STREAM].reader() as reader:
            running = 0
            assert b'"running":1' in await reader.events.get()
            assert b'"running":0' in await asyncio.wait_for(reader.events.get(), 10)


async def test_a_reconnecting_reader_gets_nothing_older_than_its_last_event(api):
    await api.submit()
    seen = api.node.raft.applied_index + 1
    asked = asyncio.create_task(
        api.client.get("/v1/stats/stream", headers={"Last-Event-ID": str(seen)})
    )
    await asyncio.sleep(0.05)
    assert not asked.done()
    await api.submit()
    answer = await asked
    index, _, first = await anext(events(answer))
    assert int(index) >= seen and first["jobs"]["pending"] == 2
    answer.close()


def test_a_slow_reader_is_told_to_reload():
    reader = CountsSubscriber()
    for number in range(BUFFERED_EVENTS_MAX + 5):
        reader.send(b"%d" % number)
        if reader.is_cut_off:
            break
    assert number == BUFFERED_EVENTS_MAX
    assert reader.events.get_nowait() == job_count_event_stream.RELOAD
    assert reader.events.get_nowait() is None and reader.events.empty()


@pytest.mark.real
async def test_a_stalled_reader_gets_reload_as_its_last_event(api, monkeypatch):
    """Uses a real socket, whose buffers must fill up before the node queues any events."""
    looks = itertools.count()
    monkeypatch.setattr(job_count_event_stream, "EVERY_SECONDS", 0.001)
    monkeypatch.setattr(
        job_count_event_stream, "counts_of", lambda _: {"is": f"{next(looks)}{'x' * 200_000}"}
    )
    reader, writer = await asyncio.open_connection("127.0.0.1", api.client.port, limit=1_000)
    writer.write(b"GET /v1/stats/stream HTTP/1.0\r\nHost: localhost\r\n\r\n")
    readers = api.client.server.app[STREAM]._readers
    await until(lambda: readers)
    await until(lambda: not readers)
    assert (await reader.read()).endswith(job_count_event_stream.RELOAD)
    writer.close()


async def test_polling_stops_when_the_last_reader_leaves(api):
    counts = api.client.server.app[STREAM]
    async with api.client.get("/v1/stats/stream") as answer:
        await anext(events(answer))
        assert counts._task is not None
    await until(lambda: counts._task is None)


async def test_a_node_that_stops_ends_its_streams(api):
    async with api.client.get("/v1/stats/stream") as answer:
        told = events(answer)
        await anext(told)
        await api.client.server.app[STREAM].close(api.client.server.app)
        assert [each async for each in told] == []


async def test_series_have_one_value_per_step_and_null_for_unknown_steps(api):
    await api.submit()
    api.node.wall.advance(10_000)
    await api.submit()
    api.node.wall.advance(10_000)
    hour = await api.get("/v1/stats/series")
    assert hour["step_seconds"] == 10 and len(hour["submitted"]) == 360
    assert hour["submitted"][-2:] == [1, 1] and hour["pending"][-3:] == [None, 1, 2]
    days = await api.get("/v1/stats/series?span=days")
    assert days["step_seconds"] == 60 and len(days["submitted"]) == 2_880
    assert (await api.get("/v1/stats/series/queues"))["queues"]["default"][-1] == 2


async def test_a_new_node_fetches_past_series_from_another_node(pair):
    leader, follower = pair
    await leader.submit()
    follower.node.raft.restore(leader.node.raft.snapshot())
    for api in pair:
        api.node.wall.advance(20_000)
    assert (await follower.get("/v1/stats/series?own=true"))["pending"][-1] is None
    assert (await follower.get("/v1/stats/series"))["pending"][-1] == 1
