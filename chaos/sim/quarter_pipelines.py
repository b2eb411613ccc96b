"""The user's code in `quarters`: three dependent pipelines that replace their rows in SQLite.

* `slices` copies six hours of the source, in UTC. The source has one row per hour, and is revised
  before each extract, so outdated rows can be recognised.
* `sales` runs nightly in another zone, and converts the slices of its interval. With
  `depends_on_past`, it also keeps a running balance.
* `report` runs twice a week in a third zone, and copies the sales of its interval.
"""

import asyncio
import sqlite3
from collections import Counter
from collections.abc import Iterable
from datetime import datetime, timedelta
from random import Random
from typing import Any, NamedTuple

from quorate import Context, Scheduler, sensors

SLICES, SALES, REPORT = IDS = ("slices", "sales", "report")
HOURS = (0, 2, 5, 13, 22)
ZONES = ("UTC", "Europe/Berlin", "America/New_York")
GRAPHS = ("plain", "extra step", "renamed step", "pager")
CENTS = 100
STEP: dict[str, Any] = {"max_retries": 0, "timeout": "30h"}
WAIT: dict[str, Any] = {"timeout": "30h", "every": "3h"}

Rows = list[tuple[int, int]]  # the hour since 1970, and the amount


def hours_between(start: datetime | None, end: datetime | None) -> range:
    assert start is not None and end is not None
    return range(int(start.timestamp()) // 3600, int(end.timestamp()) // 3600)


def _hours(ctx: Context) -> range:
    assert ctx.data_interval is not None
    return hours_between(*ctx.data_interval)


class Release(NamedTuple):
    """What a deploy can change. `graph`, `hour` and `zone` belong to `sales`."""

    graph: str
    hour: int
    zone: str
    has_report: bool = True


class Warehouse:
    """The source and the tables. A partition of `slices` is named by its first hour, and any other
    by its date."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self.db = db
        self.revisions = Counter[int]()  # of the source, by hour
        self.balances: dict[str, int] = {}  # by date
        db.execute("CREATE TABLE rows (pipeline TEXT, part TEXT, hour INTEGER, amount INTEGER)")
        db.execute("CREATE INDEX by_part ON rows (pipeline, part)")

    @property
    def changes(self) -> int:
        return self.db.total_changes + self.revisions.total()

    def source(self, hours: range) -> Rows:
        return [(hour, hour + self.revisions[hour]) for hour in hours]

    def read(self, pipeline: str, parts: Iterable[object], hours: range | None = None) -> Rows:
        query = "SELECT hour, amount FROM rows WHERE pipeline = ? AND part = ?"
        rows = [row for part in parts for row in self.db.execute(query, (pipeline, str(part)))]
        return sorted(row for row in rows if hours is None or row[0] in hours)

    def delete(self, pipeline: str, part: object) -> None:
        self.db.execute("DELETE FROM rows WHERE pipeline = ? AND part = ?", (pipeline, str(part)))

    def write(self, pipeline: str, part: object, rows: Rows) -> None:
        self.delete(pipeline, part)
        values = [(pipeline, str(part), *row) for row in rows]
        self.db.executemany("INSERT INTO rows VALUES (?, ?, ?, ?)", values)


class Pipelines:
    """Builds the application in all its versions."""

    def __init__(self, seed: int, warehouse: Warehouse) -> None:
        self.rng, self.warehouse = Random(f"pipeline {seed}"), warehouse
        self.release = Release(*map(self.rng.choice, (GRAPHS, HOURS, ZONES)))  # type: ignore[arg-type]
        self.depends_on_past = seed % 4 == 3
        self.max_active_runs = 2 if seed % 4 == 2 else 1
        self.awaited_step = "publish" if seed % 2 else None
        self.keeps_few_runs = seed % 5 == 0  # in `slices` and `report`, whose timing is fixed
        self.failure_rate = 0.03

    async def _work(self, risk: float = 1.0) -> None:
        if self.rng.random() < risk * self.failure_rate / 3:
            await asyncio.sleep(self.rng.choice((5, 15, 40)) * 3600)
        if self.rng.random() < risk * self.failure_rate:
            raise OSError("the warehouse is down")

    async def _replace(self, pipeline: str, part: object, rows: Rows, risk: float = 1.0) -> None:
        self.warehouse.delete(pipeline, part)
        await self._work(risk)
        self.warehouse.write(pipeline, part, rows)

    def application(self) -> Scheduler:
        """Returns the application of the current release."""
        app = Scheduler(name="shop")
        self._add_slices(app)
        self._add_sales(app)
        if self.release.has_report:
            self._add_report(app)
        return app

    def _add_slices(self, app: Scheduler) -> None:
        keep_runs = 20 if self.keeps_few_runs else 1_000

        @app.cron("0 */6 * * *", id=SLICES, keep_runs=keep_runs, max_active_runs=2)
        @app.task(**STEP)
        async def copy_slice(ctx: Context) -> None:
            self.warehouse.revisions.update(hours := _hours(ctx))
            await self._replace(SLICES, hours.start, self.warehouse.source(hours), risk=0.3)

    def _add_sales(self, app: Scheduler) -> None:
        flow, graph = app.workflow(SALES), self.release.graph

        @flow.task(**STEP)
        async def extract(ctx: Context) -> list[Rows]:
            runs = await sensors.schedule_run(app, SLICES).wait(**WAIT)
            await self._work()
            parts = [hours_between(run.interval_start, run.interval_end).start for run in runs]
            rows = self.warehouse.read(SLICES, parts, _hours(ctx))
            return [rows[::2], rows[1::2]]

        @flow.task(each=extract, **STEP)
        async def transform(rows: Rows) -> Rows:
            await self._work()
            return rows

        async def convert(transform: list[Rows]) -> list[Rows]:
            return [[(hour, amount * CENTS) for hour, amount in part] for part in transform]

        async def load_converted(convert: list[Rows], ctx: Context) -> None:
            await self._store_sales(convert, 1, ctx)

        async def load(transform: list[Rows], ctx: Context) -> None:
            await self._store_sales(transform, CENTS, ctx)

        async def publish() -> None: ...

        async def page() -> None: ...

        function: Any = load_converted if graph == "extra step" else load
        function.__name__ = "load_orders" if graph == "renamed step" else "load"
        before: Any = flow.task(after=transform)(convert) if graph == "extra step" else transform
        last = flow.task(after=before, **STEP)(function)
        flow.task(after=last)(publish)
        if graph == "pager":
            flow.task(after=[extract.failed, transform.failed, last.failed], join="any")(page)
        app.cron(
            f"0 {self.release.hour} * * *",
            timezone=self.release.zone,
            depends_on_past=self.depends_on_past,
            max_active_runs=self.max_active_runs,
        )(flow)

    async def _store_sales(self, parts: list[Rows], factor: int, ctx: Context) -> None:
        assert ctx.run_date is not None
        rows = [(hour, amount * factor) for part in parts for hour, amount in part]
        balances = self.warehouse.balances
        earlier = balances.get(str(ctx.run_date - timedelta(1)), 0)
        await self._replace(SALES, ctx.run_date, rows)
        balances[str(ctx.run_date)] = earlier + sum(amount for _, amount in rows)

    def _add_report(self, app: Scheduler) -> None:
        flow = app.workflow(REPORT)

        @flow.task(**STEP)
        async def await_sales() -> list[str]:
            sensor = sensors.schedule_run(app, SALES, step=self.awaited_step)
            return [run.date for run in await sensor.wait(timeout="3d", every="6h")]

        @flow.task(after=await_sales, **STEP)
        async def write_report(await_sales: list[str], ctx: Context) -> None:
            rows = self.warehouse.read(SALES, await_sales, _hours(ctx))
            await self._replace(REPORT, ctx.run_date, rows)

        app.cron(
            "0 9 * * 1,4",
            timezone="Asia/Tokyo",
            overlap="buffer_all",
            keep_runs=2 if self.keeps_few_runs else 1_000,
        )(flow)
