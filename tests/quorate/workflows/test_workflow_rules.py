"""Tests a workflow's failure rule, its doubtful steps and the marks of incomplete steps."""

import asyncio
from typing import Any

import pytest

from quorate import Client, Conflict, PayloadInvalid, Scheduler, TaskDefinitionError, Worker
from quorate.application.workflow_functions import Flow
from quorate.clients.resources.workflows import Run
from quorate.testing import eager, local_node


def order(app: Scheduler) -> Flow:
    flow = app.workflow("order")

    @flow.task(max_retries=0)
    async def sms() -> None:
        raise ConnectionError

    @flow.task(after=sms.failed)
    async def mail() -> None: ...

    app.cron("0 0 1 1 *")(flow)
    app.template()(flow)
    app.on("ordered")(flow)
    return flow


async def statuses(app: Scheduler, flow: Flow) -> set[str]:
    """Starts the workflow in every way, and returns how the runs end."""
    workflows = app.client.workflows
    await app.sync_schedules()
    async with Worker(app), asyncio.timeout(60):
        await flow.submit()
        await workflows.submit("order", flow.definition())
        await app.client.schedules.trigger("order")
        await app.client.templates.submit("order")
        await app.client.events.send("ordered")
        await asyncio.sleep(5)
        runs = (await workflows.list()).items
        assert len(runs) == 5
        return {(await Run(workflows, run.id).wait()).status for run in runs}


async def test_a_step_that_runs_on_a_failure_does_not_handle_it() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop")
        assert await statuses(app, order(app)) == {"failed"}
        await app.close()


@pytest.mark.parametrize(("rule", "status"), [(None, "failed"), ("implicit", "completed")])
async def test_a_stated_failure_rule_keeps_its_meaning(rule: Any, status: str) -> None:
    async with local_node() as url, Client(url) as client:
        app = Scheduler(url, name="shop")
        steps = order(app).definition()
        workflow = {"name": "order", "steps": steps, **({"failure_rule": rule} if rule else {})}
        async with Worker(app):
            await client.workflows.submit("order", steps, failure_rule=rule)
            await client.templates.set("by-hand", workflow=workflow)
            await client.templates.submit("by-hand")
            runs = (await client.workflows.list()).items
            ended = [await Run(client.workflows, run.id).wait(60) for run in runs]
        assert [run.status for run in ended] == [status] * 2
        await app.close()


async def test_a_step_that_cannot_work_is_refused() -> None:
    flow = Scheduler(name="shop").workflow("doubtful")

    @flow.task()
    async def find() -> str:
        return "a"

    async def page(person: str, text: str) -> None: ...
    async def shrink(path: str) -> None: ...

    with pytest.raises(TaskDefinitionError, match="is not a list"):
        flow.task(each=find)(shrink)
    flow.task(after=find.failed, handles_failure=False)(page)
    with pytest.raises(PayloadInvalid, match="parameter person"):
        await flow.submit()


async def test_a_parameter_beside_the_item_gets_the_result_despite_its_default() -> None:
    flow, seen = (app := Scheduler(name="shop")).workflow("sizes"), []

    @flow.task()
    async def size() -> int:
        return 9

    @flow.task(each=["a"], after=size)
    async def shrink(path: str, size: int = 1) -> None:
        seen.append(size)

    with eager(app):
        await (await flow.submit()).wait()
    assert seen == [9]


@pytest.mark.parametrize("reads", ["summary", "results"])
async def test_marking_an_incomplete_fan_out_needs_allow_partial(reads: str) -> None:
    flow = (app := Scheduler(name="shop")).workflow("partial")

    @flow.task(each=[1, 0], max_retries=0)
    async def parse(number: int) -> None:
        assert number

    async def summary(parse: dict[str, Any]) -> int:
        return int(parse["completed"])

    async def results(parse: list[None]) -> int:
        return len(parse)

    flow.task()(summary if reads == "summary" else results)
    with eager(app):
        await (run := await flow.submit()).wait()
        with pytest.raises(Conflict, match="allow_partial"):
            await run.mark("parse")
        await run.mark("parse", allow_partial=True)
        assert await run.result() == 1
