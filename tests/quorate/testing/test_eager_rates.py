"""Under `eager`, rates count durable functions and reported costs as a cluster's rates do."""

from __future__ import annotations

import pytest

from quorate import Context, Scheduler
from quorate.testing import eager

pytestmark = pytest.mark.real  # `advance` blocks while another thread runs the jobs.


async def test_approved_functions_wait_for_the_rate() -> None:
    app, sent = Scheduler(name="shop"), list[int]()

    @app.task(rate="1/m")
    async def send(number: int, ctx: Context) -> None:
        await ctx.event("approval", "approved", timeout="1d")
        await ctx.run("send", sent.append, number)

    with eager(app) as jobs:
        for number in range(3):
            await send.submit(number)
            jobs.advance("61s")
        await app.client.events.send("approved")
        assert len(sent) == 1
        jobs.advance("3m")
        assert sorted(sent) == [0, 1, 2]


async def test_a_function_is_charged_its_total_once_and_resumes_for_free() -> None:
    app, turns = Scheduler(name="shop"), list[int]()
    app.limit("tokens", rate="1000/h")

    @app.task(keys={"tokens": "model"}, costs={"tokens": 500})
    async def chat(ctx: Context) -> None:
        for turn in range(3):
            await ctx.receive(("message", turn), timeout="1d")
            await ctx.run(("model", turn), turns.append, turn)
            ctx.used("tokens", 1000 * (turn + 1))

    @app.task(keys={"tokens": "model"}, costs={"tokens": 500})
    async def other() -> None: ...

    with eager(app) as jobs:
        job = await chat.submit()
        for _ in range(3):
            await job.send("hello")
        assert turns == [0, 1, 2]
        await other.submit()
        jobs.advance("175m")
        assert jobs[-1].status == "pending"
        jobs.advance("15m")
        assert jobs[-1].status == "completed"
