"""A date depends on a producer from the start of its wait, and the producer's ledger answers it."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import UTC, date, datetime, timedelta
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from cluster.actors.alerts.causes import causes_to_record, new_causes
from cluster.actors.alerts.schedule_health import failed_intervals
from cluster.machine import snapshot
from cluster.machine.invariants import check_invariants
from quorate import Context, Scheduler, sensors
from quorate.testing import simulated
from tests.nightly import first

START = datetime(2026, 5, 3, 23, tzinfo=UTC)
DAY_1, DAY_2, DAY_3 = (date(2026, 5, number) for number in (4, 5, 6))
SENSORS = ["interval", "date", "occurrence", "step"]
EVENTS = {"event": "orders:{{ quorate.run_date }}", "undated event": "orders"}


class Shop:
    """`orders` writes a revision of its date, and `report` copies it. A report is outdated if its
    copy differs, which is the reference for staleness."""

    def __init__(self, way: str, *, catches: bool = False, hour: int = 0) -> None:
        self.app = Scheduler(name="shop")
        self.orders: dict[Any, int] = {}
        self.reports: dict[Any, int | None] = {}
        self.broken: set[date] = set()
        self.seconds = {"load": 1, "write": 1}
        self.payload: Any = {"rows": 7}
        self.received: list[Any] = []
        self.is_unprepared = False
        self.add_orders(way, hour)
        self._add_report(way, catches)

    def add_orders(self, way: str, hour: int, workflow: str = "orders") -> None:
        flow = self.app.workflow(workflow)

        @flow.task(max_retries=0, timeout="9h")
        async def load(ctx: Context) -> None:
            await asyncio.sleep(self.seconds["load"])
            if ctx.run_date in self.broken:
                raise OSError("broken")
            self.orders[ctx.run_date] = self.orders.get(ctx.run_date, 0) + 1
            name = "orders" if way == "undated event" else f"orders:{ctx.run_date}"
            await self.app.client.events.send(name, self.payload, ttl="3h")

        self.app.cron(f"0 {hour} * * *")(flow)

    def _add_report(self, way: str, catches: bool) -> None:
        flow = self.app.workflow("report")

        @flow.task(max_retries=0)
        async def prepare() -> None:
            if self.is_unprepared:
                raise OSError("broken")

        async def ready(ctx: Context) -> None:
            when = {"date": ctx.run_date, "occurrence": ctx.nominal_at}.get(way)
            step = "load" if way == "step" else None
            sensor = sensors.schedule_run(self.app, "orders", when, step=step)
            with suppress(*[sensors.SensorTimeout] * catches):
                await sensor.wait(timeout="1h", every="30m")

        wait: Any
        if way in EVENTS:
            wait = flow.wait("ready", event=EVENTS[way], timeout="1h", after=prepare)
        else:
            wait = flow.task(after=prepare)(ready)

        @flow.task(after=wait, timeout="9h")
        async def write(ready: Any, ctx: Context) -> None:
            self.received.append(ready)
            self.reports[ctx.run_date] = self.orders.get(ctx.run_date)
            await asyncio.sleep(self.seconds["write"])

        self.app.cron("0 0 * * *")(flow)

    @property
    def schedules(self) -> Any:
        return self.app.client.schedules

    async def dates(self, status: str) -> list[date]:
        items = (await self.schedules.dates("report", status=status)).items
        return [date.fromisoformat(each.date) for each in reversed(items)]

    async def run_id(self, name: str, day: date) -> Any:
        return (await self.schedules.dates(name, day, day)).items[0].workflow_id

    async def mark(self, day: date, step: str = "ready") -> None:
        run_id = await self.run_id("report", day)
        await self.app.client.workflows.mark(run_id, step, "completed", output=None)

    @property
    def outdated(self) -> list[date]:
        return sorted(day for day, copy in self.reports.items() if copy != self.orders.get(day))

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Any]:
        async with simulated(self.app, seed=1, start=START, nodes=1, workers=1) as world:
            yield world
            check_invariants(snapshot.load(snapshot.dump(world.cluster.members[0].raft.state)))


@pytest.mark.parametrize("way", [*SENSORS, *EVENTS])
async def test_a_marked_wait_becomes_stale_when_its_producer_is_repaired(way: str) -> None:
    shop = Shop(way)
    shop.broken = {DAY_1}
    async with shop.running() as world:
        await world.run("70m" if way in ("date", "step") else "3h")  # before or after the timeout
        await shop.mark(DAY_1)
        await world.run("1d")
        assert await shop.dates("late") == []
        shop.broken = set()
        await shop.app.client.workflows.retry(await shop.run_id("orders", DAY_1))
        await world.run("5m")
        assert await shop.dates("stale") == shop.outdated == [DAY_1]
        await shop.schedules.rerun_stale("orders")
        await world.run("5m")
        if way == "undated event":  # The new run needs a new event.
            await shop.app.client.events.send("orders", shop.payload)
            await world.run("5m")
        assert await shop.dates("late") == shop.outdated == []


@pytest.mark.parametrize("way", ["date", "event"])
@pytest.mark.parametrize("producer", ["is slow", "starts later", "ends first"])
async def test_data_that_comes_after_the_wait_makes_the_date_stale(way: str, producer: str) -> None:
    shop = Shop(way, catches=True, hour=3 if producer == "starts later" else 0)
    shop.seconds = {"load": 7_200, "write": 14_400 if producer == "ends first" else 1}
    async with shop.running() as world:
        await world.run("90m")
        if way in EVENTS:
            await shop.mark(DAY_1)
        await world.run("8h")
        assert await shop.dates("stale") == shop.outdated == [DAY_1]


@pytest.mark.parametrize("way", ["interval", "event"])
@pytest.mark.parametrize("has_timed_out", [False, True])
async def test_a_wait_that_gets_its_data_is_not_stale(way: str, has_timed_out: bool) -> None:
    shop = Shop(way)
    shop.broken = {DAY_1}
    async with shop.running() as world:
        await world.run("3h" if has_timed_out else "70m")
        shop.broken = set()
        await shop.schedules.backfill("orders", DAY_1, DAY_1)
        await world.run("5h")
        if has_timed_out:
            await shop.app.client.workflows.retry(await shop.run_id("report", DAY_1))
            await world.run("5m")
        assert await shop.dates("completed") == [DAY_1]
        assert await shop.dates("late") == shop.outdated == []


@pytest.mark.parametrize("is_in_child", [False, True])
async def test_a_scheduled_job_is_stale_unless_its_wait_goes_on(is_in_child: bool) -> None:
    shop = Shop("event", hour=3)

    @shop.app.task()
    async def child() -> None:
        await sensors.schedule_run(shop.app, "orders", DAY_1).wait(timeout="9h", every="2h")

    @shop.app.cron("0 0 * * *")
    @shop.app.task()
    async def mail() -> None:
        if is_in_child:
            await child.submit()
            return
        with suppress(sensors.SensorTimeout):
            await sensors.schedule_run(shop.app, "orders", DAY_1).wait(timeout=0)

    async with shop.running() as world:
        await world.run("8h")
        (run,) = (await shop.schedules.dates("mail")).items
        assert run.is_stale != is_in_child
        assert [each.schedule_id for each in run.inputs] == ["orders"]


@pytest.mark.parametrize("verb", ["backfill", "rerun"])
async def test_a_green_date_answers_for_its_expired_event(verb: str) -> None:
    shop = Shop("event")
    shop.broken = {DAY_2}
    async with shop.running() as world:
        await world.run("2d9h")
        world.kill_leader()
        await world.run("5m")
        await getattr(shop.schedules, verb)("report", DAY_1, DAY_3)
        await world.run("5m")
        assert await shop.dates("completed") == [DAY_1, DAY_3]
        assert shop.received == [shop.payload] * 4
        await shop.schedules.backfill("orders", DAY_1, DAY_1)
        await world.run("5m")
        assert await shop.dates("stale") == shop.outdated == [DAY_1]


@pytest.mark.parametrize("way", EVENTS)
async def test_a_backfill_warns_of_an_event_that_no_ledger_can_answer(
    way: str, caplog: pytest.LogCaptureFixture
) -> None:
    shop = Shop(way)
    if way == "event":
        shop.payload = "x" * 5_000
    async with shop.running() as world:
        await world.run("9h")
        await shop.schedules.backfill("report", DAY_1, DAY_1, confirm="yes")
        await world.run("5m")
        assert await shop.dates("running") == [DAY_1]
        assert f"{DAY_1} of report needs the event orders" in caplog.text


@pytest.mark.parametrize("current_timing", [None, True])
async def test_a_stale_date_has_not_succeeded(current_timing: bool | None) -> None:
    shop = Shop("interval")
    async with shop.running() as world:
        await world.run("27h")
        await shop.schedules.backfill("orders", DAY_1, DAY_1)
        await world.run("5m")
        started = await shop.schedules.backfill(
            "report", DAY_1, DAY_2, skip_succeeded=True, current_timing=current_timing
        )
        await world.run("5m")
        assert started.dates == [str(DAY_1)]
        assert await shop.dates("late") == shop.outdated == []


async def test_the_dates_that_one_backfill_makes_stale_are_one_cause() -> None:
    shop = Shop("interval")
    shop.seconds["load"] = 600
    async with shop.running() as world:
        await world.run("2d9h")
        await shop.schedules.backfill("orders", DAY_1, DAY_3, max_parallel=1)
        state = world.cluster.members[0].raft.state
        known: Any = ()
        for late in (1, 2, 3):
            await world.run("9m")
            reading = failed_intervals(state, state.tables.schedules["report"], state.now_ms)
            assert reading is not None
            assert reading.value == late
            assert bool(new_causes(reading, known)) == (late == 1)
            known = causes_to_record(reading, known)


@pytest.mark.parametrize("is_stopped", [False, True])
async def test_a_new_producer_takes_over_an_event(is_stopped: bool) -> None:
    shop = Shop("event")
    shop.add_orders("event", 0, "sales")
    async with shop.running() as world:
        await world.run("5m")
        await shop.schedules.pause("sales")
        await world.run("33h")
        shop.payload = "new"
        if is_stopped:
            await shop.schedules.pause("orders")
            applications = world.cluster.members[0].raft.state.tables.applications
            row = applications.by_name["shop"]
            owned = (replace(each, stopped_ms=int(each.name == "orders")) for each in row.owned)
            applications.put(replace(row, owned=tuple(owned)))
            await shop.schedules.backfill("report", DAY_2, DAY_2, confirm="yes")
            await world.run("5m")
            assert await shop.dates("running") == [DAY_2]
        await shop.schedules.backfill("sales", DAY_1, DAY_2)
        await world.run("4h")
        assert await shop.dates("stale") == shop.outdated
        await shop.schedules.rerun_stale("sales")
        await world.run("5m")
        assert await shop.dates("late") == shop.outdated == []
        assert shop.received[2:] == ["new", "new"]


async def test_two_producers_may_send_the_same_event_every_night() -> None:
    shop = Shop("event")
    shop.add_orders("event", 2, "sales")
    async with shop.running() as world:
        await world.run("9h")
        assert await shop.dates("late") == []


@pytest.mark.parametrize("seconds", [1, 3_600], ids=["completed", "running"])
async def test_an_event_from_outside_makes_a_marked_date_stale(seconds: int) -> None:
    shop = Shop("event")
    shop.broken = {DAY_1}
    shop.seconds["write"] = seconds
    async with shop.running() as world:
        await world.run("3h")
        await shop.mark(DAY_1)
        await world.run("5m")
        await shop.app.client.events.send(f"orders:{DAY_1}", "by hand")
        await world.run("2h")
        (stale,) = (await shop.schedules.dates("report", status="stale")).items
        assert "an event" in stale.text
        await shop.schedules.rerun_stale("report")
        await world.run("2h")
        assert await shop.dates("late") == []
        assert shop.received == [None, "by hand"]


async def test_an_undated_event_from_outside_changes_no_date() -> None:
    shop = Shop("undated event")
    shop.broken = {DAY_2}
    async with shop.running() as world:
        await world.run("28h")
        await shop.mark(DAY_2)
        await shop.app.client.events.send("orders", "for tomorrow")
        await world.run("5m")
        assert await shop.dates("late") == []


@pytest.mark.parametrize("change", ["none", "small", "too large"])
async def test_the_ledger_never_answers_with_a_replaced_payload(change: str) -> None:
    shop = Shop("event")
    payload = {"none": shop.payload, "small": "corrected", "too large": "x" * 5_000}[change]
    async with shop.running() as world:
        await world.run("2h")
        await shop.app.client.events.send(f"orders:{DAY_1}", payload, ttl="1m")
        await world.run("5m")
        assert await shop.dates("stale") == ([] if change == "none" else [DAY_1])
        await shop.schedules.backfill("report", DAY_1, DAY_1, confirm="yes")
        await world.run("5m")
        assert shop.received[1:] == ([] if change == "too large" else [payload])


@pytest.mark.parametrize("way", ["interval", *EVENTS])
@pytest.mark.parametrize("has_data", [False, True])
async def test_a_wait_counts_if_it_is_marked_before_its_start(way: str, has_data: bool) -> None:
    shop = Shop(way)
    shop.broken = set() if has_data else {DAY_2}
    async with shop.running() as world:
        await world.run("3h")
        shop.is_unprepared = True
        await world.run("1d")
        await shop.mark(DAY_2)
        await shop.mark(DAY_2, "prepare")
        await world.run("5m")
        assert await shop.dates("late") == []
        shop.broken = set()
        await shop.schedules.backfill("orders", DAY_2, DAY_2)
        await world.run("5m")
        assert await shop.dates("stale") == shop.outdated == [DAY_2]


@pytest.mark.parametrize("seed", first(2, range(20)))
async def test_exactly_the_outdated_reports_are_stale(seed: int) -> None:
    rng = Random(seed)
    shop = Shop("event" if seed % 2 else rng.choice(SENSORS), catches=rng.random() < 0.5)
    days = [DAY_1 + timedelta(number) for number in range(6)]
    shop.broken = {*rng.sample(days, 4)}
    async with shop.running() as world:
        for turn in range(4 * len(days)):
            await world.run("5h")
            for day in await shop.dates("failed"):
                await shop.mark(day)
            await world.run("1h")
            assert await shop.dates("stale") == shop.outdated
            day = rng.choice(days[: turn // 4 + 1])
            name = rng.choice(("orders", "report", ""))
            if name == "orders":
                shop.broken.discard(day)
            if name:
                await shop.schedules.backfill(name, day, day, confirm="yes")
            else:
                await shop.schedules.rerun_stale("orders", confirm="yes")
