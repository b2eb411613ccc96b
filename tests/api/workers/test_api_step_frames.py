"""Tests that steps sent as stream frames are saved once, or are left to an HTTP request."""

import asyncio
import json
from typing import Any

import pytest
from api_fakes import Api
from worker_stream_link import linked

from cluster.actors.errors import Overloaded
from quorate.clients.response_types import read
from quorate.wire.durable import StepsAnswer
from quorate.worker.durable_step_frames import _empty_journal


async def test_steps_are_saved_by_frames(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    ids = [int(await api.submit()) for _ in range(2)]

    async def shown(job_id: int) -> list[tuple[Any, Any]]:
        items = (await api.get(f"/v1/jobs/{job_id}/steps"))["items"]
        return [(item["name"], item["result"]) for item in items]

    async with linked(api) as link:
        assert "steps" in (await link.register(speaks=["steps"]))[4]
        await link.send("credit", 2)
        assert len((await link.next())[1]) == 2
        first = [[ids[0], 1, 1, b'"a"', b"1"], [ids[1], 1, 1, b'["b",2]', b"{}", 0, 9]]
        await link.send("steps", 7, [*first, [ids[0], 1, 2, b'"c"', b"no JSON"]])
        assert await link.next() == ["saved", 7, [1, 1, 2]]
        # A repeat, a step of a wrong attempt, a step after that refusal, and an unknown job.
        others = [[ids[0], 2, 3, b'"d"', b"1"], [ids[0], 1, 3, b'"d"', b"1"]]
        await link.send("steps", 8, [first[1], *others, [999, 1, 1, b'"d"', b"1"]])
        assert await link.next() == ["saved", 8, [1, 0, 0, 0]]
        with monkeypatch.context() as patch:
            patch.setattr(api.node.proposer, "propose", _refuse)
            await link.send("steps", 9, [[ids[1], 1, 2, b'"e"', b"1"]])
            assert await link.next() == ["saved", 9, [0]]
        assert await shown(ids[0]) == [("a", 1), ("c", "no JSON")]
        assert await shown(ids[1]) == [(["b", 2], {})]


async def test_functions_without_saved_steps_begin_by_a_frame(api: Api) -> None:
    options = [{}, {"keys": {"customer": "one"}}, {}]
    ids = [int(await api.submit(**each)) for each in options]
    async with linked(api) as link:
        await link.register(speaks=["steps"])
        await link.send("credit", 3)
        given = 0
        while given < 3:
            kind, jobs = await link.next()
            assert kind == "jobs"
            given += len(jobs)
        await link.send("steps", 1, [[ids[2], 1, 1, b'"a"', b"1"]])
        assert await link.next() == ["saved", 1, [1]]
        others = [[ids[0], 2], [ids[2], 1], [999, 1]]
        await link.send("begin", 2, [[ids[0], 1], [ids[1], 1], *others])
        kind, seq, created_ms, holds, is_declared, key_seeds = await link.next()
    assert not is_declared and not key_seeds
    assert (kind, seq, created_ms[2:]) == ("begun", 2, [0, 0, 0])
    assert holds == [False, True, False, False, False]
    for job_id, at_ms, has in zip(ids, created_ms, holds[:2], strict=False):
        told = read((await api("GET", f"/v1/jobs/{job_id}/steps")).raw, StepsAnswer)
        assert (told.created_at, told.holds) == (_empty_journal(at_ms, has, "").created_at, has)


@pytest.mark.parametrize("has_capability", [True, False])
async def test_only_a_worker_with_the_capability_gets_news(api: Api, has_capability: bool) -> None:
    job_id = await api.submit()
    wait = {"job_id": job_id, "attempt": 1, "number": 1, "kind": "wait", "events": ["go"]}
    async with linked(api) as link:
        await link.register(speaks=["waking", *["moves"] * has_capability])
        await link.send("credit", 1)
        await link.next()
        await link.send("moves", 1, b'{"moves": 5}')
        assert await link.next() == ["answered", 1, b""]
        await link.send("moves", 2, json.dumps({"moves": [wait]}).encode())
        kind, seq, body = await link.next()
        assert (kind, seq, json.loads(body)["moves"][0].get("code")) == ("answered", 2, None)
        assert (await api.get(f"/v1/jobs/{job_id}/steps?news=true"))["items"] == []
        await api("POST", "/v1/events/go", {})
        kind, keys, *news = await link.next()
    assert (kind, keys, bool(news)) == ("woken", [[int(job_id), 1]], has_capability)
    if has_capability:
        page = await api.get(f"/v1/jobs/{job_id}/steps?news=true")
        assert json.loads(news[0][int(job_id)])["items"] == page["items"]


def _refuse(command: object) -> asyncio.Future[object]:
    raise Overloaded("too much")
