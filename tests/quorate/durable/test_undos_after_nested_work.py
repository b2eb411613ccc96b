"""Earlier undos wait for a call that still works or is still to be undone, at any depth."""

import asyncio
from typing import Any

import pytest

from quorate import Context, EndedJob, NonRetryable
from quorate.testing import simulated
from tests.quorate.locks.locked_bank import Bank, check_state

END_S = 5
IN_ORDER = ["copy", "remove copy", "delete volume"]


class Migration(Bank):
    """Creates a volume, and copies to it through `depth` helpers that have no undo."""

    def __init__(
        self, *, copy_s: float = 20, is_undo_broken: bool = False, has_lock: bool = True
    ) -> None:
        super().__init__()

        @self.app.task(timeout="1h")
        async def copy() -> None:
            await asyncio.sleep(copy_s)
            await self.note("copy")

        @copy.undo()
        async def remove(job: EndedJob) -> None:
            await asyncio.sleep(10)
            if is_undo_broken:
                raise NonRetryable("the copy is gone")
            await self.note("remove copy")

        @self.app.task()
        async def volume(size: int = 0) -> None:
            pass

        @volume.undo()
        async def delete(job: EndedJob) -> None:
            await self.note("delete volume")

        @self.app.task()
        async def helper(ctx: Context, depth: int = 1, shape: str = "call") -> None:
            if shape == "step":
                await ctx.with_options(undo=self.slow_note).run("copy", self.slow_note, "step")
            elif shape == "fail":
                await asyncio.gather(self.descend(ctx, depth - 1), ctx.run("check", self.fail))
            else:
                await self.descend(ctx, depth - 1)
            await ctx.sleep("soak", "30d")

        @self.app.task(timeout=120, locks=["db"] if has_lock else [])
        async def saga(ctx: Context, depth: int, shape: str = "call", fails: bool = False) -> None:
            await ctx.with_options(undo=self.release).run("reserve", self.read)
            await ctx.call("volume", volume)
            work = [self.descend(ctx, depth, shape)]
            if fails:
                work.append(ctx.run("check", self.fail))
            await asyncio.gather(*work)

        self.copy = copy
        self.volume = volume
        self.helper = helper
        self.saga = saga

    async def descend(self, ctx: Context, depth: int, shape: str = "call") -> None:
        if depth:
            await ctx.call("helper", self.helper, depth, shape)
        else:
            await ctx.call("copy", self.copy)

    async def fail(self) -> None:
        await asyncio.sleep(END_S)
        raise NonRetryable("the check has failed")

    async def release(self, _: int) -> None:
        await self.note("release")

    async def slow_note(self, _: Any) -> None:
        await asyncio.sleep(20)
        await self.note("step")

    def check_order(self) -> None:
        """The undo of a step waits for the calls, but not for their undos."""
        assert self.events.index("release") > self.events.index("copy")
        assert [each for each in self.events if each != "release"] == IN_ORDER


@pytest.mark.parametrize("depth", [0, 1, 3])
@pytest.mark.parametrize("end", ["cancel", "timeout", "failure"])
async def test_the_undos_of_a_function_wait(depth: int, end: str) -> None:
    site = Migration()
    async with simulated(site.app, nodes=1, workers=1) as world:
        timeout = END_S if end == "timeout" else None
        job = await site.saga.submit(depth, fails=end == "failure", total_timeout=timeout)
        await world.run(END_S)
        if end == "cancel":
            await job.cancel()
        for _ in range(6):
            await world.run(12)
            check_state(world)
        assert await job.status() == ("cancelled" if end == "cancel" else "failed")
    site.check_order()


@pytest.mark.parametrize("fault", ["nothing", "kill_leader"])
@pytest.mark.parametrize(("depth", "shape"), [(0, "call"), (2, "call"), (1, "fail")])
async def test_a_failed_function_waits_for_longer_than_its_timeout(
    depth: int, shape: str, fault: str
) -> None:
    site = Migration(copy_s=400)
    async with simulated(site.app, nodes=1 if fault == "nothing" else 3, workers=1) as world:
        job = await site.saga.submit(depth, shape, fails=shape == "call")
        await world.run(30)
        if fault == "kill_leader":
            world.kill_leader()
        await world.run(450)
        assert "the check has failed" in str((await job.job()).error_message)
    site.check_order()


async def test_a_failed_function_waits_again_after_the_loss_of_its_worker() -> None:
    site = Migration(copy_s=60)
    async with simulated(site.app, nodes=1, workers=1) as world:
        job = await site.saga.submit(1, fails=True)
        await world.run(15)
        world.kill_worker()
        await world.run(300)
        assert await job.status() == "failed"
    site.check_order()


@pytest.mark.parametrize("has_lock", [False, True])
async def test_the_undos_wait_for_the_clean_up_of_a_call(has_lock: bool) -> None:
    """Under a lock, only the undos of calls wait."""
    site = Migration(has_lock=has_lock)
    async with simulated(site.app, nodes=1, workers=1) as world:
        job = await site.saga.submit(1, "step")
        await world.run(END_S)
        await job.cancel()
        await world.run(70)
    order = ["release", "step", "step"] if has_lock else ["step", "step", "release"]
    assert site.events == [*order, "delete volume"]


async def test_why_names_the_call_that_the_undos_wait_for() -> None:
    site = Migration(copy_s=60)
    async with simulated(site.app, nodes=1, workers=1) as world:
        job = await site.saga.submit(0)
        await world.run(END_S)
        await job.cancel()
        await world.run(30)
        (copy,) = (await site.app.client.jobs.list(name="copy")).items
        assert f"waits for the end of job {copy.id}" in (await job.why()).explanation


@pytest.mark.parametrize("is_map", [False, True])
@pytest.mark.parametrize("end", ["cancel", "timeout", "failure"])
async def test_the_undos_of_a_workflow_wait(end: str, is_map: bool) -> None:
    site = Migration()
    flow = site.app.workflow("migrate")
    volumes = flow.add(site.volume, each=[1, 2]) if is_map else flow.add(site.volume)
    payload = {"depth": 2, "shape": "fail" if end == "failure" else "call"}
    flow.add(site.helper, payload=payload, after=volumes)
    async with simulated(site.app, nodes=1, workers=1) as world:
        run = await flow.submit(timeout=END_S if end == "timeout" else None)
        await world.run(END_S)
        if end == "cancel":
            await run.cancel()
        await world.run(10)
        check_state(world)
        await run.wait(60)
        await world.run(60)
        leader = world.cluster.leader()
        assert leader is not None
        assert not leader.raft.state.tables.loose_ends.by_job
    assert site.events == IN_ORDER + ["delete volume"] * is_map


async def test_a_failed_nested_undo_does_not_hold_up_the_earlier_ones() -> None:
    site = Migration(is_undo_broken=True)
    async with simulated(site.app, nodes=1, workers=1) as world:
        job = await site.saga.submit(1)
        await world.run(END_S)
        await job.cancel()
        await world.run(60)
    assert site.events == ["copy", "release", "delete volume"]


@pytest.mark.parametrize(
    ("end", "need", "depth", "has_undo"),
    [
        ("failure", "call", 0, False),
        ("cancel", "call", 1, False),
        ("cancel", "undo", 0, False),
        ("failure", "undo", 0, True),
        ("failure below", "undo", 1, False),
    ],
)
async def test_a_clean_up_may_need_the_lock_of_a_caller(
    end: str, need: str, depth: int, has_undo: bool
) -> None:
    site = Migration()

    async def unreserve(_: int) -> None:
        async with site.app.lock("db", wait="1h"):
            await site.note("clean-up")

    @site.app.task(locks=["db"])
    async def restock() -> None:
        await site.note("clean-up")

    @site.app.task()
    async def ship(ctx: Context) -> None:
        if need == "undo":
            await ctx.with_options(undo=unreserve).run("reserve", site.read)
        try:
            await ctx.sleep("carrier", "2d")
        finally:
            if need == "call":
                await ctx.call("restock", restock)

    if has_undo:

        @ship.undo()
        async def recall(job: EndedJob) -> None: ...

    @site.app.task()
    async def order(ctx: Context, levels: int) -> None:
        await ctx.with_options(undo=site.release).run("charge", site.read)
        work = [ctx.call("part", order, levels - 1) if levels else ctx.call("ship", ship)]
        if end == "failure" or (end == "failure below" and not levels):
            work.append(ctx.run("check", site.fail))
        await asyncio.gather(*work)

    async with simulated(site.app, nodes=1, workers=1) as world:
        job = await order.submit(depth, locks=["db"])
        await world.run(END_S)
        if end == "cancel":
            await job.cancel()
        await world.run(10)
        check_state(world)
        assert await job.status() == ("cancelled" if end == "cancel" else "failed")
    assert sorted(site.events) == ["clean-up"] + ["release"] * (depth + 1)


@pytest.mark.parametrize("end", ["cancel", "failure below"])
async def test_a_clean_up_may_need_the_lock_of_a_block(end: str) -> None:
    site = Migration()

    async def unreserve(_: int) -> None:
        async with site.app.lock("db", wait="1h"):
            await site.note("clean-up")

    @site.app.task()
    async def ship(ctx: Context) -> None:
        await ctx.with_options(undo=unreserve).run("reserve", site.read)
        await ctx.sleep("carrier", "2d")

    @site.app.task()
    async def part(ctx: Context) -> None:
        await ctx.with_options(undo=asyncio.sleep).run("charge", site.read)
        await asyncio.gather(ctx.call("ship", ship), ctx.run("check", site.fail))

    @site.app.task()
    async def order(ctx: Context) -> None:
        async with site.app.lock("db"):
            try:
                await ctx.call("work", ship if end == "cancel" else part)
            finally:
                await ctx.run("finally", site.note, "finally")

    async with simulated(site.app, nodes=1, workers=1) as world:
        job = await order.submit()
        await world.run(END_S)
        check_state(world)
        if end == "cancel":
            await job.cancel()
        await world.run(10)
        check_state(world)
    assert site.events == ["finally", "clean-up"]
