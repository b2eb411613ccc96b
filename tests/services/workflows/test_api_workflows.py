"""Tests workflows (DAGs of jobs) over HTTP: validation, data flow, compensation and nesting."""

from typing import Any

import pytest
from api_fakes import Api, until
from workflow_helpers import NAMES, anybody, begin, end, statuses

from cluster.actors.history.needed_results import is_result_needed
from cluster.machine.stored.jobs import lifecycle
from cluster.services.workflows.validate_and_plan_steps import flatten_steps
from quorate.wire.workflows import StepRequest, WorkflowRequest


async def test_outputs_flow_from_step_to_step(api: Api) -> None:
    await anybody(api)
    flow = await begin(
        api,
        {"id": "report", "after": ["left", "right"]},
        {"id": "sum", "after": ["left", "right"],
         "payload": {"a": {"$output": "left"}, "b": [{"$output": "right"}, "{\"$item\": true}"]}},
        {"id": "find", "payload": {"day": 7}},
        {"id": "left", "after": ["find"]},
        {"id": "right", "after": ["find"], "command": "date"},
    )  # fmt: skip
    assert await end(api, "find", output={"rows": 3}) == {"day": 7}
    assert await end(api, "left", output=1) == {"rows": 3}
    assert await end(api, "command", output=[2]) == {"command": "date"}
    assert await end(api, "sum") == {"a": 1, "b": [[2], '{"$item": true}']}
    assert await end(api, "report", output="done") == {"left": 1, "right": [2]}
    shown = await api.get(f"/v1/workflows/{flow}?wait=5")
    assert (shown["status"], shown["reason"]) == ("completed", None)
    assert [step["id"] for step in shown["steps"]] == ["find", "left", "right", "report", "sum"]
    assert shown["steps"][3]["output"] == "done"
    assert shown["steps"][3]["after"][0] == {
        "step": "left",
        "on": "success",
        "at_least": None,
        "when": None,
    }
    jobs = await api.get(f"/v1/jobs?tag=workflow:{flow}/find")
    assert [job["name"] for job in jobs["items"]] == ["find"]


async def test_a_job_for_each_item_and_a_join_that_counts(api: Api) -> None:
    await anybody(api)
    flow = await begin(
        api,
        {"id": "find"},
        {"id": "shrink", "each": "find", "payload": {"path": {"$item": True}, "width": 80}},
        {"id": "report", "after": [{"step": "shrink", "on": "ended"}]},
    )
    await end(api, "find", output=["a", "b"])
    assert await end(api, "shrink") == {"path": "a", "width": 80}
    await end(api, "shrink", error="no picture", error_type="OSError")
    told = (await end(api, "report"))["job"]
    assert (told["name"], told["status"]) == ("shrink", "failed")
    assert {**told["output"], "errors": None} == {
        "total": 2, "completed": 1, "failed": 1, "errors": None, "tag": f"workflow:{flow}/shrink",
    }  # fmt: skip
    shown = (await api.get(f"/v1/workflows/{flow}"))["steps"][1]
    counts = {"total": 2, "completed": 1, "failed": 1, "running": 0, "waiting": 0, "cancelled": 0}
    assert shown["counts"] == counts
    assert shown["errors"][0]["error"] == "OSError: no picture"
    (listed,) = (await api.get("/v1/workflows?status=failed"))["items"]
    assert listed["steps"] == {"completed": 2, "failed": 1}
    assert (await api("POST", f"/v1/workflows/{flow}/retry")).json["status"] == "running"
    assert await end(api, "shrink") == {"path": "b", "width": 80}
    await end(api, "report")
    assert (await api.get(f"/v1/workflows/{flow}"))["status"] == "completed"


async def test_steps_have_keys_and_locks(api: Api) -> None:
    await anybody(api)
    flow = await begin(
        api, {"id": "ship", "each": [1, 2], "locks": ["db"], "keys": {"customer": "c42"}}
    )
    first = (await api.get("/v1/locks/db"))["owner"]
    (waits, runs) = (await api.get(f"/v1/jobs?tag=workflow:{flow}"))["items"]
    assert (waits["reason"], f"job {runs['id']}", runs["keys"]) == (
        "locks", first, {"customer": "c42"}
    )  # fmt: skip
    await end(api, "ship")
    await end(api, "ship")
    assert (await api.get(f"/v1/workflows/{flow}?wait=5"))["status"] == "completed"


async def test_a_failed_order_is_undone(api: Api) -> None:
    await anybody(api)
    flow = await begin(
        api,
        {"id": "charge", "payload": {"order": 7},
         "undo": {"name": "refund", "payload": {"order": 7}}},
        {"id": "ship", "after": ["charge"]},
        {"id": "alert", "after": [{"step": "ship", "on": "failure"}]},
    )  # fmt: skip
    await end(api, "charge", output="receipt 9")
    await end(api, "ship", error="no stock")
    assert (await end(api, "alert"))["job"]["error_message"] == "no stock"
    assert (await api.get(f"/v1/workflows/{flow}"))["status"] == "undoing"
    refund = await end(api, "refund")
    assert (refund["order"], refund["job"]["output"]) == (7, "receipt 9")
    shown = await api.get(f"/v1/workflows/{flow}")
    assert (shown["status"], shown["steps"][0]["undo"]["status"]) == ("failed", "completed")
    assert shown["reason"] == "step ship failed: error: no stock"


@pytest.mark.parametrize("each", [{}, {"each": [1]}])
@pytest.mark.parametrize("ending", ["fails", "is cancelled"])
async def test_a_retry_past_an_unfinished_undo_needs_a_confirmation(
    api: Api, each: dict[str, Any], ending: str
) -> None:
    await anybody(api)
    queue = "default" if ending == "fails" else "unserved"
    charge = {"id": "charge", **each, "undo": {"name": "refund", "max_retries": 0, "queue": queue}}
    flow = await begin(api, charge, {"id": "ship", "after": ["charge"]})
    await end(api, "charge")
    await end(api, "ship", error="no stock")
    (refund,) = (await api.get("/v1/jobs?name=refund"))["items"]
    if ending == "fails":
        await end(api, "refund", error="the bank is closed")
    else:
        await api("POST", "/v1/jobs/cancel", {"ids": [refund["id"]]})
    assert (await api.get(f"/v1/workflows/{flow}?wait=100"))["status"] == "failed"
    refused = await api("POST", f"/v1/workflows/{flow}/retry", {})
    assert (refused.status, refused.json.get("code")) == (409, "confirmation_required")
    assert "The undo of 'charge'" in refused.json["detail"]
    assert (f"quorate jobs retry {refund['id']}" in refused.json["detail"]) == (ending == "fails")
    confirm = {"confirm": refused.json["preview"]["digest"]}
    assert (await api("POST", f"/v1/workflows/{flow}/retry", confirm)).json["status"] == "running"


async def test_a_retry_needs_no_confirmation_once_the_undo_has_succeeded(api: Api) -> None:
    await anybody(api)
    charge = {"id": "charge", "undo": {"name": "refund", "max_retries": 0}}
    flow = await begin(api, charge, {"id": "ship", "after": ["charge"]})
    await end(api, "charge")
    await end(api, "ship", error="no stock")
    await end(api, "refund", error="the bank is closed")
    (listed,) = (await api.get("/v1/workflows"))["items"]
    assert listed["failed_undos"] == ["charge"]
    await api("POST", "/v1/jobs/retry", {"filter": {"name": "refund"}})
    await end(api, "refund")
    assert (await api.get(f"/v1/workflows/{flow}"))["failed_undos"] == []
    assert (await api("POST", f"/v1/workflows/{flow}/retry", {})).status == 200


async def test_undo_jobs_have_the_priority_and_keys_of_their_workflow(api: Api) -> None:
    """This covers items, nested steps and retries. An undo job's own values take precedence."""
    await anybody(api)
    refund = {"name": "refund"}
    own = {**refund, "priority": 9, "keys": {"api": "x", "customer": "c2"}}
    flow = {
        "name": "order", "priority": 2, "keys": {"customer": "c1"},
        "steps": [
            {"id": "charge", "name": "charge", "undo": refund},
            {"id": "find", "name": "find", "after": ["charge"], "each": [1, 2], "undo": refund},
            {"id": "load", "after": ["find"], "keys": {"zone": "eu"}, "priority": 3,
             "workflow": [
                {"id": "left", "name": "left", "undo": refund},
                {"id": "right", "name": "right", "after": ["left"], "undo": own}]},
            {"id": "ship", "name": "ship", "after": ["load"], "max_retries": 0},
        ],
    }  # fmt: skip
    flow_id = (await api("POST", "/v1/workflows", flow)).json["id"]

    async def refunded() -> tuple[int, dict[str, str]]:
        (*_, first) = (await api.get("/v1/jobs?name=refund&status=running"))["items"]
        await end(api, "refund")
        return first["priority"], first["keys"]

    for name in ("charge", "find", "find", "left", "right"):
        await end(api, name)
    await end(api, "ship", error="no stock")
    assert await refunded() == (9, {"api": "x", "customer": "c2", "zone": "eu"})
    assert await refunded() == (3, {"customer": "c1", "zone": "eu"})
    for _ in ("item", "item", "charge"):
        assert await refunded() == (2, {"customer": "c1"})
    await api("POST", f"/v1/workflows/{flow_id}/retry")
    await end(api, "charge")
    await api("POST", f"/v1/workflows/{flow_id}/cancel")
    for _ in range(2):  # The items have begun, so they finish.
        await end(api, "find")
    for _ in ("item", "item", "charge"):
        assert await refunded() == (2, {"customer": "c1"})


@pytest.mark.parametrize("each", [{}, {"each": [1]}])
async def test_an_undo_keeps_to_its_time_limits(api: Api, each: dict[str, Any]) -> None:
    await anybody(api)
    undo = {"name": "nobody does it", "queue_timeout_seconds": 5, "total_timeout_seconds": 60}
    await begin(api, {"id": "t", **each, "undo": undo}, {"id": "ship", "after": ["t"]})
    await end(api, "t")
    await end(api, "ship", error="no stock")
    (job,) = (await api.get("/v1/jobs?name=nobody+does+it"))["items"]
    assert (job["expires_at"] is not None, job["total_timeout_seconds"]) == (True, 60)


@pytest.mark.parametrize("at", ["/steps/0", "/steps/0/undo"])
async def test_keys_of_a_workflow_and_of_its_job_may_be_too_many(api: Api, at: str) -> None:
    job = {"name": "t", "keys": {"one": "more"}}
    step = {"id": "a", **job} if at == "/steps/0" else {"id": "a", "name": "t", "undo": job}
    keys = {f"key {number}": "x" for number in range(10)}
    refused = await api("POST", "/v1/workflows", {"name": "flow", "keys": keys, "steps": [step]})
    assert (refused.status, refused.pointer) == (422, f"{at}/keys")


async def test_a_workflow_is_made_once_and_can_be_cancelled(api: Api) -> None:
    body = {"name": "night", "key": "night-7", "steps": [{"id": "a", "name": "t"}]}
    first = await api("POST", "/v1/workflows", body, Idempotency_Key="k")
    again = await api("POST", "/v1/workflows", body, Idempotency_Key="k")
    other = await api("POST", "/v1/workflows", body)
    assert [a.status for a in (first, again, other)] == [201, 201, 200]
    assert len({a.json["id"] for a in (first, again, other)}) == 1
    place = first.headers["Location"]
    cancelled = await api("POST", f"{place}/cancel")
    assert (cancelled.json["status"], cancelled.json["reason"]) == (
        "cancelled", "cancelled by a client"
    )  # fmt: skip
    refused = await api("POST", f"{place}/cancel")
    assert (refused.status, refused.code) == (409, "conflict")
    assert (await api("GET", "/v1/workflows/99")).code == "unknown_workflow"
    assert (await api("GET", "/v1/workflows/x")).code == "unknown_workflow"


A = {"id": "a", "name": "t"}


BAD_GRAPHS = [
    ([A, A], "/steps/1/id", "step 0 has this id"),
    ([A, {**A, "id": "b", "after": ["aa"]}], "/steps/1/after/0", "did you mean 'a'"),
    ([{**A, "after": ["b"]}, {**A, "id": "b", "after": ["a"]}], "/steps/", " -> "),
    ([{**A, "after": ["a"]}], "/steps/0/after", "a -> a"),
    ([A, {**A, "id": "b", "payload": {"$output": "a"}}], "/steps/1/payload", "to `after`"),
    ([{**A, "payload": {"$item": True}}], "/steps/0/payload", "no `each`"),
    ([{**A, "payload": {"x": {"$output": 3}}}], "/steps/0/payload", "no other fields"),
    ([{**A, "each": 3}], "/steps/0/each", "a list, or the id"),
    ([{**A, "max_parallel": 3}], "/steps/0/max_parallel", "`each`"),
    ([{"id": "a"}], "/steps/0/name", "required"),
    ([{**A, "id": "a b"}], "/steps/0/id", ""),
    ([A, {**A, "id": "b", "after": ["a"], "join": 2}], "/steps/1/join", "waits for is 1"),
    ([], "/steps", ""),
]  # fmt: skip


async def test_bad_graphs_are_refused_at_their_place(api: Api) -> None:
    for steps, pointer, says in BAD_GRAPHS:
        refused = await api("POST", "/v1/workflows", {"name": "flow", "steps": steps})
        assert refused.status == 422, steps
        assert refused.pointer.startswith(pointer)
        assert says in refused.json["detail"]
    assert not api.node.raft.state.tables.workflows.by_id


@pytest.mark.parametrize("name", ["\0", " night", "a\nb"])
async def test_a_workflow_has_a_name_that_can_be_read(api: Api, name: str) -> None:
    refused = await api("POST", "/v1/workflows", {"name": name, "steps": [A]})
    assert (refused.status, refused.pointer) == (422, "/name")


async def test_a_workflow_inside_of_another_ends_as_its_steps_do(api: Api) -> None:
    await anybody(api)
    flow = {
        "name": "night", "priority": 2, "keys": {"customer": "c1"},
        "steps": [
            {"id": "find", "name": "find", "max_retries": 0},
            {"id": "load", "after": ["find"], "workflow": [
                {"id": "left", "name": "left", "max_retries": 0, "keys": {"api": "x"}},
                {"id": "right", "name": "right", "max_retries": 0, "priority": 9,
                 "payload": {"of": {"$output": "find"}}},
                {"id": "sum", "name": "sum", "max_retries": 0, "after": ["left", "right"]}]},
            {"id": "report", "name": "report", "after": ["load"], "max_retries": 0},
            {"id": "alert", "name": "alert", "after": [{"step": "load", "on": "failure"}]},
        ],
    }  # fmt: skip
    flow_id = (await api("POST", "/v1/workflows", flow)).json["id"]
    await end(api, "find", output=7)
    left = next(
        s for s in (await api.get(f"/v1/workflows/{flow_id}"))["steps"] if s["id"] == "load.left"
    )
    job = await api.get(f"/v1/jobs/{left['job_id']}")
    assert (job["priority"], job["keys"]) == (2, {"api": "x", "customer": "c1"})
    assert (await end(api, "left", output=1), await end(api, "right", output=2)) == (7, {"of": 7})
    assert await end(api, "sum", error="no") == {"left": 1, "right": 2}
    assert (await end(api, "alert"))["job"]["status"] == "failed"
    over = await api.get(f"/v1/workflows/{flow_id}?wait=5")
    assert statuses(over) == {
        "find": "completed", "load.left": "completed", "load.right": "completed",
        "load.sum": "failed", "load": "failed", "report": "skipped", "alert": "completed",
    }  # fmt: skip
    await api("POST", f"/v1/workflows/{flow_id}/retry", {"confirm": "yes"})
    await end(api, "sum", output=3)
    assert await end(api, "report") == 3


async def test_what_is_wrong_inside_of_a_workflow_is_shown_there(api: Api) -> None:
    inner = [{"id": "b", "name": "b", "after": ["a"]}]
    steps = [{"id": "a", "name": "a"}, {"id": "c", "workflow": inner}]
    refused = await api("POST", "/v1/workflows", {"name": "flow", "steps": steps})
    assert (refused.status, refused.pointer) == (422, "/steps/1/workflow/0/after/0")
    steps[1] = {"id": "c", "workflow": [{"id": "b", "name": "b"}], "name": "c"}
    refused = await api("POST", "/v1/workflows", {"name": "flow", "steps": steps})
    assert (refused.status, refused.pointer) == (422, "/steps/1/name")


async def test_the_first_steps_of_inner_workflows_wait_for_what_the_outer_one_does(
    api: Api,
) -> None:
    await anybody(api)
    left = {"id": "left", "name": "left"}
    flow = {
        "name": "night",
        "steps": [
            {"id": "find", "name": "find"},
            {"id": "a", "after": ["find"], "payload": {"of": {"$output": "find"}},
             "workflow": [{"id": "find", "workflow": [left]}, {"id": "right", "name": "right"}]},
        ],
    }  # fmt: skip
    answer = await api("POST", "/v1/workflows", flow)
    assert statuses(answer.json) == {
        "find": "running", "a.find.left": "waiting", "a.find": "waiting", "a.right": "waiting",
        "a": "waiting",
    }  # fmt: skip
    await end(api, "find", output=7)
    assert (await end(api, "left", output=1), await end(api, "right", output=2)) == (
        {"of": 7}, {"of": 7},
    )  # fmt: skip
    over = await api.get(f"/v1/workflows/{answer.json['id']}?wait=5")
    assert (over["status"], over["steps"][-1]["output"]) == ("completed", {"find": 1, "right": 2})


def test_flattening_deeply_nested_workflows_yields_after_each_step() -> None:
    """Each level adds its options to all steps inside it, which takes about a second in total."""
    steps = [StepRequest(id="a", name="a")]
    for _ in range(200):
        steps = [StepRequest(id="a", workflow=steps), StepRequest(id="b", name="b")]
    turns = 0
    work = flatten_steps(WorkflowRequest("deep", steps))
    with pytest.raises(StopIteration) as done:
        while True:
            next(work)
            turns += 1
    assert turns == len(done.value.value) == 401


async def test_a_step_says_what_its_job_waits_for(api: Api) -> None:
    flow = await begin(api, {"id": "find", "queue": "of-nobody"}, {"id": "sum", "after": ["find"]})
    shown = await api.get(f"/v1/workflows/{flow}")
    job = await api.get(f"/v1/jobs/{shown['steps'][0]['job_id']}")
    assert [step["reason"] for step in shown["steps"]] == [job["reason"], None]
    assert job["reason"] == "no_worker"
    await api.worker(tasks=NAMES, queues=("of-nobody",))
    live = api.node.raft.state.tables.jobs
    await until(lambda: live[int(job["id"])].state == lifecycle.RUNNING)
    assert (await api.get(f"/v1/workflows/{flow}"))["steps"][0]["reason"] is None


async def test_item_results_are_needed_while_their_reader_can_still_run(api: Api) -> None:
    await anybody(api)
    reader = {"id": "sum", "after": ["t"], "payload": {"$output": "t"}}
    flow = await begin(api, {"id": "t", "each": [1]}, {"id": "left", "each": []}, reader)

    def needed() -> list[bool]:
        return [
            is_result_needed(api.node.raft, f"workflow:{flow}/{step}") for step in ("t", "left")
        ]

    await end(api, "t", output=1)
    assert needed() == [True, False]
    await end(api, "sum", error="no")
    assert needed() == [True, False]
    await api("POST", "/v1/dlq/purge", {"all": True})
    assert needed() == [False, False]


async def test_a_key_is_known_when_its_workflow_is_forgotten(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.machine.stored.workflows.tables.workflows.KEPT_MAX", 1)
    body = {"name": "flow", "steps": [{"id": "t", "name": "t", "each": []}]}
    order = {"name": "flow", "steps": [{"id": "ship", "name": "ship"}], "key": "order-7"}
    await anybody(api)
    first = await api("POST", "/v1/workflows", order)
    await end(api, "ship", output="sent")
    assert (await api("POST", "/v1/workflows", body)).status == 201
    again = await api("POST", "/v1/workflows", order)
    assert (again.status, again.json["id"]) == (200, first.json["id"])
    (step,) = again.json["steps"]
    assert (again.json["status"], step["id"], step["output"]) == ("completed", "ship", "sent")
    refused = await api("POST", "/v1/workflows", {**body, "key_ttl_seconds": 5})
    assert (refused.status, refused.pointer) == (422, "/key_ttl_seconds")
    short = {**body, "key": "short", "key_ttl_seconds": 0.001}
    assert (await api("POST", "/v1/workflows", short)).status == 201
