"""A key never returns the run of another workflow."""

import asyncio
from typing import Any

import pytest
from api_fakes import Api

from tests.services.workflows.workflow_helpers import anybody, begin, end


async def submit(api: Api, name: str, task: str = "charge") -> Any:
    body = {"name": name, "key": "order-7", "steps": [{"id": task, "name": task}]}
    return await api("POST", "/v1/workflows", body)


async def checkout(api: Api, **outcome: object) -> str:
    """Starts a run with the key. With an `outcome`, its only step ends."""
    await anybody(api)
    run_id = await begin(api, {"id": "charge"}, name="checkout", key="order-7")
    if outcome:
        await end(api, "charge", **outcome)
    return run_id


def prune(api: Api, run_id: str) -> None:
    table = api.node.raft.state.tables.workflows
    table.forget(table.by_id[int(run_id)])


@pytest.mark.parametrize("stage", ["running", "completed", "pruned"])
async def test_the_key_of_another_workflow_is_refused(api: Api, stage: str) -> None:
    run_id = await (checkout(api) if stage == "running" else checkout(api, output="charged"))
    if stage == "pruned":
        prune(api, run_id)
    refusal = await submit(api, "refund")
    assert refusal.status == 409
    assert f"Run {run_id} " in refusal.json["detail"]
    repeat = await submit(api, "checkout")
    assert (repeat.status, repeat.json["id"]) == (200, run_id)
    assert [step["id"] for step in repeat.json["steps"]] == ["charge"]


@pytest.mark.parametrize("is_pruned", [False, True])
async def test_a_workflow_with_renamed_steps_keeps_its_keys(api: Api, is_pruned: bool) -> None:
    run_id = await checkout(api, output="charged")
    if is_pruned:
        prune(api, run_id)
    repeat = await submit(api, "checkout", "charge_card")
    assert (repeat.status, repeat.json["id"]) == (200, run_id)


@pytest.mark.parametrize("is_pruned", [False, True])
@pytest.mark.parametrize("name", ["chain", "group"])
async def test_a_chain_or_group_is_known_by_all_its_tasks(
    api: Api, name: str, is_pruned: bool
) -> None:
    async def submit_tasks(*tasks: str) -> Any:
        steps = [{"id": str(n), "name": task} for n, task in enumerate(tasks, 1)]
        return await api("POST", "/v1/workflows", {"name": name, "key": "7", "steps": steps})

    await api.worker(tasks=["load", "bill"])
    run_id = (await submit_tasks("load", "bill")).json["id"]
    for task in ("load", "bill"):
        await end(api, task, output=1)
    if is_pruned:
        prune(api, run_id)
    for tasks in (["load", "refund"], ["load"], ["load", "bill", "refund"]):
        refusal = await submit_tasks(*tasks)
        assert refusal.status == 409
        assert f"{name}(bill, load)" in refusal.json["detail"]
    assert (await submit_tasks("load", "bill")).json["id"] == run_id


async def test_a_pruned_run_of_an_earlier_release_is_known_by_its_final_steps(api: Api) -> None:
    run_id = await checkout(api, output="charged")
    prune(api, run_id)
    uniques = api.node.raft.state.tables.uniques
    ((key, record),) = uniques.items()
    record.results = tuple(each for each in record.results if each[0] == "charge")
    uniques[key] = record
    assert (await submit(api, "refund", "refund")).status == 409
    assert (await submit(api, "checkout")).json["id"] == run_id


async def test_one_of_two_concurrent_workflows_is_refused(api: Api) -> None:
    answers = await asyncio.gather(submit(api, "checkout"), submit(api, "refund"))
    assert sorted(each.status for each in answers) == [201, 409]


async def test_the_refusal_does_not_advise_retrying_another_workflow(api: Api) -> None:
    await anybody(api)
    steps = {"id": "charge"}, {"id": "ship", "after": ["charge"]}
    await begin(api, *steps, name="checkout", key="order-7")
    await end(api, "charge", output=1)
    await end(api, "ship", error="no stock")
    assert "of the workflow checkout" in (await submit(api, "refund")).json["detail"]


async def test_a_freed_key_is_free_for_any_workflow(api: Api) -> None:
    await checkout(api, error="declined")
    assert (await submit(api, "refund", "refund")).status == 201
