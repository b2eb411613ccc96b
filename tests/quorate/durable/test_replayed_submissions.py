"""What a durable function gets when its replay repeats a keyed submission outside a step."""

from contextlib import suppress
from typing import Any

import pytest

from quorate import Conflict, Context, NonRetryable, Scheduler, SyncContext
from quorate.testing import simulated


class Family:
    """A child task and a child workflow, which fail in the way that their argument names."""

    def __init__(self) -> None:
        app = self.app = Scheduler(name="family")
        flow = app.workflow("load")
        self.ledger: list[str] = []
        self.is_broken = True

        @app.task()
        async def child(ctx: Context, end: str) -> None:
            if end == "effects":
                await ctx.run("charge", lambda: self.ledger.append("charged"))
            self._work(end, "effects", "failed")
            await ctx.sleep("rest", "20m")

        @flow.task()
        async def first(ctx: Context, end: str) -> str:
            if end == "effects":
                await ctx.run("charge", lambda: self.ledger.append("charged"))
            self._work(end, "failed")
            await ctx.sleep("rest", "20m")
            return end

        @flow.task()
        async def second(first: str) -> None:
            self._work(first, "effects")

        self.child, self.flow = child, flow

    def _work(self, end: str, *failing_ends: str) -> None:
        if self.is_broken and end in failing_ends:
            self.ledger.append("failed")
            raise NonRetryable("broken")

    async def submit(self, kind: str, end: str) -> Any:
        if kind == "batch":
            return (await self.app.submit_many([self.child.job(end, key=key) for key in "kl"]))[0]
        submitter: Any = self.flow if kind == "workflow" else self.child
        return await submitter.submit(end, key="k")


@pytest.fixture
def family() -> Family:
    return Family()


@pytest.mark.parametrize("end", ["failed", "effects", "cancelled"])
@pytest.mark.parametrize("kind", ["job", "batch", "workflow"])
async def test_a_resumed_function_gets_its_dead_child(family: Family, kind: str, end: str) -> None:
    handles: list[Any] = []

    @family.app.task(max_retries=0)
    async def parent(ctx: Context) -> None:
        handles.append(await family.submit(kind, end))
        await ctx.sleep("first", "1h")
        await ctx.event("never", timeout="1h")

    async with simulated(family.app, nodes=1) as world:
        job = await parent.submit()
        await world.run("1m")
        if end == "cancelled":
            await handles[0].cancel()
        await world.run("50m")
        before = [*family.ledger]
        await job.result()
        await world.settle()
    assert [each.id for each in handles] == [handles[0].id] * 3
    assert family.ledger == before


@pytest.mark.parametrize("on_conflict", ["return", "reject"])
async def test_a_resumed_plain_function_creates_no_job(family: Family, on_conflict: str) -> None:
    @family.app.task(max_retries=0)
    def parent(ctx: SyncContext) -> None:
        with suppress(Conflict):
            family.child.submit_sync("failed", key="k", on_conflict=on_conflict)
        ctx.sleep("rest", "1h")

    async with simulated(family.app, nodes=1) as world:
        await (await parent.submit()).result()
        await world.settle()
    assert family.ledger == ["failed"]


@pytest.mark.parametrize("place", ["in a step", "after the replay"])
@pytest.mark.parametrize("kind", ["job", "workflow"])
async def test_new_code_of_a_resumed_function_finds_the_key_free(
    family: Family, kind: str, place: str
) -> None:
    async def submit() -> str:
        return str((await family.submit(kind, "failed")).id)

    @family.app.task(max_retries=0)
    async def parent(ctx: Context) -> bool:
        first = await ctx.run("first", submit)
        await ctx.sleep("rest", "1h")
        return first != await (ctx.run("second", submit) if place == "in a step" else submit())

    async with simulated(family.app, nodes=1):
        assert await (await parent.submit()).result()


@pytest.mark.parametrize(
    "options", [{"max_retries": 0}, {"max_retries": 1, "on_error": "fail"}, {"on_error": "stop"}]
)
@pytest.mark.parametrize("is_durable", [False, True])
@pytest.mark.parametrize(("kind", "end"), [("job", "failed"), ("workflow", "effects")])
async def test_a_retry_of_the_parent_repeats_only_what_has_failed(
    family: Family, kind: str, end: str, is_durable: bool, options: Any
) -> None:
    @family.app.task(timeout="1d", **options)
    async def parent(ctx: Context) -> None:
        handle = await family.submit(kind, end)
        if is_durable:
            await ctx.sleep("rest", "1h")
        try:
            await handle.result()
        finally:
            family.is_broken = False

    async with simulated(family.app, nodes=1) as world:
        job = await parent.submit()
        await world.run("2h")
        if (await family.app.client.jobs.get(job.id)).status != "completed":
            await family.app.client.jobs.retry(job.id)
        await job.result(timeout=86_400)
    assert family.ledger == ["charged"] * (end == "effects") + ["failed"]


async def test_a_retry_of_the_parent_repeats_no_effects_of_a_dead_letter(family: Family) -> None:
    @family.app.task(max_retries=1, on_error="fail", timeout="1d")
    async def parent(ctx: Context) -> None:
        handle = await family.submit("job", "effects")
        await ctx.sleep("rest", "1h")
        await handle.result()

    async with simulated(family.app, nodes=1) as world:
        job = await parent.submit()
        await world.run("2h")
        (letter,) = (await family.app.client.jobs.list(name="child")).items
        view = await family.app.client.jobs.get(job.id)
        assert f"quorate jobs retry {letter.id}" in str(view.error_message)
        family.is_broken = False
        await family.app.client.jobs.retry(letter.id)
        await job.result(timeout=7_200)
    assert family.ledger == ["charged", "failed"]
