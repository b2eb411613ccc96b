"""Finds a schedule's runs by date: one record for each occurrence, with its latest run.

The replicated run index has the records of workflows, and of jobs whose schedule sets `keep_runs`.
The records of other jobs are derived from the live jobs and from this node's history.
"""

from __future__ import annotations

import re
from datetime import date
from typing import Annotated, Literal

from msgspec import Meta, field
from msgspec.structs import replace

from cluster.actors.services import Services
from cluster.actors.time_slicing import Slices
from cluster.api.access.rights import READ_QUEUE
from cluster.api.jobs.lookup import finished_view
from cluster.api.jobs.name_validation import refuse
from cluster.api.render import time_field
from cluster.api.routing import Call, ReadQuery, Routes
from cluster.api.schedules.days import number_of
from cluster.api.schedules.intake import moment_ms
from cluster.api.schedules.storing import unknown_schedule
from cluster.machine import views
from cluster.machine.jobs import lifecycle
from cluster.machine.schedules.run_index import RunRecord
from cluster.machine.workflows.views import step_statuses
from cluster.plan import TIME_MS_MAX
from quorate.wire import schedules as wire
from quorate.wire.logical_time import local_time
from quorate.wire.parsing.cron.zones import zone
from quorate.wire.parsing.timestamps import parse_moment

routes = Routes("schedules")

PAGE = 1_000  # runs that are read from the history at once
SCANNED_MAX = 20_000  # A search by status returns a cursor after so many runs.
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
        raise refuse("/to", f"`to` must come after `from`, but the range is {from_} to {to}")
    return from_ms, until_ms


def bound_ms(timezone: str, text: str, pointer: str, days_later: int = 0) -> int:
    """Returns a timestamp, or the start of the day `days_later` after a date. Raises
    ProblemError."""
    try:
        if not is_date(text):
            return moment_ms(parse_moment(text), pointer)
        day = date.fromisoformat(text)
    except ValueError:
        raise refuse(
            pointer,
            f"{text!r:.40} is neither a date like 2026-03-01 nor a timestamp like "
            "2026-03-01T00:00:00Z",
        ) from None
    if day.year == date.max.year:
        raise refuse(pointer, "this date is too far in the future: use one before the year 9999")
    return max(zone(timezone).instant_s((number_of(day, pointer) + days_later) * 86_400), 0) * 1000


async def runs_between(
    services: Services, schedule_id: str, from_ms: int, until_ms: int
) -> list[RunRecord]:
    """Returns the latest run of each occurrence in [from_ms, until_ms), oldest first."""
    found: list[RunRecord] = []
    while until_ms > from_ms:
        page, until_ms = await _newest_runs(services, schedule_id, from_ms, until_ms)
        found += page
    return found[::-1]


async def _newest_runs(
    services: Services, schedule_id: str, from_ms: int, until_ms: int
) -> tuple[list[RunRecord], int]:
    """Returns the records at the end of the range, newest first, and the time down to which they
    are complete."""
    tables, found = services.raft.state.tables, dict[int, RunRecord]()
    if schedule_id not in tables.schedule_workflows.by_id:
        # Read the state before and after the history, so that no run that ends is missed.
        jobs = {job.id: job for job in views.schedule_runs(services.raft.state, schedule_id)}
        rows = await services.history.runs_by_date(schedule_id, from_ms, until_ms, PAGE)
        from_ms = rows[-1].nominal_ms if len(rows) == PAGE else from_ms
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
    past=True,
    problems=("history_unavailable",),
)
async def list_dates(call: Call[None, DatesQuery]) -> wire.RunDates:
    """Each item is an occurrence that has run, with the status of its latest run. A short page may
    still have a `next_cursor`."""
    services, query, schedule_id = call.services, call.query, call.path("schedule_id")
    view = views.schedule(services.raft.state, schedule_id)
    if view is None:
        raise unknown_schedule(schedule_id)
    timezone, slices = view.plan.timezone, Slices(services.clock)
    from_ms, until_ms = time_range(timezone, query.from_, query.to)
    if query.cursor:
        if not (query.cursor.isascii() and query.cursor.isdigit() and len(query.cursor) < 17):
            raise refuse(
                "/cursor",
                "query parameter: this cursor did not come from a page; use the next_cursor of "
                "the previous page",
            )
        until_ms = min(until_ms, int(query.cursor))
    items, scanned = list[wire.RunDate](), 0
    while until_ms > from_ms and scanned < SCANNED_MAX:
        page, until_ms = await _newest_runs(services, schedule_id, from_ms, until_ms)
        scanned += PAGE
        for record in page:
            await slices.step()
            if query.status not in ("", lifecycle.STATUS[record.state]):
                continue
            if len(items) == query.limit:
                cursor = str(record.nominal_ms + 1)
                return wire.RunDates(timezone=timezone, items=items, next_cursor=cursor)
            items.append(_answer(services, record, timezone, with_steps=query.steps))
    rest = str(until_ms) if until_ms > from_ms else None
    return wire.RunDates(timezone=timezone, items=items, next_cursor=rest)


def _answer(
    services: Services, record: RunRecord, timezone: str, *, with_steps: bool
) -> wire.RunDate:
    return wire.RunDate(
        date=date_of(record.nominal_ms, timezone),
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
