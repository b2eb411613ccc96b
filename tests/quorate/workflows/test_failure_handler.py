"""`flow.on_failure` declares one handler for the failure of any step."""

import asyncio
import json
from functools import partial
from typing import Any

import msgspec
import pytest
from encrypted_tenant import encrypted_app
from observed_nodes import ObservedCluster, simulation

from cluster.actors.applications.graph_differences import step_code
from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.stored.workflows.commands import SubmitWorkflow
from cluster.machine.stored.workflows.rows import StepPlan
from cluster.services.workflows.rebuild_submit_request import rebuild_request
from cluster.services.workflows.validate_and_plan_steps import build_step_plans
from cluster.settings import Settings
from quorate import EndedJob, NonRetryable, Scheduler, Worker
from quorate.errors import Conflict, TaskDefinitionError, ValidationError
from quorate.testing import eager, simulated
from quorate.wire.workflows import WorkflowRequest


class Shop:
    """A workflow whose handler is declared first. The steps in `broken` fail."""

    def __init__(self, app: Scheduler, *broken: str, has_undo: bool = False) -> None:
        self.broken = {*broken}
        self.log: list[Any] = []
        self.failures: dict[str, EndedJob] = {}
        self.seconds = 0
        flow = self.flow = app.workflow("order")

        @flow.on_failure(max_retries=0)
        async def report(order: int, failures: dict[str, EndedJob]) -> None:
            self.failures = failures
            self.log.append((order, *failures))
            self._check("report")

        @flow.task
        async def charge(order: int) -> list[int]:
            self._check("charge")
            return [1, 2, 3]

        @flow.task(each=charge)
        async def pack(item: int) -> None:
            self._check(f"pack {item}")

        @flow.task(after=charge)
        async def mail() -> None:
            await asyncio.sleep(self.seconds)
            self._check("mail")

        @flow.task(after=[pack, mail])
        async def ship() -> str:
            return "shipped"

        if has_undo:

            @charge.undo
            async def refund(job: EndedJob) -> None:
                self.log.append("refund")

    def _check(self, name: str) -> None:
        if name in self.broken:
            raise NonRetryable(f"{name} is broken")


async def test_it_runs_once_before_the_undos_and_learns_all_failures() -> None:
    async with encrypted_app() as app:
        shop = Shop(app, "pack 2", "pack 3", "mail", has_undo=True)
        shop.seconds = 30
        async with Worker(app):
            view = await (await shop.flow.submit(7)).wait()
    assert (view.status, view.graph_version) == ("failed", shop.flow.version)
    assert shop.log == [(7, "pack", "mail"), "refund"]
    mail = shop.failures["mail"]
    assert (mail.error_type, mail.error_message) == ("NonRetryable", "mail is broken")
    assert shop.failures["pack"].output["failed"] == 2
    assert "pack 2 is broken" in str(shop.failures["pack"].error_message)


@simulation(nodes=3)
async def test_only_a_failure_or_timeout_starts_it(cluster: ObservedCluster) -> None:
    shop = Shop(cluster.app)
    shop.seconds = 20
    await cluster.start_worker()
    assert await (await shop.flow.submit(1)).result() == "shipped"
    cancelled = await shop.flow.submit(2)
    late = await shop.flow.submit(3, timeout=10)
    await asyncio.sleep(5)
    await cancelled.cancel()
    cluster.world.kill_leader()
    assert [(await run.wait()).status for run in (cancelled, late)] == ["cancelled", "failed"]
    assert shop.log == [(3, "mail")]


@pytest.mark.parametrize("handler", ["works", "report"])
@pytest.mark.parametrize("repair", ["retry", "dead letter", "rerun"])
@simulation()
async def test_each_failed_repair_starts_it_again(
    cluster: ObservedCluster, repair: str, handler: str
) -> None:
    shop = Shop(cluster.app, "mail", handler)
    client = cluster.app.client
    await cluster.start_worker()
    run = await shop.flow.submit(7)
    for is_fixed in (False, True):
        view = await run.wait()
        assert view.status == "failed"
        if is_fixed:
            shop.broken.remove("mail")
        (mail,) = (step for step in view.steps if step.id == "mail")
        repairs: dict[str, Any] = {
            "retry": partial(client.workflows.retry, run.id),
            "rerun": partial(client.workflows.rerun, run.id, "mail"),
            "dead letter": partial(client.jobs.retry, str(mail.job_id)),
        }
        with pytest.raises(Conflict, match="If that step was a refund") as refusal:
            await repairs[repair]()
        await repairs[repair](confirm=refusal.value.message.split('"')[-2])
    assert await run.result() == "shipped"
    assert shop.log == [(7, "mail")] * 2


@simulation()
async def test_a_rerun_of_one_step_alone_starts_it(cluster: ObservedCluster) -> None:
    shop = Shop(cluster.app)
    await cluster.start_worker()
    run = await shop.flow.submit(7)
    await run.result()
    shop.broken.add("mail")
    await cluster.app.client.workflows.rerun(run.id, "mail", downstream=False)
    assert (await run.wait()).status == "failed"
    assert shop.log == [(7, "mail")]


@pytest.mark.parametrize("has_fallback", [False, True])
@simulation()
async def test_an_included_workflow_has_its_own(
    cluster: ObservedCluster, has_fallback: bool
) -> None:
    shop = Shop(cluster.app, "mail")
    outer = cluster.app.workflow("outer")
    included = outer.include(shop.flow)

    @outer.on_failure
    def alert(failures):  # type: ignore[no-untyped-def]
        shop.log.append({name: job.error_type for name, job in failures.items()})

    if has_fallback:
        outer.add("simulate", after=included.failed, handles_failure=True, payload={})
    await cluster.start_worker()
    view = await (await outer.submit(7)).wait()
    assert view.graph_version == outer.version
    assert view.status == ("completed" if has_fallback else "failed")
    assert shop.log == [(7, "mail"), *([] if has_fallback else [{"order.mail": "NonRetryable"}])]


@simulation()
async def test_a_lost_race_of_waits_does_not_hold_it_up(cluster: ObservedCluster) -> None:
    flow = cluster.app.workflow("race")
    calls = []

    @flow.task(after=[flow.wait("paid", event="paid"), flow.wait("late", 5)], join="any")
    async def decide() -> None:
        raise NonRetryable("no")

    @flow.on_failure
    async def report() -> None:
        calls.append(1)

    await cluster.start_worker()
    assert (await (await flow.submit()).wait()).status == "failed"
    assert calls == [1]


HANDLER = {"id": "report", "name": "report", "on_workflow_failure": True}
WORK = {"id": "work", "name": "work"}


@simulation()
async def test_over_http(cluster: ObservedCluster) -> None:
    seen = []

    @cluster.app.task(name="report")
    async def report(failures: dict[str, EndedJob]) -> None:
        seen.append({name: job.status for name, job in failures.items()})

    await cluster.start_worker()
    workflows = cluster.app.client.workflows
    wait = {"id": "paid", "wait_for": {"event": "paid", "timeout_seconds": 1}}
    view = await workflows.submit("http", [HANDLER, wait])
    await asyncio.sleep(5)
    assert seen == [{"paid": "failed"}]
    assert [step.on_workflow_failure for step in view.steps] == [False, True]
    for steps in (
        [HANDLER],
        [WORK, HANDLER, {**HANDLER, "id": "second"}],
        [WORK, {**HANDLER, "after": ["work"]}],
        [HANDLER, {**WORK, "after": ["report"]}],
        [{**WORK, "payload": {"$failures": True}}],
        [WORK, {**wait, "on_workflow_failure": True}],
    ):
        with pytest.raises(ValidationError):
            await workflows.submit("bad", steps)


def test_the_kit_runs_an_existing_task_as_the_handler() -> None:
    app = Scheduler(name="shop")
    flow = app.workflow("failures")
    seen = []

    @app.task
    def alert(failures: dict[str, EndedJob]) -> None:
        seen.extend(failures)

    @flow.task
    def failures() -> None:
        raise NonRetryable("no")

    def other() -> None: ...

    handler = flow.on_failure(alert)
    with pytest.raises(TaskDefinitionError, match="second failure handler"):
        flow.on_failure(other)
    with pytest.raises(TaskDefinitionError, match="which runs last"):
        flow.add("simulate", after=handler)
    with eager(app):
        assert flow.submit_sync().wait().status == "failed"
    assert seen == ["failures"]


def _plans(*steps: dict[str, Any]) -> tuple[StepPlan, ...]:
    request = msgspec.json.decode(json.dumps({"name": "w", "steps": steps}), type=WorkflowRequest)
    return run_to_end(build_step_plans(request, Settings()))


def test_a_later_step_changes_neither_the_handler_nor_any_priority() -> None:
    handler = {**HANDLER, "priority": 1}
    old = _plans(handler, WORK)
    new = _plans(handler, WORK, {"id": "more", "name": "more", "after": ["work"]})
    assert [new[edge.step].id for edge in new[-1].after] == ["more"]
    codes = {step_code(plans, plans[-1], bytes, is_fixed=True) for plans in (old, new)}
    assert len(codes) == 1
    assert [plan.spec.priority for plan in new] == [5, 5, 1]


def test_a_lost_run_can_be_submitted_again() -> None:
    plans = _plans(HANDLER, {"id": "inner", "workflow": [WORK, HANDLER]})
    assert rebuild_request(SubmitWorkflow("w", plans), bytes) is not None


async def test_a_scheduled_run_has_it() -> None:
    app = Scheduler(name="shop")
    shop = Shop(app, "charge")
    app.cron("0 3 * * *", id="nightly", payload={"order": 7})(shop.flow)
    async with simulated(app) as world:
        await world.run("2d")
    assert shop.log == [(7, "charge")] * 2
