"""Simulates quarters of three dependent pipelines, with the real SDK and node in virtual time.

    python -m chaos.sim.quarters --seeds 100

Steps fail at random. An operator deploys and rolls back graphs, crons and zones of a named
application, and pauses, triggers, backfills, reruns, replays and skips. Meanwhile workers and
leaders are killed, and the history expires. `quarter_pipelines` has the application.

Invariant: a green date that is not stale holds exactly the right rows, and every other due date is
in an open incident.
"""

import argparse
import asyncio
import logging
import sqlite3
import time
from collections import Counter
from contextlib import closing, suppress
from datetime import UTC, date, datetime, timedelta
from random import Random
from typing import Any
from unittest.mock import patch
from zoneinfo import ZoneInfo

from chaos.sim import quarter_checks as checks
from chaos.sim.quarter_pipelines import (
    GRAPHS,
    HOURS,
    IDS,
    REPORT,
    SALES,
    SLICES,
    ZONES,
    Pipelines,
    Release,
    Warehouse,
)
from cluster.actors.alerts.evaluator import AlertEvaluator
from cluster.history.background_writer import WriteBuffer
from cluster.machine.invariants import check_invariants
from cluster.machine.stored.workflows.tables import workflows
from quorate import QuorateError
from quorate.testing import simulated
from quorate.testing.simulation.time_and_fault_control import World
from quorate.wire.schedules import RunDate

DAYS = 91
WORKFLOWS_KEPT = 30
ACTIONS = {
    "backfill": 6,
    "repair_oldest": 6,
    "rerun": 4,
    "rerun_stale": 4,
    "replay": 3,
    "retry": 3,
    "trigger": 2,
    "skip": 2,
    "deploy_graph": 3,
    "deploy_cron": 3,
    "deploy_zone": 2,
    "deploy_report": 1,
    "roll_back": 2,
    "pause": 1,
    "cancel": 1,
    "expire_history": 2,
    "crash": 1,
}


class Operator:
    """Operates the pipelines through the SDK, and checks the invariants between its actions."""

    def __init__(self, world: World, pipelines: Pipelines) -> None:
        self.world, self.pipelines, self.client = world, pipelines, world.cluster.app.client
        self.rng, self.counts = Random(f"operator {world.seed}"), Counter[str]()
        self.created = world.now
        self.resume_at: dict[str, datetime] = {}  # of the paused pipelines
        self.releases = [pipelines.release]
        self.dates: dict[str, list[RunDate]] = {}  # oldest first
        self.failed_runs: list[str] = []  # including those that were superseded since

    @property
    def today(self) -> date:
        """The date that has begun in every zone."""
        return self.world.now.astimezone(ZoneInfo("America/New_York")).date()

    async def operate(self, days: int) -> None:
        end = self.world.now + timedelta(days)
        await self.client.alerts.set("late", "failures", 1, schedule="*", quiet=0)
        await self.world.run(60)
        for pipeline, days_before in ((SLICES, 8), (SALES, 5)):  # The first intervals need them.
            start = self.today - timedelta(days_before)
            await self.client.schedules.backfill(pipeline, start, self.today, confirm="yes")
        await self.world.run("5d")
        while self.world.now < end:
            await self.check()
            for pipeline, resume_at in [*self.resume_at.items()]:
                if self.world.now > resume_at:
                    await self.client.schedules.resume(pipeline)
                    del self.resume_at[pipeline]
            for action in self.rng.choices(
                [*ACTIONS], [*ACTIONS.values()], k=self.rng.randint(1, 3)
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

    def _range(self, *pipelines: str) -> tuple[str, date, date]:
        pipeline = self.rng.choice(pipelines)
        dates = self.dates[pipeline]
        bad = [each for each in dates if not checks.is_green(each)][-4:]
        chosen = self.rng.choice(bad if bad and self.rng.random() < 0.6 else dates)
        first = date.fromisoformat(chosen.date) - timedelta(self.rng.randint(0, 1))
        last = min(first + timedelta(self.rng.randint(1, 3)), self.today)
        self.world.tell(f"  {pipeline} from {first} to {last}")
        return pipeline, first, last

    async def backfill(self) -> None:
        skip_succeeded = self.rng.random() < 0.6
        await self.client.schedules.backfill(
            *self._range(*IDS), skip_succeeded=skip_succeeded, confirm="yes"
        )

    async def repair_oldest(self) -> None:
        """Backfills the oldest days that have failed or are missing, upstream first."""
        for pipeline in IDS:
            bad = (e for e in self.dates[pipeline] if e.status not in ("completed", "running"))
            if (oldest := next(bad, None)) is not None:
                first = date.fromisoformat(oldest.date)
                last = min(first + timedelta(7), self.today)
                await self.client.schedules.backfill(
                    pipeline, first, last, skip_succeeded=True, confirm="yes"
                )

    async def rerun(self) -> None:
        pipeline, first, last = self._range(SALES, SALES, REPORT)
        steps = self.rng.choice(((), ("transform",), ("load",))) if pipeline == SALES else ()
        graph: Any = self.rng.choice((None, None, "current", "original"))
        await self.client.schedules.rerun(
            pipeline, first, last, *steps, ignore_missing=True, graph=graph, confirm="yes"
        )

    async def rerun_stale(self) -> None:
        await self.client.schedules.rerun_stale(self.rng.choice(IDS), confirm="yes")

    async def replay(self) -> None:
        await self.client.dlq.replay(confirm="yes")

    async def retry(self) -> None:
        if self.failed_runs:
            await self.client.workflows.retry(self.rng.choice(self.failed_runs[-5:]), confirm="yes")

    async def trigger(self) -> None:
        await self.client.schedules.trigger(SALES, allow_partial=self.rng.random() < 0.8)

    async def skip(self) -> None:
        await self.client.schedules.skip(*self._range(*IDS))

    async def cancel(self) -> None:
        for each in (*self.dates[SALES], *self.dates[REPORT]):
            if each.status == "running" and each.workflow_id:
                with suppress(QuorateError):  # It has ended meanwhile.
                    await self.client.workflows.cancel(each.workflow_id)

    async def pause(self) -> None:
        pipeline = self.rng.choice((SLICES, SALES))
        await self.client.schedules.pause(pipeline)
        self.resume_at[pipeline] = self.world.now + timedelta(self.rng.uniform(0, 4))

    async def deploy_graph(self) -> None:
        await self._deploy(self.pipelines.release._replace(graph=self.rng.choice(GRAPHS)))

    async def deploy_cron(self) -> None:
        await self._deploy(self.pipelines.release._replace(hour=self.rng.choice(HOURS)))

    async def deploy_zone(self) -> None:
        await self._deploy(self.pipelines.release._replace(zone=self.rng.choice(ZONES)))

    async def deploy_report(self) -> None:
        release = self.pipelines.release
        await self._deploy(release._replace(has_report=not release.has_report))

    async def roll_back(self) -> None:
        await self._deploy(self.rng.choice(self.releases[-3:]))

    async def _deploy(self, release: Release) -> None:
        self.world.tell(f"  {release}")
        self.releases.append(release)
        self.pipelines.release, cluster = release, self.world.cluster
        cluster.app = self.pipelines.application()
        cluster.app.use_nodes(cluster.urls)
        self.world.kill_worker()
        await self.world.run(120)

    async def expire_history(self) -> None:
        self.world.cluster.members[0].history._buffer = WriteBuffer()

    async def crash(self) -> None:
        self.world.kill_leader()
        await self.world.run(60)

    async def _list_dates(self) -> None:
        """Lists the dates of all pipelines, at a moment at which no table changes."""
        warehouse, changes = self.pipelines.warehouse, -1
        since = self.created.date() - timedelta(DAYS)  # A start includes the trimmed dates.
        while changes != (changes := warehouse.changes):
            for pipeline in IDS:
                page = await self.client.schedules.dates(pipeline, since, limit=1_000)
                self.dates[pipeline] = [e for e in page.items[::-1] if e.kind != "triggered"]

    async def check(self) -> None:
        await self._list_dates()
        first, last = (date.fromisoformat(self.dates[SALES][at].date) for at in (0, -1))
        assert first <= self.created.date() + timedelta(1), "the first dates are not listed"
        assert last >= self.today - timedelta(1), "the last dates are not listed"
        for pipeline, runs in self.dates.items():
            checks.check_list(pipeline, runs)
            for each in runs:
                self.counts[f"seen {each.reason or each.status}"] += 1
                self.counts.update(
                    f"seen {mark}"
                    for mark in ("stale", "partial", "skipped", "late")
                    if getattr(each, f"is_{mark}")
                )
                is_failed = each.status in ("failed", "cancelled") and each.workflow_id
                if is_failed and each.workflow_id not in self.failed_runs:
                    self.failed_runs.append(str(each.workflow_id))
        checks.check_rows(self.pipelines.warehouse, self.dates)
        if self.pipelines.depends_on_past:
            checks.check_balances(self.pipelines.warehouse, self.dates[SALES])
        if unreported := await self._unreported():
            await self._list_dates()  # A run may have ended during the check.
            unreported &= await self._unreported()
        assert not unreported, f"{min(unreported)} is in no open incident"

    async def _open_incidents(self) -> set[str]:
        """The simulation skips idle time, and the rounds of alerts with it, so this runs one."""
        for actor in self.world.cluster.members[0].leader_duties._actors:
            if isinstance(actor, AlertEvaluator):
                await actor.evaluate()
        alert = await self.client.alerts.get("late")
        return {each.subject or "" for each in alert.incidents if each.fired_at}

    async def _unreported(self) -> set[str]:
        """Returns the unfinished dates that are not marked as late, or have no incident."""
        reported, found = await self._open_incidents(), set()
        for pipeline, runs in self.dates.items():
            # Only a deploy without it pauses the report.
            is_retired = pipeline == REPORT and (await self.client.schedules.get(REPORT)).paused
            for each in checks.unfinished(runs, self.created, self.world.now):
                is_reported = each.is_late and pipeline in reported
                if not (is_reported or (is_retired and each.status == "missing")):
                    found.add(f"{pipeline} {each.nominal_at} ({each.status})")
        return found

    async def repair(self) -> None:
        """Checks that backfills and one rerun of the stale dates complete the tables."""
        self.pipelines.failure_rate, schedules = 0, self.client.schedules
        await self._deploy(self.pipelines.release._replace(has_report=True))
        for pipeline in IDS:
            await schedules.resume(pipeline)
            for progress in await schedules.backfills(pipeline):
                if progress.status == "running":
                    with suppress(QuorateError):  # It has finished meanwhile.
                        await schedules.stop_backfill(pipeline, progress.backfill_id)
        await self.check()
        await self.cancel()
        await self.world.run("4d")
        await self.check()
        starts: dict[str, date] = {}
        first = self.today
        for pipeline in reversed(IDS):  # Each pipeline needs earlier dates of the one upstream.
            starts[pipeline] = min(first, date.fromisoformat(self.dates[pipeline][0].date))
            first = starts[pipeline] - timedelta(5)
        for pipeline in IDS:
            await schedules.backfill(
                pipeline, starts[pipeline], self.today, skip_succeeded=True, confirm="yes"
            )
            await self.world.run("2d")
        await self.world.run("4d")
        await schedules.rerun_stale(SLICES, confirm="yes")
        await self.world.run("4d")
        await self.check()
        for pipeline, runs in self.dates.items():
            left = [(e.date, e.status, e.text) for e in runs if e.is_late]
            assert not left, f"the repair left {len(left)} dates of {pipeline} out: {left[:3]}"
        assert not await self._open_incidents(), "an incident is still open"


async def run_quarter(seed: int, days: int = DAYS) -> Counter[str]:
    """Simulates one quarter, and returns what happened how often. Raises AssertionError."""
    with (
        closing(sqlite3.connect(":memory:")) as db,
        patch.object(workflows, "KEPT_MAX", WORKFLOWS_KEPT),
    ):
        pipelines = Pipelines(seed, Warehouse(db))
        start = datetime(2026, 1 + seed % 11, 1, 9, 17, tzinfo=UTC)
        async with simulated(
            pipelines.application(), seed=seed, start=start, nodes=1, workers=1
        ) as world:
            operator = Operator(world, pipelines)
            await operator.operate(days)
            await operator.repair()
            check_invariants(world.cluster.members[0].raft.state)
            return operator.counts + Counter(jobs=len(world.jobs))


def main() -> None:
    parser = argparse.ArgumentParser(description="Simulates quarters of three pipelines.")
    parser.add_argument("--seeds", type=int, default=100, help="the number of quarters")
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
