"""Tests the records and broadcasts that Celery's transport and result backend use."""

import asyncio
from typing import Any

import pytest
from api_fakes import Api, until

from cluster.api.workers.frame_codec import HEARTBEAT
from cluster.api.workers.stream_websocket import FrameQueue
from cluster.machine.reducers.broker import records as broker_records
from cluster.machine.reducers.broker.records import records_of
from cluster.machine.stored.broker import tables as broker_tables
from cluster.machine.stored.broker.commands import PutRecord
from cluster.services.broker import broadcasts, common, records

RECORDS, BROADCASTS = "/v1/broker/records", "/v1/broker/broadcasts"


async def put(api: Api, name: str, payload: Any = 1, **options: Any) -> int:
    return (
        await api("POST", RECORDS, {"put": {"name": name, "payload": payload, **options}})
    ).status


async def read(api: Api, path: str = RECORDS, **query: Any) -> Any:
    return (await api("POST", f"{path}/read", query)).json


async def values(api: Api, *names: str) -> dict[str, Any]:
    found = await read(api, versions=dict.fromkeys(names, 0))
    return {each["name"]: each["payload"] for each in found["items"]}


async def test_a_final_record_stays_until_it_expires(api: Api) -> None:
    await put(api, "a", 1, ttl_seconds=1)
    await put(api, "a", 2, ttl_seconds=100, final=True)
    api.node.wall.advance(99_000)
    await put(api, "a", 3)
    assert await values(api, "a") == {"a": 2}
    api.node.wall.advance(2_000)
    assert await values(api, "a") == {}
    api.node.wall.advance(broker_tables.SWEEP_MS)
    await put(api, "b")
    table = records_of(api.node.raft.state)
    assert ([*table.by_name], table.by_sweep) == (["default.b"], {})


async def test_a_celery_worker_gets_a_heartbeat_even_after_other_frames() -> None:
    queue = FrameQueue(None, None, 10.0)
    queue.beats_always = True
    queue.put(b"job")
    queue._tick()
    queue._timer.cancel()
    assert [*queue._queue] == [b"job", HEARTBEAT]


async def test_a_reader_waits_for_another_version(api: Api) -> None:
    await put(api, "a")
    assert not (await read(api, versions={"a": 1}))["items"]
    found, _ = await asyncio.gather(read(api, versions={"a": 1}, wait_seconds=20), put(api, "a", 5))
    assert found["items"] == [{"name": "a", "version": 2, "payload": 5}]


async def test_pinned_records_are_counted_listed_and_deleted_by_prefix(api: Api) -> None:
    for name in ("g/1", "g/2", "g/2", "g0"):
        await put(api, name, pinned=True)
    found = await read(api, prefix="g/", after="g/1", count=["g/", "h"])
    assert ([each["name"] for each in found["items"]], found["counts"]) == (["g/2"], [2, 0])
    await api("POST", RECORDS, {"delete_prefixes": ["g/"]})
    assert await values(api, "g/1", "g/2", "g0") == {"g0": 1}


async def test_the_largest_tenant_loses_its_oldest_records_but_no_pinned_one(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(records, "MEMORY_BYTES_MAX", 1_600)  # three records
    monkeypatch.setattr(broker_records, "MEMORY_SHARE", 0)
    await api.node.proposer.propose(PutRecord("red.a", b"1", 0, False, False, 1_600, 100))
    assert [await put(api, name, pinned=True) for name in "wxyzw"] == [204, 204, 204, 409, 204]
    assert not (await read(api))["evicted"]
    for name in "abcd":
        assert await put(api, name, ttl_seconds=5) == 204
    assert [*await values(api, *"abcdwxyz")] == [*"cdwxy"]
    assert "red.a" in records_of(api.node.raft.state).by_name
    assert (await read(api))["evicted"]
    api.node.wall.advance(2 * broker_tables.SWEEP_MS)
    assert not (await read(api))["evicted"]


async def test_a_flood_on_one_topic_displaces_only_its_own_messages(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(broadcasts, "BYTES_MAX", 2_000)  # four messages
    cursor, index = (await read(api, BROADCASTS))["cursor"], api.node.raft.applied_index
    events = [{"topic": "events", "routing_key": "ab"[n % 2], "payload": n} for n in range(10)]
    await api("POST", BROADCASTS, {"items": [{"topic": "control", "payload": "stop"}, *events]})
    assert api.node.raft.applied_index == index
    for start in (cursor, "another leader-99"):
        found = await read(api, BROADCASTS, topics={"control": "", "events": "b"}, cursor=start)
        assert ([each["payload"] for each in found["items"]], found["missed"]) == (
            ["stop", 7, 9],
            True,
        )
    found = await read(api, BROADCASTS, topics={"events": ""}, cursor=found["cursor"])
    assert (found["items"], found["missed"]) == ([], False)
    topics = [{"topic": str(n), "payload": 1} for n in range(broadcasts.TOPICS_MAX)]
    assert (await api("POST", BROADCASTS, {"items": topics})).status == 409


async def test_many_small_results_do_not_displace_the_records_that_have_no_copy(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(records, "MEMORY_BYTES_MAX", 2_600)  # five records
    await put(api, "large", "x" * broker_tables.SMALL_BYTES, final=True)
    await put(api, "group")
    for name in "abcdef":
        await put(api, name, final=True)
    assert [*await values(api, "large", "group", *"abcdef")] == ["large", "group", *"def"]
    for name in "uvwxyz":  # Nor can the others take all the room.
        await put(api, name)
    assert [*await values(api, "large", "group", *"defuvwxyz")] == [*"efxyz"]


@pytest.mark.parametrize("prefix", ["", "reply", "reply-to", "reply-to-me"])
async def test_a_broadcast_wakes_the_listeners_of_its_routing_key(
    api: Api, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(common, "CHECK_SECONDS", 20)
    buffer = api.node.parts.singletons.of(broadcasts.BroadcastBuffer)
    reading = asyncio.create_task(read(api, BROADCASTS, topics={"t": prefix}, wait_seconds=20))
    await until(lambda: buffer.polls._by_name)
    ((waiter,),) = buffer.polls._by_name.values()
    buffer.add("default.", "t", "reply-to-me", b"1")
    assert waiter.done()
    assert len((await reading)["items"]) == 1


async def test_a_replacement_needs_the_current_version_and_keeps_the_expiry(api: Api) -> None:
    async def replace(name: str, version: int) -> str:
        body = {"name": name, "payload": version + 1, "version": version}
        response = await api("POST", f"{RECORDS}/replace", body)
        return "stored" if response.status == 204 else response.json["code"]

    await put(api, "old", ttl_seconds=10)
    await put(api, "final", final=True)
    assert await replace("final", 1) == "conflict"
    for name, version in (("old", 1), ("new", 0)):
        assert await replace(name, version + 1) == "version_mismatch"
        assert await replace(name, version) == "stored"
        assert await replace(name, version) == "version_mismatch"
    assert await values(api, "old", "new", "final") == {"old": 2, "new": 1, "final": 1}
    api.node.wall.advance(11_000)
    assert await values(api, "old", "new") == {"new": 1}
    assert await replace("old", 0) == "stored"
