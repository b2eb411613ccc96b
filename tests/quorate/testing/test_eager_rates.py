"""Under `eager`, rates count durable functions and reported costs as a cluster's rates do."""

import asyncio

import pytest

from quorate import Context, JobFailed, Scheduler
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


@pytest.mark.parametrize("is_parallel", [False, True])
@pytest.mark.parametrize("limited", ["task", "key"])
async def test_a_call_skips_its_wait_for_a_rate(limited: str, is_parallel: bool) -> None:
    app = Scheduler(name="shop")
    app.limit("provider", rate="1/h" if limited == "key" else "1000/s")

    @app.task(rate="1/h" if limited == "task" else None, keys={"provider": "a"})
    async def model(number: int) -> int:
        await asyncio.sleep(0.01)
        return number

    @app.task(timeout="1m")
    async def agent(ctx: Context) -> list[int]:
        calls = (ctx.call(("ask", number), model, number) for number in range(4))
        return [*await asyncio.gather(*calls)] if is_parallel else [await each for each in calls]

    with eager(app) as jobs:
        assert await (await agent.submit()).result() == [0, 1, 2, 3]
        await model.submit(4)
        assert jobs[-1].status != "completed"


async def test_a_call_whose_budget_is_spent_names_a_remedy() -> None:
    app = Scheduler(name="shop")
    app.limit("customer", budget="1/month")

    @app.task(keys={"customer": "ann"}, costs={"customer": 5}, rate="1/h")
    async def model() -> None:
        pass

    @app.task()
    async def agent(ctx: Context) -> None:
        await ctx.call("outline", model)
        await ctx.call("draft", model)

    with eager(app, raises=False):
        with pytest.raises(JobFailed, match=r'limits\.set\(key, budget="unlimited"\)'):
            await (await agent.submit()).result()
        await app.client.limits.set("customer", budget="unlimited")
        await (await agent.submit()).result()
