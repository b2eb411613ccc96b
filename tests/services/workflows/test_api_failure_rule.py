"""A new workflow has the failure rule `declared`, and a stored or stated rule keeps its meaning.

Release 0.7.0 wrote the logs, with `stored_logs/make.py`. Each has one definition as a running
workflow, two templates and two schedules.
"""

from pathlib import Path
from typing import Any

import pytest
from api_fakes import Api, continuing
from workflow_helpers import anybody, end

TIMING = {"schedule": "0 0 1 1 *"}
WAYS = ("running", "template", "inline", "templated", "schedule template")
# The rule `implicit` lets the alert handle the failure. Otherwise the charge is refunded.
STATUS_BY_RULE = {"implicit": "completed", "declared": "undoing"}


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


async def store(api: Api, workflow: dict[str, Any]) -> str:
    """Stores what the logs have, and returns the id of the running workflow."""
    await must(api, "PUT", "/v1/templates/order", {"workflow": workflow})
    await must(api, "PUT", "/v1/templates/yearly", {"schedule": TIMING | {"workflow": workflow}})
    await must(api, "PUT", "/v1/schedules/inline", TIMING | {"workflow": workflow})
    await must(api, "PUT", "/v1/schedules/templated", TIMING | {"template": "order"})
    return str((await must(api, "POST", "/v1/workflows", workflow))["id"])


async def outcome(api: Api, way: str, running: str) -> str:
    """Starts the stored workflow in this way, and returns how it ends if `ship` fails."""
    if way != "running":
        await must(api, "POST", f"/v1/workflows/{running}/cancel", {})
    if way == "schedule template":
        await must(api, "POST", "/v1/templates/yearly/submit", {"key": (way := "made")})
    if way == "template":
        await must(api, "POST", "/v1/templates/order/submit", {})
    elif way != "running":
        path = f"/v1/schedules/{way}"
        await must(api, "PATCH", path, {"schedule": "0 0 2 1 *"})  # This builds the steps again.
        await must(api, "POST", f"{path}/trigger", {})
    await anybody(api)
    await end(api, "charge")
    await end(api, "ship", error="no")
    await end(api, "alert")
    return str((await api.get("/v1/workflows"))["items"][0]["status"])


@pytest.mark.parametrize(
    ("workflow", "status"),
    [
        (order(), "undoing"),
        (order("declared"), "undoing"),
        (order(handles_failure=True), "completed"),
        (order("implicit"), "completed"),
        (order("implicit", handles_failure=False), "undoing"),
    ],
)
@pytest.mark.parametrize("way", WAYS)
async def test_a_new_definition_is_declared_unless_it_states_a_rule(
    api: Api, way: str, workflow: dict[str, Any], status: str
) -> None:
    assert await outcome(api, way, await store(api, workflow)) == status


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(
    ("log", "status"),
    [
        ("unstated_12", "completed"),
        ("unstated_13", "undoing"),
        ("unstated_17", "completed"),
        ("flagged_17", "undoing"),
        ("implicit_12", "completed"),
        ("implicit_13", "completed"),
        ("implicit_17", "completed"),
        ("implicit_after_13", "completed"),
    ],
)
async def test_a_stored_definition_keeps_its_rule(
    tmp_path: Path, way: str, log: str, status: str
) -> None:
    if (log, way) == ("implicit_13", "schedule template"):
        status = "undoing"  # At that level, such a template was stored without its rule.
    async with continuing(tmp_path, f"rule_{log}") as (api, running):
        assert await outcome(api, way, running) == status


@pytest.mark.parametrize(
    ("log", "rule"),
    [("unstated_17", "implicit"), ("unstated_13", "declared"), ("flagged_17", "declared")],
)
async def test_a_definition_that_is_read_and_sent_back_keeps_its_rule(
    tmp_path: Path, log: str, rule: str
) -> None:
    async with continuing(tmp_path, f"rule_{log}") as (api, running):
        inline = (await api.get("/v1/schedules/inline"))["workflow"]
        template = (await api.get("/v1/templates/order"))["definition"]
        yearly = (await api.get("/v1/templates/yearly"))["definition"]
        preview = (await must(api, "POST", "/v1/templates/order/preview", {}))["request"]
        shown = inline, template, yearly["workflow"], preview
        assert {each["failure_rule"] for each in shown} == {rule}

        for expected in ("changed", "unchanged"):  # The first PUT adds the types of the inputs.
            sent = await must(api, "PUT", "/v1/schedules/inline", TIMING | {"workflow": inline})
            assert sent["outcome"] == expected
            assert (await api.get("/v1/schedules/inline"))["workflow"] == inline
        for name, content in (("order", {"workflow": template}), ("yearly", {"schedule": yearly})):
            assert not (await must(api, "POST", f"/v1/templates/{name}/plan", content))["changes"]
            assert (await must(api, "PUT", f"/v1/templates/{name}", content))["version"] == 1

        await must(api, "PUT", "/v1/schedules/copy", TIMING | {"workflow": inline})
        assert await outcome(api, "copy", running) == STATUS_BY_RULE[rule]


@pytest.mark.parametrize("method", ["PUT", "PATCH"])
async def test_a_workflow_that_replaces_a_stored_one_is_new(tmp_path: Path, method: str) -> None:
    async with continuing(tmp_path, "rule_unstated_17") as (api, running):
        answer = await must(api, method, "/v1/schedules/inline", TIMING | {"workflow": order()})
        assert (answer["outcome"], answer["workflow"]["failure_rule"]) == ("changed", "declared")
        assert await outcome(api, "inline", running) == "undoing"


async def test_a_rollback_returns_to_the_rule_of_the_old_version(tmp_path: Path) -> None:
    async with continuing(tmp_path, "rule_unstated_17") as (api, running):
        new = await must(api, "PUT", "/v1/templates/order", {"workflow": order()})
        assert (new["version"], new["definition"]["failure_rule"]) == (2, "declared")
        await must(api, "POST", "/v1/templates/order/activate", {"version": 1})
        assert await outcome(api, "templated", running) == "completed"


async def test_repeating_a_definition_without_a_rule_changes_nothing(api: Api) -> None:
    body = TIMING | {"id": "x", "workflow": order()}
    for _ in range(2):
        created = await api("POST", "/v1/schedules", body, Idempotency_Key="k")
        assert (created.status, created.json["workflow"]["failure_rule"]) == (201, "declared")
        assert (await must(api, "PUT", "/v1/schedules/x", body))["outcome"] == "unchanged"
        assert (await must(api, "PUT", "/v1/templates/t", {"workflow": order()}))["version"] == 1


async def test_a_definition_without_a_failure_edge_is_stored_as_it_is(api: Api) -> None:
    workflow = {"name": "w", "steps": order()["steps"][:2]}
    await store(api, workflow)
    assert (await api.get("/v1/schedules/inline"))["workflow"] == workflow
    assert (await api.get("/v1/templates/order"))["definition"] == workflow


async def test_a_failure_edge_may_be_nested_or_come_from_a_parameter(api: Api) -> None:
    nested = {"name": "n", "steps": [{"id": "n", "workflow": order()["steps"]}]}
    open_edge = order(after=[{"step": "ship", "on": {"$param": "on"}}])
    for content in (
        {"workflow": nested},
        {"workflow": open_edge, "parameters": {"on": {"default": "success"}}},
    ):
        stored = await must(api, "PUT", "/v1/templates/t", content)
        assert stored["definition"]["failure_rule"] == "declared"


async def rule_after_rerun(api: Api, run: str) -> str | None:
    await must(api, "POST", f"/v1/workflows/{run}/rerun", {"graph": order(id="b")["steps"]})
    plan = api.node.raft.state.tables.workflows.by_id[int(run)].plans[2]
    assert plan.id == "b"
    return plan.failure_rule


@pytest.mark.parametrize(
    ("workflow", "rule"),
    [
        (order("implicit"), "implicit"),
        (order(), "declared"),
        ({"name": "order", "steps": order()["steps"][:2]}, "declared"),
    ],
)
async def test_a_rerun_with_other_steps_keeps_the_rule_of_its_run(
    api: Api, workflow: dict[str, Any], rule: str
) -> None:
    run = await must(api, "POST", "/v1/workflows", workflow)
    assert await rule_after_rerun(api, run["id"]) == rule


@pytest.mark.parametrize(("log", "rule"), [("unstated_17", "implicit"), ("flagged_17", "declared")])
async def test_a_rerun_keeps_the_rule_of_a_stored_run(tmp_path: Path, log: str, rule: str) -> None:
    async with continuing(tmp_path, f"rule_{log}") as (api, running):
        assert await rule_after_rerun(api, running) == rule
