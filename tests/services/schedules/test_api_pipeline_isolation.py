"""Scheduled workflows respect tenants, queue-scoped keys, quotas and redaction, and leave the data
that passes through them unchanged."""

import json

import pytest
from api_fakes import serving
from tenants_rig import Tenants

from cluster.machine.reducers.ledgers import capacity

X, RED_X = "/v1/schedules/x", "/v1/schedules/red.x"
STEP = {"id": "a", "name": "t", "payload": "private text"}
MARCH = {"from": "2026-03-01", "to": "2026-03-31"}
LATER = {"schedule": "0 1 * * *"}
PLACEHOLDER = "{{ quorate.run_date }}"


@pytest.fixture(params=["plain", "encrypted"])
async def tenants(request, tmp_path):
    async with serving(tmp_path, encryption_key=f"red={'ab' * 32}") as api:
        tenants = Tenants(api)
        await tenants.open()
        if request.param == "encrypted":
            assert (await tenants("cluster", "PUT", "/v1/tenants/red/encryption", {})).status == 200
        yield tenants


def nightly(*steps):
    return {"schedule": "0 0 * * *", "workflow": {"name": "etl", "steps": steps}}


def step_queues(tenants):
    workflow = tenants.api.node.raft.state.tables.schedule_workflows.find("red.x")
    return [step.spec.queue for step in workflow.steps]


async def test_the_steps_stay_with_their_tenant_when_an_admin_changes_the_timing(tenants):
    await tenants("red", "PUT", X, nightly(STEP))
    assert (await tenants("cluster", "PATCH", RED_X, LATER)).status == 200
    assert step_queues(tenants) == ["red.default"]
    await tenants(
        "red", "POST", "/v1/tasks", {"queues": ["default"], "tasks": {"t": {"priority": 1}}}
    )
    assert step_queues(tenants) == ["red.default"]
    refused = await tenants("cluster", "PATCH", RED_X, {"on_failure": {"name": "t"}})
    assert refused.status == 409
    assert "a key of the tenant red" in refused.json["detail"]


async def test_an_admin_changes_the_parameters_of_a_tenants_template(tenants):
    workflow = nightly({**STEP, "payload": {"$param": "n"}})["workflow"]
    template = {"parameters": {"n": {"default": "a"}}, "workflow": workflow}
    await tenants("red", "PUT", "/v1/templates/etl", template)
    await tenants("red", "PUT", X, {**LATER, "template": "etl"})
    assert (await tenants("cluster", "PATCH", RED_X, {"parameters": {"n": "b"}})).status == 200
    assert step_queues(tenants) == ["red.default"]


async def test_a_tenant_does_not_get_the_rights_of_the_admin_who_stored_its_schedule(tenants):
    workflow = nightly({**STEP, "queue": {"$param": "queue"}})["workflow"]
    template = {"parameters": {"queue": {"default": "red.mail"}}, "workflow": workflow}
    await tenants("cluster", "PUT", "/v1/templates/etl", template)
    await tenants("cluster", "PUT", RED_X, {**LATER, "template": "etl"})
    assert (await tenants("red", "PATCH", X, {"schedule": "0 2 * * *"})).status == 200
    assert (await tenants("red", "PATCH", X, {"parameters": {"queue": "ops"}})).status == 409
    assert step_queues(tenants) == ["red.mail"]


async def test_the_audit_log_hides_the_payloads_of_a_deleted_workflow(tenants):
    await tenants("red", "PUT", X, nightly(STEP))
    await tenants("red", "DELETE", X)
    tenants.keys["operator"] = await tenants.key("red", role="operator")
    assert "private text" in json.dumps(await tenants.get("red", "/v1/audit"))
    assert "private text" not in json.dumps(await tenants.get("operator", "/v1/audit"))


async def test_a_key_needs_the_queues_of_all_steps(tenants):
    tenants.keys["mail"] = await tenants.key("red", role="submitter", queues=["mail"])
    steps = [
        {**STEP, "queue": "mail"},
        {"id": "pause", "queue": "mail", "wait_for": {"seconds": 1}},
    ]
    assert (await tenants("mail", "PUT", X, nightly(*steps))).status == 201
    assert (await tenants("mail", "GET", X)).status == 200
    await tenants("red", "PUT", X, nightly(*steps, {**STEP, "id": "b", "queue": "ops"}))
    for method, body in (("GET", None), ("PUT", nightly(*steps)), ("DELETE", None)):
        assert (await tenants("mail", method, X, body)).status == 403
    for query in ("", "?order=next_run"):
        assert (await tenants.get("mail", f"/v1/schedules{query}"))["items"] == []


async def test_backfills_triggers_and_reruns_count_under_the_quota_of_jobs(tenants):
    async def status(path, **body):
        return (await tenants("red", "POST", path, body)).status

    await tenants("cluster", "PUT", "/v1/tenants/red", {"jobs": 5})
    await tenants("red", "PUT", X, nightly(STEP, {**STEP, "id": "b"}))
    run = "/v1/workflows/" + (await tenants("red", "POST", f"{X}/trigger")).json["workflow_id"]
    assert await status(f"{run}/cancel") == 200
    assert await status(f"{X}/backfill", **MARCH, max_parallel=3) == 429
    assert await status(f"{X}/backfill", **MARCH, overlap="allow_all") == 429
    assert await status(f"{X}/backfill", **MARCH, max_parallel=2) == 201
    assert await status(f"{X}/trigger") == 429
    assert await status(f"{run}/rerun") == 429
    assert await status(f"{run}/retry") == 429
    assert (await tenants.get("red", "/v1/tenants/red"))["pending"] == 4
    assert await status(f"{run}/rerun", steps=["a"]) == 200


async def test_placeholders_in_outputs_and_events_stay_text(tenants):
    payload = [PLACEHOLDER, {"$output": "a"}, {"$item": True}, {"$output": "event"}]
    wait = {"id": "event", "wait_for": {"event": "e", "timeout_seconds": 60}}
    last = {"id": "b", "name": "t", "each": "a", "after": ["a", "event"], "payload": payload}
    assert (await tenants("red", "PUT", X, nightly(STEP, wait, last))).status == 201
    await tenants("red", "POST", f"{X}/backfill", {**MARCH, "to": "2026-03-01"})
    await tenants("red", "POST", "/v1/events/e", {"payload": PLACEHOLDER})
    worker = await tenants.api.worker(queues=("red.default",))
    (first,) = await worker.take()
    result = {"attempt": 1, "output": [PLACEHOLDER]}
    await tenants("red", "PUT", f"/v1/jobs/{first.job_id}/complete", result)
    (job,) = await worker.take()
    assert json.loads(job.payload) == ["2026-03-01", [PLACEHOLDER], PLACEHOLDER, PLACEHOLDER]


async def test_a_backfill_with_only_a_rate_needs_room_for_all_its_runs(tenants):
    await tenants("cluster", "PUT", "/v1/tenants/red", {"jobs": 20})
    await tenants("red", "PUT", X, nightly(STEP))
    body = {**MARCH, "overlap": "allow_all"}
    assert (await tenants("red", "POST", f"{X}/backfill", {**body, "per_minute": 60})).status == 429
    assert (await tenants("red", "POST", f"{X}/backfill", body)).status == 201


async def test_a_tenant_keeps_its_share_of_the_ledgers_that_another_has_filled(
    tenants, monkeypatch
):
    for name, value in {"INTERVALS_MAX": 40, "INTERVALS_SHARE": 31, "SHARE_MIN": 1}.items():
        monkeypatch.setattr(capacity, name, value)
    for tenant, path in (("blue", X), ("blue", f"{X}2"), ("red", X)):
        await tenants(tenant, "PUT", path, nightly(STEP))
        await tenants(tenant, "POST", f"{path}/backfill", {**MARCH, "max_parallel": 31})
    index = tenants.api.node.raft.state.tables.ledgers
    index.check()
    kept = {name: len(row.intervals) for name, row in index.by_id.items()}
    assert kept == {"blue.x": 31, "blue.x2": 20, "red.x": 31}
