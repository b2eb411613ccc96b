"""A job's timeline says who has edited or retried the job, and who has answered its questions."""

from typing import Any

from tenants_rig import Tenants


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
    assert dict(events)["retried"] == "by ann"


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
