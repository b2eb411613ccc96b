"""A workflow has the same result alone, inside another one, and whatever its last step is."""

from typing import Any

import pytest
from api_fakes import Api
from workflow_helpers import anybody, end, statuses

OK = {"id": "ok", "wait_for": {"event": "never", "timeout_seconds": 3_600}}
AUTO = {"id": "auto", "name": "left"}
GO = {"id": "go", "name": "sum", "after": ["ok", "auto"], "join": "any"}
THEN = {"id": "then", "name": "ship", "after": ["go"]}
NEXT = {"id": "next", "name": "report", "after": ["inner"]}


async def run(api: Api, steps: list[dict[str, Any]], *tasks: str) -> Any:
    """Starts a workflow, completes one job per task in order, and returns the workflow."""
    await anybody(api)
    flow = await api("POST", "/v1/workflows", {"name": "flow", "steps": steps})
    assert flow.status == 201, flow
    for task in tasks:
        await end(api, task, output=1)
    return await api.get(f"/v1/workflows/{flow.json['id']}")


def inner(*steps: dict[str, Any], step_id: str = "inner") -> dict[str, Any]:
    return {"id": step_id, "workflow": steps}


@pytest.mark.parametrize(
    ("steps", "tasks"),
    [
        ([inner(OK, AUTO, GO), NEXT], "left sum report"),
        ([inner(OK, AUTO, GO)], "left sum"),
        ([inner(OK, AUTO, GO, THEN), NEXT], "left sum ship report"),
        ([inner(inner(OK, AUTO, GO, THEN, step_id="deep")), NEXT], "left sum ship report"),
        (
            [inner(inner(OK | {"id": "wait"}, step_id="ok"), AUTO, GO, THEN), NEXT],
            "left sum ship report",
        ),
    ],
    ids=["before a step", "last", "with later steps", "twice included", "the wait included"],
)
async def test_a_wait_that_lost_its_race_is_skipped_in_an_included_workflow(
    api: Api, steps: list[dict[str, Any]], tasks: str
) -> None:
    flow = await run(api, steps, *tasks.split())
    assert flow["status"] == "completed"
    skipped = [step for step, status in statuses(flow).items() if status != "completed"]
    assert skipped
    assert all("ok" in step.split(".") for step in skipped)


FIRST = {"id": "first", "wait_for": {"seconds": 100}}
SECOND = OK | {"after": ["first"]}
CHAIN = [{"id": f"w{n}", "wait_for": {"seconds": 9}, "after": [f"w{n - 1}"]} for n in range(1, 990)]


@pytest.mark.parametrize(
    "steps",
    [
        [FIRST, SECOND, AUTO, GO],
        [inner(FIRST, SECOND, AUTO, GO)],
        [inner(FIRST, SECOND | {"id": "second"}, step_id="ok"), AUTO, GO],
        [FIRST, inner(OK, step_id="ok") | {"after": ["first"]}, AUTO, GO],
        [FIRST, OK | {"after": [{"step": "first", "on": "ended"}]}, AUTO, GO],
        [FIRST | {"id": "w0"}, *CHAIN, OK | {"after": [CHAIN[-1]["id"]]}, AUTO, GO],
    ],
    ids=["two", "all included", "both included", "second included", "after any end", "long"],
)
async def test_waits_in_a_row_lose_a_race_together(api: Api, steps: list[dict[str, Any]]) -> None:
    flow = await run(api, steps, "left", "sum")
    assert flow["status"] == "completed"
    completed = {step for step, status in statuses(flow).items() if status != "skipped"}
    assert {step.rpartition(".")[2] for step in completed} - {"inner"} == {"auto", "go"}


@pytest.mark.parametrize("last", [THEN, FIRST | {"id": "then"}], ids=["job", "wait"])
async def test_waits_in_a_row_go_on_for_a_step_that_needs_them(
    api: Api, last: dict[str, Any]
) -> None:
    flow = await run(api, [FIRST, SECOND, AUTO, GO, last | {"after": ["ok"]}], "left", "sum")
    assert (statuses(flow)["first"], statuses(flow)["ok"]) == ("running", "waiting")


async def test_a_wait_that_is_the_last_step_of_an_included_workflow_is_needed(api: Api) -> None:
    flow = await run(api, [inner(OK, AUTO), NEXT], "left")
    assert (statuses(flow)["inner.ok"], statuses(flow)["next"]) == ("running", "waiting")


async def test_a_wait_loses_against_an_included_workflow_that_a_skip_has_ended(api: Api) -> None:
    late = {"id": "late", "wait_for": {"seconds": 3_600}}
    last = {"id": "last", "wait_for": {"event": "sent"}, "after": ["ok", "auto"], "join": "any"}
    race = NEXT | {"after": ["late", "inner"], "join": "any"}
    await api("POST", "/v1/events/sent", {})
    flow = await run(api, [late, inner(OK, AUTO, last), race], "left")
    assert (statuses(flow)["late"], statuses(flow)["next"]) == ("skipped", "running")


@pytest.mark.parametrize("items", [[], [1, 2]])
async def test_a_last_step_with_each_has_its_output(api: Api, items: list[int]) -> None:
    each = {"id": "shrink", "name": "shrink", "each": items}
    flow = await run(api, [each], *["shrink"] * len(items))
    output = flow["steps"][0]["output"]
    assert output.pop("tag")
    assert output == {"total": len(items), "completed": len(items), "failed": 0, "errors": []}


async def test_a_last_step_with_each_reports_its_failures(api: Api) -> None:
    each = {"id": "shrink", "name": "shrink", "each": [1, 2], "max_retries": 0}
    flow = await run(api, [each], "shrink")
    assert flow["steps"][0]["output"] is None, "it is still running"
    await end(api, "shrink", error="too large")
    output = (await api.get(f"/v1/workflows/{flow['id']}"))["steps"][0]["output"]
    assert (output["completed"], output["failed"], len(output["errors"])) == (1, 1, 1)
