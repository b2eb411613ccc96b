"""A success that nobody waits for shares the next log entry. Whoever waits gets it at once.

A deferral lasts an hour here, so a test that gets its answer has not waited for the timer.
"""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from api_fakes import Api, ScriptedNode, serving, until
from worker_stream_link import Link, linked

from cluster.actors.proposals import proposer
from cluster.api.fast_connections.fast_result_waits import JobLongPolls
from cluster.api.http.minimal_http import WaitRequest
from cluster.api.workers.stream_websocket import KEYRING
from cluster.machine.commands import CompleteJobs, decode_batch
from cluster.machine.stored.jobs.commands import MeasureJobs


@pytest.fixture(autouse=True)
def long_deferrals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ScriptedNode, "_defers_successes", True)
    monkeypatch.setattr(proposer, "DEFERRAL_MAX_S", 3600)
    monkeypatch.setattr(proposer, "RECENT_ENTRIES", 1)


@pytest.fixture
async def link(api: Api) -> AsyncIterator[Link]:
    async with linked(api) as link:
        await link.register(slots=8, labels={"resource.gpu": "2"})
        await link.send("credit", 8)
        yield link


async def start(api: Api, link: Link, **fields: Any) -> int:
    job_id = int(await api.submit(**fields))
    assert (await link.next())[0] == "jobs"
    return job_id


async def report(link: Link, job_id: int, credit: int = 1) -> None:
    """Reports a success. The frame's number is the job's id."""
    await link.send("done", job_id, [[job_id, 1, b"7"]], credit)


async def defer(api: Api, link: Link, job_id: int) -> None:
    await report(link, job_id)
    await until(lambda: api.node.registry.completions.defers_job(job_id))


async def acknowledged(link: Link, *job_ids: int) -> None:
    for job_id in job_ids:
        while (frame := await link.next())[0] != "ack":
            pass
        assert frame == ["ack", job_id, []]


async def test_successes_share_the_entry_of_the_next_submission(api: Api, link: Link) -> None:
    job_ids = [await start(api, link) for _ in range(3)]
    writes = api.node.writes
    for job_id in job_ids:
        await defer(api, link, job_id)
    await api.submit()
    await acknowledged(link, *job_ids)
    assert api.node.writes == writes + 1
    for job_id in job_ids:
        assert (await api.get(f"/v1/jobs/{job_id}"))["output"] == 7


async def test_a_measurement_is_deferred_with_its_success_and_precedes_it(
    api: Api, link: Link
) -> None:
    job_ids = [await start(api, link) for _ in range(2)]
    for job_id in job_ids:
        await link.send("measured", [[job_id, 1, 500, 0, 0, 1]])
        await defer(api, link, job_id)
    await api.submit()
    kinds = [*map(type, decode_batch(api.node.log.entries[-1]).commands)]
    assert kinds[:3] == [MeasureJobs, MeasureJobs, CompleteJobs]


@pytest.mark.parametrize(
    "fields",
    [
        {"unique_key": "a", "metadata": {"order": "1"}},
        {"keys": {"customer": "ann"}},
        {"queue": "default", "priority": 1},
    ],
)
async def test_options_and_limits_with_room_do_not_prevent_a_deferral(
    api: Api, link: Link, fields: dict[str, Any]
) -> None:
    assert (await api("PUT", "/v1/limits/customer", {"concurrency": 2})).status == 200
    assert (await api("PATCH", "/v1/queues/default", {"concurrency": 2})).status == 200
    await defer(api, link, await start(api, link, **fields))


@pytest.mark.parametrize(
    "fields",
    [
        {"on_success": {"name": "t"}},
        {"locks": ["db"]},
        {"resources": {"gpu": 1}},
        {"total_timeout_seconds": 60},
    ],
)
async def test_a_job_whose_end_matters_to_other_work_is_not_deferred(
    api: Api, link: Link, fields: dict[str, Any]
) -> None:
    job_id = await start(api, link, **fields)
    await report(link, job_id)
    await acknowledged(link, job_id)


async def test_a_job_with_a_dependent_is_not_deferred(api: Api, link: Link) -> None:
    job_id = await start(api, link)
    await api.submit(depends_on=[str(job_id)])
    await report(link, job_id)
    await acknowledged(link, job_id)


async def test_a_step_of_a_workflow_is_not_deferred(api: Api, link: Link) -> None:
    body = {"name": "flow", "steps": [{"id": "only", "name": "t"}]}
    assert (await api("POST", "/v1/workflows", body)).status == 201
    job_id = (await link.next())[1][0][0]
    await report(link, job_id)
    await acknowledged(link, job_id)


@pytest.mark.parametrize(
    ("method", "path"),
    [("PATCH", "/v1/queues/default"), ("PATCH", "/v1/tasks/t"), ("PUT", "/v1/limits/customer")],
)
async def test_a_job_under_a_full_limit_is_not_deferred(
    api: Api, link: Link, method: str, path: str
) -> None:
    assert (await api(method, path, {"concurrency": 1})).status == 200
    job_id = await start(api, link, keys={"customer": "ann"})
    await report(link, job_id)
    await acknowledged(link, job_id)


async def test_a_worker_that_keeps_the_slot_gets_its_answer(api: Api, link: Link) -> None:
    job_id = await start(api, link)
    await report(link, job_id, credit=0)
    await acknowledged(link, job_id)


async def test_a_worker_with_a_price_is_not_billed_for_a_deferral(api: Api) -> None:
    async with linked(api) as link:
        await link.register(labels={"price": "1/h"})
        await link.send("credit", 1)
        job_id = await start(api, link)
        await report(link, job_id)
        await acknowledged(link, job_id)


async def test_a_caller_that_waits_already_gets_the_result(api: Api, link: Link) -> None:
    other_id, job_id = await start(api, link), await start(api, link)
    waiting = asyncio.create_task(api.get(f"/v1/jobs/{job_id}?wait=60"))
    await until(lambda: api.node.waiters.has_waiter(job_id))
    await defer(api, link, other_id)
    await report(link, job_id)
    await acknowledged(link, other_id, job_id)
    assert (await waiting)["output"] == 7


async def test_a_reader_of_the_events_gets_the_end(api: Api, link: Link) -> None:
    job_id = await start(api, link)
    reading = asyncio.create_task(api("GET", f"/v1/jobs/{job_id}/events"))
    await until(lambda: api.node.live.streams.has_reader(job_id))
    await report(link, job_id)
    await acknowledged(link, job_id)
    assert b"event: end" in (await reading).raw


@pytest.mark.parametrize("query", ["", "?wait=60", "?consistency=linearizable"])
async def test_a_read_of_the_job_shows_its_deferred_success(
    api: Api, link: Link, query: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.services.jobs.lookup_and_listing.DEFERRED_COMMIT_S", 60)
    job_id = await start(api, link)
    await defer(api, link, job_id)
    assert (await api.get(f"/v1/jobs/{job_id}{query}"))["status"] == "completed"


@pytest.mark.parametrize("seconds", [0, 60])
async def test_a_read_on_a_fast_connection_shows_it_too(
    api: Api, link: Link, seconds: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.api.fast_connections.fast_result_waits.DEFERRED_COMMIT_S", 60)
    job_id = await start(api, link)
    await defer(api, link, job_id)
    polls = JobLongPolls(api.node.parts, api.node.app[KEYRING])
    answer = asyncio.get_running_loop().create_future()
    assert polls.try_wait(WaitRequest(job_id, seconds, "here", ""), answer.set_result)
    assert b'"status":"completed"' in await answer
    polls.close()


async def test_a_failure_does_not_wait_behind_a_deferred_success(api: Api, link: Link) -> None:
    job_id, failing_id = await start(api, link), await start(api, link)
    await defer(api, link, job_id)
    await link.send("failed", failing_id, [[failing_id, 1, "ValueError", "no", False]], 1)
    await acknowledged(link, job_id, failing_id)


async def test_a_stale_success_is_refused_in_its_own_frame(api: Api, link: Link) -> None:
    job_id = await start(api, link)
    await defer(api, link, job_id)
    await report(link, 99)
    assert [await link.next(), await link.next()] == [["ack", job_id, []], ["ack", 99, [99]]]


async def test_a_stopping_worker_gets_its_answers(api: Api, link: Link) -> None:
    first_id, last_id = await start(api, link), await start(api, link)
    await defer(api, link, first_id)
    await link.send("drain")
    await acknowledged(link, first_id)
    await report(link, last_id)
    await acknowledged(link, last_id)


async def test_a_lost_connection_ends_the_deferral(api: Api, link: Link) -> None:
    job_id = await start(api, link)
    await defer(api, link, job_id)
    await link.socket.close()
    await until(lambda: job_id not in api.node.raft.state.tables.jobs)


async def test_nothing_is_deferred_without_fast_paths(tmp_path: Path) -> None:
    async with serving(tmp_path, fast_paths=False) as api, linked(api) as link:
        await link.register()
        await link.send("credit", 1)
        job_id = await start(api, link)
        await report(link, job_id)
        await acknowledged(link, job_id)
