"""Pipelines wait for each other's intervals, and know when their inputs have changed."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, date, datetime, timedelta
from typing import Any

import pytest

from cluster.machine import snapshot
from cluster.machine.invariants import check_invariants
from cluster.machine.stored.schedules import rows as schedules_rows
from quorate import Client, Context, QuorateError, Scheduler, sensors
from quorate.cli import main
from quorate.errors import Conflict
from quorate.testing import local_node, simulated

START = datetime(2026, 5, 3, 23, tzinfo=UTC)
DAY_1, DAY_2, DAY_3 = (date(2026, 5, number) for number in (4, 5, 6))
WAIT: dict[str, Any] = {"timeout": "20h", "every": "30m"}


class Shop:
    """An application whose steps are logged, and fail or hang on demand."""

    def __init__(self) -> None:
        self.app = Scheduler(name="shop")
        self.log: list[str] = []
        self.broken: set[str] = set()
        self.slow: set[str] = set()
        self.is_silent = False
        self.payload: str | None = None

    async def work(self, step: str, ctx: Context) -> None:
        name = f"{step} {ctx.nominal_at:%d %H}"
        await asyncio.sleep(7200 if name in self.slow else 1)
        if name in self.broken:
            raise OSError("broken")
        self.log.append(name)

    def add(self, name: str, cron: str, wait: Any = None, **options: Any) -> None:
        """Adds the pipeline `NAME_extract` -> `NAME_load`. The first step begins with a sensor."""
        flow = self.app.workflow(name)

        async def extract(ctx: Context) -> None:
            if wait is not None:
                await wait(ctx).wait(**WAIT)
            await self.work(f"{name}_extract", ctx)

        async def load(ctx: Context) -> None:
            await self.work(name, ctx)

        first = flow.task(max_retries=0, timeout="5h")(extract)
        flow.task(after=first, max_retries=0, timeout="5h")(load)
        self.app.cron(cron, **options)(flow)

    def after(self, upstream: str, **options: Any) -> Any:
        return lambda ctx: sensors.schedule_run(self.app, upstream, **options)

    @property
    def schedules(self) -> Any:
        return self.app.client.schedules

    async def dates(self, name: str, status: str) -> list[date]:
        items = (await self.schedules.dates(name, status=status)).items
        return [date.fromisoformat(each.date) for each in reversed(items)]

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Any]:
        async with simulated(self.app, seed=1, start=START, nodes=1, workers=1) as world:
            yield world
            state = world.cluster.members[0].raft.state
            check_invariants(snapshot.load(snapshot.dump(state)))


@pytest.mark.parametrize("way", ["yesterday", "interval", "default"])
async def test_a_rollup_waits_for_the_slices_that_cover_its_interval(way: str) -> None:
    shop = Shop()

    def wait(ctx: Any) -> Any:
        times = {"yesterday": ctx.run_date - timedelta(1), "interval": ctx.data_interval}
        return sensors.schedule_run(shop.app, "slices", times.get(way))

    shop.add("slices", "0 */6 * * *")
    shop.add("rollup", "0 0 * * *", wait)
    shop.broken = {"slices 05 00"}  # from 18:00 to 24:00
    async with shop.running() as world:
        await world.run("28h")
        assert "rollup 05 00" not in shop.log
        shop.broken = set()
        await shop.app.client.dlq.replay()
        await world.run("1h")
        assert shop.log[-1] == "rollup 05 00"
        (used,) = (await shop.schedules.dates("rollup", DAY_2, DAY_2)).items[0].inputs
        assert (used.schedule_id, used.end) == ("slices", datetime(2026, 5, 5, tzinfo=UTC))
        assert len(used.run_ids) == (5 if way == "yesterday" else 4)


async def test_stale_dates_are_repaired_in_order_across_pipelines() -> None:
    shop = Shop()
    shop.add("orders", "0 0 * * *")
    shop.add("balances", "0 0 * * *", shop.after("orders"), depends_on_past=True)
    shop.add("report", "0 0 * * *", shop.after("balances"))
    async with shop.running() as world:
        await world.run("52h")
        await shop.schedules.rerun("orders", DAY_2, DAY_2, "load")
        await world.run("24h")
        stale = [DAY_2, DAY_3, DAY_3 + timedelta(1)]  # The last one began with stale inputs.
        assert await shop.dates("balances", "stale") == await shop.dates("report", "late") == stale
        text = (await shop.schedules.dates("balances", DAY_2, DAY_2)).items[0].text
        assert "2026-05-05 of orders" in text
        await shop.schedules.rerun("balances", DAY_2, DAY_2, "load")  # It keeps the old extract.
        await world.run("1h")
        await shop.schedules.skip("balances", DAY_3, DAY_3)  # The repair would make it stale again.
        shop.log.clear()
        planned = await shop.schedules.rerun_stale("orders", dry_run=True)
        assert [len(each.dates) for each in planned.schedules] == [3, 3]
        assert (await shop.schedules.rerun_stale("orders")).schedules == planned.schedules
        await world.run("2h")
        loads = [name for name in shop.log if "_" not in name]
        assert loads[:3] == ["balances 05 00", "balances 06 00", "balances 07 00"]
        assert sorted(loads[3:]) == ["report 05 00", "report 06 00", "report 07 00"]
        assert not await shop.dates("balances", "stale") + await shop.dates("report", "stale")


async def test_a_rerun_of_all_steps_or_a_skip_settles_a_stale_date() -> None:
    shop = Shop()
    shop.add("orders", "0 0 * * *")
    shop.add("report", "0 0 * * *", shop.after("orders"))
    async with shop.running() as world:
        await world.run("28h")
        world.kill_leader()
        await world.run("5m")
        for settle in (shop.schedules.skip, shop.schedules.rerun):
            await shop.schedules.backfill("orders", DAY_1, DAY_1)
            await world.run("5m")
            assert await shop.dates("report", "late") == [DAY_1]
            await settle("report", DAY_1, DAY_1)
            await world.run("5m")
            assert await shop.dates("report", "late") == []


async def test_a_sensor_for_one_step_depends_on_that_step_only() -> None:
    shop = Shop()
    shop.add("orders", "0 0 * * *")

    @shop.app.cron("0 0 * * *")
    @shop.app.task()
    def report() -> None:
        sensors.schedule_run(shop.app, "orders", step="extract").wait_sync(**WAIT)

    shop.broken = {"orders 04 00"}
    async with shop.running() as world:
        await world.run("3h")
        assert await shop.dates("report", "completed") == [DAY_1]
        for step, stale in (("load", []), ("extract", [DAY_1])):
            await shop.schedules.rerun("orders", DAY_1, DAY_1, step)
            await world.run("1m")
            assert await shop.dates("report", "stale") == stale


async def test_one_step_can_depend_on_its_past() -> None:
    shop = Shop()
    flow = shop.app.workflow("totals")

    @flow.task()
    async def extract(ctx: Context) -> None:
        await shop.work("extract", ctx)

    @flow.task(after=extract, max_retries=0)
    async def load(ctx: Context) -> None:
        await sensors.previous_run(shop.app, "load").wait(**WAIT)
        await shop.work("load", ctx)

    shop.app.cron("0 0 * * *", max_active_runs=2)(flow)
    shop.broken = {"load 04 00"}
    async with shop.running() as world:
        await world.run("28h")
        assert shop.log == ["extract 04 00", "extract 05 00"]
        shop.broken = set()
        await shop.app.client.dlq.replay()
        await world.run("1h")
        assert shop.log[2:] == ["load 04 00", "load 05 00"]
        await shop.schedules.rerun("totals", DAY_1, DAY_1, "load")
        assert await shop.dates("totals", "stale") == [DAY_2]


async def test_a_date_before_the_first_makes_the_later_totals_stale() -> None:
    shop = Shop()
    shop.add("totals", "0 0 * * *", lambda ctx: sensors.previous_run(shop.app, "load"))
    async with shop.running() as world:
        await world.run("28h")
        await shop.schedules.backfill("totals", START.date(), START.date())
        await world.run("5m")
        assert await shop.dates("totals", "stale") == [DAY_1, DAY_2]


@pytest.mark.parametrize("depends_on_past", [False, True])
async def test_a_stale_date_that_is_running_is_repeated_afterwards(depends_on_past: bool) -> None:
    shop = Shop()
    shop.add("orders", "0 0 * * *")
    shop.add("balances", "0 0 * * *", shop.after("orders"), depends_on_past=depends_on_past)
    shop.add("report", "0 0 * * *", shop.after("balances"))
    shop.slow = {"balances 05 00"}
    async with shop.running() as world:
        await world.run("26h")
        await shop.schedules.backfill("orders", DAY_1, DAY_2)
        await world.run("5m")
        assert await shop.dates("balances", "running") == [DAY_2]
        assert not (await shop.schedules.rerun_stale("orders")).warnings
        await world.run("6h")
        assert shop.log.count("balances 05 00") == 2
        assert await shop.dates("report", "completed") == [DAY_1, DAY_2]
        assert not await shop.dates("balances", "late") + await shop.dates("report", "late")


@pytest.mark.parametrize("days_before", [0, 4], ids=["trimmed_later", "trimmed_before"])
@pytest.mark.parametrize("keep_runs", [(9, 2, 9), (2, 2, 9), (2, 2, 2)], ids=str)
@pytest.mark.parametrize("hours", ["0", "0,12"])
async def test_trimmed_dates_become_stale_and_are_repaired(
    days_before: int, keep_runs: tuple[int, int, int], hours: str
) -> None:
    shop = Shop()
    shop.add("orders", f"0 {hours} * * *", keep_runs=2 * keep_runs[0])
    shop.add("sales", "0 0 * * *", shop.after("orders"), keep_runs=keep_runs[1])
    shop.add("report", "0 0 * * *", shop.after("sales"), keep_runs=keep_runs[2])
    async with shop.running() as world:
        await world.run(timedelta(days_before, hours=26))
        midnight = datetime(2026, 5, 5, tzinfo=UTC)
        await shop.schedules.backfill(
            "orders", midnight, midnight + timedelta(hours=1), confirm="yes"
        )
        await world.run(timedelta(4 - days_before, hours=1))
        world.kill_leader()
        await world.run("5m")
        assert await shop.dates("sales", "stale") == await shop.dates("report", "stale") == [DAY_2]
        shop.log.clear()
        await shop.schedules.rerun_stale("orders", confirm="yes")
        await world.run("2h")
        assert [name for name in shop.log if "_" not in name] == ["sales 05 00", "report 05 00"]
        assert DAY_2 not in await shop.dates("sales", "late") + await shop.dates("report", "late")


async def test_trimmed_dates_pass_a_change_on_to_all_later_dates() -> None:
    shop = Shop()
    shop.add("totals", "0 0 * * *", lambda ctx: sensors.previous_run(shop.app, "load"), keep_runs=2)
    shop.add("balances", "0 0 * * *", depends_on_past=True, keep_runs=2)
    later = [DAY_2 + timedelta(days) for days in range(4)]
    async with shop.running() as world:
        await world.run("4d2h")
        for name in ("totals", "balances"):
            await shop.schedules.backfill(name, DAY_1, DAY_1, confirm="yes")
            await world.run("5m")
            assert await shop.dates(name, "stale") == later
            shop.log.clear()
            await shop.schedules.rerun_stale(name, confirm="yes")
            await world.run("3h")
            assert shop.log[1::2] == [f"{name} {day:%d} 00" for day in later]
            assert await shop.dates(name, "late") == []


async def test_a_trimmed_date_is_skipped_alone_and_a_rerun_outdates_it_again() -> None:
    shop = Shop()
    shop.add("orders", "0 0 * * *", keep_runs=1)
    shop.add("report", "0 0 * * *", shop.after("orders"), keep_runs=1)
    async with shop.running() as world:
        await world.run("2h")
        (first,) = (await shop.schedules.dates("orders")).items
        await world.run("3d")
        await shop.schedules.backfill("orders", DAY_1, DAY_3, confirm="yes")
        await world.run("5m")
        assert await shop.dates("report", "late") == [DAY_1, DAY_2, DAY_3]
        planned = await shop.schedules.rerun_stale("report", DAY_2, DAY_2, dry_run=True)
        assert planned.schedules[0].dates == [str(DAY_2)]
        await shop.schedules.skip("report", DAY_1, DAY_2)
        assert await shop.dates("report", "late") == [DAY_3]
        listed = (await shop.schedules.dates("report", DAY_1, DAY_3)).items
        assert [each.is_skipped for each in listed] == [False, True, True]
        assert all("of orders" in each.text for each in listed)
        await shop.app.client.workflows.rerun(first.workflow_id, "load", confirm="yes")
        assert await shop.dates("report", "late") == [DAY_1, DAY_3]


@pytest.mark.parametrize("keep_runs", [1, 9])
@pytest.mark.parametrize("skips_first", [False, True])
async def test_a_replay_of_a_skipped_date_knows_its_changed_input(
    keep_runs: int, skips_first: bool
) -> None:
    shop = Shop()
    shop.add("orders", "0 0 * * *")
    shop.add("report", "0 0 * * *", shop.after("orders"), keep_runs=keep_runs)
    shop.broken = {"report 04 00"}
    async with shop.running() as world:
        await world.run("2d2h")
        actions = [("backfill", "orders"), ("skip", "report")]
        if skips_first:
            actions.reverse()
        for verb, name in actions:
            await getattr(shop.schedules, verb)(name, DAY_1, DAY_1)
            await world.run("5m")
        assert await shop.dates("report", "late") == []
        shop.broken = set()
        await shop.app.client.dlq.replay()
        await world.run("5m")
        assert await shop.dates("report", "stale") == [DAY_1]


async def test_a_sensor_does_not_take_a_trimmed_date_that_was_skipped_for_a_success() -> None:
    shop = Shop()
    shop.add("orders", "0 0 * * *", keep_runs=1)
    shop.add("report", "0 0 * * *", shop.after("orders"))
    shop.broken = {"orders 05 00"}
    async with shop.running() as world:
        await world.run("4d2h")
        await shop.schedules.skip("orders", DAY_2, DAY_2)
        shop.log.clear()
        await shop.schedules.backfill("report", DAY_1, DAY_3, confirm="yes")
        await world.run("1h")
        assert sorted(shop.log[2:]) == ["report 04 00", "report 06 00"]
        assert await shop.dates("report", "running") == [DAY_2]


@pytest.mark.parametrize("days", [1, 3, 7], ids=["kept", "trimmed", "merged"])
async def test_a_skip_releases_the_dates_that_wait_in_order(
    days: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(schedules_rows, "UNSETTLED_MAX", 3)
    shop = Shop()
    shop.add("balances", "0 0 * * *", depends_on_past=True, keep_runs=2)
    shop.broken = {"balances 04 00", "balances 05 00"}
    async with shop.running() as world:
        await world.run(timedelta(days, hours=2))
        shop.log.clear()
        await shop.schedules.skip("balances", DAY_1, DAY_1)
        await world.run("1d")
        assert shop.log == ["balances_extract 05 00"]
        await shop.schedules.skip("balances", DAY_2, DAY_2)
        await world.run("1h")
        assert shop.log[2::2] == [f"balances {6 + day:02} 00" for day in range(days)]
        assert await shop.dates("balances", "late") == []


@pytest.mark.parametrize("keep_runs", [1, 3, 9])
@pytest.mark.parametrize("verb", ["rerun_stale", "backfill", "rerun"])
async def test_a_repair_in_order_stops_at_a_date_that_fails(verb: str, keep_runs: int) -> None:
    shop = Shop()
    shop.add("balances", "0 0 * * *", depends_on_past=True, keep_runs=keep_runs)
    runs = []
    async with shop.running() as world:
        await world.run("2h")
        for _ in range(4):
            await world.run("1d")
            runs.append((await shop.schedules.dates("balances")).items[0].workflow_id)
        await shop.schedules.backfill("balances", DAY_1, DAY_1, confirm="yes")
        await world.run("5m")
        shop.broken, shop.log = {"balances 05 00"}, []
        if verb == "rerun":
            for workflow_id in runs:
                await shop.app.client.workflows.rerun(workflow_id, "extract", confirm="yes")
        else:
            await getattr(shop.schedules, verb)(
                "balances", DAY_2, DAY_2 + timedelta(3), confirm="yes"
            )
        await world.run("1h")
        assert shop.log == ["balances_extract 05 00"]
        shop.broken = set()
        await shop.app.client.dlq.replay()
        await world.run("1h")
        assert shop.log[1::2] == [f"balances 0{day} 00" for day in (5, 6, 7, 8)]
        assert await shop.dates("balances", "late") == []


@pytest.mark.parametrize("keep_runs", [1, 9])
async def test_a_retry_is_refused_while_the_previous_date_has_failed(keep_runs: int) -> None:
    shop = Shop()
    shop.add("balances", "0 0 * * *", depends_on_past=True, keep_runs=keep_runs)
    async with shop.running() as world:
        await world.run("2d2h")
        for day in (DAY_2, DAY_1):
            shop.broken.add(f"balances {day:%d} 00")
            await shop.schedules.backfill("balances", day, day, confirm="yes")
            await world.run("5m")
        (second,) = (await shop.schedules.dates("balances", DAY_2, DAY_2)).items
        with pytest.raises(QuorateError, match="depends_on_past"):
            await shop.app.client.workflows.retry(second.workflow_id)


@pytest.mark.parametrize("keep_runs", [1, 9])
@pytest.mark.parametrize("start", ["orders", "sales"])
async def test_a_repair_includes_the_users_of_queued_dates(start: str, keep_runs: int) -> None:
    shop = Shop()
    shop.add("orders", "0 0 * * *", keep_runs=keep_runs)
    shop.add("sales", "0 0 * * *", shop.after("orders"), keep_runs=keep_runs)
    shop.add("report", "0 0 * * *", shop.after("sales"), keep_runs=keep_runs)
    days = [str(day) for day in (DAY_1, DAY_2, DAY_3)]
    async with shop.running() as world:
        await world.run("3d3h")
        shop.slow = {"orders 04 00"}
        await shop.schedules.backfill("orders", DAY_1, DAY_3, max_parallel=1, confirm="yes")
        await world.run("1m")
        one = await shop.schedules.rerun_stale(start, DAY_2, DAY_2, dry_run=True)
        assert [each.dates for each in one.schedules] == [[str(DAY_2)]] * 2
        assert not (await shop.schedules.rerun_stale("orders", downstream=False)).schedules
        shop.log.clear()
        repair = await shop.schedules.rerun_stale(start, confirm="yes")
        assert [each.dates for each in repair.schedules] == [days, days]
        await world.run("5h")
        assert len([name for name in shop.log if "_" not in name]) == 9
        assert not await shop.dates("sales", "late") + await shop.dates("report", "late")


@pytest.mark.parametrize("repair", ["none", "when_stale", "before_stale"])
async def test_a_backfill_does_not_skip_a_stale_date_as_succeeded(repair: str) -> None:
    shop = Shop()
    shop.add("orders", "0 0 * * *")
    shop.add("report", "0 0 * * *", shop.after("orders"))
    shop.broken = {"report 04 00", "report 05 00"}
    async with shop.running() as world:
        await world.run("2d3h")
        (second,) = (await shop.schedules.dates("report", DAY_2, DAY_2)).items
        shop.broken, shop.slow = set(), {"report 04 00"}
        await shop.schedules.backfill("report", DAY_1, DAY_2, max_parallel=1, skip_succeeded=True)
        await shop.app.client.workflows.retry(second.workflow_id)
        await world.run("5m")
        shop.log.clear()
        if repair == "before_stale":  # The input waits until the report's backfill has ended.
            shop.slow = {"orders_extract 06 00", "orders 06 00"}
        last = DAY_3 if repair == "before_stale" else DAY_2
        await shop.schedules.backfill("orders", DAY_2, last, max_parallel=1, order="newest_first")
        await world.run("1m")
        if repair != "none":
            await shop.schedules.rerun_stale("orders")
        await world.run("6h")
        assert shop.log.count("report 05 00") == 1
        assert await shop.dates("report", "late") == []


@pytest.mark.parametrize(
    "options", [{"max_parallel": 1}, {"overlap": "skip", "per_minute": 1}], ids=["running", "rate"]
)
async def test_a_repair_does_not_rely_on_a_backfill_that_may_drop_the_date(
    options: dict[str, Any],
) -> None:
    shop = Shop()
    shop.add("orders", "0 0 * * *")
    shop.add("report", "0 0 * * *", shop.after("orders"))
    async with shop.running() as world:
        await world.run("27h")
        shop.slow = {"report 04 00"}
        if "max_parallel" in options:
            shop.slow |= {"report_extract 05 00", "report 05 00"}
            await shop.schedules.backfill("report", DAY_2, DAY_2)
        await shop.schedules.backfill("report", DAY_1, DAY_2, **options)
        await world.run("10s")
        await shop.schedules.backfill("orders", DAY_2, DAY_2)
        await world.run("10s")
        await shop.schedules.rerun_stale("orders")
        await world.run("10h")
        assert await shop.dates("report", "late") == []


def add_producer_and_consumer(
    shop: Shop,
    produces: str = "0 0 * * *",
    consumes: str = "0 0 * * *",
    wait: Any = None,
    **options: Any,
) -> None:
    producer, consumer = shop.app.workflow("producer"), shop.app.workflow("consumer")

    @producer.task(timeout="5h")
    async def produce(ctx: Context) -> None:
        if wait is not None:
            await wait(ctx).wait(**WAIT)
        await shop.work("produce", ctx)
        if not shop.is_silent:
            await shop.app.client.events.send(f"sales:{ctx.run_date}", shop.payload)

    @producer.task(after=produce)
    async def tidy() -> None: ...

    @consumer.task(after=consumer.wait("sales", event="sales:{{ quorate.run_date }}"))
    async def consume(ctx: Context) -> None:
        await shop.work("consume", ctx)

    shop.app.cron(produces, **options)(producer)
    shop.app.cron(consumes, **options)(consumer)


@pytest.mark.parametrize("verb", ["backfill", "rerun"])
async def test_a_repeated_date_withdraws_its_events(verb: str) -> None:
    shop = Shop()
    add_producer_and_consumer(shop)
    async with shop.running() as world:
        await world.run("28h")
        shop.slow, shop.log = {"produce 04 00"}, []
        await getattr(shop.schedules, verb)("producer", DAY_1, DAY_2, max_parallel=1)
        await shop.schedules.backfill("consumer", DAY_1, DAY_2)
        await world.run("3h")
        assert Counter(shop.log).total() == 4
        assert shop.log.index("produce 05 00") < shop.log.index("consume 05 00")
        assert await shop.dates("consumer", "stale") == []


@pytest.mark.parametrize("consumes", ["0 9 * * *", "0 22 * * *"], ids=["waits", "comes_later"])
async def test_the_event_of_a_partial_run_completes_no_date(consumes: str) -> None:
    shop = Shop()
    add_producer_and_consumer(shop, "0 22 * * *", consumes)
    shop.slow = {"produce 04 22"}
    async with shop.running() as world:
        await world.run("11h")
        await shop.schedules.trigger("producer")
        await world.run("15h")
        assert await shop.dates("consumer", "completed") == [DAY_1]
        assert await shop.dates("consumer", "stale") == []
        assert shop.log[-1].startswith("consume")


@pytest.mark.parametrize("hours", [1, 25], ids=["kept", "expired"])
async def test_a_trimmed_date_that_received_an_event_is_repaired(hours: int) -> None:
    shop = Shop()
    add_producer_and_consumer(shop, keep_runs=1)
    async with shop.running() as world:
        await world.run("2d2h")
        await shop.schedules.backfill("producer", DAY_1, DAY_1, confirm="yes")
        await world.run(hours * 3600)
        assert await shop.dates("consumer", "stale") == [DAY_1]
        shop.log.clear()
        await shop.schedules.rerun_stale("producer", confirm="yes")
        await world.run("5m")
        assert shop.log == ["produce 04 00"] * (hours > 24) + ["consume 04 00"]
        assert await shop.dates("consumer", "late") == []


async def test_the_event_of_a_run_that_will_be_repeated_releases_no_date() -> None:
    shop = Shop()
    shop.add("orders", "0 0 * * *")
    add_producer_and_consumer(shop, wait=shop.after("orders"))
    shop.slow = {"produce 04 00"}
    async with shop.running() as world:
        await world.run("2h")
        await shop.schedules.backfill("orders", DAY_1, DAY_1)
        await world.run("5m")
        shop.log.clear()
        await shop.schedules.rerun_stale("orders")
        await world.run("5h")
        assert shop.log == ["produce 04 00", "produce 04 00", "consume 04 00"]
        assert await shop.dates("consumer", "late") == []


async def test_a_repair_takes_an_expired_event_from_the_ledger() -> None:
    shop = Shop()
    add_producer_and_consumer(shop)
    async with shop.running() as world:
        await world.run("2h")
        await shop.schedules.backfill("producer", DAY_1, DAY_1)
        await world.run("25h")
        shop.log.clear()
        assert not (await shop.schedules.rerun_stale("producer")).warnings
        await world.run("5m")
        assert shop.log == ["consume 04 00"]
        assert await shop.dates("consumer", "late") == []


async def test_a_repair_repeats_the_sender_of_an_expired_event() -> None:
    shop = Shop()
    shop.payload = "too large for the ledger" * 100
    add_producer_and_consumer(shop)
    async with shop.running() as world:
        await world.run("2h")
        await shop.schedules.backfill("producer", DAY_1, DAY_1)
        await world.run("25h")
        alone = await shop.schedules.rerun_stale("consumer", downstream=False, confirm="yes")
        assert not alone.schedules
        assert "sales:2026-05-04" in alone.warnings[0]
        shop.log.clear()
        assert (
            "sales:2026-05-04"
            in (await shop.schedules.rerun_stale("producer", confirm="yes")).warnings[0]
        )
        await world.run("5m")
        assert shop.log == ["produce 04 00", "consume 04 00"]
        assert await shop.dates("consumer", "late") == []


async def test_an_event_stays_if_its_step_is_not_repeated() -> None:
    shop = Shop()
    add_producer_and_consumer(shop)
    async with shop.running() as world:
        await world.run("3h")
        await shop.schedules.rerun("producer", DAY_1, DAY_1, "tidy")
        await world.run("1m")
        assert await shop.dates("consumer", "stale") == [DAY_1]
        await shop.schedules.rerun_stale("consumer")
        await world.run("1m")
        assert shop.log == ["produce 04 00", "consume 04 00", "consume 04 00"]
        assert await shop.dates("consumer", "stale") == []


async def test_a_dry_run_names_the_graph() -> None:
    shop = Shop()
    shop.add("orders", "0 0 * * *")
    async with shop.running() as world:
        await world.run("2h")
        for graph in (None, "current", "original"):
            answer = await shop.schedules.rerun("orders", DAY_1, DAY_1, graph=graph, dry_run=True)
            assert answer.graph == (graph or "original")


async def test_the_command_line_settles_dates(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run(*words: str) -> str:
        await asyncio.to_thread(main, ["schedules", *words, "--nodes", url])
        return "".join(capsys.readouterr())

    async def complete() -> None:
        for each in (await client.schedules.dates("etl", status="running")).items:
            await client.workflows.mark(str(each.workflow_id), "a", "completed")

    monkeypatch.setenv("QUORATE_JSON", "0")
    now = datetime.now(UTC)
    timezone, today = f"Etc/GMT{now.hour - 12:+}", str(now.date())  # It is noon there.
    async with local_node() as url, Client(url) as client:
        workflow = {"name": "w", "steps": [{"id": "a", "name": "t"}]}
        await client.schedules.put(
            "etl", schedule="0 2 * * *", timezone=timezone, workflow=workflow
        )
        assert f"backfill of the date {today}" in await run("trigger", "etl", "--last-complete")
        assert "nothing starts" in await run("trigger", "etl", "--last-complete")
        await complete()
        assert "only a partial interval" in await run("trigger", "etl", "--dry-run")
        assert "with --last-complete" in await run("trigger", "etl", "--allow-partial")
        await complete()
        assert "completed, partial" in await run("dates", "etl", "--status", "stale")
        assert today in await run("list", "--late")
        assert "or --stale" in await run("rerun", "etl", "--all")
        assert "Leave out --from" in await run("rerun", "etl", "--stale", "--from", "a")
        assert f"etl: {today}\nDry run" in await run("rerun", "etl", "--stale", "--dry-run")
        assert await run("skip", "etl", today, today) == f"Skipped {today}.\n"
        assert "No stale date" in await run("rerun", "etl", "--stale")


async def test_the_original_graph_does_not_feed_a_function_with_other_inputs() -> None:
    def release(converts: bool) -> Scheduler:
        app = Scheduler(name="shop")
        flow = app.workflow("sales")

        @flow.task()
        async def extract() -> int:
            return 1

        async def convert(extract: int) -> int:
            return 100 * extract

        async def load_converted(convert: int) -> None:
            loaded.append(convert)

        async def load(extract: int) -> None:
            loaded.append(100 * extract)

        load_converted.__name__ = "load"
        before: Any = flow.task(after=extract)(convert) if converts else extract
        function: Any = load_converted if converts else load
        flow.task(after=before)(function)
        app.cron("0 0 * * *")(flow)
        return app

    loaded: list[int] = []
    async with simulated(release(True), seed=1, start=START, nodes=1, workers=1) as world:
        schedules = world.cluster.app.client.schedules
        await world.run("2h")
        world.cluster.app = release(False)
        world.cluster.app.use_nodes(world.cluster.urls)
        world.kill_worker()
        await world.run("5m")
        with pytest.raises(Conflict, match="will wait at step load"):
            await schedules.rerun("sales", DAY_1, DAY_1, "load", graph="original")
        await schedules.rerun("sales", DAY_1, DAY_1, "load", graph="original", confirm="yes")
        await world.run("5m")
        assert loaded == [100]
        await schedules.rerun("sales", DAY_1, DAY_1, "load")
        await world.run("5m")
        assert loaded == [100, 100]


@pytest.mark.parametrize("graph", ["original", "current"])
async def test_a_function_that_a_rerun_continues_keeps_its_events(graph: str) -> None:
    shop = Shop()
    producer = shop.app.workflow("producer")
    consumer = shop.app.workflow("consumer")

    @producer.task(max_retries=0)
    async def produce(ctx: Context) -> None:
        async def announce() -> None:
            shop.log.append("sent")
            await shop.app.client.events.send(f"sales:{ctx.run_date}")

        await ctx.run("announce", announce)
        await ctx.run("produce", shop.work, "produce", ctx)

    @consumer.task(after=consumer.wait("sales", event="sales:{{ quorate.run_date }}"))
    async def consume(ctx: Context) -> None:
        await shop.work("consume", ctx)

    shop.app.cron("0 0 * * *")(producer)
    shop.app.cron("0 3 * * *")(consumer)
    shop.broken = {"produce 04 00"}
    async with shop.running() as world:
        await world.run("2h")
        shop.broken = set()
        await shop.schedules.rerun("producer", DAY_1, DAY_1, only_failed=True, graph=graph)
        await world.run("3h")
        assert shop.log == ["sent", "produce 04 00", "consume 04 03"]
