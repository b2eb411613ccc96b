"""Budgets on limit keys, as an application and its operator see them."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import ExitStack, nullcontext
from datetime import timedelta
from typing import Any

import pytest

from quorate import (
    Argument,
    BudgetSpent,
    Context,
    NonRetryable,
    Retry,
    Scheduler,
)
from quorate.errors import TaskDefinitionError, ValidationError
from quorate.testing import eager
from quorate.testing.simulation.node_clock import WorldClock
from quorate.testing.simulation.patched_time import patch_time_module
from tests.quorate.application_site import Site, site

__all__ = ["site"]  # a fixture

METERED: dict[str, Any] = {"keys": {"customer": Argument("customer")}, "costs": {"customer": 400}}
MONTHLY = "1000/month"


def metered(app: Scheduler, **budget: Any) -> Any:
    """Declares the task `ask`. Each attempt reports the next of `used`, and all but the last
    fail."""

    @app.task("ask", retry=Retry(strategy="fixed", base_seconds=5), **METERED)
    async def ask(ctx: Context, customer: str, used: tuple[int | None, ...] = (None,)) -> str:
        if (total := used[min(ctx.attempt, len(used)) - 1]) is not None:
            ctx.used("customer", total)
        await asyncio.sleep(1)
        if ctx.attempt < len(used):
            raise ValueError("the answer is incomplete")
        return customer

    app.limit("customer", **{"budget": MONTHLY, **budget})
    return ask


@pytest.fixture
async def last_minute_of_an_hour() -> AsyncIterator[None]:
    """Sets the virtual clock, so that an hourly budget is renewed a minute later."""
    loop: Any = asyncio.get_running_loop()
    with ExitStack() as stack:
        start_s = int(time.time()) // 3_600 * 3_600 + 3_540
        patch_time_module(stack, WorldClock(loop, start_s * 1000), loop.turns)
        yield


async def started(site: Site, **budget: Any) -> Any:
    app = site.app()
    ask = metered(app, **budget)
    await site.start(app)
    return ask


async def spent(site: Site, customer: str = "ann") -> int | None:
    return (await site.client.limits.get("customer", customer)).spent


async def statuses(site: Site, jobs: list[Any]) -> list[str]:
    await asyncio.sleep(3)
    views = [await site.client.jobs.get(job.id) for job in jobs]
    return [view.reason or view.status for view in views]


@pytest.mark.usefixtures("last_minute_of_an_hour")
async def test_jobs_start_at_once_until_the_budget_is_spent_and_then_wait(site: Site) -> None:
    ask = await started(site, budget="1000/h")
    jobs = [await ask.submit("ann") for _ in range(5)]
    other = await ask.submit("bob")
    assert await statuses(site, [*jobs, other]) == [
        *["completed"] * 3,
        *["budget_spent"] * 2,
        "completed",
    ]
    view = await site.client.limits.get("customer", "ann")
    assert (view.spent, view.left) == (1200, 0)
    (obstacle,) = (await site.client.jobs.why(jobs[3].id)).obstacles
    assert "customer ann (in the code of shop) has a budget of 1000/h" in obstacle.detail
    assert obstacle.until == view.resets_at
    await jobs[4].result(timeout=3_700)
    assert view.resets_at is not None
    began = (await site.client.jobs.get(jobs[3].id)).started_at
    assert began is not None
    assert timedelta(0) <= began - view.resets_at < timedelta(seconds=1)
    listed = {each.value: each.spent for each in await site.client.limits.list()}
    assert listed == {None: None, "ann": 800}


async def test_a_backlog_starts_in_order_and_does_not_hold_up_other_values(site: Site) -> None:
    app = site.app()
    ask = metered(app)
    await site.stop(await site.start(app))
    jobs = await ask.submit_many(["ann"] * 600)
    other = await site.client.submit("ask", {"customer": "bob"})
    await site.start(app)
    await other.result(timeout=10)
    await site.client.limits.set("customer", "ann", budget="2400/month")
    assert await statuses(site, [*jobs][:8]) == ["completed"] * 6 + ["budget_spent"] * 2


async def test_a_job_without_costs_neither_waits_nor_counts(site: Site) -> None:
    app = site.app()
    ask = metered(app, budget="1/month")
    free = site.task(app, "free", "free")
    await site.start(app)
    await (await ask.submit("ann")).result(timeout=10)
    await (await free.with_options(keys={"customer": "ann"}).submit()).result(timeout=10)
    assert await spent(site) == 400


@pytest.mark.parametrize("is_eager", [False, True])
async def test_a_budget_that_no_task_could_spend_is_refused(site: Site, is_eager: bool) -> None:
    app = Scheduler(name="shop") if is_eager else site.app()
    app.limit("customer", budget=MONTHLY)

    @app.task(keys={"customer": Argument("customer")})
    async def ask(customer: str) -> None:
        pass

    with pytest.raises(TaskDefinitionError, match=r'Add costs=\{"customer": 1\}'):
        if is_eager:
            with eager(app):
                await ask.submit("ann")
        else:
            await site.start(app)


@pytest.mark.usefixtures("quick_suspension")
@pytest.mark.parametrize("is_eager", [False, True])
@pytest.mark.parametrize(("totals", "charged"), [((100, 100, 100), 100), ((100, 200, 300), 300)])
async def test_steps_report_the_total_of_the_run_across_resumptions(
    site: Site, is_eager: bool, totals: tuple[int, ...], charged: int
) -> None:
    app = Scheduler(name="shop") if is_eager else site.app()
    app.limit("customer", budget=MONTHLY)

    @app.task(**METERED)
    async def agent(ctx: Context, customer: str) -> int:
        async def call_model(total: int) -> None:
            ctx.used("customer", total)

        await ctx.run("first", call_model, totals[0])
        await ctx.run("second", call_model, totals[1])
        await ctx.event("approved", timeout="1d")
        await ctx.run("third", call_model, totals[2])
        return ctx.attempt

    if not is_eager:
        await site.start(app)
    with eager(app) if is_eager else nullcontext():
        job = await agent.submit("ann")
        await asyncio.sleep(0 if is_eager else 3)
        await app.client.events.send("approved")
        assert await job.result(timeout=10) > 1
        assert (await app.client.limits.get("customer", "ann")).spent == charged


async def test_a_lower_report_lets_a_waiting_job_start(site: Site) -> None:
    ask = await started(site, budget="400/month")
    jobs = [await ask.submit("ann", (100,)) for _ in range(5)]
    await asyncio.sleep(10)
    assert await statuses(site, jobs) == ["completed"] * 4 + ["budget_spent"]
    assert await spent(site) == 400


@pytest.mark.parametrize(
    ("used", "total"),
    [((None, None), 400), ((None, 700), 700), ((500, 700), 1200), ((0, None), 0)],
)
async def test_a_retry_passes_waiting_jobs_and_pays_only_what_it_reports(
    site: Site, used: tuple[int | None, ...], total: int
) -> None:
    ask = await started(site, budget="1/month", concurrency=1)
    job = await ask.submit("ann", used)
    waiting = [await ask.submit("ann") for _ in range(3 if total else 0)]
    await job.result(timeout=60)
    assert await spent(site) == total
    assert await statuses(site, waiting) == ["budget_spent"] * len(waiting)


async def test_a_failing_budget_fails_a_job_only_when_it_would_start(site: Site) -> None:
    ask = await started(site, budget="400/month", when_spent="fail", concurrency=1)
    first, second, third = [await ask.submit("ann", (used,)) for used in (100, 300, 1)]
    assert [await each.result(timeout=10) for each in (first, second)] == ["ann", "ann"]
    with pytest.raises(BudgetSpent, match="the budget of 400/month is spent") as caught:
        await third.result(timeout=10)
    assert caught.value.attempt == 0
    await site.client.jobs.retry(third.id)
    assert await statuses(site, [third]) == ["failed"]
    await site.client.limits.set("customer", "ann", budget="500/month")
    await site.client.jobs.retry(third.id)
    assert await third.result(timeout=10) == "ann"
    assert await spent(site) == 401


async def test_a_failing_budget_fails_a_whole_batch(site: Site) -> None:
    ask = await started(site, when_spent="fail")
    jobs = await ask.submit_many(["ann"] * 200)
    assert await statuses(site, [*jobs]) == ["completed"] * 3 + ["failed"] * 197


async def test_an_override_keeps_the_count_and_the_options(site: Site) -> None:
    ask = await started(site, budget="400/month", timezone="Asia/Tokyo")
    limits = site.client.limits
    jobs = [await ask.submit("ann") for _ in range(4)]
    view = await limits.set("customer", "ann", budget="800/month")
    assert (view.timezone, view.when_spent) == ("Asia/Tokyo", "wait")
    assert view.declared_limits[0].overridden == ["budget"]
    assert await statuses(site, jobs) == ["completed"] * 2 + ["budget_spent"] * 2
    assert (await limits.set("customer", "ann", budget="unlimited")).left is None
    assert await statuses(site, jobs) == ["completed"] * 4
    await limits.delete("customer", "ann")
    assert await spent(site) == 1600


async def test_an_operator_can_give_a_budget_to_a_key_that_code_does_not_limit(site: Site) -> None:
    app = site.app()
    note = site.task(app, "note", "note").with_options(keys={"team": "a"}, costs={"team": 5})
    await site.start(app)
    await site.client.limits.set("team", budget="6/month")
    jobs = [await note.submit() for _ in range(3)]
    assert await statuses(site, jobs) == ["completed", "completed", "budget_spent"]
    await site.client.limits.delete("team")
    assert await statuses(site, jobs) == ["completed"] * 3


async def test_each_plan_can_have_its_own_key(site: Site) -> None:
    app = site.app()
    note = site.task(app, "note", "note")
    app.limit("free", budget="10/month", when_spent="fail")
    app.limit("paid", budget="1000/month")
    await site.start(app)
    jobs = [
        await note.with_options(keys={plan: "ann"}, costs={plan: 10}).submit()
        for plan in ("free", "free", "paid", "paid")
    ]
    assert await statuses(site, jobs) == ["completed", "failed", "completed", "completed"]


async def test_an_agent_fails_without_retries_and_its_undo_runs(site: Site) -> None:
    app = site.app()
    ask = metered(app, budget="400/month", when_spent="fail")

    @ask.undo(keys={"customer": "ann"}, costs={"customer": 400})
    async def retract(job: Any) -> None:
        site.ran.append("retracted")

    @app.task()
    async def agent(ctx: Context) -> str:
        await ctx.call("first", ask, "ann")
        return str(await ctx.call("second", ask, "ann"))

    await site.start(app)
    job = await agent.submit()
    with pytest.raises(BudgetSpent):
        await job.result(timeout=60)
    await asyncio.sleep(3)
    assert (await site.client.jobs.get(job.id)).failures == 1
    assert site.ran == ["retracted"]
    assert await spent(site) == 400


@pytest.mark.usefixtures("quick_suspension")
async def test_an_agent_with_costs_resumes_after_its_budget_is_spent(site: Site) -> None:
    app = site.app()
    app.limit("customer", budget="400/month")

    @app.task(**METERED)
    async def agent(ctx: Context, customer: str) -> None:
        ctx.used("customer", 500)
        await ctx.sleep("nap", 5)
        ctx.used("customer", 900)

    await site.start(app)
    first, second = [await agent.submit("ann") for _ in range(2)]
    await first.result(timeout=60)
    assert await statuses(site, [second]) == ["budget_spent"]
    assert await spent(site) == 900


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"budget": "5/m"}, "not a valid budget"),
        ({"budget": "0/d"}, "above 0"),
        ({"budget": "5/d", "timezone": "Mars/Base"}, "Mars/Base"),
        ({"budget": "5/d", "when_spent": "drop"}, "when_spent"),
        ({"concurrency": 1, "when_spent": "fail"}, "budget"),
    ],
)
async def test_an_invalid_budget_is_refused(
    site: Site, options: dict[str, Any], message: str
) -> None:
    with pytest.raises(TaskDefinitionError, match=message):
        site.app().limit("customer", **options)
    with pytest.raises(ValidationError, match=message):
        await site.client.limits.set("customer", **options)


async def test_the_test_kit_enforces_budgets() -> None:
    app = Scheduler(name="shop")

    @app.task(**METERED)
    async def ask(customer: str) -> None:
        pass

    app.limit("customer", budget="400/month", when_spent="fail")
    with eager(app):
        await ask.submit("ann")
        with pytest.raises(BudgetSpent):
            await (await ask.submit("ann")).result()
        await (await ask.submit("bob")).result()
        assert (await app.client.limits.get("customer", "ann")).left == 0


@pytest.mark.parametrize(("is_durable", "spent"), [(False, 80), (True, 50)])
async def test_the_test_kit_corrects_a_budget(is_durable: bool, spent: int) -> None:
    """The reports of a plain job's attempts add up. A function reports the total of its run."""
    app = Scheduler(name="shop")
    app.limit("customer", budget="400/month")

    @app.task(**METERED)
    async def ask(customer: str, ctx: Context) -> None:
        if is_durable:
            await ctx.run("outline", str)
            ctx.used("customer", 30)
            await ctx.event("approved", timeout="1d")
        elif ctx.attempt == 1:
            ctx.used("customer", 30)
            raise ConnectionError
        ctx.used("customer", 50)

    with eager(app) as jobs:
        await ask.submit("ann")
        await app.client.events.send("approved")
        assert jobs[0].status == "completed"
        assert (await app.client.limits.get("customer", "ann")).spent == spent


async def test_the_test_kit_runs_an_undo_whose_budget_is_spent() -> None:
    app = Scheduler(name="shop")
    app.limit("customer", budget="400/month")

    @app.task(**METERED)
    async def ask(customer: str) -> None:
        pass

    @ask.undo(keys={"customer": "ann"}, costs={"customer": 400})
    async def retract(job: Any) -> None:
        pass

    @app.task(max_retries=0)
    async def agent(ctx: Context) -> None:
        await ctx.call("first", ask, "ann")
        raise NonRetryable("the answer is wrong")

    with eager(app, raises=False) as jobs:
        await agent.submit()
    assert [job.status for job in jobs if job.name == "retract"] == ["completed"]


async def test_jobs_that_wait_for_a_budget_need_no_workers(site: Site) -> None:
    ask = await started(site, budget="1/month")
    await ask.submit_many(["ann"] * 50)
    await asyncio.sleep(30)
    (pool,) = (await site.client.transport.json("GET", "/v1/scaling"))["items"]
    assert (pool["held_by"], pool["held_jobs"]) == (["budget_spent"], 49)
    assert pool["wanted_slots"] == 0


async def test_a_deploy_keeps_the_count_and_the_smaller_budget_holds(site: Site) -> None:
    old = site.app()
    ask = metered(old, budget="400/month")
    worker = await site.start(old, release="1")
    jobs = [await ask.submit("ann") for _ in range(3)]
    new = site.app()
    metered(new, budget="800/month")
    await site.start(new, release="2")
    assert await statuses(site, jobs) == ["completed", "budget_spent", "budget_spent"]
    await site.stop(worker)
    await asyncio.sleep(30)
    assert await statuses(site, jobs) == ["completed", "completed", "budget_spent"]


@pytest.mark.parametrize("way", ["declared", "submitted", "batch", "called", "step"])
async def test_a_cost_of_one_counts(site: Site, way: str) -> None:
    app = site.app()
    app.limit("customer", budget="2/month")
    costs = {"customer": 1}
    declared = costs if way in ("declared", "step") else {"customer": 50}

    @app.task(keys={"customer": Argument("customer")}, costs=declared)
    async def ask(customer: str) -> str:
        return customer

    @app.task()
    async def agent(ctx: Context) -> None:
        await ctx.call("ask", ask.with_options(costs=costs), "ann")

    flow = app.workflow("asking")
    flow.add(ask, payload={"customer": "ann"})
    await site.start(app)
    for _ in range(3):
        if way == "declared":
            await site.client.submit("ask", {"customer": "ann"})
        elif way == "submitted":
            await ask.submit("ann", costs=costs)
        elif way == "batch":
            await ask.submit_many(["ann"] * 20, costs=costs)
        elif way == "called":
            await agent.submit()
        else:
            await flow.submit()
    await asyncio.sleep(5)
    assert await spent(site) == 2


@pytest.mark.usefixtures("last_minute_of_an_hour")
async def test_a_job_that_waits_for_a_held_job_is_no_deadlock(site: Site) -> None:
    app = site.app()
    ask = metered(app, budget="1/h", concurrency=1)

    @app.task(max_retries=0, timeout="2h")
    async def twice() -> list[str]:
        return [await (await ask.submit("ann")).result() for _ in range(2)]

    await site.start(app)
    assert await (await twice.submit()).result(timeout=7_200) == ["ann", "ann"]


@pytest.mark.usefixtures("last_minute_of_an_hour")
@pytest.mark.parametrize("permits", [1, 2])
async def test_jobs_that_wait_for_a_budget_do_not_block_a_lock(site: Site, permits: int) -> None:
    ask = await started(site, budget="400/h")
    await site.client.locks.resize("tape", permits)
    held = [await ask.submit("ann", locks=["tape"]) for _ in range(4)]
    # Some of so many customers share a wait queue with the first.
    others = [await ask.submit(f"customer {n}", locks=["tape"]) for n in range(30)]
    for job in others:
        await job.result(timeout=60)
    assert (await statuses(site, held))[:2] == ["completed", "budget_spent"]
    await site.client.limits.set("customer", "ann", budget="1200/h")
    await held[2].result(timeout=10)
    assert await statuses(site, held) == ["completed"] * 3 + ["budget_spent"]
    await held[3].result(timeout=3_700)


async def test_a_lock_passes_on_when_a_job_without_it_spends_the_budget(site: Site) -> None:
    app = site.app()
    ask = metered(app, budget="400/month")
    await site.stop(await site.start(app))
    held = await ask.submit("ann", locks=["tape"])
    others = [await ask.submit(f"customer {n}", locks=["tape"]) for n in range(30)]
    await ask.with_options(priority=1).submit("ann")
    await site.start(app)
    for job in others:
        await job.result(timeout=60)
    assert await statuses(site, [held]) == ["budget_spent"]


async def test_a_job_that_waits_for_a_budget_reserves_none_of_its_locks(site: Site) -> None:
    ask = await started(site, budget="400/month")
    await (await ask.submit("ann")).result(timeout=10)
    async with site.app().lock("disk"):
        await ask.submit("ann", locks=["disk", "tape"])
        await (await ask.submit("bob", locks=["tape"])).result(timeout=10)


async def test_a_held_job_with_a_lock_starts_when_an_edit_changes_its_key(site: Site) -> None:
    ask = await started(site, budget="400/month")
    jobs = [await ask.submit("ann", locks=["tape"]) for _ in range(3)]
    await asyncio.sleep(5)
    await site.client.jobs.change(jobs[2].id, payload={"customer": "bob"})
    assert await jobs[2].result(timeout=10) == "bob"


async def test_a_budget_and_the_other_limits_are_set_separately(site: Site) -> None:
    limits = site.client.limits
    await limits.set("customer", "ann", budget="100/d")
    view = await limits.set("customer", "ann", concurrency=5, weight=2)
    assert (view.budget, view.concurrency, view.weight) == ("100/d", 5, 2)
    view = await limits.set("customer", "ann", budget="200/d", when_spent="fail")
    assert (view.budget, view.concurrency, view.weight) == ("200/d", 5, 2)
    view = await limits.set("customer", "ann", rate="1/s", budget="unlimited")
    assert (view.unlimited, view.concurrency, view.rate) == (["budget"], None, "1/s")
    assert (await limits.set("customer", "ann", rate="2/s")).unlimited == ["budget"]
    view = await limits.set("customer", "ann", budget="none")
    assert (view.budget, view.unlimited, view.rate) == (None, [], "2/s")


@pytest.mark.parametrize("way", ["by name", "own key", "called", "scheduled"])
async def test_a_cost_that_the_cluster_cannot_compute_counts(site: Site, way: str) -> None:
    app = site.app()
    app.limit("customer", budget=MONTHLY)
    payload = {"customer": "ann"}
    key = (lambda customer: customer) if way == "own key" else Argument("customer")

    @app.task("ask", keys={"customer": key}, costs={"customer": lambda customer: 400})
    async def ask(ctx: Context, customer: str) -> None:
        ctx.used("customer", 600)

    @app.task()
    async def agent(ctx: Context) -> None:
        await ctx.call("ask", "ask", payload)

    await site.start(app)
    if way == "scheduled":
        await site.client.schedules.create("ask", payload=payload, every="5s")
    for _ in range(4):
        if way == "by name":
            await site.client.submit("ask", payload)
        elif way == "own key":
            await site.client.submit("ask", payload, keys=payload)
        elif way == "called":
            await agent.submit()
        await asyncio.sleep(6)
    assert await spent(site) == 1200


async def test_the_budget_of_a_value_takes_omitted_options_from_its_key(site: Site) -> None:
    app = site.app()
    app.limit("customer", "ann", budget="2000/d")
    app.limit("customer", "bob", budget="2000/d", when_spent="wait")
    metered(app, when_spent="fail", timezone="America/New_York")
    await site.start(app)
    for value, when_spent in ("ann", "fail"), ("bob", "wait"):
        (limit,) = (await site.client.limits.get("customer", value)).declared_limits
        assert (limit.timezone, limit.when_spent) == ("America/New_York", when_spent)
