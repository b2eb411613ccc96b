"""A workflow keeps its rule for failures when the feature level rises, however it is started."""

from __future__ import annotations

from typing import Any

import pytest
from api_fakes import Api
from workflow_helpers import anybody, end

from cluster.machine.commands import RaiseLevel

WAYS = ("submitted", "running", "scheduled", "template", "scheduled template")


def order(rule: str | None = None, **of_fallback: Any) -> dict[str, Any]:
    fallback = {"id": "alert", "after": [{"step": "ship", "on": "failure"}], "payload": 1}
    steps: list[dict[str, Any]] = [
        {"id": "charge", "undo": {"name": "refund"}},
        {"id": "ship", "after": ["charge"]},
        fallback | of_fallback,
    ]
    steps = [{"name": step["id"], "max_retries": 0, **step} for step in steps]
    return {"name": "order", "steps": steps} | ({"failure_rule": rule} if rule else {})


async def must(api: Api, method: str, path: str, body: Any = None) -> Any:
    answer = await api(method, path, body)
    assert answer.status < 300, answer
    return answer.json


async def outcome(api: Api, way: str, workflow: dict[str, Any], level: int, then: int) -> str:
    """Stores the workflow at one level, and returns how it ends at another."""
    api.node.set_level(level)
    await anybody(api)
    if "template" in way:
        await must(api, "PUT", "/v1/templates/order", {"workflow": workflow})
    if "scheduled" in way:
        work = {"template": "order"} if "template" in way else {"workflow": workflow}
        await must(api, "PUT", "/v1/schedules/x", {"schedule": "0 0 1 1 *", **work})
    if way == "running":
        await must(api, "POST", "/v1/workflows", workflow)
    await api.node.proposer.propose(RaiseLevel(then))
    if "scheduled" in way:
        await must(api, "PATCH", "/v1/schedules/x", {"schedule": "0 0 2 1 *"})  # builds the steps
        await must(api, "POST", "/v1/schedules/x/trigger", {})
    elif way == "template":
        await must(api, "POST", "/v1/templates/order/submit", {})
    elif way == "submitted":
        await must(api, "POST", "/v1/workflows", workflow)
    await end(api, "charge")
    await end(api, "ship", error="no")
    await end(api, "alert")
    return str((await api.get("/v1/workflows"))["items"][0]["status"])


@pytest.mark.extended
@pytest.mark.matrix(12)
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(
    ("workflow", "level", "then", "status"),
    [
        (order(), 12, 14, "completed"),
        (order(), 14, 14, "completed"),
        (order(), 13, 14, "undoing"),
        (order("implicit"), 12, 12, "completed"),
        (order("implicit"), 13, 13, "completed"),
        (order("implicit"), 13, 14, "completed"),
        (order("implicit", handles_failure=False), 14, 14, "undoing"),
        (order("declared"), 13, 13, "undoing"),
        (order("declared"), 14, 14, "undoing"),
        (order(handles_failure=True), 12, 12, "completed"),
        (order("declared", handles_failure=True), 12, 14, "completed"),
    ],
)
async def test_a_workflow_keeps_its_rule(
    api: Api, way: str, workflow: dict[str, Any], level: int, then: int, status: str
) -> None:
    assert await outcome(api, way, workflow, level, then) == status


@pytest.mark.parametrize("way", ["scheduled", "template"])
async def test_a_stated_rule_wins_over_the_default_of_the_cluster(api: Api, way: str) -> None:
    api.node.set_level(13)
    await api.node.proposer.propose(RaiseLevel(14))
    assert await outcome(api, way, order("implicit"), 14, 14) == "completed"


async def test_level_12_stores_only_what_its_release_can_read(api: Api) -> None:
    api.node.set_level(12)
    inner = order(handles_failure=True)["steps"]
    nested = {"name": "n", "steps": [{"id": "n", "workflow": inner}], "failure_rule": "declared"}
    schedule = {"schedule": "0 0 1 1 *", "workflow": nested}
    for path, body in (
        ("/v1/schedules/x", schedule),
        ("/v1/templates/a", {"workflow": nested}),
        ("/v1/templates/b", {"schedule": schedule}),
    ):
        await must(api, "PUT", path, body)
        stored = str(await api.get(path))
        assert "alert" in stored
        assert "handles_failure" not in stored and "failure_rule" not in stored
    assert (await must(api, "PUT", "/v1/schedules/x", schedule))["outcome"] == "unchanged"
    reader = order(handles_failure=True, payload={"$outcome": "ship"})
    assert (await api("PUT", "/v1/templates/a", {"workflow": reader})).status == 409


async def test_a_rerun_with_other_steps_keeps_the_rule_of_its_run(api: Api) -> None:
    await must(api, "POST", "/v1/workflows", order("declared"))
    (flow,) = api.node.raft.state.tables.workflows.by_id.values()
    await must(api, "POST", f"/v1/workflows/{flow.id}/rerun", {"graph": order(id="b")["steps"]})
    assert [(plan.id, plan.failure_rule) for plan in flow.plans][2] == ("b", "declared")
