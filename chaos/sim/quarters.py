"""Simulates quarters of a nightly pipeline, with the real SDK and node in virtual time.

    python -m chaos.sim.quarters --seeds 200

Steps fail at random, and an operator deploys other graphs and crons, pauses, backfills, reruns and
replays, while workers and leaders are killed and the history expires. The pipeline replaces its
date's rows in a SQLite table. The source has one row per hour, and is revised before each extract,
so rows of a superseded run can be recognised.

Invariant: a green date holds exactly the right rows, and every other date is listed with a reason.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import sqlite3
import time
from collections import Counter
from contextlib import closing, suppress
from datetime import UTC, date, datetime, timedelta
from itertools import pairwise
from random import Random
from typing import Any
from unittest.mock import patch
from zoneinfo import ZoneInfo

from cluster.history.background_writer import WriteBuffer
from cluster.machine.invariants import check_invariants
from cluster.machine.workflows import table
from quorate import Context, QuorateError, Scheduler
from quorate.testing import simulated
from quorate.testing.simulation.time_and_fault_control import World
from quorate.wire.schedules import RunDate

ID = "sales"
DAYS = 91
HOURS = (0, 2, 5, 13, 22)
ZONES = ("UTC", "Europe/Berlin", "America/New_York")
GRAPHS = ("plain", "extra step", "renamed step", "pager")
WORKFLOWS_KEPT = 20
CENTS = 100
ACTIONS = {
    "backfill": 5, "rerun": 4, "replay": 3, "retry": 3, "deploy_graph": 3, "deploy_cron": 3,
    "pause": 1, "cancel": 1, "expire_history": 2, "crash": 1,
}  # fmt: skip

Rows = list[tuple[int, int]]  # the hour since 1970, and the amount


def hours_between(start: datetime | None, end: datetime | None) -> range:
    assert start is not None and end is not None
    return range(int(start.timestamp()) // 3600, int(end.timestamp()) // 3600)


class Pipeline:
    """The user's code in all its versions, with its source and its target."""

    def __init__(self, seed: int, db: sqlite3.Connection) -> None:
        self.rng, self.db = Random(f"pipeline {seed}"), db
        self.graph, self.hour = self.rng.choice(GRAPHS), self.rng.choice(HOURS)
        self.zone, self.depends_on_past = self.rng.choice(ZONES), seed % 4 == 3
        self.failure_rate = 0.04
        self.revisions = Counter[str]()  # of the source, by date
        self.unpublished: set[str] = set()  # dates whose rows are being replaced
        self.out_of_order: list[str] = []
        db.execute("CREATE TABLE sales (day TEXT, hour INTEGER, cents INTEGER)")

    async def _work(self) -> None:
        if self.rng.random() < self.failure_rate / 3:
            await asyncio.sleep(self.rng.choice((5, 15, 40)) * 3600)
        if self.rng.random() < self.failure_rate:
            raise OSError("the warehouse is down")

    async def _store(self, parts: list[Rows], factor: int, ctx: Context) -> None:
        assert ctx.run_date is not None
        await self._work()
        day = str(ctx.run_date)
        if self.depends_on_past and str(ctx.run_date - timedelta(1)) in self.unpublished:
            self.out_of_order.append(day)
        self.unpublished.add(day)
        self.db.execute("DELETE FROM sales WHERE day = ?", (day,))
        await self._work()
        rows = [(day, hour, amount * factor) for part in parts for hour, amount in part]
        self.db.executemany("INSERT INTO sales VALUES (?, ?, ?)", rows)
        self.unpublished.discard(day)

    def release(self) -> Scheduler:
        """Returns the application with the current graph and cron."""
        app = Scheduler(strict=True)
        flow = app.workflow(ID)

        @flow.task(max_retries=0, timeout="30h")
        async def extract(ctx: Context) -> list[Rows]:
            assert ctx.data_interval is not None
            self.unpublished.add(day := str(ctx.run_date))
            await self._work()
            self.revisions[day] += 1
            rows = [(hour, self.revisions[day]) for hour in hours_between(*ctx.data_interval)]
            return [rows[::2], rows[1::2]]

        @flow.task(each=extract, max_retries=0, timeout="30h")
        async def transform(rows: Rows) -> Rows:
            await self._work()
            return [(hour, hour + revision) for hour, revision in rows]

        async def convert(transform: list[Rows]) -> list[Rows]:
            return [[(hour, amount * CENTS) for hour, amount in part] for part in transform]

        async def load_converted(convert: list[Rows], ctx: Context) -> None:
            await self._store(convert, 1, ctx)

        async def load(transform: list[Rows], ctx: Context) -> None:
            await self._store(transform, CENTS, ctx)

        async def page() -> None: ...

        function: Any = load_converted if self.graph == "extra step" else load
        function.__name__ = "load_orders" if self.graph == "renamed step" else "load"
        before: Any = (
            flow.task(after=transform)(convert) if self.graph == "extra step" else transform
        )
        last = flow.task(after=before, max_retries=0, timeout="30h")(function)
        if self.graph == "pager":
            flow.task(after=[extract.failed, transform.failed, last.failed], join="any")(page)
        cron = f"0 {self.hour} * * *"
        app.cron(cron, timezone=self.zone, depends_on_past=self.depends_on_past)(flow)
        return app


class Operator:
    """Operates the pipeline through the SDK, and compares the list of dates with the table."""

    def __init__(self, world: World, pipeline: Pipeline) -> None:
        self.world, self.pipeline, self.client = world, pipeline, world.cluster.app.client
        self.rng, self.counts = Random(f"operator {world.seed}"), Counter[str]()
        self.first_day, self.resume_at = self.today, world.now
        self.is_paused = False
        self.dates: list[RunDate] = []  # oldest first
        self.failed_runs: list[str] = []  # including those that were superseded since

    @property
    def today(self) -> date:
        return self.world.now.astimezone(ZoneInfo(self.pipeline.zone)).date()

    async def operate(self, days: int) -> None:
        end = self.world.now + timedelta(days)
        await self.world.run("2d")
        while self.world.now < end:
            await self.check()
            if self.is_paused and self.world.now > self.resume_at:
                await self.client.schedules.resume(ID)
                self.is_paused = False
            for action in self.rng.choices(
                [*ACTIONS], [*ACTIONS.values()], k=self.rng.randint(1, 2)
            ):
                self.world.tell(f"operator: {action}")
                try:
                    await getattr(self, action)()
                    self.counts[action] += 1
                except QuorateError as error:
                    if error.status not in (404, 409, 422, 429):
                        raise
                    self.counts["refused"] += 1
            await self.world.run(self.rng.uniform(600, 4 * 86_400))

    def _range(self) -> tuple[date, date]:
        bad = [each for each in self.dates if each.status != "completed"]
        bad = bad[:1] if self.pipeline.depends_on_past else bad[-4:]
        chosen = self.rng.choice(bad if bad and self.rng.random() < 0.7 else self.dates)
        first = date.fromisoformat(chosen.date) - timedelta(self.rng.randint(0, 1))
        last = min(first + timedelta(self.rng.randint(1, 3)), self.today)
        self.world.tell(f"  from {first} to {last}")
        return first, last

    async def backfill(self) -> None:
        await self.client.schedules.backfill(
            ID, *self._range(), skip_succeeded=self.rng.random() < 0.6
        )

    async def rerun(self) -> None:
        steps = self.rng.choice(((), ("transform",), ("load",)))
        options: dict[str, Any] = {"graph": "current"} if self.rng.random() < 0.3 else {}
        await self.client.schedules.rerun(
            ID, *self._range(), *steps, ignore_missing=True, **options
        )

    async def replay(self) -> None:
        await self.client.dlq.replay()

    async def retry(self) -> None:
        if self.failed_runs:
            await self.client.workflows.retry(self.rng.choice(self.failed_runs[-5:]))

    async def cancel(self) -> None:
        for each in self.dates:
            if each.status == "running" and each.workflow_id:
                await self.client.workflows.cancel(each.workflow_id)

    async def pause(self) -> None:
        await self.client.schedules.pause(ID)
        self.is_paused, self.resume_at = True, self.world.now + timedelta(self.rng.uniform(0, 4))

    async def deploy_graph(self) -> None:
        self.pipeline.graph = self.rng.choice(GRAPHS)
        self._deploy()

    async def deploy_cron(self) -> None:
        self.pipeline.hour = self.rng.choice(HOURS)
        self._deploy()

    def _deploy(self) -> None:
        cluster = self.world.cluster
        cluster.app = self.pipeline.release()
        cluster.app.use_nodes(cluster.urls)
        self.world.kill_worker()

    async def expire_history(self) -> None:
        self.world.cluster.members[0].history._buffer = WriteBuffer()

    async def crash(self) -> None:
        self.world.kill_leader()
        await self.world.run(60)

    async def check(self) -> None:
        db, pipeline, changes = self.pipeline.db, self.pipeline, -1
        while changes != (changes := db.total_changes + pipeline.revisions.total()):
            self.dates = (await self.client.schedules.dates(ID, limit=1_000)).items[::-1]
        days = [date.fromisoformat(each.date) for each in self.dates]
        assert days[0] <= self.first_day + timedelta(1), "the first dates are not listed"
        assert days[-1] >= self.today - timedelta(1), "the last dates are not listed"
        for earlier, later in pairwise(days):
            assert later - earlier == timedelta(1), f"the list has {later} after {earlier}"
        for one, other in pairwise(self.dates):
            assert one.interval_end == other.interval_start, f"gap or overlap before {other.date}"
        stored: dict[str, Rows] = {}
        for day, hour, cents in db.execute("SELECT * FROM sales ORDER BY hour"):
            stored.setdefault(day, []).append((hour, cents))
        for each in self.dates:
            self.counts[f"seen {each.reason or each.status}"] += 1
            if each.status == "completed":
                hours = hours_between(each.interval_start, each.interval_end)
                right = [(hour, (hour + pipeline.revisions[each.date]) * CENTS) for hour in hours]
                assert stored.get(each.date) == right, f"{each.date} is green with wrong rows"
            elif each.status != "running":
                assert each.text and each.reason != "unrecorded", f"{each.date} has no reason"
                if each.workflow_id and each.workflow_id not in self.failed_runs:
                    self.failed_runs.append(each.workflow_id)
        assert not pipeline.out_of_order, f"{pipeline.out_of_order} ran before the previous date"

    async def repair(self) -> None:
        """Checks that backfills of the dates that are not green complete the table."""
        self.pipeline.failure_rate = 0
        await self.client.schedules.resume(ID)
        for progress in await self.client.schedules.backfills(ID):
            if progress.status == "running":
                with suppress(QuorateError):  # It has finished meanwhile.
                    await self.client.schedules.stop_backfill(ID, progress.backfill_id)
        await self.check()
        await self.cancel()
        await self.world.run("2d")
        await self.client.schedules.backfill(
            ID, self.dates[0].date, self.today, skip_succeeded=True
        )
        await self.world.run("1h")
        await self.world.settle()
        await self.check()
        left = [(e.date, e.status, e.text) for e in self.dates if e.status != "completed"]
        assert not left, f"the repair left {len(left)} dates out: {left[:3]}"
        hours = [hour for (hour,) in self.pipeline.db.execute("SELECT hour FROM sales ORDER BY 1")]
        assert hours == [*range(hours[0], hours[-1] + 1)], "hours are lost or loaded twice"


async def run_quarter(seed: int, days: int = DAYS) -> Counter[str]:
    """Simulates one quarter, and returns what happened how often. Raises AssertionError."""
    with (
        closing(sqlite3.connect(":memory:")) as db,
        patch.object(table, "KEPT_MAX", WORKFLOWS_KEPT),
    ):
        pipeline = Pipeline(seed, db)
        start = datetime(2026, 1 + seed % 11, 1, 9, 17, tzinfo=UTC)
        async with simulated(
            pipeline.release(), seed=seed, start=start, nodes=1, workers=1
        ) as world:
            operator = Operator(world, pipeline)
            await operator.operate(days)
            await operator.repair()
            check_invariants(world.cluster.members[0].raft.state)
            return operator.counts + Counter(jobs=len(world.jobs))


def main() -> None:
    parser = argparse.ArgumentParser(description="Simulates quarters of a nightly pipeline.")
    parser.add_argument("--seeds", type=int, default=200, help="the number of quarters")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    args, counts, failed = parser.parse_args(), Counter[str](), 0
    logging.disable(logging.ERROR)  # Workers log each failed step.
    for seed in range(args.first, args.first + args.seeds):
        try:
            counts += asyncio.run(run_quarter(seed))
        except AssertionError as error:
            failed += 1
            print(f"seed {seed}: {error}", *getattr(error, "__notes__", ()), sep="\n", flush=True)
    print(", ".join(f"{name}: {count}" for name, count in sorted(counts.items())))
    print(f"{args.seeds} quarters, {failed} failed, {time.process_time():.0f} CPU seconds")
    raise SystemExit(bool(failed))


if __name__ == "__main__":
    main()
