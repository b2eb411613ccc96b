"""Tests the rules of erasures at the HTTP API: rights, tenants, undo data and the audit trail."""

import asyncio
from typing import Any

import pytest
from tenants_rig import Tenants

from cluster.machine import invariants
from cluster.machine.base.command_results import Rejected
from cluster.machine.stored.erasures.commands import EraseWork
from cluster.services.erasures import erasing, selection
from quorate.wire.parsing.encoded_attributes import workflow_tag

ERASE = "/v1/jobs/erase"
ALICE = {"filter": {"metadata": {"user": "alice"}}}


def of(user: str) -> dict[str, Any]:
    return {"name": "t", "payload": f"secret of {user}", "metadata": {"user": user}}


def state_of(api: Any) -> bytes:
    invariants.check_invariants(api.node.raft.state)
    return b"".join(api.node.raft.dump())


def reasons(answer: Any) -> dict[str, str]:
    assert answer.json["complete"] == (not answer.json["left"])
    return {each["id"]: each["reason"] for each in answer.json["left"]}


@pytest.mark.parametrize("path", [ERASE, "/v1/workflows/erase"])
async def test_an_empty_selection_is_refused(api: Any, path: str) -> None:
    for body in (
        {},
        {"ids": []},
        {"filter": {}},
        {"filter": {"metadata": {}}},
        ALICE | {"ids": [1]},
    ):
        assert (await api("POST", path, body)).code == "validation"


async def test_an_admin_erases_only_within_the_tenant(tenants: Tenants) -> None:
    ids = {}
    for who in ("red", "blue"):
        ids[who] = (await tenants(who, "POST", "/v1/jobs", of("alice"))).json["id"]
        await tenants(who, "POST", "/v1/jobs/cancel", {"ids": [ids[who]]})
    operator = await tenants.key("red", role="operator")
    assert (await tenants.api("POST", ERASE, ALICE, **operator)).status == 403
    foreign = await tenants("red", "POST", ERASE, {"ids": [ids["blue"], "999"]})
    assert reasons(foreign) == {ids["blue"]: "not_found", "999": "not_found"}
    assert (await tenants("red", "POST", ERASE, ALICE)).json["jobs"] == [ids["red"]]
    assert (await tenants.get("blue", f"/v1/jobs/{ids['blue']}"))["payload"] == "secret of alice"
    assert (await tenants.get("blue", "/v1/erasures"))["items"] == []
    assert (await tenants.get("red", "/v1/erasures"))["items"][0]["jobs"] == [ids["red"]]
    audit = await tenants("red", "GET", "/v1/audit")
    entry = audit.json["items"][0]
    assert (entry["action"], entry["before"]) == ("erase", {"jobs": [ids["red"]]})
    assert b"alice" not in audit.raw


@pytest.mark.parametrize("is_in_history", [True, False])
async def test_an_undo_restores_only_the_other_jobs(api: Any, is_in_history: bool) -> None:
    alice, bob = [await api.submit(**of(user)) for user in ("alice", "bob")]
    undo = (await api("POST", "/v1/jobs/cancel", {"ids": [alice, bob]})).json["undo"]
    await api.node.history.flushed(api.node.raft.applied_index)
    if not is_in_history:
        api.node.history._writer_store.db.execute("DELETE FROM chunk")
    assert b"secret of alice" in state_of(api)
    assert (await api("POST", ERASE, ALICE)).json["jobs"] == [alice]
    assert b"alice" not in state_of(api)
    undone = (await api("POST", f"/v1/undo/{undo}")).json
    assert (undone["undone"], [each["id"] for each in undone["left"]]) == (1, [alice])
    assert (await api.get(f"/v1/jobs/{bob}"))["metadata"] == {"user": "bob"}


async def test_a_dead_letter_goes_and_its_unique_key_stays(api: Any) -> None:
    job_id = await api.bury(**of("alice"), unique_key="k", unique_ttl_seconds=600)
    writes = api.node.writes
    assert (await api("POST", ERASE, ALICE | {"dry_run": True})).json["jobs"] == [job_id]
    assert api.node.writes == writes
    assert (await api("POST", ERASE, {"ids": [job_id]})).json["erasure"] == 1
    assert b"alice" not in state_of(api)
    await asyncio.gather(*api.node.history_recorder._erase_tasks)
    assert await api.node.history.search(lambda store: store.find(int(job_id))) is None
    assert reasons(await api("POST", ERASE, {"ids": [job_id]})) == {}
    again = await api("POST", "/v1/jobs", {"name": "t", "unique_key": "k", "on_conflict": "return"})
    assert (again.status, again.json["id"]) == (200, job_id)


async def test_a_job_that_was_retried_meanwhile_is_not_erased(api: Any) -> None:
    job_id = await api.bury(**of("alice"))
    await api("POST", f"/v1/jobs/{job_id}/retry")
    assert await api.node.proposer.propose(EraseWork([int(job_id)])) == Rejected.IN_USE


async def test_a_job_stays_until_its_callback_has_ended(api: Any) -> None:
    job_id = await api.bury(**of("alice"), on_failure={"name": "tell"})
    callback = str(int(job_id) + 1)
    assert reasons(await api("POST", ERASE, ALICE)) == {job_id: "needed", callback: "unfinished"}
    await api("POST", f"/v1/jobs/{callback}/cancel")
    await api.node.history.flushed(api.node.raft.applied_index)
    assert (await api("POST", ERASE, ALICE)).json["jobs"] == [job_id, callback]


async def test_a_skipped_job_with_a_copy_of_the_error_is_listed(api: Any) -> None:
    job_id = await api.submit(**of("alice"))
    dependent = await api.submit(**of("bob"), depends_on=[job_id])
    await api("POST", f"/v1/jobs/{job_id}/cancel")
    for body in (ALICE, ALICE, {"ids": [job_id]}):
        assert reasons(await api("POST", ERASE, body)) == {job_id: "needed", dependent: "has_copy"}
    assert reasons(await api("POST", ERASE, {"ids": [job_id, dependent]})) == {}


async def test_a_workflow_of_two_people_is_erased_without_the_other_persons_step(api: Any) -> None:
    steps = [{"id": user, **of(user)} for user in ("alice", "bob")]
    flow = (await api("POST", "/v1/workflows", {"name": "w", "steps": steps})).json
    await api("POST", f"/v1/workflows/{flow['id']}/cancel")
    answer = await api("POST", ERASE, ALICE)
    assert reasons(answer) == {flow["id"]: "shared", flow["steps"][0]["job_id"]: "needed"}
    alice, bob = [step["job_id"] for step in flow["steps"]]
    by_id = {"ids": [flow["id"]]}
    assert "workflows erase" in (await api("POST", ERASE, by_id)).json["left"][0]["detail"]
    answer = await api("POST", "/v1/workflows/erase", by_id)
    assert reasons(answer) == {alice: "shared", bob: "shared"}
    assert (await api("POST", ERASE, ALICE)).json["jobs"] == [alice]
    assert (await api("POST", "/v1/workflows/erase", by_id)).json["jobs"] == []
    assert b"alice" not in state_of(api)
    assert [job["id"] for job in (await api.get("/v1/jobs"))["items"]] == [bob]


async def test_a_large_erasure_takes_several_commands(
    api: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(erasing, "WORK_PER_COMMAND", 250)
    await api("POST", "/v1/jobs/batch", [of("alice"), of("bob")] * 600)
    await api("POST", "/v1/jobs/cancel", {"filter": {"name": "t"}})
    with monkeypatch.context() as patch:
        patch.setattr(selection, "WORK_MAX", 599)
        assert "nothing was erased" in (await api("POST", ERASE, ALICE)).json["detail"]
    answer = (await api("POST", ERASE, ALICE)).json
    assert (len(answer["jobs"]), answer["erasure"]) == (600, 3)
    assert b"alice" not in state_of(api)
    cursor = (await api.get("/v1/erasures?limit=2"))["next_cursor"]
    assert [e["number"] for e in (await api.get(f"/v1/erasures?cursor={cursor}"))["items"]] == [3]


async def test_a_repeated_request_does_not_show_an_erased_job(api: Any) -> None:
    job_id = await api.bury(**of("alice"))
    retry = f"/v1/jobs/{job_id}/retry"
    assert b"alice" in (await api("POST", retry, Idempotency_Key="k")).raw
    await api("POST", f"/v1/jobs/{job_id}/cancel")
    await api("POST", ERASE, ALICE)
    assert (await api("POST", retry, Idempotency_Key="k")).code == "already_applied"


async def test_the_result_of_a_celery_task_is_erased(api: Any) -> None:
    job_id = await api.bury(metadata={"task_id": "alice"})
    for user in ("alice", "bob"):
        record = {"name": f"celery-task-meta-{user}", "payload": f"secret of {user}"}
        assert (await api("POST", "/v1/broker/records", {"put": record})).status < 300
    await api("POST", ERASE, {"ids": [job_id]})
    assert b"alice" not in state_of(api) and b"secret of bob" in state_of(api)


async def test_deleted_schedules_go_with_their_tenant(tenants: Tenants) -> None:
    step = {"id": "a", "name": "t", "queue": "red.q", "payload": "secret of red"}
    for who, job in (
        ("red", {"name": "t", "payload": "secret of red"}),
        ("blue", {"name": "t", "payload": "secret of blue"}),
        ("cluster", {"name": "t", "queue": "red.q", "payload": "secret of red"}),
        ("cluster", {"workflow": {"name": "w", "steps": [step]}}),
    ):
        made = await tenants(who, "PUT", "/v1/schedules/s", {"every_seconds": 60, **job})
        assert made.status == 201, made
        await tenants(who, "DELETE", "/v1/schedules/s")
    assert (await tenants("cluster", "GET", "/v1/audit")).raw.count(b"secret of red") == 3
    await tenants("cluster", "DELETE", "/v1/tenants/red")
    assert b"secret of red" not in state_of(tenants.api)
    assert b"secret of blue" in (await tenants("cluster", "GET", "/v1/audit")).raw
    assert (await tenants.get("cluster", "/v1/erasures"))["items"][0]["deleted_tenant"] == "red"


async def test_only_keys_from_the_parents_tenant_mark_children(tenants: Tenants) -> None:
    parent = (await tenants("red", "POST", "/v1/jobs", of("alice"))).json["id"]
    worker = await tenants.api.worker(queues=("red.default",))
    await worker.take()
    made = {}
    for who in ("red", "blue"):
        job = {"name": "u", "unique_key": f"{parent}/a"}
        flow = {"name": "w", "key": f"{parent}/b", "steps": [{"id": "a", "name": "u"}]}
        made[who] = {
            (await tenants(who, "POST", "/v1/jobs", job)).json["id"],
            (await tenants(who, "POST", "/v1/workflows", flow)).json["id"],
        }
    left = reasons(await tenants("cluster", "POST", ERASE, {"ids": [parent]})).keys()
    assert made["red"] < left and made["blue"].isdisjoint(left)


async def test_an_imitated_workflow_tag_does_not_lead_into_another_tenant(tenants: Tenants) -> None:
    evicted_id = int((await tenants("red", "POST", "/v1/jobs", of("carol"))).json["id"])
    tags = [workflow_tag(evicted_id), workflow_tag(evicted_id, "a")]
    ids = []
    for who, job in (("red", of("alice")), ("red", {"name": "t"}), ("blue", {"name": "t"})):
        ids.append((await tenants(who, "POST", "/v1/jobs", job | {"tags": tags})).json["id"])
        await tenants(who, "POST", "/v1/jobs/cancel", {"ids": ids[-1:]})
    await tenants("red", "POST", "/v1/jobs/cancel", {"ids": [evicted_id]})
    answer = await tenants(
        "cluster", "POST", ERASE, {"filter": ALICE["filter"] | {"tenant": "red"}}
    )
    assert answer.json["jobs"] == ids[:2]
    assert (await tenants("blue", "GET", f"/v1/jobs/{ids[2]}")).status == 200


async def test_a_filter_erases_in_a_tenant_only_if_it_names_the_tenant(tenants: Tenants) -> None:
    async def erase(who: str, **scope: str) -> Any:
        return await tenants(who, "POST", ERASE, {"filter": {**ALICE["filter"], **scope}})

    ids = {}
    for who in ("red", "blue", "cluster"):
        ids[who] = (await tenants(who, "POST", "/v1/jobs", of("alice"))).json["id"]
        await tenants(who, "POST", "/v1/jobs/cancel", {"ids": [ids[who]]})
    assert "blue, default, red" in (await erase("cluster")).json["detail"]
    assert (await erase("cluster", tenant="rde")).code == "conflict"
    assert (await erase("red", tenant="blue")).code == "conflict"
    assert (await erase("cluster", tenant="red")).json["jobs"] == [ids["red"]]
    assert (await erase("cluster", tenant="default")).json["jobs"] == [ids["cluster"]]
    assert (await erase("cluster")).code == "conflict"
    assert (await erase("blue", tenant="blue")).json["jobs"] == [ids["blue"]]


async def test_equal_metadata_in_two_tenants_names_two_people(tenants: Tenants) -> None:
    steps = [{"id": who, "queue": f"{who}.q", **of("alice")} for who in ("red", "blue")]
    flow = (await tenants("cluster", "POST", "/v1/workflows", {"name": "w", "steps": steps})).json
    await tenants("cluster", "POST", f"/v1/workflows/{flow['id']}/cancel")
    in_red = {"filter": {**ALICE["filter"], "tenant": "red"}}
    assert reasons(await tenants("cluster", "POST", ERASE, in_red))[flow["id"]] == "shared"
    by_id = await tenants("cluster", "POST", "/v1/workflows/erase", {"ids": [flow["id"]]})
    assert by_id.json["jobs"] == []
    answer = await tenants("cluster", "POST", ERASE, in_red)
    assert answer.json["jobs"] == [flow["steps"][0]["job_id"]]


async def test_each_request_is_counted_without_a_row(api: Any) -> None:
    assert (await api("POST", ERASE, ALICE | {"dry_run": True})).json["request"] is None
    answer = (await api("POST", ERASE, ALICE)).json
    assert (answer["erasure"], answer["request"]) == (None, 1)
    assert (await api("GET", "/v1/erasures")).json["items"] == []


async def test_the_document_and_the_routes_agree(api: Any) -> None:
    jsonschema = pytest.importorskip("jsonschema")
    document = (await api("GET", "/openapi.json")).json
    for path in (ERASE, "/v1/workflows/erase"):
        content = document["paths"][path]["post"]["requestBody"]["content"]
        schema = content["application/json"]["schema"] | {"components": document["components"]}
        for body in ({}, ALICE, {"ids": [1]}, ALICE | {"ids": [1]}, ALICE | {"ids": None}):
            is_valid = jsonschema.Draft202012Validator(schema).is_valid(body)
            assert is_valid == ((await api("POST", path, body)).status == 200), body
    replay = await api("POST", "/v1/dlq/replay", {"ids": [1], "from_step": -1e99})
    assert replay.json["errors"][0]["pointer"] == "/from_step"


@pytest.mark.parametrize("is_erased", [False, True])
async def test_an_erasure_keeps_the_key_of_an_evicted_workflow(
    api: Any, monkeypatch: pytest.MonkeyPatch, is_erased: bool
) -> None:
    monkeypatch.setattr("cluster.machine.stored.workflows.tables.workflows.KEPT_MAX", 1)

    async def submit(key: str, user: str) -> Any:
        steps = [of(user) | {"id": "a"}]
        return await api("POST", "/v1/workflows", {"name": "f", "key": key, "steps": steps})

    ids = []
    for key, user in (("k", "alice"), ("l", "bob"), ("m", "bob")):
        ids.append((await submit(key, user)).json["id"])
        await api("POST", f"/v1/workflows/{ids[-1]}/cancel")
    assert int(ids[0]) not in api.node.raft.state.tables.workflows.by_id
    if is_erased:
        assert not reasons(await api("POST", ERASE, ALICE))
    again = await submit("k", "alice")
    assert (again.status, again.json["id"] == ids[0]) == (200 if is_erased else 201, is_erased)
    assert (b"secret of alice" in state_of(api)) != is_erased
