"""Finding jobs by unique key, limit key and date, wherever the node keeps them."""

import asyncio
import json
from datetime import timedelta
from typing import Any

import pytest
from api_fakes import Api

from quorate import Client
from quorate.cli import main


@pytest.mark.parametrize("place", ["waiting", "dead", "buffer", "file", "index"])
async def test_jobs_are_found_by_keys_and_dates(api: Api, place: str) -> None:
    history, ids = api.node.history, []
    for number in range(3):
        keys = {"customer": f"c{number % 2}"} | ({"aws:region": "eu:1"} if number else {})
        ids.append(await api.submit(unique_key=f"order-{number}", keys=keys, max_retries=0))
    if place == "dead":
        worker, left = await api.worker(), 3
        while left:
            for job in await worker.take():
                answer = await api("PUT", f"/v1/jobs/{job.job_id}/fail", {"error": "no"})
                assert answer.status == 204
                left -= 1
    elif place != "waiting":
        await api("POST", "/v1/jobs/cancel", {"ids": ids})
    if place != "buffer":
        await history.flushed(api.node.raft.applied_index)
    if place == "dead":
        history._writer_store.prune(1 << 60, 1_000)
    while place == "index" and history._maintenance._guarded_step():
        pass
    async with Client(api.url) as client:

        async def found(**filters: Any) -> list[int]:
            return [ids.index(job.id) async for job in client.jobs.iterate(limit=1, **filters)]

        start, day = (await client.jobs.get(ids[0])).created_at, timedelta(days=1)
        assert await found(key="order-1") == await found(key="order-1", name="t") == [1]
        assert await found(key="order") == await found(keys={"customer": "c"}) == []
        assert await found(keys={"customer": "c0"}) == [2, 0]
        assert await found(keys={"customer": "c0", "aws:region": "eu:1"}) == [2]
        assert await found(key="order-1", name="t", keys={"customer": "c0"}) == []
        assert await found(created_after=start, created_before=start + day) == [2, 1, 0]
        assert await found(created_before=start) == await found(finished_after=start + day) == []
        assert await found(finished_before=start - day) == []
        assert await found(finished_before=start + day) == ([] if place == "waiting" else [2, 1, 0])


async def test_a_job_is_found_after_its_key_has_expired(
    api: Api, capsys: pytest.CaptureFixture[str]
) -> None:
    job_id = await api.submit(unique_key="k", unique_ttl_seconds=0, keys={"customer": "c1"})
    await api("POST", f"/v1/jobs/{job_id}/cancel")
    assert not api.node.raft.state.tables.uniques
    flags = "--name t --unique-key k --limit-key customer=c1 --created-after 2001-01-01 --json"
    assert await asyncio.to_thread(main, ["jobs", "list", "--nodes", api.url, *flags.split()]) == 0
    assert json.loads(capsys.readouterr().out)["id"] == job_id


@pytest.mark.parametrize("query", ["limit_key=c1", "created_after=2026-01-01T00:00:00"])
async def test_a_malformed_filter_is_refused(api: Api, query: str) -> None:
    answer = await api("GET", f"/v1/jobs?{query}")
    assert (answer.status, answer.pointer) == (422, "/" + query.partition("=")[0])


async def test_a_key_that_outlives_the_history_answers_with_the_id(api: Api) -> None:
    worker, job_id = await api.worker(), await api.submit(unique_key="k")
    await worker.take()
    await api.node.registry.complete(worker.id, [int(job_id)], [1], None, None)
    await api.node.history.flushed(api.node.raft.applied_index)
    api.node.history._writer_store.prune(1 << 60, 1_000)
    again = await api("POST", "/v1/jobs", {"name": "t", "unique_key": "k"})
    assert (again.status, again.json["job_id"], again.json["status"]) == (200, job_id, "unknown")
    assert again.headers["Location"] == f"/v1/jobs/{job_id}"
