"""Describes the partial interval of a triggered run, and protects the date that it overwrites."""

from typing import NamedTuple

from cluster.actors.node_parts import NodeParts
from cluster.actors.schedules.interval_planning import IntervalPlanner
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.stored.jobs.lifecycle import COMPLETED, RUNNING
from cluster.machine.stored.schedules.rows import Interval
from cluster.machine.views import ScheduleView
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.base.errors import ProblemError
from cluster.services.base.times import time_field
from cluster.services.schedules.runs_by_date import date_of_run
from quorate.wire import schedules as wire


class PartialRun(NamedTuple):
    """A run that is triggered now. `overwritten` is a pipeline's interval with the same date."""

    interval: Interval
    last_complete: Interval | None = None
    overwritten: Interval | None = None

    @property
    def warning(self) -> str:
        if self.overwritten is None or self.overwritten.state not in (COMPLETED, RUNNING):
            return ""
        return (
            f"A run that is triggered now has the date {date_of_run(self.overwritten)}, but only a "
            "partial interval. If it replaces the data of its date, it overwrites that of the "
            "complete run."
        )


async def plan_partial_run(
    node: NodeParts, view: ScheduleView, start_ms: int, now_ms: int
) -> PartialRun:
    """Describes a run with the interval from `start_ms` to `now_ms`."""
    state, interval = node.raft.state, Interval(now_ms, start_ms, view.plan.timezone)
    row = state.tables.schedules.get(view.id)
    if row is None or not view.keep_runs or not 0 < start_ms < now_ms:
        return PartialRun(interval)
    planner = IntervalPlanner(state, row)
    last = planner.ledger.intervals[-1] if planner.ledger.intervals else None
    overwritten = await TimeSlicer(node.clock).run(planner.daily_interval_at(now_ms))
    if overwritten is not None:
        return PartialRun(interval, last, overwritten)
    if last is None or last.is_range or last.nominal_ms < start_ms:
        previous_ms = await node.planner.interval_start(view.plan, view.id, start_ms)
        last = Interval(start_ms, previous_ms, view.plan.timezone)
    return PartialRun(interval, last)


def require_consent(view: ScheduleView, run: PartialRun) -> None:
    """Raises ProblemError if the run would overwrite the complete run of its date."""
    if run.warning:
        raise ProblemError(
            "conflict",
            f"{run.warning} Nothing was started. Run the last complete interval with `quorate "
            f"schedules trigger {without_tenant(view.id)} --last-complete`, or set allow_partial "
            "(--allow-partial).",
        )


def render_interval(interval: Interval) -> wire.DatedInterval:
    start, end = time_field(interval.start_ms), time_field(interval.nominal_ms)
    return wire.DatedInterval(date_of_run(interval), start, end)
