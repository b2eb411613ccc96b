"""A job's timeline says who has edited or retried the job, and who has answered its questions."""

from typing import Any

import pytest
from api_fakes import Api
from tenants_rig import Tenants

from cluster.machine.stored.durable.rows import Function, Repair
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import Attempt, JobSpec
from cluster.machine.views import JobView
from cluster.services.jobs.rendering import timeline
from cluster.services.jobs.stored_repairs_in_timeline import add_stored_repairs
from quorate.wire.durable import REPLAY_DIVERGED


async def take_job(tenants: Tenants) -> dict[str, Any]:
    offer = {"speaks": [], "tasks": ["t"], "queues": ["default"]}
    worker_id = (await tenants("red", "POST", "/v1/workers", offer)).json["worker_id"]
    (job,) = (await tenants("red", "POST", f"/v1/workers/{worker_id}/poll", {"wait": 5})).json[
        "jobs"
    ]
    return {"job_id": job["job_id"], "attempt": job["attempt"]}


async def events_of(tenants: Tenants, job_id: str) -> list[tuple[str, str]]:
    """Returns each event with its detail, without the id of an API key."""
    events = (await tenants.get("red", f"/v1/jobs/{job_id}/timeline"))["events"]
    return [(each["event"], (each["detail"] or "").partition(" (")[0]) for each in events]


async def test_edits_and_retries_are_listed_with_their_author(tenants: Tenants) -> None:
    tenants.keys["ann"] = await tenants.key("red", role="admin", name="ann")
    job = {"name": "t", "payload": {"n": 1}, "max_retries": 0}
    job_id = (await tenants("red", "POST", "/v1/jobs", job)).json["job_id"]
    other_id = (await tenants("red", "POST", "/v1/jobs", {"name": "other"})).json["job_id"]
    await tenants("ann", "PATCH", f"/v1/jobs/{other_id}", {"priority": 1})
    await tenants("ann", "PATCH", f"/v1/jobs/{job_id}", {"payload": {"n": 2}, "priority": 1})
    tenants.api.node.wall.advance(1_000)
    await take_job(tenants)
    await tenants("red", "PUT", f"/v1/jobs/{job_id}/fail", {"attempt": 1, "error": "e"})
    tenants.api.node.wall.advance(1_000)
    await tenants("ann", "POST", f"/v1/jobs/{job_id}/retry", {"delay_seconds": 60})
    events = await events_of(tenants, job_id)
    assert [name for name, _ in events][:5] == ["created", "edited", "started", "failed", "retried"]
    assert dict(events)["edited"] == "payload and priority, by ann"
    assert [detail for name, detail in events if name == "retried"] == ["by ann"]


async def test_an_answer_is_listed_with_its_author(tenants: Tenants) -> None:
    tenants.keys["ann"] = await tenants.key("red", role="admin", name="ann")
    await tenants("red", "POST", "/v1/jobs", {"name": "t"})
    job = await take_job(tenants)
    question = {"text": "ok?", "schema": {"type": "boolean"}}
    move = {**job, "number": 1, "name": "ok", "kind": "wait", "wait": 1, "question": question}
    await tenants("red", "POST", "/v1/steps", {"moves": [move]})
    (asked,) = (await tenants.get("red", "/v1/questions"))["items"]
    answered = await tenants("ann", "POST", f"/v1/questions/{asked['id']}/answer", {"value": True})
    assert answered.status == 200
    assert ("answered", "by ann") in await events_of(tenants, job["job_id"])


async def start_attempt(api: Api) -> dict[str, Any]:
    offer = {"speaks": [], "tasks": ["t"], "queues": ["default"]}
    api.node.wall.advance(100)
    api.node.proposer.tick()
    workers = (await api.get("/v1/workers"))["items"]
    if not workers:
        await api("POST", "/v1/workers", offer)
    (job,) = (await api("POST", "/v1/workers/w1/poll", {"wait": 5})).json["jobs"]
    return {"job_id": job["job_id"], "attempt": job["attempt"]}


async def end_attempt(api: Api, job: dict[str, Any], verb: str, **fields: Any) -> None:
    path = f"/v1/jobs/{job['job_id']}/{verb}"
    assert (await api("PUT", path, {"attempt": job["attempt"], **fields})).status < 300


async def event_names(api: Api, job_id: str) -> list[str]:
    return [each["event"] for each in (await api.get(f"/v1/jobs/{job_id}/timeline"))["events"]]


@pytest.mark.parametrize("has_steps", [False, True])
async def test_a_retry_is_listed_without_an_audit_trail(api: Api, has_steps: bool) -> None:
    job_id = await api.submit(max_retries=1, retry={"base_seconds": 0.001, "max_seconds": 0.001})
    job = await start_attempt(api)
    if has_steps:
        move = {**job, "number": 1, "name": "charge", "kind": "completed", "value": 1}
        assert (await api("POST", "/v1/steps", {"moves": [move]})).status == 200
    await end_attempt(api, job, "fail", error="e")
    await end_attempt(api, await start_attempt(api), "fail", error="e")
    failure = ["started", "failed"]
    assert await event_names(api, job_id) == ["created", *failure, *failure, "dead_letter"]
    await api("POST", f"/v1/jobs/{job_id}/retry", {})
    await end_attempt(api, await start_attempt(api), "fail", error="e")
    await end_attempt(api, await start_attempt(api), "complete")
    expected = ["created", *failure, *failure, "retried", *failure, "started", "completed"]
    assert await event_names(api, job_id) == expected


async def test_a_failure_after_a_cancellation_is_no_sign_of_a_retry(api: Api) -> None:
    job_id = await api.submit()
    job = await start_attempt(api)
    await api("POST", f"/v1/jobs/{job_id}/cancel", {})
    await api("PUT", f"/v1/jobs/{job_id}/fail", {"attempt": job["attempt"], "error": "e"})
    assert "retried" not in await event_names(api, job_id)


def test_the_repair_record_shows_accepted_changes_but_no_renewal() -> None:
    attempts = [Attempt(1, 1, 1, 2, "failed", "E"), Attempt(2, 1, 3, 4, "failed", REPLAY_DIVERGED)]
    job = JobView(1, JobSpec("t"), b"", lifecycle.READY, 1, 5, 2, 0, attempts=attempts)
    for repair, added in [(Repair(1), []), (Repair(1, is_accepted=True), ["repaired"])]:
        events = timeline(job)
        add_stored_repairs(events, job, Function(1, restarts=1, repair=repair))
        expected = ["created", *["started", "failed"] * 2, *added, "ready"]
        assert [each.event for each in events] == expected
