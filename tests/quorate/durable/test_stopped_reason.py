"""A stopped job says so in every interface, and to whoever waits for it."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from quorate import Context, ResultTimeout, Scheduler
from quorate.cli import main
from quorate.errors import QuorateError
from quorate.testing import eager
from tests.nightly import size
from tests.quorate.durable.shop_releases import Shop, open_shop

CAUSE = r"has stopped.*KeyError: 'typo'"


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with open_shop() as found:
        yield found


def declare(app: Scheduler) -> dict[str, Any]:
    """Returns a task that stops, and the things that wait for it."""

    async def charge(ctx: Context, item: int = 0) -> None:
        await ctx.run("pay", lambda: None)
        raise KeyError("typo")

    task = app.task(name="charge", on_error="stop")(charge)

    @app.task(name="caller")
    async def caller(ctx: Context) -> None:
        await ctx.call("call", task)

    @app.task(name="outer")
    async def outer(ctx: Context) -> None:
        await ctx.call("call", caller)

    flow = app.workflow("flow")
    flow.task(name="step", on_error="stop")(charge)
    fan_out = app.workflow("fan_out")

    @fan_out.task()
    async def items() -> list[int]:
        return [1, 2]

    fan_out.task(each=items, on_error="stop")(charge)
    calling = app.workflow("calling")

    @calling.task()
    async def calls(ctx: Context) -> None:
        await ctx.call("call", task)

    return {"job": task, "caller": outer, "flow": flow, "fan_out": fan_out, "calling": calling}


async def started(shop: Shop) -> dict[str, Any]:
    app = shop.site.app()
    declared = declare(app)
    await shop.site.start(app, release="1")
    return declared


async def test_a_stopped_job_has_its_own_reason(
    shop: Shop, capsys: pytest.CaptureFixture[str]
) -> None:
    job = await (await started(shop))["job"].submit()
    await shop.site.client.submit("unknown")
    await asyncio.sleep(2)
    assert (await job.job()).reason == "stopped"
    listed = await shop.jobs.list(status="pending")
    assert sorted(each.reason for each in listed.items) == ["no_worker", "stopped"]
    held = (await shop.site.client.transport.json("GET", "/v1/jobs/held"))["items"]
    assert sorted((each["name"], each["reason"], each["ready"]) for each in held) == [
        ("charge", "stopped", 1),
        ("unknown", "no_worker", 1),
    ]
    why = await job.why()
    (obstacle,) = why.obstacles
    assert (obstacle.gate, obstacle.kind) == ("stopped", "yours")
    assert len(obstacle.detail.split()) <= 40 and "quorate dlq" not in obstacle.detail
    assert why.explanation.startswith(obstacle.detail) and "quorate dlq" in why.explanation
    await asyncio.to_thread(main, ["why", job.id, "--nodes", shop.site.url])
    assert '"gate":"stopped"' in capsys.readouterr().out


@pytest.mark.parametrize("name", ["job", "caller", "flow", "fan_out", "calling"])
async def test_whoever_waits_is_told_once(
    shop: Shop, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    handle = await (await started(shop))[name].submit()
    with pytest.raises(ResultTimeout, match=CAUSE):
        await handle.result(45)
    warnings = [each.message for each in caplog.records if each.name == "quorate"]
    assert sum("has stopped" in each for each in warnings) == 1
    if name in ("flow", "fan_out"):
        assert (await handle.view()).steps[-1].reason == "stopped"


@pytest.mark.parametrize("name", ["job", "caller", "flow", "fan_out", "calling"])
async def test_the_test_kit_tells_the_waiter(name: str) -> None:
    app = Scheduler(name="shop")
    declared = declare(app)
    with eager(app):
        handle = await declared[name].submit()
        with pytest.raises(QuorateError, match=CAUSE):
            await handle.result()
        if name == "job":
            assert (await handle.job()).reason == "stopped"


@pytest.mark.parametrize(
    ("name", "overlap", "is_blocked"),
    [
        ("job", "skip", True),
        ("caller", "buffer_one", True),
        ("flow", "skip", True),
        ("job", "allow_all", False),
    ],
)
async def test_the_problem_names_the_schedule_that_it_blocks(
    shop: Shop, name: str, overlap: Any, is_blocked: bool
) -> None:
    app = shop.site.app()
    app.every("10s", id="feed", overlap=overlap)(declare(app)[name])
    await shop.site.start(app, release="1")
    await asyncio.sleep(15)
    (problem,) = await shop.site.client.problems.list()
    assert problem.kind == "functions_stopped"
    assert problem.text.endswith("the schedule feed starts no run") is is_blocked


async def test_a_counted_repair_covers_a_stopped_job_that_was_tried_again(shop: Shop) -> None:
    job = await (await started(shop))["job"].submit()
    await asyncio.sleep(2)
    send = shop.site.client.transport.json
    body = {"ids": [job.id], "payload": {"item": 1}, "keep_steps": True}
    dry_run = await send("POST", "/v1/dlq/replay", {**body, "dry_run": True})
    await asyncio.sleep(size(35, 700))
    answer = await send("POST", "/v1/dlq/replay", {**body, "counted": dry_run["counted"]["token"]})
    assert answer["count"] == 1
