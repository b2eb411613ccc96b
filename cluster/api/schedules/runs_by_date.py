"""Finds a schedule's runs by date: one record for each occurrence, with its latest run.

The replicated run index has the records of workflows, and of jobs whose schedule sets `keep_runs`.
The records of other jobs are derived from the live jobs and from this node's history.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing
from datetime import date
from itertools import pairwise
from typing import Annotated, Literal, NamedTuple

from msgspec import Meta, field
from msgspec.structs import replace

from cluster.actors.history.cluster_reads import (
    HistoryRead,
    read_history,
)
from cluster.actors.services_for_api import Services
from cluster.actors.time_slicing import TimeSlicer
from cluster.api.access.role_permissions import READ_QUEUE
from cluster.api.endpoint_framework import ApiRequest, ReadQuery, Routes
from cluster.api.job_rendering import time_field
from cluster.api.jobs.lookup_and_listing import finished_view
from cluster.api.jobs.name_validation import validation_error
from cluster.api.schedules.create_and_update import unknown_schedule
from cluster.api.schedules.date_conversion import day_number
from cluster.api.schedules.render import timestamp_text
from cluster.api.schedules.request_to_plan import timestamp_ms
from cluster.machine import views
from cluster.machine.base.schedule_timing_types import TIME_MS_MAX
from cluster.machine.jobs import lifecycle
from cluster.machine.schedules.runs_by_occurrence import RunRecord
from cluster.machine.schedules.views import ScheduleView, unstarted_runs
from cluster.machine.workflows.views import step_statuses
from quorate.wire import schedules as wire
from quorate.wire.parsing.cron.zones import load_zone
from quorate.wire.parsing.timestamps import parse_timestamp
from quorate.wire.schedule_logical_time import local_time

# -- run occurrence matching -----------------------------------------------------------------------
# Matches the runs of one date to the occurrences that the schedule's current plan has on it.
#
# After a change of the timing or the time zone, a date's earlier runs have nominal times that the
# plan no longer has. Each such run is assigned to one occurrence of the same date. It stands for
# that occurrence until a later run supersedes it. A triggered run stands for no occurrence.

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
CLOCK_CHANGE_MS = 90 * 60_000  # A clock change alters the length of an interval by less than this.


class MatchedRuns(NamedTuple):
    """The runs of one date, matched to the occurrences of the schedule's current plan.

    `runs` are the date's runs that are not superseded, oldest first. `by_occurrence` maps a nominal
    time of the plan to the runs that stand for it, and omits those that have not run.
    """

    runs: list[RunRecord]
    by_occurrence: dict[int, list[RunRecord]]


def is_regular(runs: Sequence[RunRecord]) -> bool:
    """Returns whether these runs of a date, oldest first, follow each other at one interval. If
    they do, none supersedes another, and the plan need not be evaluated."""
    planned = [run for run in runs if run.kind != "triggered"]
    return all(
        later.nominal_ms - later.start_ms == run.nominal_ms - run.start_ms
        and later.start_ms == run.nominal_ms
        for run, later in pairwise(planned)
    )


def match_occurrences(
    runs: Sequence[RunRecord], starts: dict[int, int], timezone: str
) -> MatchedRuns:
    """Matches the runs of a date to its occurrences. `starts` maps the date's occurrences, in
    order, to the starts of their data intervals."""
    nominals = list(starts)
    times = [_time_of_day(each, timezone) for each in nominals]

    def is_current(run: RunRecord) -> bool:
        return run.nominal_ms in starts and run.start_ms in (0, starts[run.nominal_ms])

    def is_triggered(run: RunRecord) -> bool:
        # The job history does not record the kind, but cron times are whole seconds.
        is_unplanned = run.nominal_ms not in starts and run.nominal_ms % 1000 != 0
        return run.kind == "triggered" or (not run.kind and is_unplanned)

    groups: dict[int, list[RunRecord]] = {}
    triggered = []
    for run in sorted(runs, key=lambda each: (each.started_ms, each.run_id)):
        if is_triggered(run):
            triggered.append(run)
            continue
        nominal_ms = run.nominal_ms if run.nominal_ms in starts else 0
        if nominals and not nominal_ms:
            nominal_ms = nominals[_occurrence_index(run, times)]
        group, kept, count = groups.get(nominal_ms, []), [], run.count
        for earlier in group:
            if is_current(run) or _overlap(earlier, run):
                count += earlier.count
            else:
                kept.append(earlier)
        groups[nominal_ms] = [*kept, replace(run, count=count)]

    current_runs = [run for group in groups.values() for run in group]
    outdated = [run for run in current_runs if not is_current(run)]
    covers_date = _covers(outdated, DAY_MS)
    by_occurrence = {}
    for nominal_ms, start_ms in starts.items():
        group = groups.get(nominal_ms, [])
        if any(not run.start_ms for run in group) or _covers(
            group, _interval_length_ms(start_ms, nominal_ms)
        ):
            by_occurrence[nominal_ms] = group
        elif covering := [
            r for r in outdated if 0 < r.start_ms <= start_ms and nominal_ms <= r.nominal_ms
        ]:
            by_occurrence[nominal_ms] = group + covering
        elif covers_date:
            by_occurrence[nominal_ms] = group + outdated
    return MatchedRuns(
        sorted(current_runs + triggered, key=lambda run: run.nominal_ms), by_occurrence
    )


def _time_of_day(instant_ms: int, timezone: str) -> int:
    time = local_time(instant_ms, timezone)
    return ((time.hour * 60 + time.minute) * 60 + time.second) * 1000


def _occurrence_index(run: RunRecord, times: Sequence[int]) -> int:
    """Returns the index of the occurrence to which a run of an earlier plan is assigned. If the
    plan has only moved its times, the run keeps its position in the day. Otherwise it goes to the
    nearest occurrence."""
    time, part_ms = _time_of_day(run.nominal_ms, run.timezone), DAY_MS / len(times)
    position = int(time // part_ms)
    difference_ms = (
        abs(_interval_length_ms(run.start_ms, run.nominal_ms) - part_ms) if run.start_ms else 0
    )
    if times[position] // part_ms == position and difference_ms < part_ms / 4:
        return position
    after = bisect_left(times, time)
    neighbours = (max(after - 1, 0), min(after, len(times) - 1))
    return min(neighbours, key=lambda index: abs(times[index] - time))


def _overlap(one: RunRecord, other: RunRecord) -> bool:
    """Returns whether two data intervals overlap. Runs of one plan never do."""
    return 0 < one.start_ms < other.nominal_ms and 0 < other.start_ms < one.nominal_ms


def _interval_length_ms(start_ms: int, nominal_ms: int) -> int:
    """Returns the length of a run's data interval, without whole days that have no run."""
    length_ms = nominal_ms - start_ms
    if length_ms <= DAY_MS + CLOCK_CHANGE_MS:
        return length_ms
    return (length_ms - CLOCK_CHANGE_MS) % DAY_MS + CLOCK_CHANGE_MS


def _covers(runs: Sequence[RunRecord], length_ms: int) -> bool:
    """Returns whether the data intervals of these runs add up to about `length_ms` or more, so that
    no run is missing from that period.
    """
    lengths = [_interval_length_ms(run.start_ms, run.nominal_ms) for run in runs if run.start_ms]
    return bool(lengths) and sum(lengths) + min(min(lengths) // 2, CLOCK_CHANGE_MS) >= length_ms


# -- runs by date ----------------------------------------------------------------------------------

routes = Routes("schedules")

PAGE_RUNS = 1_000  # runs that are read from the history at once
SCANNED_MAX = 20_000  # A search by status returns a cursor after so many runs.
MARGIN_MS = 52 * HOUR_MS  # Two runs of one date are at most this far apart, in any two time zones.
MATCHED_MAX = 1_500  # On a date with more occurrences, a run counts only for its own nominal time.
OCCURRENCES_MAX = 90_000  # one each second on the longest day
_DATE = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}")


class DatesQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    """Both dates are included. `steps` adds the status of each step of a workflow."""

    from_: wire.DateOrTime = field(name="from", default="")
    to: wire.DateOrTime = ""
    status: Literal["", "running", "completed", "failed", "cancelled"] = ""
    steps: bool = False
    limit: Annotated[int, Meta(ge=1, le=1_000)] = 100
    cursor: Annotated[str, Meta(max_length=256)] = ""


def is_date(text: str) -> bool:
    return _DATE.fullmatch(text) is not None


def date_of(nominal_ms: int, timezone: str) -> str:
    return local_time(nominal_ms, timezone).date().isoformat()


def time_range(timezone: str, from_: str, to: str) -> tuple[int, int]:
    """Converts the fields `from` and `to` to a half-open range of epoch milliseconds. A date stands
    for that whole day in the time zone, and an empty text for no bound. Raises ProblemError."""
    from_ms = bound_ms(timezone, from_, "/from") if from_ else 0
    until_ms = bound_ms(timezone, to, "/to", days_later=1) if to else TIME_MS_MAX
    if until_ms <= from_ms:
        raise validation_error(
            "/to", f"`to` must come after `from`, but the range is {from_} to {to}"
        )
    return from_ms, until_ms


def bound_ms(timezone: str, text: str, pointer: str, days_later: int = 0) -> int:
    """Returns a timestamp, or the start of the day `days_later` after a date. Raises
    ProblemError."""
    try:
        if not is_date(text):
            return timestamp_ms(parse_timestamp(text), pointer)
        day = date.fromisoformat(text)
    except ValueError:
        raise validation_error(
            pointer,
            f"{text!r:.40} is neither a date like 2026-03-01 nor a timestamp like "
            "2026-03-01T00:00:00Z",
        ) from None
    if day.year == date.max.year:
        raise validation_error(
            pointer, "this date is too far in the future: use one before the year 9999"
        )
    return (
        max(load_zone(timezone).instant_s((day_number(day, pointer) + days_later) * 86_400), 0)
        * 1000
    )


class RunPeriod(NamedTuple):
    """The runs that a request asks for. A bound that is a date applies to the date of each run, in
    the run's own time zone. Any other bound applies to its nominal time."""

    from_ms: int
    until_ms: int
    first: str = ""
    last: str = ""

    def contains(self, nominal_ms: int, day: str) -> bool:
        is_after = day >= self.first if self.first else nominal_ms >= self.from_ms
        return is_after and (day <= self.last if self.last else nominal_ms < self.until_ms)


def period_of(timezone: str, from_: str, to: str) -> RunPeriod:
    """Converts the fields `from` and `to`. Raises ProblemError."""
    dates = (each if is_date(each) else "" for each in (from_, to))
    return RunPeriod(*time_range(timezone, from_, to), *dates)


def date_of_run(run: RunRecord) -> str:
    return date_of(run.nominal_ms, run.timezone)


async def latest_runs(services: Services, view: ScheduleView, period: RunPeriod) -> list[RunRecord]:
    """Returns the runs of a period that no later run has superseded, oldest first."""
    found = [run async for run in _latest_runs(services, view, period) if not isinstance(run, int)]
    return found[::-1]


async def _latest_runs(
    services: Services, view: ScheduleView, period: RunPeriod, before_ms: int = TIME_MS_MAX
) -> AsyncGenerator[RunRecord | int, None]:
    """Yields the runs before `before_ms` that are not superseded, newest first. If older runs may
    follow a page, it also yields the time down to which it has searched."""
    slicer = TimeSlicer(services.clock)
    async for by_date, next_page_ms in _pages(services, view, period, before_ms):
        found: list[RunRecord] = []
        for day, all_runs in by_date.items():
            await slicer.step()
            runs = all_runs
            if not is_regular(runs):
                starts, is_complete = await _occurrences(services, view, day, MATCHED_MAX)
                runs = (
                    match_occurrences(runs, starts, view.plan.timezone).runs
                    if is_complete
                    else runs
                )
            found += (
                r for r in runs if r.nominal_ms < before_ms and period.contains(r.nominal_ms, day)
            )
        for run in sorted(found, key=lambda each: each.nominal_ms, reverse=True):
            yield run
        if next_page_ms:
            yield next_page_ms


async def _pages(
    services: Services, view: ScheduleView, period: RunPeriod, before_ms: int = TIME_MS_MAX
) -> AsyncIterator[tuple[dict[str, list[RunRecord]], int]]:
    """Yields pages of runs by date, and the time at which the next page begins, or 0. A date that
    is partly in the period comes with its other runs too, because they may supersede."""
    margin_ms = 0 if period.first and not view.keep_runs else MARGIN_MS
    from_ms, until_ms = max(period.from_ms - margin_ms, 0), min(period.until_ms, before_ms)
    page_end_ms, slicer = min(until_ms + MARGIN_MS, TIME_MS_MAX), TimeSlicer(services.clock)
    if period.last and not view.keep_runs and until_ms == period.until_ms:
        page_end_ms = until_ms  # The history has no time zones, so no run lies outside its date.
    while page_end_ms > period.from_ms:
        page, page_end_ms = await _newest_runs(services, view.id, from_ms, page_end_ms)
        if page_end_ms >= until_ms > from_ms:
            page_end_ms = until_ms  # The margin alone fills a page, so it is left out.
            continue
        by_date: dict[str, list[RunRecord]] = {}
        for run in reversed(page):
            await slicer.step()
            dated = run if run.timezone else replace(run, timezone=view.plan.timezone)
            by_date.setdefault(date_of_run(dated), []).append(dated)
        first, last = period.first, period.last or "9999"
        by_date = {day: runs for day, runs in by_date.items() if first <= day <= last}
        yield by_date, page_end_ms if page_end_ms > period.from_ms else 0


async def _occurrences(
    services: Services, view: ScheduleView, day: str, count_max: int
) -> tuple[dict[int, int], bool]:
    """Returns the occurrences of a date with their interval starts, and whether these are all."""
    plan, planner = view.plan, services.planner
    from_ms, until_ms = (bound_ms(plan.timezone, day, "/from", later) for later in (0, 1))
    nominals, is_complete = await planner.nominals(plan, view.id, from_ms, until_ms, count_max)
    first_ms = await planner.interval_start(plan, view.id, nominals[0]) if nominals else 0
    return dict(zip(nominals, (first_ms, *nominals), strict=False)), is_complete


async def runs_by_occurrence(
    services: Services, view: ScheduleView, first: str, last: str
) -> dict[int, list[RunRecord]]:
    """Returns the runs that stand for the current plan's occurrences between two dates. An
    occurrence that has not run is left out."""
    by_date: dict[str, list[RunRecord]] = {}
    async for page, _ in _pages(services, view, period_of(view.plan.timezone, first, last)):
        for day, runs in page.items():
            by_date.setdefault(day, []).extend(runs)
    found: dict[int, list[RunRecord]] = {}
    for day, runs in by_date.items():
        starts, is_complete = await _occurrences(services, view, day, MATCHED_MAX)
        if is_complete:
            found |= match_occurrences(runs, starts, view.plan.timezone).by_occurrence
        else:
            found |= {run.nominal_ms: [run] for run in runs}
    return found


async def _not_started(services: Services, view: ScheduleView, day: str) -> list[int]:
    """Returns the occurrences of a date that have not run, or that wait to run again."""
    # The waiting runs are read first, so that a run that starts meanwhile is in one of the lists.
    period = period_of(view.plan.timezone, day, day)
    near = range(period.from_ms - MARGIN_MS, period.until_ms + MARGIN_MS)
    found = {
        each.nominal_ms
        for each in unstarted_runs(services.raft.state, view.id)
        if each.nominal_ms in near and each.run_date.isoformat() == day
    }
    planned, _ = await _occurrences(services, view, day, OCCURRENCES_MAX)
    if found <= planned.keys():  # Otherwise, runs of an earlier plan are about to cover the date.
        runs_by_nominal = await runs_by_occurrence(services, view, day, day)
        found.update(
            at for at in planned if at not in runs_by_nominal or 0 < view.next_nominal_ms <= at
        )
    return sorted(found)[:PAGE_RUNS]


async def _newest_runs(
    services: Services, schedule_id: str, from_ms: int, until_ms: int
) -> tuple[list[RunRecord], int]:
    """Returns a schedule's latest run of each occurrence in a time range, newest first, and the
    time down to which the list is complete.
    """
    tables, found = services.raft.state.tables, dict[int, RunRecord]()
    if schedule_id not in tables.schedule_workflows.by_id:
        # Read the state before and after the history, so that no run that ends is missed.
        jobs = {job.id: job for job in views.schedule_runs(services.raft.state, schedule_id)}
        read = HistoryRead(
            "runs_by_date", schedule_id=schedule_id, between_ms=(from_ms, until_ms), limit=PAGE_RUNS
        )
        rows = (await read_history(services, read)).rows
        from_ms = rows[-1].nominal_ms if len(rows) == PAGE_RUNS else from_ms
        jobs |= {row.job_id: finished_view(row) for row in rows}
        jobs |= {job.id: job for job in views.schedule_runs(services.raft.state, schedule_id)}
        for _, job in sorted(jobs.items()):
            if from_ms <= job.nominal_ms < until_ms:
                earlier = found.get(job.nominal_ms)
                found[job.nominal_ms] = _of_job(job, earlier.count + 1 if earlier else 1)
    tables = services.raft.state.tables
    active = tables.runs.get(schedule_id, ())
    for record in tables.run_index.between(schedule_id, from_ms, until_ms):
        is_retried = record.ended_ms and record.run_id in active  # a replayed dead letter
        found[record.nominal_ms] = (
            replace(record, state=lifecycle.RUNNING, ended_ms=0) if is_retried else record
        )
    return [found[nominal_ms] for nominal_ms in sorted(found, reverse=True)], from_ms


def _of_job(job: views.JobView, count: int) -> RunRecord:
    state = job.state if lifecycle.is_finished(job.state) else lifecycle.RUNNING
    return RunRecord(
        job.nominal_ms, 0, job.id, state, "", job.created_ms, job.finished_ms, 0, count
    )


@routes.add(
    "GET",
    "/v1/schedules/{schedule_id}/dates",
    "List a schedule's runs by date, newest first",
    need=READ_QUEUE,
    reads_history=True,
    problems=("history_unavailable",),
)
async def list_dates(call: ApiRequest[None, DatesQuery]) -> wire.RunDates:
    """Each item is an occurrence that has run, with the status of its latest run. A short page may
    still have a `next_cursor`. If `from` and `to` are the same date, the first page also has
    `not_started`."""
    services, query, schedule_id = call.services, call.query, call.path("schedule_id")
    view = views.schedule(services.raft.state, schedule_id)
    if view is None:
        raise unknown_schedule(schedule_id)
    timezone, before_ms = view.plan.timezone, TIME_MS_MAX
    period, slicer = period_of(timezone, query.from_, query.to), TimeSlicer(services.clock)
    answer = wire.RunDates(timezone=timezone)
    if query.cursor:
        if not (query.cursor.isascii() and query.cursor.isdigit() and len(query.cursor) < 17):
            raise validation_error(
                "/cursor",
                "query parameter: this cursor did not come from a page; use the next_cursor of "
                "the previous page",
            )
        before_ms = int(query.cursor)
    elif period.first and period.first == period.last:
        waiting = await _not_started(services, view, period.first)
        answer = replace(answer, not_started=[*map(timestamp_text, waiting)])
    items, scanned = list[wire.RunDate](), 0
    async with aclosing(_latest_runs(services, view, period, before_ms)) as runs:
        async for run in runs:
            await slicer.step()
            if isinstance(run, int):
                scanned += PAGE_RUNS
                if scanned >= SCANNED_MAX:
                    return replace(answer, items=items, next_cursor=str(run))
            elif query.status in ("", lifecycle.STATUS[run.state]):
                if len(items) == query.limit:
                    return replace(answer, items=items, next_cursor=str(run.nominal_ms + 1))
                items.append(_answer(services, run, with_steps=query.steps))
    return replace(answer, items=items)


def _answer(services: Services, record: RunRecord, *, with_steps: bool) -> wire.RunDate:
    return wire.RunDate(
        date=date_of_run(record),
        nominal_at=time_field(record.nominal_ms),
        interval_start=time_field(record.start_ms),
        interval_end=time_field(record.nominal_ms),
        status=lifecycle.STATUS[record.state],
        workflow_id=str(record.run_id) if record.is_workflow else None,
        job_id=None if record.is_workflow else str(record.run_id),
        kind=record.kind or None,
        backfill_id=record.backfill_id or None,
        runs=record.count,
        started_at=time_field(record.started_ms),
        finished_at=time_field(record.ended_ms),
        steps=step_statuses(services.raft.state, record.run_id) if with_steps else None,
    )
