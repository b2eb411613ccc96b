"""A No is never taken for a Yes silently."""

import asyncio

import pytest

from quorate import Context, NonRetryable, Scheduler, SyncContext
from quorate.testing import run_task, survives_interruptions


@pytest.mark.parametrize("answers", [{"Ship?": True}, {"Ship?": False}, {}])
async def test_confirm_is_true_only_for_a_yes(answers: dict[str, bool]) -> None:
    app = Scheduler(name="shop")

    @app.task()
    async def ship(ctx: Context) -> bool:
        return await ctx.confirm("Ship?", timeout="1d")

    @app.task()
    def ship_plainly(ctx: SyncContext) -> bool:
        return ctx.confirm("Ship?", timeout="1d")

    assert await run_task(ship, answers=answers) is answers.get("Ship?", False)
    assert await run_task(ship_plainly, answers=answers) is answers.get("Ship?", False)


async def test_the_truth_of_a_no_fails_the_job() -> None:
    @Scheduler(name="shop").task()
    async def is_answered(ctx: Context) -> bool:
        return bool(await ctx.ask("Ship?", bool, timeout="1d"))

    assert await run_task(is_answered, answers={"Ship?": True})
    with pytest.raises(NonRetryable, match="every answer is true"):
        await run_task(is_answered, answers={"Ship?": False})


async def test_a_timeout_of_the_test_itself_does_not_count_against_the_function() -> None:
    @Scheduler(name="shop").task()
    async def trial(ctx: Context) -> bool:
        await ctx.run("start", int)
        await ctx.sleep("trial", "14d")
        return await ctx.confirm("Bill?", timeout="2d")

    assert await asyncio.wait_for(survives_interruptions(trial, answers={"Bill?": True}), 40)
