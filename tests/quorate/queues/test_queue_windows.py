"""Outside its time windows, a queue starts no new job. Simulations begin at midnight UTC."""

import asyncio
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from cluster.machine.base.schedule_timing_types import Window
from cluster.machine.stored.queues.rows import Control
from cluster.policy.queue_windows import closed_until_ms
from quorate import Context, EndedJob, NonRetryable, Scheduler
from quorate.errors import ValidationError
from quorate.testing import local_node, simulated
from tests.quorate.locks.locked_bank import Bank, check_state


class Nights(Bank):
    def __init__(self) -> None:
        super().__init__()

        @self.app.task(queue="night")
        async def backup(name: str = "backup") -> str:
            self.events.append((name, f"{datetime.now(UTC):%d %H:%M}"))
            return name

        self.backup = backup

    async def set(self, windows: Any, **options: Any) -> Any:
        return await self.app.client.queues.change("night", windows=windows, **options)


@pytest.fixture
def site() -> Nights:
    return Nights()


def ms(text: str) -> int:
    return int(datetime.fromisoformat(text).timestamp() * 1000)


@pytest.mark.parametrize(
    ("hours", "at", "opens"),
    [
        ((22, 6), "2027-01-09T05:59+01:00", None),
        ((22, 6), "2027-01-09T06:00+01:00", "2027-01-09T22:00+01:00"),
        ((22, 6), "2027-03-28T06:00+02:00", "2027-03-28T22:00+02:00"),
        ((4, 6), "2027-03-27T12:00+01:00", "2027-03-28T04:00+02:00"),
        ((2, 4), "2027-03-28T01:00+01:00", "2027-03-28T03:00+02:00"),  # 02:00 is skipped.
        ((2, 3), "2027-10-31T02:30+01:00", None),  # The hour is repeated.
    ],
)
def test_windows_follow_the_local_clock(hours: tuple[int, int], at: str, opens: str | None) -> None:
    window = Window(hours[0] * 3600, hours[1] * 3600)
    queue = Control("queue", "night", windows=(window,), timezone="Europe/Berlin")
    assert closed_until_ms(queue, ms(at)) == (ms(opens) if opens else 0)


@pytest.mark.parametrize("has_failover", [False, True])
async def test_jobs_start_when_the_window_opens(site: Nights, has_failover: bool) -> None:
    async with simulated(site.app, nodes=3 if has_failover else 1, workers=1) as world:
        client = site.app.client
        view = await site.set("01:45-02:00", timezone="Europe/Berlin")
        assert (view.timezone, view.windows[0].from_) == ("Europe/Berlin", "01:45")
        job = await site.backup.submit()
        await site.backup.submit("keyed", keys={"team": "web"}, locks=["db"])
        assert (await client.jobs.get(job.id)).reason == "outside_window"
        why = await client.jobs.why(job.id)
        assert "opens at 2026-01-01T01:45:00+01:00[Europe/Berlin]" in why.explanation
        if has_failover:
            world.kill_leader()
        await world.run("1h")
        assert "time window opened only at" in (await client.jobs.why(job.id)).explanation
        await site.backup.submit("late")
        await world.run(60)
        check_state(world)
        assert sorted(site.events) == [("backup", "01 00:45"), ("keyed", "01 00:45")]
        await site.set(None)
        await world.run(1)
    assert site.events[-1] == ("late", "01 01:01")


async def test_no_fast_path_passes_the_windows(site: Nights) -> None:
    @site.app.task()
    async def caller(ctx: Context) -> None:
        await ctx.call("backup", site.backup, "called")

    async with simulated(site.app, nodes=1, workers=1) as world:
        await site.set("00:30-00:31")
        await site.app.client.schedules.create(site.backup.name, every="20m", queue="night")
        await site.check.submit(on_success=site.check.job(queue="night"))
        first = await site.check.submit()
        await site.backup.submit("dependent", depends_on=[first])
        await caller.submit()
        await world.run("29m")
        assert (await site.app.client.queues.get("night")).ready == 4
        await world.run("3m")
    assert [at for _, at in site.events] == ["01 00:30"] * 3


async def test_begun_functions_their_calls_and_undos_continue(site: Nights) -> None:
    @site.backup.undo(queue="night")
    async def restore(job: EndedJob[str]) -> None:
        site.events.append(("restore", job.output))

    @site.app.task(queue="night")
    async def archive(ctx: Context) -> None:
        await ctx.sleep("pause", "2h")
        await ctx.call("backup", site.backup, "called")
        raise NonRetryable("the disk is full")

    async with simulated(site.app, nodes=1, workers=1) as world:
        await site.set("22:00-00:10")
        job = await archive.submit()
        await world.run("20m")
        waiting = await archive.submit()
        await world.run("2h")
        check_state(world)
        assert (await job.status(), await waiting.status()) == ("failed", "pending")
    assert site.events == [("called", "01 02:00"), ("restore", "called")]


async def test_a_ready_function_passes_windows_that_are_set_later(site: Nights) -> None:
    @site.app.task(queue="night")
    async def archive(ctx: Context) -> None:
        await ctx.sleep("pause", "2h")

    async with simulated(site.app, nodes=1, workers=1) as world:
        job = await archive.submit()
        await world.run(10)
        await site.app.client.queues.pause("night")
        await site.backup.submit()
        await world.run("3h")
        await site.set("22:00-23:00", paused=False)
        await job.result(timeout=5)
    assert not site.events


@pytest.mark.parametrize("end", ["failure", "cancellation"])
@pytest.mark.parametrize("is_closed_late", [False, True])
async def test_a_workflow_cleans_up_outside_the_windows(
    site: Nights, end: str, is_closed_late: bool
) -> None:
    flow = site.app.workflow("training")

    @flow.task()
    async def rent() -> None: ...

    @rent.undo(queue="night")
    async def refund(job: EndedJob[None]) -> None:
        site.events.append(("refund", 0))

    @flow.task(after=rent)
    async def train() -> None:
        await asyncio.sleep(20)
        raise NonRetryable("the loss has diverged")

    @flow.task(queue="night", after=train, teardown_of=rent)
    async def release(ctx: Context) -> None:
        await ctx.call("backup", site.backup, "release")

    @flow.on_failure(queue="night")
    async def report() -> None:
        site.events.append(("report", 0))

    async with simulated(site.app, nodes=1, workers=1) as world:
        await site.set(None if is_closed_late else "22:00-23:00", paused=True)
        held = await site.backup.submit()
        run = await flow.submit()
        await world.run(10)
        if end == "cancellation":
            await run.cancel()
        await world.run("2m")
        await site.set("22:00-23:00", paused=False)
        await world.run("2m")
        check_state(world)
        assert await held.status() == "pending"
    reports = ["report"] if end == "failure" else []
    assert [name for name, _ in site.events] == ["release", *reports, "refund"]


async def test_held_jobs_are_no_backlog(site: Nights) -> None:
    async with simulated(site.app, nodes=1, workers=1) as world:
        client = site.app.client
        await site.set("02:00-03:00")
        await site.backup.submit_many(["a"] * 50)
        await world.run("15m")
        assert not await site.problems()
        (pool,) = await client.scaling.get()
        assert (pool.held_by, pool.held_jobs, pool.wanted_slots) == (["outside_window"], 50, 0)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"windows": "08:00-08:00"}, "is empty"),
        ({"windows": "08:00-25:00"}, "25:00"),
        ({"windows": "off_peak", "timezone": "Berlin"}, "Europe/Berlin"),
        ({"timezone": "Europe/Berlin"}, "give `windows` too"),
    ],
)
async def test_bad_windows_change_nothing(site: Nights, change: Any, message: str) -> None:
    async with simulated(site.app, nodes=1, workers=1):
        with pytest.raises(ValidationError, match=message):
            await site.app.client.queues.change("night", paused=True, **change)
        view = await site.app.client.queues.get("night")
        assert (view.paused, view.windows) == (False, None)


async def test_alerts_count_a_backlog_only_from_the_opening() -> None:
    async def firing(app: Scheduler, seconds: float) -> set[str]:
        await asyncio.sleep(seconds)
        return {each.name for each in await app.client.alerts.list() if each.open}

    async with local_node() as url, AsyncExitStack() as stack:
        app = Scheduler(url, name="shop")
        stack.push_async_callback(app.close)
        opens = datetime.now(UTC) + timedelta(seconds=60)
        window = (opens.time(), (opens + timedelta(hours=1)).time())
        await app.client.queues.change("night", windows=[window])
        await app.client.alerts.set("many", "waiting", 1)
        await app.client.alerts.set("old", "oldest", 30)
        await app.client.submit("backup", queue="night")
        assert await firing(app, 55) == set()
        assert await firing(app, 25) == {"many"}
        assert await firing(app, 25) == {"many", "old"}
