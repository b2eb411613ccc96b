"""Reads a schedule's ledger by date, for the list of dates, for backfills and for reruns.

The schedule's plan divides the time that the ledger does not cover. For a schedule of jobs, the job
history may still have the runs of that time.
"""

import re
from collections.abc import AsyncGenerator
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
from cluster.actors.node_parts import NodeParts
from cluster.actors.schedules.interval_planning import OMITTED, IntervalPlanner, counting_backwards
from cluster.actors.schedules.lateness import Lateness
from cluster.actors.schedules.reason_texts import (
    blocked_text,
    cause_of,
    is_queued_rerun,
    stale_text,
)
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.base.schedule_timing_types import TIME_MS_MAX
from cluster.machine.reducers.schedules.recent_history import NOT_RUN_KINDS
from cluster.machine.reducers.schedules.views import ScheduleView, unstarted_runs
from cluster.machine.reducers.workflows.views import failed_undos, step_statuses
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.schedules.rows import (
    MISSING,
    SUPERSEDED,
    TRIGGERED,
    UNRECORDED,
    WAITING,
    Interval,
    by_time,
)
from cluster.services.access.payload_redaction import may_see_errors
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.base.name_validation import validation_error
from cluster.services.base.parameters import ReadQuery
from cluster.services.base.times import time_field
from cluster.services.jobs.lookup_and_listing import STATE_OF
from cluster.services.schedules.create_and_update import unknown_schedule
from cluster.services.schedules.date_conversion import day_number
from cluster.services.schedules.render import timestamp_text
from cluster.services.schedules.request_to_plan import timestamp_ms
from quorate.wire import schedules as wire
from quorate.wire.parsing.cron.zones import load_zone
from quorate.wire.parsing.timestamps import parse_timestamp
from quorate.wire.schedule_logical_time import local_time

PAGE_RUNS = 1_000  # runs that are read from the history at once
SCANNED_MAX = 20_000  # A search by status returns a cursor after so many runs.
MARGIN_MS = 26 * 3_600_000  # Two time zones differ by at most this much.
LISTED_MAX = 1_000  # More missing intervals in a row are listed as one range.
OCCURRENCES_MAX = 90_000  # one each second on the longest day
TEXT_CHARACTERS_MAX = 300
OUTCOME_TEXTS = {lifecycle.FAILED: "its run failed", lifecycle.CANCELLED: "its run was cancelled"}
_DATE = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}")


class DatesQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    """Both dates are included. `steps` adds the status of each step of a workflow. `status` also
    selects the dates that are `late`, `stale`, `partial` or `skipped`."""

    from_: wire.DateOrTimeOrEmpty = field(name="from", default="")
    to: wire.DateOrTimeOrEmpty = ""
    status: Literal[
        "",
        "running",
        "completed",
        "failed",
        "cancelled",
        "missing",
        "superseded",
        "late",
        "stale",
        "partial",
        "skipped",
    ] = ""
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


def date_of_run(run: Interval) -> str:
    return date_of(run.nominal_ms, run.timezone)


class LedgerReader:
    """Reads the intervals of one schedule. Raises ProblemError if the schedule does not exist.

    With `whole_plan`, the plan's intervals before and after the ledger are included as missing.
    With `backwards`, an `every` trigger also has occurrences before its anchor. More than
    `count_max` missing intervals in a row are given as one range. With `unsettled`, the late
    intervals beyond the ledger's capacity are included. With `settled`, the other trimmed dates
    are included too, as the plan divides them and without their runs.
    """

    def __init__(
        self,
        node: NodeParts,
        schedule_id: str,
        count_max: int = LISTED_MAX,
        *,
        whole_plan: bool = False,
        backwards: bool = True,
        unsettled: bool = False,
        settled: bool = False,
    ) -> None:
        state = node.raft.state
        if (row := state.tables.schedules.get(schedule_id)) is None:
            raise unknown_schedule(schedule_id)
        self._node, self._slicer, self.row = node, TimeSlicer(node.clock), row
        self._count_max, self._whole_plan = count_max, whole_plan
        self._planner = IntervalPlanner(
            state, row, counting_backwards(row.plan) if backwards else None
        )
        self._pending = IntervalPlanner(state, row)
        stored = self._planner.ledger  # It may change while this reader waits.
        self.ledger = replace(stored, intervals=[*stored.intervals])
        self.ledger.unsettled = stored.unsettled if unsettled else ()
        self.ledger.settled = stored.settled if settled else ()
        self._planner.ledger = self._pending.ledger = self.ledger

    async def oldest_first(self, period: RunPeriod, before_ms: int = TIME_MS_MAX) -> list[Interval]:
        """Returns the intervals and triggered runs of a period. If there are more than `count_max`,
        only one more is returned."""
        found = []
        async with aclosing(self.newest_first(period, before_ms)) as intervals:
            async for each in intervals:
                found.append(each)
                if len(found) > self._count_max:
                    break
        return found[::-1]

    async def newest_first(self, period: RunPeriod, before_ms: int) -> AsyncGenerator[Interval]:
        """Yields the intervals and triggered runs of a period, one for each nominal time."""

        def is_wanted(each: Interval) -> bool:
            at_ms = each.nominal_ms
            return at_ms in near and period.contains(at_ms, date_of_run(each))

        times = range(period.from_ms, min(period.until_ms, before_ms))
        near = range(times.start - MARGIN_MS, min(period.until_ms + MARGIN_MS, before_ms))
        # The settled dates come first, because they depend on the undivided unsettled ranges.
        settled = await self._slicer.run(self._planner.settled(near, self._count_max))
        late = await self._slicer.run(self._planner.unsettled(near, self._count_max))
        self.ledger.unsettled = tuple(late)
        trimmed = {each.nominal_ms: each for each in (*settled, *late)}
        others = {each.nominal_ms: each for each in self.ledger.unplanned}
        unplanned = sorted((others | trimmed).values(), key=by_time)
        async with aclosing(self._intervals(times, near)) as intervals:
            async for each in intervals:
                while unplanned and unplanned[-1].nominal_ms >= each.nominal_ms:
                    await self._slicer.step()
                    if (run := unplanned.pop()).nominal_ms > each.nominal_ms and is_wanted(run):
                        yield run
                await self._slicer.step()
                if is_wanted(each):
                    yield _with_run(trimmed.get(each.nominal_ms, each), each)
        for run in reversed(unplanned):
            await self._slicer.step()
            if is_wanted(run):
                yield run

    async def _intervals(self, times: range, near: range) -> AsyncGenerator[Interval]:
        """Yields the recorded intervals in `near`, and the others in `times`, newest first."""
        ledger, now_ms = self.ledger, self._node.planner.now_ms
        ledger.intervals += await self._slicer.run(self._pending.not_yet_recorded(now_ms))
        ledger.intervals.sort(key=by_time)
        first, last = ledger.position(near.start), ledger.position(near.stop)
        padded = [None, *ledger.intervals, None][first : last + 2]
        for later, earlier in pairwise(reversed(padded)):
            if later is not None and later.is_range:
                parts = await self._slicer.run(self._planner.divide(later, times, self._count_max))
                for each in reversed(parts):
                    yield each
            elif later is not None:
                yield later
            from_ms = max(times.start, earlier.nominal_ms + 1 if earlier else 0)
            until_ms = min(times.stop, later.begin_ms + 1 if later else TIME_MS_MAX)
            while from_ms < until_ms:
                found, until_ms = await self._page_of_hole(earlier, later, from_ms, until_ms)
                for each in sorted(found, key=by_time, reverse=True):
                    yield each

    async def _page_of_hole(
        self, earlier: Interval | None, later: Interval | None, from_ms: int, until_ms: int
    ) -> tuple[list[Interval], int]:
        """Returns the newest intervals of a hole, and the time down to which they are complete."""
        runs, from_ms = await self._jobs(from_ms, until_ms)
        if self._whole_plan or (earlier and later):
            work = self._planner.between(earlier, later, range(from_ms, until_ms), self._count_max)
            for each in await self._slicer.run(work):
                if each.nominal_ms in runs and not each.is_range:
                    runs[each.nominal_ms].start_ms = each.start_ms
                elif self._whole_plan or not (each.is_range and runs):
                    runs[each.nominal_ms] = replace(each, reason=self._reason_in_events(each))
        return [*runs.values()], from_ms

    def _reason_in_events(self, interval: Interval) -> str:
        """Returns why an occurrence from before the ledger was not run, if that is still known."""
        for event in self.row.events or ():
            is_dropped = event.kind in NOT_RUN_KINDS and event.reason not in OMITTED
            if is_dropped and event.nominal_ms <= interval.nominal_ms <= event.last_ms:
                return str(event.reason)
        return UNRECORDED

    async def _jobs(self, from_ms: int, until_ms: int) -> tuple[dict[int, Interval], int]:
        """Returns a page of the schedule's live and finished jobs by nominal time, and the time
        down to which it is complete."""
        node, row, found = self._node, self.row, dict[int, Interval]()
        if row.id in node.raft.state.tables.schedule_workflows.by_id:
            return found, from_ms
        # Read the state before and after the history, so that no run that ends is missed.
        runs = self._live_runs()
        read = HistoryRead(
            "runs_by_date", schedule_id=row.id, between_ms=(from_ms, until_ms), limit=PAGE_RUNS
        )
        rows = (await read_history(node, read)).rows
        from_ms = rows[-1].nominal_ms if len(rows) == PAGE_RUNS else from_ms
        for each in rows:
            runs[each.job_id] = Interval(
                each.nominal_ms,
                0,
                row.plan.timezone,
                STATE_OF[each.status],
                each.job_id,
                started_ms=each.created_ms,
                ended_ms=each.finished_ms,
            )
        runs |= self._live_runs()
        for run_id in sorted(runs.keys() - {each.run_id for each in self.ledger.unplanned}):
            run = runs[run_id]
            if from_ms <= run.nominal_ms < until_ms:
                run.count = found[run.nominal_ms].count + 1 if run.nominal_ms in found else 1
                found[run.nominal_ms] = run
        return found, from_ms

    def _live_runs(self) -> dict[int, Interval]:
        """Returns the schedule's unfinished jobs by id. Their views would read every payload."""
        tables, timezone = self._node.raft.state.tables, self.row.plan.timezone
        runs = dict[int, Interval]()
        for job in map(tables.jobs.get, tables.runs.get(self.row.id, ())):
            if job is not None and job.extra is not None:
                runs[job.id] = Interval(
                    job.extra.nominal_ms,
                    0,
                    timezone,
                    lifecycle.RUNNING,
                    job.id,
                    started_ms=job.created_ms,
                )
        return runs


def _with_run(trimmed: Interval, listed: Interval) -> Interval:
    """Returns a trimmed date, with its run if the job history still has that."""
    if trimmed.run_id or not listed.run_id or listed.state != trimmed.state:
        return trimmed
    return replace(listed, start_ms=trimmed.start_ms, extra=trimmed.extra)


async def _not_started(node: NodeParts, view: ScheduleView, day: str) -> list[int]:
    """Returns the occurrences of a date that have not run, or that wait to run again."""
    period = period_of(view.plan.timezone, day, day)
    near = range(period.from_ms - MARGIN_MS, period.until_ms + MARGIN_MS)
    found = {
        each.nominal_ms
        for each in unstarted_runs(node.raft.state, view.id)
        if each.nominal_ms in near and each.run_date.isoformat() == day
    }
    if view.next_nominal_ms and period.from_ms <= view.next_nominal_ms < period.until_ms:
        found.add(view.next_nominal_ms)
    reader = LedgerReader(
        node,
        view.id,
        OCCURRENCES_MAX,
        whole_plan=True,
        backwards=False,
        unsettled=True,
        settled=True,
    )
    intervals = await reader.oldest_first(period)
    found.update(each.nominal_ms for each in intervals if each.state == MISSING)
    return sorted(found)[:PAGE_RUNS]


async def list_dates(node: NodeParts, schedule_id: str, query: DatesQuery) -> wire.RunDates:
    view = views.schedule(node.raft.state, schedule_id)
    if view is None:
        raise unknown_schedule(schedule_id)
    timezone, before_ms = view.plan.timezone, TIME_MS_MAX
    period = period_of(timezone, query.from_, query.to)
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
        waiting = await _not_started(node, view, period.first)
        answer = replace(answer, not_started=[*map(timestamp_text, waiting)])
    items, scanned = list[wire.RunDate](), 0
    lists_trimmed = bool(query.from_)
    reader = LedgerReader(
        node, schedule_id, unsettled=lists_trimmed or bool(query.status), settled=lists_trimmed
    )
    queued = {each.nominal_ms for each in unstarted_runs(node.raft.state, schedule_id)}
    lateness = Lateness(node.raft.state, reader.row, node.planner.now_ms)
    async with aclosing(reader.newest_first(period, before_ms)) as intervals:
        async for each in intervals:
            is_date_of_pipeline = view.keep_runs > 0 and each.kind != TRIGGERED
            is_recorded = reader.ledger.recorded_at(each.nominal_ms) is not None
            is_late = is_date_of_pipeline and is_recorded and lateness.is_late(each)
            is_match, scanned = query.status in ("", *_labels(each, is_late)), scanned + 1
            if scanned > SCANNED_MAX or (is_match and len(items) == query.limit):
                answer = replace(answer, next_cursor=str(each.nominal_ms + 1))
                break
            if is_match:
                is_queued = each.nominal_ms in queued and each.kind != TRIGGERED
                waits = is_queued and each.state == MISSING
                shown = replace(each, reason=WAITING) if waits else each
                item = _answer(node, schedule_id, shown, with_steps=query.steps)
                item = replace(item, is_late=is_late, is_queued=is_queued)
                if is_queued_rerun(node.raft.state, each):
                    item = replace(item, is_queued=True, reason=WAITING)
                items.append(item)
    return replace(answer, items=items)


def _status(interval: Interval) -> str:
    if interval.state == MISSING:
        return SUPERSEDED if interval.reason == SUPERSEDED else "missing"
    return lifecycle.STATUS[interval.state]


def _labels(interval: Interval, is_late: bool) -> list[str]:
    """Returns the values of the parameter `status` that select this interval."""
    marks = {
        "late": is_late,
        "stale": interval.is_stale,
        "partial": interval.facts.is_partial,
        "skipped": interval.facts.is_skipped,
    }
    return [_status(interval), *(name for name, is_set in marks.items() if is_set)]


def _text(node: NodeParts, schedule_id: str, interval: Interval) -> str:
    """Explains why an interval has not succeeded, or is stale."""
    if interval.state == lifecycle.COMPLETED:
        return stale_text(schedule_id, interval)
    state = node.raft.state
    flow = state.tables.workflows.by_id.get(interval.run_id)
    if blocked := blocked_text(state, schedule_id, interval):
        return blocked
    if interval.state == MISSING:
        return cause_of(state, interval)
    # A key may read the schedule without being allowed to read the queues of its earlier runs.
    letter = state.tables.dead.get(interval.run_id)
    specs = (
        [plan.spec for plan in flow.plans] if flow else [letter.job.spec_row.spec] if letter else []
    )
    if may_see_errors() and all(PRINCIPAL.get().sees(spec.queue) for spec in specs):
        cause = cause_of(state, interval)[:TEXT_CHARACTERS_MAX]
    else:
        cause = cause_of(state, replace(interval, run_id=0))
    return cause or OUTCOME_TEXTS.get(interval.state, "")


def _answer(
    node: NodeParts, schedule_id: str, record: Interval, *, with_steps: bool
) -> wire.RunDate:
    run_id = str(record.run_id) if record.run_id else None
    return wire.RunDate(
        date=date_of_run(record),
        nominal_at=time_field(record.nominal_ms),
        interval_start=time_field(record.start_ms),
        interval_end=time_field(record.nominal_ms),
        status=_status(record),
        workflow_id=run_id if record.is_workflow else None,
        job_id=None if record.is_workflow else run_id,
        kind=record.kind or None,
        backfill_id=record.backfill_id or None,
        runs=record.count,
        started_at=time_field(record.started_ms),
        finished_at=time_field(record.ended_ms),
        steps=_steps(node, record.run_id) if with_steps else None,
        reason=record.reason if record.state == MISSING else None,
        text=_text(node, schedule_id, record) or None,
        superseded=[*map(str, record.superseded)],
        is_range=record.is_range,
        first_succeeded_at=time_field(record.first_success_ms),
        is_stale=record.is_stale,
        is_partial=record.facts.is_partial,
        is_skipped=record.facts.is_skipped,
        inputs=[
            wire.RunInput(
                schedule_id=without_tenant(each.schedule_id),
                step=each.step or None,
                start=time_field(each.from_ms),
                end=time_field(each.until_ms),
                run_ids=[*map(str, each.run_ids)],
            )
            for each in record.facts.dependencies
        ],
    )


def _steps(node: NodeParts, run_id: int) -> dict[str, str] | None:
    """Returns the status of each step. A step whose work is being undone is `undone`, or
    `undo_failed` if its undo has failed or was cancelled."""
    state = node.raft.state
    statuses, flow = step_statuses(state, run_id), state.tables.workflows.by_id.get(run_id)
    if statuses is None or flow is None or not flow.undoes:
        return statuses
    undone = (plan.id for plan in flow.plans if plan.undo and statuses[plan.id] == "completed")
    return (
        statuses
        | dict.fromkeys(undone, "undone")
        | dict.fromkeys(failed_undos(flow), "undo_failed")
    )
