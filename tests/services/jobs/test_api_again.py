"""Tests the recorded steps of durable functions: access, encryption and retry from a step."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from api_fakes import Api, serving
from tenants_rig import Tenants

RED = "red.mail"
PAST = "/v1/jobs/{}/steps"


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    async with serving(tmp_path, encryption_key=f"red={'ab' * 32}\ndefault={'cd' * 32}") as served:
        yield served


async def say(api: Api, job_id: str, *moves: dict[str, Any], attempt: int = 1) -> None:
    told = [
        {"job_id": job_id, "attempt": attempt, "number": number, **move}
        for number, move in enumerate(moves, 1)
    ]
    answer = await api("POST", "/v1/steps", {"moves": told})
    assert [move.get("code", "") for move in answer.json["moves"]] == [""] * len(moves), answer


def step(name: Any, value: Any, began: int = 0, kind: str = "completed") -> dict[str, Any]:
    return {"kind": kind, "name": name, "value": value, "began": began, "seconds": 1.5}


async def names(api: Api, job_id: str, **fields: Any) -> list[Any]:
    path = PAST.format(job_id) + "".join(f"?{name}={value}" for name, value in fields.items())
    return [(item["name"], item["result"]) for item in (await api.get(path))["items"]]


async def test_encrypted_steps_are_found_by_their_names(api: Api) -> None:
    assert (await api("PUT", "/v1/tenants/red/encryption", {})).json["enabled"]
    worker = await api.worker(queues=(RED,))
    job_id = await api.submit(queue=RED, max_retries=0)
    await worker.take()
    await say(
        api, job_id, step("plan", 7), step(["mail", "ann@example.org"], "sent", 1),
        step("book", {"type": "E", "message": "no"}, 2, "failed"),
    )  # fmt: skip
    row = api.node.raft.state.tables.functions.by_job[int(job_id)]
    assert not any(b"ann" in record.name or b"sent" in record.value for record in row.records)
    again = f"/v1/jobs/{job_id}/retry"
    assert (await api("POST", again, {"from_step": "plan"})).code == "not_retryable"
    await api("PUT", f"/v1/jobs/{job_id}/fail", {"attempt": 1, "error": "no"})

    refused = await api("POST", again, {"from_step": "paln"})
    assert (refused.status, refused.pointer) == (422, "/from_step")
    assert "its steps are: plan, mail / ann@example.org, book" in refused.json["detail"]
    assert await names(api, job_id, from_step="book") == [("book", {"type": "E", "message": "no"})]
    preview = (await api("POST", again, {"from_step": "book", "dry_run": True})).json["preview"]
    assert [(each["name"], each["action"]) for each in preview["work"]] == [
        ("plan", "kept"),
        ("mail / ann@example.org", "kept"),
        ("book", "new_key"),
    ]
    body = {"from_step": ["mail", "ann@example.org"]}
    refusal = await api("POST", again, body)
    assert (refusal.status, refusal.code) == (409, "confirmation_required")
    confirmed = body | {"confirm": refusal.json["preview"]["digest"]}
    assert (await api("POST", again, confirmed)).status == 200
    assert await names(api, job_id) == [("plan", 7)]

    while not await worker.take():
        pass
    await say(api, job_id, step("mail", 8, 1), attempt=2)
    await api("PUT", f"/v1/jobs/{job_id}/complete", {"attempt": 2, "output": 1})
    assert int(job_id) not in api.node.raft.state.tables.functions.by_job
    assert await names(api, job_id) == [("plan", 7), ("mail", 8)]
    await api.node.history.flushed(api.node.raft.applied_index)
    assert await names(api, job_id, limit=1) == [("plan", 7)]
    (said,) = api.node.history._writer_store.db.execute("SELECT said FROM past_function")
    assert b"plan" not in said[0]


async def test_a_large_journal_in_the_history_is_listed_and_cloned(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.history.step_journals.WHOLE_BYTES_MAX", 100)
    worker, job_id = await api.worker(), await api.submit()
    await worker.take()
    steps = [("a", "a" * 300), ("b", 1), ("c", "c" * 300), ("d", "d" * 300)]
    await say(api, job_id, *(step(*each, began) for began, each in enumerate(steps)))
    await api("PUT", f"/v1/jobs/{job_id}/complete", {"attempt": 1, "output": 1})
    await api.node.history.flushed(api.node.raft.applied_index)
    assert await names(api, job_id) == steps
    assert await names(api, job_id, from_step="c") == steps[2:]
    clone = await api("POST", f"/v1/jobs/{job_id}/clone", {"from_step": "d", "confirm": "yes"})
    assert await names(api, clone.json["id"]) == steps[:3]


async def test_step_names_need_payload_access(tenants: Tenants) -> None:
    api = tenants.api
    blind = await tenants.key("red", role="submitter", payloads=False)
    job_id = (await tenants("red", "POST", "/v1/jobs", {"name": "t", "max_retries": 0})).json["id"]
    state = api.node.raft.state
    worker = await api.worker(queues=("*",))
    await worker.take()
    moves = [{"job_id": job_id, "attempt": 1, "number": 1, **step("ann", 7)}]
    moves.append({**moves[0], "number": 2, "kind": "wait", "events": ["paid"], "wait": 5})
    told = await tenants("red", "POST", "/v1/steps", {"moves": moves})
    assert told.status == 200, told
    assert len(state.tables.functions.by_job[int(job_id)].waits) == 1
    assert (await tenants("blue", "GET", PAST.format(job_id))).code == "unknown_job"
    assert (await api("GET", PAST.format(job_id), **blind)).status == 403
    why = await api.get(f"/v1/jobs/{job_id}/why", **blind)
    assert "it waits for event paid" in why["explanation"]
    body = {"attempt": 1, "error": "no"}
    await tenants("cluster", "PUT", f"/v1/jobs/{job_id}/fail", body)
    refused = await api("POST", f"/v1/jobs/{job_id}/retry", {"from_step": "x"}, **blind)
    assert refused.status == 422 and "ann" not in refused.json["detail"]
    shown = await api("POST", f"/v1/jobs/{job_id}/retry", {"dry_run": True}, **blind)
    assert [each["name"] for each in shown.json["preview"]["work"]] == ["(hidden)"]
    foreign = await tenants("blue", "POST", "/v1/dlq/replay", {"ids": [job_id], "dry_run": True})
    assert foreign.json["preview"]["work"] == []
