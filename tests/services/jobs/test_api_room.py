"""Tests queue limits and tenant quotas for jobs that are called, moved, retried or restored."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from api_fakes import Api, serving

from cluster.machine import views

BOUNDS = [
    ("PATCH", "/v1/queues/red.few", {"jobs_max": 3}, "queue_full"),
    ("PUT", "/v1/tenants/red", {"jobs": 3}, "quota_exceeded"),
]
bounded = pytest.mark.parametrize(("method", "path", "bound", "code"), BOUNDS)


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    """Enables encryption for `red`, which creates the tenant without making API keys mandatory."""
    async with serving(tmp_path, encryption_key=f"red={'ab' * 32}") as served:
        await served("PUT", "/v1/tenants/red/encryption", {})
        yield served


async def functions(api: Api, count: int) -> list[str]:
    """Starts `count` jobs on a worker and returns their ids."""
    ids = [await api.submit(queue="red.flows") for _ in range(count)]
    worker, taken = await api.worker(queues=("red.flows",), slots=count), 0
    while taken < count:
        taken += len(await worker.take())
    return ids


def call(job_id: str, number: int, queue: str = "few") -> dict[str, Any]:
    return {
        "job_id": job_id, "attempt": 1, "number": number, "kind": "call", "name": number,
        "value": {"job": {"name": "t", "queue": queue}}, "wait": number,
    }  # fmt: skip


async def say(api: Api, *moves: dict[str, Any]) -> list[str]:
    answer = await api("POST", "/v1/steps", {"moves": moves})
    assert answer.status == 200, answer
    return [move.get("code", "") for move in answer.json["moves"]]


def pending(api: Api, queue: str) -> int:
    assert not api.node.parts.quota_reservations._counts
    return views.pending_in_queue(api.node.raft.state, queue)


@bounded
async def test_calls_of_one_request_are_taken_as_far_as_there_is_room(
    api: Api, method: str, path: str, bound: object, code: str
) -> None:
    """Each excess call gets the error. With `again`, all but one would be resent each time."""
    (job_id,) = await functions(api, 1)
    await api(method, path, bound)
    done = {"job_id": job_id, "attempt": 1, "number": 7, "kind": "completed", "name": "s"}
    codes = await say(api, *(call(job_id, number) for number in range(1, 7)), done)
    assert codes == [""] * 3 + [code] * 3 + ["again"]
    assert pending(api, "red.few") == 3


@bounded
async def test_calls_at_the_same_time_fill_the_room_exactly(
    api: Api, method: str, path: str, bound: object, code: str
) -> None:
    ids = await functions(api, 5)
    await api(method, path, bound)
    answers = await asyncio.gather(*(say(api, call(each, 1), call(each, 2)) for each in ids))
    assert sorted(each for codes in answers for each in codes) == [""] * 3 + [code] * 7
    assert pending(api, "red.few") == 3


@bounded
async def test_a_repeated_call_needs_no_room(
    api: Api, method: str, path: str, bound: object, code: str
) -> None:
    """A worker repeats a call whose response was lost. If the repeat were refused, the function
    would submit a second job later."""
    (job_id,) = await functions(api, 1)
    await api(method, path, bound)
    moves = [call(job_id, number) for number in (1, 2, 3)]
    assert await asyncio.gather(say(api, *moves), say(api, *moves)) == [[""] * 3] * 2
    assert await say(api, *moves, call(job_id, 4)) == ["", "", "", code]
    assert pending(api, "red.few") == 3


async def test_no_move_after_a_refused_one_is_applied_when_a_request_takes_two_commands(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    (job_id,) = await functions(api, 1)
    await api("PATCH", "/v1/queues/red.few", {"jobs_max": 2})
    monkeypatch.setattr("cluster.machine.reducers.durable.step_and_wait_reducers.STEPS_MAX", 1)
    closes = {"job_id": job_id, "attempt": 1, "number": 4, "kind": "close"}
    codes = await say(api, *(call(job_id, number) for number in (1, 2, 3)), closes)
    assert codes == ["", "too_many_steps", "again", "again"]
    assert pending(api, "red.few") == 1


async def test_concurrent_queue_changes_do_not_exceed_the_limit(api: Api) -> None:
    ids = [await api.submit() for _ in range(12)]
    await api("PATCH", "/v1/queues/few", {"jobs_max": 3})
    moves = (api("PATCH", f"/v1/jobs/{each}", {"queue": "few"}) for each in ids)
    answers = await asyncio.gather(*moves)
    assert [answer.code for answer in answers if answer.status != 200] == ["queue_full"] * 9
    assert pending(api, "few") == 3


async def test_a_job_that_stays_in_its_full_queue_can_be_changed(api: Api) -> None:
    job_id = await api.submit()
    await api("PATCH", "/v1/queues/default", {"jobs_max": 1})
    changed = await api("PATCH", f"/v1/jobs/{job_id}", {"queue": "default", "priority": 1})
    assert changed.status == 200


@pytest.mark.parametrize(("setting", "own"), [(3, None), (3, 9), (9, 3)])
async def test_queue_jobs_max_holds_for_concurrent_requests(
    tmp_path: Path, setting: int, own: int | None
) -> None:
    async with serving(tmp_path, queue_jobs_max=setting) as api:
        await api("PATCH", "/v1/queues/default", {"jobs_max": own})
        sent = [("/v1/jobs", {"name": "t"}), ("/v1/jobs/batch", [{"name": "t"}])] * 10
        answers = await asyncio.gather(*(api("POST", *each) for each in sent))
        assert [each.code for each in answers if each.status != 201] == ["queue_full"] * 17
        assert pending(api, "default") == 3


async def test_a_full_queue_accepts_retried_and_restored_jobs(api: Api) -> None:
    """The manual promises this, because the queue has already accepted these jobs once."""
    dead = [await api.submit(queue_timeout_seconds=1) for _ in range(3)]
    api.node.wall.advance(2_000)
    cancelled = await api("POST", "/v1/jobs/cancel", {"ids": [await api.submit()]})
    await api.submit()
    await api("PATCH", "/v1/queues/default", {"jobs_max": 1})
    for path, body in (
        (f"/v1/jobs/{dead[0]}/retry", {}),
        ("/v1/jobs/retry", {"ids": [dead[1]]}),
        ("/v1/dlq/replay", {"ids": [dead[2]]}),
        (f"/v1/undo/{cancelled.json['undo']}", {}),
    ):
        assert (await api("POST", path, body)).status == 200, path
    assert pending(api, "default") == 5
