"""Tests workflow steps with conditions on earlier outputs, and the timeout of a workflow."""

from typing import Any

import pytest
from api_fakes import Api
from workflow_helpers import anybody, begin, end, statuses

BIG = {"step": "sum", "when": {"pointer": "/total", "op": ">", "value": 100}}
SMALL = {"step": "sum", "when": {"pointer": "/total", "op": "<=", "value": 100}}


async def test_a_steps_output_chooses_the_branch(api: Api) -> None:
    await anybody(api)
    flow = await begin(
        api, {"id": "sum"}, {"id": "left", "after": [BIG]}, {"id": "right", "after": [SMALL]}
    )
    await end(api, "sum", output={"total": 101})
    assert await end(api, "left") == {"total": 101}
    shown = await api.get(f"/v1/workflows/{flow}?wait=5")
    assert statuses(shown) == {"sum": "completed", "left": "completed", "right": "skipped"}
    assert shown["steps"][2]["reason"] == "step sum did not return /total <= 100"
    assert shown["steps"][1]["after"] == [{"on": "success", "at_least": None, **BIG}]
    assert shown["status"] == "completed"


@pytest.mark.parametrize(
    ("after", "pointer"),
    [
        ({"step": "sum", "when": {"op": "~", "value": 1}}, "/steps/1/after/0/when/op"),
        ({"step": "sum", "when": {"op": "=="}}, "/steps/1/after/0/when/value"),
        ({"step": "sum", "when": {"op": "==", "value": 10**30}}, "/steps/1/after/0/when/value"),
        ({"step": "sum", "when": {"op": "==", "value": [1]}}, "/steps/1/after/0/when/value"),
        (
            {"step": "sum", "when": {"op": "==", "value": 1, "pointer": "total"}},
            "/steps/1/after/0/when/pointer",
        ),
        (
            {"step": "all", "at_least": 1, "when": {"op": "==", "value": 1}},
            "/steps/1/after/0/when",
        ),
    ],
)
async def test_an_invalid_condition_is_refused_with_its_pointer(
    api: Api, after: dict[str, Any], pointer: str
) -> None:
    steps = [
        {"id": "sum", "name": "t"},
        {"id": "b", "name": "t", "after": [after]},
        {"id": "all", "name": "t", "each": [1]},
    ]
    refused = await api("POST", "/v1/workflows", {"name": "flow", "steps": steps})
    assert (refused.status, refused.json["errors"][0]["pointer"]) == (422, pointer)


async def test_a_workflow_shows_when_its_time_is_up(api: Api) -> None:
    await anybody(api)
    flow = await begin(
        api, {"id": "sum"}, {"id": "alert", "after": [{"step": "sum", "on": "failure"}]},
        timeout_seconds=1,
    )  # fmt: skip
    assert (await api.get(f"/v1/workflows/{flow}"))["deadline"] is not None


async def test_a_terse_stored_failure_is_shown_with_an_explanation(api: Api) -> None:
    await anybody(api)
    flow = await begin(api, {"id": "find"}, {"id": "shrink", "each": "find"})
    await end(api, "find", output=7)
    shown = await api.get(f"/v1/workflows/{flow}?wait=5")
    for reason in (shown["steps"][1]["reason"], shown["reason"]):
        assert "the output of step find is no list to go through (" in reason
        assert reason.endswith("so that step must return a list)")
