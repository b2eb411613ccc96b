"""Tests that jobs report what they wait for, and that a wait which would deadlock is refused."""

from typing import Any

import pytest
from api_fakes import Api, until
from wait_helpers import refusal, wait
from worker_stream_link import linked

from cluster.api.workers import stream_websocket
from cluster.machine.stored.jobs.lifecycle import RUNNING

OFFER = {"name": "sh", "slots": 9, "queues": ["default"], "tasks": ["t"], "speaks": []}


async def begin(api: Api, **options: Any) -> str:
    """Submits a job, starts it on a new polling worker, and returns its id."""
    worker_id = (await api("POST", "/v1/workers", OFFER)).json["worker_id"]
    job_id: str = await api.submit(**options)
    polled = await api("POST", f"/v1/workers/{worker_id}/poll", {"max": 1, "wait": 5})
    assert [job["job_id"] for job in polled.json["jobs"]] == [job_id]
    return job_id


async def test_a_child_needs_what_its_parent_has(api: Api) -> None:
    parent = await begin(api, locks=["db"])
    child = await api.submit(locks=["db"])
    said = await refusal(api, parent, job_id=child)
    assert said == f"job {child} needs lock db; job {parent} has lock db"
    after = await api.submit(depends_on=[parent])
    assert await refusal(api, parent, job_id=after) == f"job {after} starts after job {parent}"
    other = await api.submit()
    assert (await wait(api, parent, job_id=other)).status == 204
    assert f"waits for job {other}" in (await api.get(f"/v1/jobs/{parent}/why"))["explanation"]


async def test_a_grandchild_needs_what_its_grandparent_has(api: Api) -> None:
    parent = await begin(api, locks=["db"])
    child = await begin(api)
    assert (await wait(api, parent, job_id=child)).status == 204
    grandchild = await api.submit(locks=["db"])
    assert await refusal(api, child, job_id=grandchild) == (
        f"job {grandchild} needs lock db; job {parent} has lock db; "
        f"job {parent} waits for job {child}"
    )
    assert (await wait(api, parent, job_id=child)).status == 204  # only one of the jobs is refused
    assert (await wait(api, parent, job_id=child, is_over=True)).status == 204
    assert (await wait(api, child, job_id=grandchild)).status == 204


async def test_a_suspended_function_waits_for_the_job_that_it_called(api: Api) -> None:
    parent, function = await begin(api, locks=["db"]), await begin(api)
    value, who = {"job": {"name": "t", "locks": ["db"]}}, {"job_id": function, "attempt": 1}
    called = {**who, "number": 1, "kind": "call", "name": "c", "value": value, "wait": 1}
    left = {**who, "number": 2, "kind": "leave", "seconds": 86_400}
    said = await api("POST", "/v1/steps", {"moves": [called, left]})
    assert not any("code" in move for move in said.json["moves"])
    child = int(function) + 1
    assert await refusal(api, parent, job_id=function) == (
        f"job {function} waits for job {child}; job {child} needs lock db; job {parent} has lock db"
    )


async def test_two_parents_whose_children_want_the_lock_of_the_other(api: Api) -> None:
    one, other = await begin(api, locks=["a"]), await begin(api, locks=["b"])
    needs_b, needs_a = await api.submit(locks=["b"]), await api.submit(locks=["a"])
    assert (await wait(api, one, job_id=needs_b)).status == 204
    assert await refusal(api, other, job_id=needs_a) == (
        f"job {needs_a} needs lock a; job {one} has lock a; job {one} waits for job {needs_b}; "
        f"job {needs_b} needs lock b; job {other} has lock b"
    )
    assert (await wait(api, one, job_id=needs_b)).status == 204  # the other one goes on


async def test_locks_that_jobs_take_by_themselves(api: Api) -> None:
    parent, child = await begin(api), await begin(api)
    owner = f"job {parent} at host-1"
    assert (await api("POST", "/v1/locks/db", {"owner": owner})).status == 200
    assert (await wait(api, parent, job_id=child)).status == 204
    assert (await wait(api, child, lock="db")).status == 204  # the lock may be released meanwhile
    assert (await wait(api, parent, job_id=child, lock_owners=[owner])).status == 204
    said = await refusal(api, child, lock="db")
    assert said == f"job {parent} has lock db; job {parent} waits for job {child}"
    needs_it = await api.submit(locks=["db"])  # the earlier wait, inside the lock, will end
    assert (await wait(api, parent, job_id=needs_it)).status == 204
    said = await refusal(api, parent, job_id=needs_it, lock_owners=[owner])
    assert said == f"job {needs_it} needs lock db; job {parent} has lock db"


async def test_a_wait_is_allowed_if_a_lock_owner_can_still_release(api: Api) -> None:
    """The semaphore's second owner keeps running, and an external owner may release its lock."""
    await api("PATCH", "/v1/locks/two", {"size": 2})
    parent = await begin(api, locks=["two"])
    await begin(api, locks=["two"])
    child = await api.submit(locks=["two"])
    assert (await wait(api, parent, job_id=child)).status == 204
    await api("POST", "/v1/locks/tape", {"owner": "ann"})
    child = await api.submit(locks=["tape"])
    assert (await wait(api, parent, job_id=child)).status == 204


async def test_only_the_running_attempt_waits(api: Api) -> None:
    job_id = await api.submit()
    assert (await wait(api, job_id, lock="l")).code == "stale_attempt"
    assert (await wait(api, "999", lock="l")).code == "unknown_job"


async def test_a_child_needs_more_places_of_a_lock_than_its_parent_leaves(api: Api) -> None:
    await api("PATCH", "/v1/locks/two", {"size": 2})
    parent, child = await begin(api, locks=["two"]), await api.submit(locks=["two", "two"])
    assert await refusal(api, parent, job_id=child) == (
        f"job {child} needs 2 places of lock two; job {parent} has lock two"
    )


async def test_processes_keep_their_slots(api: Api) -> None:
    offer = {**OFFER, "slots": 2}
    worker_id = (await api("POST", "/v1/workers", offer)).json["worker_id"]
    one, other = await api.submit(), await api.submit()
    assert len((await api("POST", f"/v1/workers/{worker_id}/poll", {"max": 2})).json["jobs"]) == 2
    child = await api.submit()
    assert (await wait(api, one, job_id=child, keeps_slot=True)).status == 204
    assert (await wait(api, other, job_id=child)).status == 204  # this wait frees its slot
    said = await refusal(api, other, job_id=child, keeps_slot=True)
    assert said.startswith(
        f"job {child} needs a slot of a worker; job {other} has one. A job keeps"
    )
    assert (await wait(api, one, job_id=child, keeps_slot=True)).status == 204  # only `other` fails


async def test_a_worker_that_cannot_resume_functions_does_not_begin_them_anew(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream_websocket, "ELSEWHERE_MS", 10)
    function = await begin(api)
    step = {"job_id": function, "attempt": 1, "number": 1, "kind": "completed", "name": "pay"}
    assert (await api("POST", "/v1/steps", {"moves": [step]})).status == 200
    assert (await api("DELETE", "/v1/workers/w1")).status == 204
    async with linked(api) as plain_worker:
        await plain_worker.register()
        await plain_worker.send("credit", 1)
        plain = await api.submit(priority=9)
        (job,) = (await plain_worker.next())[1]
        assert str(job[0]) == plain
        jobs = api.node.raft.state.tables.jobs
        await until(lambda: jobs.row(int(function)).state != RUNNING)
        why = (await api.get(f"/v1/jobs/{function}/why"))["explanation"]
        assert 'does not list "waking"' in why
    async with linked(api) as python_worker:
        await python_worker.register(speaks=["waking"])
        await python_worker.send("credit", 1)
        api.node.wall.advance(1_000)
        await api("POST", "/v1/events/tick", {})  # time passes with the entries of the log
        (job,) = (await python_worker.next())[1]
        assert (str(job[0]), job[-1]) == (function, True)
