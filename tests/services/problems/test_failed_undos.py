"""A failed undo is one kind of problem, whether it is of a step, a call or a workflow."""

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import patch

import pytest

from cluster.services.problems import undos
from quorate import Client, Context, EndedJob, NonRetryable, RetryLater, Scheduler, Worker
from quorate.errors import Conflict
from quorate.testing import local_node
from quorate.wire.problems import ProblemView

FORMS = ["step", "call", "workflow"]


class Shop:
    """Charges, and is then cancelled during a sleep. The refund fails while the bank is closed."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.app = Scheduler(url, name="shop")
        self.client = self.app.client
        self.is_bank_closed = True
        self.error: Exception = NonRetryable("the bank is closed")

        async def pay_back(_: None) -> None:
            if self.is_bank_closed:
                raise self.error

        @self.app.task(name="charge")
        async def charge() -> None: ...

        @charge.undo(name="refund")
        async def refund(job: EndedJob) -> None:
            await pay_back(None)

        @self.app.task(name="order")
        async def order(ctx: Context, form: str, fails: bool = False) -> None:
            if form == "step":
                await ctx.with_options(undo=pay_back).run("charge", asyncio.sleep, 0)
            else:
                await ctx.call("charge", charge)
            if fails:
                raise NonRetryable("out of stock")
            await ctx.sleep("cooling off", "2h")

        self.order = order
        self.flow = self.app.workflow("checkout")
        self.flow.wait("cooling-off", "2h", after=self.flow.add(charge))

    async def cancel_order(self, form: str) -> str:
        run = await (self.flow.submit() if form == "workflow" else self.order.submit(form))
        await asyncio.sleep(1)
        await run.cancel()
        await asyncio.sleep(1)
        return str(run.id)

    async def dead_letter_id(self) -> str:
        (job,) = (await self.client.jobs.list(status="failed")).items
        return job.id

    async def problems(self) -> list[ProblemView]:
        return [*await self.client.problems.list()]


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with local_node() as url:
        shop = Shop(url)
        with patch.object(undos, "OVERDUE_MS", 0):
            async with Worker(shop.app):
                yield shop
        await shop.app.close()


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("remedy", ["retry", "purge"])
async def test_it_is_a_problem_until_it_is_resolved(shop: Shop, form: str, remedy: str) -> None:
    run_id = await shop.cancel_order(form)
    job_id = await shop.dead_letter_id()
    (problem,) = await shop.problems()
    assert problem.kind == "undo_failed"
    assert "effect remains" in problem.text
    assert problem.link.startswith("#jobs?status=failed&")
    assert problem.link.endswith(f"&job={job_id}")
    assert f"quorate jobs retry {job_id}" in problem.fix

    if remedy == "retry":
        shop.is_bank_closed = False
        await shop.client.jobs.retry(job_id)
    else:
        await shop.client.dlq.purge([job_id])
    await asyncio.sleep(1)
    assert await shop.problems() == []
    for each in (run_id, job_id):
        assert "effect remains" not in (await shop.client.jobs.why(each)).explanation


@pytest.mark.parametrize("form", FORMS)
async def test_every_role_learns_that_the_effect_remains(shop: Shop, form: str) -> None:
    run_id = await shop.cancel_order(form)
    job_id = await shop.dead_letter_id()
    async with Client(shop.url, key=(await shop.client.access.init()).key) as admin:
        keys = [
            (await admin.access.create(f"a-{role}", role)).key
            for role in ("viewer", "operator", "submitter", "admin")
        ]
    for key in keys:
        async with Client(shop.url, key=key) as client:
            assert "undo_failed" in [each.kind for each in await client.problems.list()]
            for each in (run_id, job_id):
                obstacles = (await client.jobs.why(each)).obstacles
                (failure,) = [each for each in obstacles if each.gate == "undo_failed"]
                assert "effect remains" in failure.detail


async def test_a_failure_after_a_completed_undo_is_ordinary(shop: Shop) -> None:
    shop.is_bank_closed = False
    job = await shop.order.submit("step", total_timeout=1)
    await asyncio.sleep(3)
    assert await shop.dead_letter_id() == job.id
    assert await shop.problems() == []
    assert (await shop.client.jobs.why(job.id)).obstacles == []


@pytest.mark.parametrize("end", ["cancelled", "failed"])
@pytest.mark.parametrize("error", [ConnectionError(), RetryLater(5)], ids=["error", "postponed"])
async def test_an_undo_that_keeps_raising_is_overdue(
    shop: Shop, end: str, error: Exception
) -> None:
    shop.error = error
    await shop.order.submit("step")  # It only sleeps, and is never listed.
    with patch.object(undos, "OVERDUE_MS", 10_000):
        job = await shop.order.submit("step", fails=end == "failed")
        if end == "cancelled":
            await asyncio.sleep(12)  # The delay counts from the cancellation.
            await job.cancel()
        await asyncio.sleep(8)
        assert await shop.problems() == []
        await asyncio.sleep(4)
        (problem,) = await shop.problems()
        assert (problem.kind, problem.subject) == ("undos_overdue", "order")
        assert f"quorate why {job.id}" in problem.fix
        assert "is tried again" in (await shop.client.jobs.why(job.id)).explanation

        shop.is_bank_closed = False
        await asyncio.sleep(6)
        assert await shop.problems() == []


async def test_a_preview_shows_a_call_as_undone_only_after_its_undo(shop: Shop) -> None:
    job = await shop.order.submit("call", fails=True)
    await asyncio.sleep(1)
    (refund,) = (await shop.client.jobs.list(status="failed", name="refund")).items
    with pytest.raises(Conflict) as refusal:
        await shop.client.jobs.retry(job.id)
    assert refusal.value.preview is not None
    (call,) = refusal.value.preview.work
    assert (call.status, call.error) == ("completed", f"its undo, job {refund.id}, has failed")

    shop.is_bank_closed = False
    await shop.client.jobs.retry(refund.id)
    await asyncio.sleep(1)
    preview = (await shop.client.jobs.retry(job.id, dry_run=True)).preview
    assert preview
    (call,) = preview.work
    assert (call.status, call.error) == ("undone", None)
