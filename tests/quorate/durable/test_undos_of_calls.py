"""A call that has charged is refunded, even if it is cancelled halfway or a clone takes it over."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import patch

import pytest

from quorate import Context, EndedJob, Retry, RetryLater, Scheduler
from quorate.application.durable.step_store_interface import Store, SuspendTimeouts
from quorate.errors import Conflict, TaskDefinitionError
from quorate.testing import eager
from tests.quorate.durable.shop_releases import Shop, open_shop

CHARGING_S = 2
BETWEEN_TRIES_S = 7


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with open_shop() as found:
        found.options = {"max_retries": 0}
        yield found


async def place_order(
    shop: Shop, timeouts: int = 0, delay: int = 0, patience: int | None = None, **undo: Any
) -> set[str]:
    """Returns the keys of the charges. `shop.done` gets the keys of the refunded ones."""
    charges: set[str] = set()

    async def order(ctx: Context) -> None:
        async with asyncio.timeout(patience):
            await ctx.call("charge", pay.with_options(delay=delay))
        await ctx.run("pack", int)
        await shop.wait()

    app = shop.app(order)

    @app.task(max_retries=1, retry=Retry(strategy="fixed", base_seconds=5, jitter=False))
    async def pay(ctx: Context) -> str:
        charges.add(ctx.public_id)
        await asyncio.sleep(5)
        if ctx.attempt <= timeouts:
            raise TimeoutError
        return ctx.public_id

    @pay.undo(**undo)
    async def refund(job: EndedJob) -> None:
        shop.done.append(job.output)

    await shop.site.start(app, release="1")
    shop.job = await app.submit("order")
    return charges


async def payment(shop: Shop) -> Any:
    (job,) = (await shop.jobs.list(name="pay")).items
    return job


@pytest.mark.parametrize(
    ("timeouts", "seconds"), [(0, CHARGING_S), (1, CHARGING_S), (1, BETWEEN_TRIES_S)]
)
async def test_a_begun_call_finishes_and_is_undone(shop: Shop, timeouts: int, seconds: int) -> None:
    charges = await place_order(shop, timeouts)
    await asyncio.sleep(seconds)
    await shop.job.cancel()
    await asyncio.sleep(20)
    assert await shop.job.status() == "cancelled"
    assert shop.done == [*charges] != []


async def test_a_call_that_has_not_begun_is_cancelled(shop: Shop) -> None:
    charges = await place_order(shop, delay=5)
    await asyncio.sleep(2)
    await shop.job.cancel()
    await asyncio.sleep(10)
    assert (await payment(shop)).status == "cancelled"
    assert not charges


async def test_a_task_can_let_its_calls_be_interrupted(shop: Shop) -> None:
    await place_order(shop, finish_calls=False)
    await asyncio.sleep(CHARGING_S)
    await shop.job.cancel()
    await asyncio.sleep(10)
    assert (await payment(shop)).status == "cancelled"
    assert shop.done == []


@pytest.mark.parametrize("seconds", [CHARGING_S, BETWEEN_TRIES_S])
async def test_only_skipping_the_clean_up_ends_a_begun_call(shop: Shop, seconds: int) -> None:
    await place_order(shop, timeouts=1)
    await asyncio.sleep(seconds)
    job = await payment(shop)
    await shop.site.client.transport.json("POST", "/v1/jobs/cancel", {"filter": {"name": "pay"}})
    await shop.site.client.queues.purge(job.queue)
    with pytest.raises(Conflict, match="--no-clean-up"):
        await shop.jobs.cancel(job.id)
    await shop.jobs.cancel(job.id, clean_up=False)
    assert (await payment(shop)).status == "cancelled"


async def test_the_retry_of_a_call_without_a_receipt_refunds(shop: Shop) -> None:
    charges = await place_order(shop, timeouts=2)
    await asyncio.sleep(CHARGING_S)
    await shop.job.cancel()
    await asyncio.sleep(20)
    await shop.jobs.retry((await payment(shop)).id)
    await asyncio.sleep(10)
    assert shop.done == [*charges] != []


async def test_a_retried_caller_continues_a_call_without_a_receipt(shop: Shop) -> None:
    charges = await place_order(shop, timeouts=2, patience=BETWEEN_TRIES_S)
    await asyncio.sleep(25)
    await shop.retry(failed_steps="repeat")
    await asyncio.sleep(10)
    assert (await payment(shop)).status == "completed"
    assert len(charges) == 1
    assert shop.done == []


async def test_a_caller_is_not_restored_once_its_call_is_to_be_undone(shop: Shop) -> None:
    charges = await place_order(shop)
    await asyncio.sleep(CHARGING_S)
    client = shop.site.client
    body = {"ids": [shop.job.id], "clean_up": False}
    answer = await client.transport.json("POST", "/v1/jobs/cancel", body)
    await asyncio.sleep(1)
    assert (await client.undo.run(answer["undo"])).undone == 0
    await asyncio.sleep(10)
    assert shop.done == [*charges] != []


async def start_workflow(
    shop: Shop, timeouts: int = 0, *, time_limit: float | None = None, **step: Any
) -> tuple[Any, set[str]]:
    """Returns the run, and the keys of its charges. A charge takes five seconds."""
    charges: set[str] = set()
    app = shop.app(lambda: None)
    flow = app.workflow("checkout")

    @flow.task(max_retries=1, retry=Retry(strategy="fixed", base_seconds=5, jitter=False), **step)
    async def pay(ctx: Context) -> str:
        charges.add(ctx.public_id)
        await asyncio.sleep(5)
        if ctx.attempt <= timeouts:
            raise TimeoutError
        return ctx.public_id

    @pay.undo
    async def refund(job: EndedJob) -> None:
        shop.done.append(job.output)

    @flow.task()
    async def advertise() -> None:
        await asyncio.sleep(15)
        shop.done.append("advertised")

    @flow.task(after=pay)
    async def ship() -> None:
        shop.done.append("shipped")

    await shop.site.start(app, release="1")
    return await flow.submit(timeout=time_limit), charges


@pytest.mark.parametrize(
    ("timeouts", "seconds"), [(0, CHARGING_S), (1, CHARGING_S), (1, BETWEEN_TRIES_S)]
)
async def test_a_begun_workflow_step_finishes_and_is_undone(
    shop: Shop, timeouts: int, seconds: int
) -> None:
    run, charges = await start_workflow(shop, timeouts)
    await asyncio.sleep(seconds)
    await run.cancel()
    await asyncio.sleep(20)
    assert (await shop.site.client.workflows.get(run.id)).status == "cancelled"
    assert shop.done == [*charges] != []


@pytest.mark.parametrize(
    ("timeouts", "seconds"), [(0, CHARGING_S), (1, CHARGING_S), (1, BETWEEN_TRIES_S)]
)
async def test_a_begun_step_outlasts_the_timeout_of_its_workflow_and_is_undone(
    shop: Shop, timeouts: int, seconds: int
) -> None:
    run, charges = await start_workflow(shop, timeouts, time_limit=seconds)
    await asyncio.sleep(30)
    assert (await shop.site.client.workflows.get(run.id)).status == "failed"
    assert shop.done == [*charges] != []


async def test_only_the_begun_items_of_a_fan_out_finish(shop: Shop) -> None:
    run, charges = await start_workflow(shop, each=range(5), max_parallel=2)
    await asyncio.sleep(CHARGING_S)
    await run.cancel()
    await asyncio.sleep(20)
    assert (await shop.site.client.workflows.get(run.id)).status == "cancelled"
    assert len(charges) == 2
    assert sorted(shop.done) == sorted(charges)


async def test_a_workflow_step_that_has_not_begun_is_cancelled(shop: Shop) -> None:
    await shop.site.client.queues.pause("payments")
    run, charges = await start_workflow(shop, queue="payments")
    await run.cancel()
    await asyncio.sleep(1)
    assert (await shop.site.client.workflows.get(run.id)).status == "cancelled"
    assert not charges


async def test_cancelling_its_job_ends_a_begun_workflow_step(shop: Shop) -> None:
    run, _ = await start_workflow(shop)
    await asyncio.sleep(CHARGING_S)
    await run.cancel()
    (job,) = (await shop.jobs.list(name="checkout.pay")).items
    await shop.jobs.cancel(job.job_id)
    await asyncio.sleep(1)
    assert (await shop.site.client.workflows.get(run.id)).status == "cancelled"


async def test_eager_undoes_a_call_during_which_its_caller_is_cancelled() -> None:
    app, refunds = Scheduler(name="kit"), []

    @app.task()
    async def pay(caller: str) -> str:
        await app.client.jobs.cancel(caller)
        await asyncio.sleep(0.01)
        return "receipt"

    @pay.undo
    async def refund(job: EndedJob) -> None:
        refunds.append(job.output)

    @app.task()
    async def order(ctx: Context) -> None:
        await ctx.call("charge", pay, ctx.job_id)
        await ctx.event("delivered", timeout="1d")

    with eager(app):
        job = await order.submit()
        assert (await job.wait()).status == "cancelled"
    assert refunds == ["receipt"]


def test_a_workflow_step_refuses_the_option() -> None:
    @Scheduler(name="shop").workflow("order").task()
    async def pay() -> None: ...

    async def refund(job: EndedJob) -> None: ...

    with pytest.raises(TaskDefinitionError, match=r"ctx\.call"):
        pay.undo(finish_calls=False)(refund)


@pytest.mark.parametrize(("step", "clones"), [("pack", 1), ("pack", 2), ("charge", 1)])
async def test_a_clone_undoes_only_its_own_charge(shop: Shop, step: str, clones: int) -> None:
    charges = await place_order(shop)
    await asyncio.sleep(10)
    (first_charge,) = charges
    for _ in range(clones):
        await shop.send()
        assert await shop.job.status() == "completed"
        clone = await shop.jobs.clone(shop.job.id, from_step=step, confirm="yes")
        shop.job = shop.site.client.handle(clone.id)
        await asyncio.sleep(10)
    await shop.job.cancel()
    await asyncio.sleep(5)
    assert len(shop.done) == 1
    assert (shop.done == [first_charge]) == (step == "pack")


async def start_waiting_workflow(shop: Shop, how: str, patience: int | None) -> Any:
    """Returns a run whose second step has an undo, and waits."""
    app = shop.app(lambda: None)
    flow = app.workflow("booking")

    @flow.task()
    async def hold() -> str:
        return None if how == "stopped" else "seat"  # type: ignore[return-value]

    @hold.undo
    async def release(job: EndedJob) -> None:
        shop.done.append("released")

    @flow.task()
    async def confirm(hold: str, ctx: Context) -> str:
        if how == "postponed":
            raise RetryLater(7_200)
        if how == "postponed late":
            await asyncio.sleep(6)
            raise RetryLater(7_200)
        if how == "sleeping":
            await ctx.sleep("rest", "2h")
        if how == "receiving late":
            await ctx.run("prepare", asyncio.sleep, 6)
        await ctx.receive("approval", str, timeout="30d")
        await ctx.run("book", asyncio.sleep, 6)
        return hold

    @confirm.undo
    async def revoke(job: EndedJob) -> None:
        shop.done.append("revoked")

    await shop.site.start(app, release="1")
    return await flow.submit(timeout=patience)


@pytest.mark.parametrize(
    "how",
    [
        "receiving",
        "receiving late",
        "sleeping",
        "postponed",
        "postponed late",
        "stopped",
        "without clean-up",
    ],
)
@pytest.mark.parametrize("stay_seconds", [1, 60])
async def test_the_workflows_timeout_ends_a_step_that_only_waits(
    shop: Shop, how: str, stay_seconds: int
) -> None:
    with patch.object(Store, "suspend_timeouts", SuspendTimeouts(stay_seconds)):
        run = await start_waiting_workflow(shop, how, patience=4)
        await asyncio.sleep(15)
    view = await shop.site.client.workflows.get(run.id)
    assert (view.status, shop.done) == ("failed", ["released"])
    assert view.reason == "step confirm failed: the workflow took longer than its timeout"


@pytest.mark.parametrize("stay_seconds", [1, 60])
async def test_a_function_whose_wait_has_ended_outlasts_the_workflows_timeout(
    shop: Shop, stay_seconds: int
) -> None:
    with patch.object(Store, "suspend_timeouts", SuspendTimeouts(stay_seconds)):
        run = await start_waiting_workflow(shop, "receiving", patience=4)
        await asyncio.sleep(2)
        (job,) = (await shop.jobs.list(name="booking.confirm")).items
        await shop.site.client.messages.send(job.job_id, "yes")
        await asyncio.sleep(15)
    view = await shop.site.client.workflows.get(run.id)
    assert (view.status, shop.done) == ("failed", ["revoked", "released"])


async def test_a_late_last_step_fails_its_workflow_until_a_retry_is_in_time(shop: Shop) -> None:
    app = shop.app(lambda: None)
    flow = app.workflow("checkout")
    seconds = [5, 1]

    @flow.task()
    async def pay() -> None:
        shop.done.append("charge")
        await asyncio.sleep(seconds.pop(0))

    @pay.undo
    async def refund(job: EndedJob) -> None:
        shop.done.append("refund")

    await shop.site.start(app, release="1")
    workflows = shop.site.client.workflows
    run = await flow.submit(timeout=3)
    await asyncio.sleep(10)
    assert (await workflows.get(run.id)).status == "failed"

    await workflows.retry(run.id, confirm="yes")
    await asyncio.sleep(10)
    assert (await workflows.get(run.id)).status == "completed"
    assert shop.done == ["charge", "refund", "charge"]


async def test_a_cancellation_ends_a_step_that_cannot_read_its_input(shop: Shop) -> None:
    run = await start_waiting_workflow(shop, "stopped", patience=None)
    await asyncio.sleep(3)
    await run.cancel()
    await asyncio.sleep(3)
    view = await shop.site.client.workflows.get(run.id)
    assert (view.status, shop.done) == ("cancelled", ["released"])
