"""Tests workflows, deferrals, batches, follow-up jobs and locks under `eager`, without a node."""

import asyncio

import pytest

from quorate import Batch, Context, EndedJob, QuorateError, RetryLater, Scheduler, WorkflowFailed
from quorate.application.workflow_functions import Flow
from quorate.testing import eager, submitted


@pytest.fixture
def app() -> Scheduler:
    return Scheduler("http://127.0.0.1:1", name="shop", retry_seconds=0)


@pytest.fixture
def order(app: Scheduler) -> Flow:
    flow = app.workflow("order")

    @flow.task()
    async def charge(order: int) -> int:
        return order * 10

    @charge.undo
    def refund(job: EndedJob) -> None:
        assert job.output == 70

    paid = flow.wait("paid", event=lambda order: f"payment:{order}", after=charge)
    later = flow.wait("later", "2h", after=paid)

    @flow.task(after=later, max_retries=0)
    def ship(charge: int) -> str:
        with pytest.raises(RuntimeError):
            asyncio.get_running_loop()  # as in a worker, so that an ORM works here
        if charge == 70:
            raise OSError("no stock")
        return f"shipped for {charge}"

    return flow


async def test_a_workflow_runs_to_its_end(app: Scheduler, order: Flow) -> None:
    with eager(app) as jobs:
        run = await order.submit(4)
        assert (await run.view()).step("paid").status == "running"
        with pytest.raises(QuorateError, match=r"paid waits: .*payment:4"):
            await run.result()
        await app.client.events.send("payment:4", {"sum": 40})
        assert await run.result() == "shipped for 40"
    names = [("order", "completed"), ("order.charge", "completed"), ("order.ship", "completed")]
    assert [(job.name, job.status) for job in jobs] == names


def test_chains_and_groups_of_blocking_code(app: Scheduler) -> None:
    @app.task()
    def thumb(path: str) -> str:
        return path.upper()

    @app.task()
    async def album(pictures: list[str]) -> int:
        return len(pictures)

    with eager(app):
        for paths in ("", "a", "abc"):
            group = app.group(*[thumb.job(path) for path in paths])
            assert app.chain(group, album).submit_sync().result() == len(paths)
    with submitted(app, {"thumb": "A"}) as jobs:
        run = app.chain(thumb.job("a"), album).submit_sync()
        with pytest.raises(QuorateError, match="2 waits: its job was only recorded"):
            run.result()
    assert [(job.name, job.payload, job.status) for job in jobs] == [
        ("chain", None, "running"),
        ("thumb", "a", "completed"),
        ("album", "A", "pending"),
    ]


@pytest.mark.real
def test_deferrals_batches_follow_ups_and_locks(app: Scheduler) -> None:
    told: list[str | None] = []

    @app.task()
    def page(ctx: Context) -> int:
        done = (ctx.last_checkpoint or 0) + 1
        ctx.checkpoint(done)
        if done < 5:
            raise RetryLater("1h")
        return done

    @app.task()
    def never() -> None:
        raise RetryLater

    @app.task(batch=Batch(size=10))
    def index(items: list[int]) -> list[int | Exception]:
        return [item * 2 if item else ValueError("nothing") for item in items]

    @app.task()
    def alert(job: EndedJob) -> None:
        told.append(job.error_message)

    @app.task(on_failure=alert, max_retries=0)
    async def locked(name: str) -> int:
        async with app.lock(name) as lock:
            if name == "bad":
                raise ValueError("broken")
            return lock.fence

    with eager(app) as jobs:
        assert page.submit_sync().result() == 5
        with pytest.raises(QuorateError, match="postponed 100 times"):
            never.submit_sync().result()
        assert index.submit_sync(4).result() == 8
        with app.lock("door"):
            assert locked.submit_sync("other").result() == 2
        locked.submit_sync("bad")
    assert told == ["broken"]
    assert [job.status for job in jobs] == ["completed", "pending", *["completed"] * 2, "failed",
                                            "completed"]  # fmt: skip


async def test_a_failure_is_undone(app: Scheduler, order: Flow) -> None:
    with eager(app) as jobs:
        run = await order.submit(7)
        await app.client.events.send("payment:7")
        with pytest.raises(WorkflowFailed, match="no stock"):
            await run.result()
        assert [job.name for job in jobs] == ["order", "order.charge", "order.ship", "order.refund"]
        assert (await run.retry()).status == "failed"  # The whole workflow runs again.
        assert len(jobs) == 7


async def test_the_undo_of_a_task_counts_in_a_chain_too(app: Scheduler) -> None:
    @app.task()
    def charge(order: int) -> int:
        return order * 10

    @charge.undo
    def refund(job: EndedJob) -> None: ...

    @app.task(max_retries=0)
    def ship(charge: int | list[int]) -> None:
        raise OSError("no stock")

    with eager(app) as jobs:
        for first in (charge.job(1), app.group(charge.job(1), charge.job(2))):
            with pytest.raises(WorkflowFailed):
                await (await app.chain(first, ship).submit()).result()
    assert [job.name for job in jobs] == [
        *("chain", "charge", "ship", "refund"),
        *("chain", "charge", "charge", "ship", "refund", "refund"),
    ]


async def test_a_fallback_step_need_not_take_the_failed_step(app: Scheduler) -> None:
    flow = app.workflow("tell")

    @flow.task(name="take-money")
    async def charge(order: int) -> int:
        return order

    @charge.undo
    async def refund(job: EndedJob) -> None: ...

    @flow.task(after=charge, max_retries=0)
    async def sms(charge: int) -> None:
        raise OSError("no signal")

    @flow.task(after=sms.failed, handles_failure=True)
    async def mail(text: str = "sold", copies: int = 1) -> str:
        return text * copies

    with eager(app) as jobs:
        assert await (await flow.submit(7)).result() == "sold"
    assert [job.name for job in jobs] == ["tell", "take-money", "tell.sms", "tell.mail"]
