"""Tests workflow steps that have follow-up jobs (`on_success`, `on_failure`)."""

from api_fakes import Api
from workflow_helpers import anybody, begin, end

ALERT = {"name": "alert", "payload": {"to": "ann"}, "max_retries": 0}


async def test_follow_up_jobs_are_not_steps_of_the_workflow(api: Api) -> None:
    await anybody(api)
    flow = await begin(
        api,
        {"id": "charge", "on_failure": ALERT,
         "on_success": {"name": "report", "on_success": {"name": "sum"}},
         "undo": {"name": "refund", "max_retries": 0, "on_failure": ALERT}},
        {"id": "ship", "after": ["charge"], "on_failure": ALERT},
    )  # fmt: skip
    await end(api, "charge", output="receipt 9")
    assert (await end(api, "report"))["job"]["output"] == "receipt 9"
    assert (await end(api, "sum"))["job"]["name"] == "report"
    await end(api, "ship", error="no stock")
    told = await end(api, "alert", error="nobody reads it")
    assert (told["to"], told["job"]["error_message"]) == ("ann", "no stock")
    await end(api, "refund", error="no money")
    assert (await end(api, "alert"))["job"]["error_message"] == "no money"
    shown = await api.get(f"/v1/workflows/{flow}")
    assert (shown["status"], len(shown["steps"])) == ("failed", 2)


async def test_each_item_has_its_own_follow_up_job(api: Api) -> None:
    await anybody(api)
    await begin(api, {"id": "shrink", "each": ["a", "b"], "on_failure": ALERT})
    await end(api, "shrink", error="broken")
    await end(api, "shrink")
    assert (await end(api, "alert"))["job"]["error_message"] == "broken"
    assert not api.node.raft.state.tables.jobs
