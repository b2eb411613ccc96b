"""Shows a schedule's runs, and its skipped occurrences with their reasons.

Both merge the replicated state (unfinished jobs) with this node's history, newest first.
"""

from collections.abc import AsyncIterator
from heapq import nlargest
from typing import NamedTuple

from msgspec.structs import replace

from cluster.actors.history.cluster_reads import (
    HistoryRead,
    read_history,
)
from cluster.actors.node_parts import NodeParts
from cluster.actors.schedules.reason_texts import REASONS
from cluster.history import ScheduleEventRecord
from cluster.machine import views
from cluster.machine.base.schedule_timing_types import TIME_MS_MAX
from cluster.machine.reducers.ledgers.updates import ledger_of
from cluster.machine.reducers.schedules.recent_history import LAUNCH_KINDS, NOT_RUN_KINDS
from cluster.machine.stored.schedules.rows import ScheduleEvent
from cluster.machine.views import JobView
from cluster.services.base.errors import ProblemError
from cluster.services.base.times import time_field
from cluster.services.jobs.lookup_and_listing import (
    PageBuilder,
    count_fitting_page,
    decode_cursor,
    describe_job,
    encode_cursor,
    finished_view,
)
from cluster.services.jobs.request_to_job_groups import to_epoch_ms
from cluster.services.schedules.create_and_update import unknown_schedule
from cluster.services.schedules.query_parameters import RunsQuery, TimelineQuery
from quorate.wire import schedules as wire

KINDS = {
    "launched": "started",
    "skipped": "left out",
    "missed": "left out",
    "merged": "left out",
    "buffered": "waits for a run to end",
    "catchup": "is late, and waits for its turn to catch up",
    "cancelled_other": "cancelled older runs",
    "replanned": "replanned",
    "changed": "definition changed",
    "backfill_started": "backfill started",
    "backfill_stopped": "backfill stopped",
    "backfill_finished": "backfill finished",
}


RUNS_AT_ONCE = 32  # Each run is read with its payload and output.


async def runs_of(
    node: NodeParts, schedule_id: str, nominal_ms: int | None, before_id: int, limit: int
) -> AsyncIterator[JobView]:
    """Yields up to `limit` runs with ids below `before_id` (0 for no bound), newest first."""
    for start in range(0, limit, RUNS_AT_ONCE):
        count = min(RUNS_AT_ONCE, limit - start)
        runs = await _read_runs(node, schedule_id, nominal_ms, before_id, count)
        for run in runs:
            yield run
        if len(runs) < count:
            return
        before_id = runs[-1].id


async def _read_runs(
    node: NodeParts, schedule_id: str, nominal_ms: int | None, before_id: int, limit: int
) -> list[JobView]:
    state = node.raft.state
    # Read the state before and after the history, so that a run that finishes in between is not
    # missed.
    arguments = state, schedule_id, nominal_ms, before_id, limit
    found = {view.id: view for view in views.schedule_runs(*arguments)}
    read = HistoryRead(
        "runs", schedule_id=schedule_id, nominal_ms=nominal_ms, before=before_id, limit=limit
    )
    rows = (await read_history(node, read)).rows
    found |= {row.job_id: finished_view(row) for row in rows}
    found |= {view.id: view for view in views.schedule_runs(*arguments)}
    found |= {view.id: view for view in _workflow_runs(node, *arguments[1:])}
    return [found[job_id] for job_id in sorted(found, reverse=True)[:limit]]


def _workflow_runs(
    node: NodeParts, schedule_id: str, nominal_ms: int | None, before_id: int, limit: int
) -> list[JobView]:
    """Returns the latest workflow of each occurrence in the form of a job, newest first."""
    tables = node.raft.state.tables
    times = (0, TIME_MS_MAX) if nominal_ms is None else (nominal_ms, nominal_ms + 1)
    if (row := tables.schedules.get(schedule_id)) is None:
        return []
    ledger = ledger_of(node.raft.state, row)
    records = [
        each
        for each in (*ledger.between(*times), *ledger.unplanned)
        if each.is_workflow
        and each.run_id
        and each.nominal_ms in range(*times)
        and not 0 < before_id <= each.run_id
    ]
    return [
        JobView(
            id=each.run_id,
            spec=tables.schedules[schedule_id].spec,
            payload=b"null",
            state=each.state,
            created_ms=each.started_ms,
            run_at_ms=each.started_ms,
            attempt=1,
            failures=0,
            started_ms=each.started_ms,
            finished_ms=each.ended_ms,
            schedule_id=schedule_id,
            nominal_ms=each.nominal_ms,
        )
        for each in nlargest(limit, records, key=lambda each: each.run_id)
    ]


def _require_known(node: NodeParts, schedule_id: str, found: object) -> None:
    """Raises ProblemError if the schedule neither exists nor has any history."""
    if not found and views.schedule(node.raft.state, schedule_id) is None:
        raise unknown_schedule(schedule_id)


async def list_runs(node: NodeParts, schedule_id: str, query: RunsQuery) -> wire.RunsPage:
    nominal_ms = None if query.nominal is None else to_epoch_ms(query.nominal, "/nominal")
    before_id = decode_cursor(query.cursor)
    page, more = PageBuilder(node, query.limit), False
    async for run in runs_of(node, schedule_id, nominal_ms, before_id, query.limit + 1):
        if more := not page.room:
            break
        page.add(run)
    _require_known(node, schedule_id, page.jobs)
    page_runs = page.jobs[: count_fitting_page(page.jobs)]
    more = more or len(page_runs) < len(page.jobs)
    return wire.RunsPage(
        [describe_job(node, view) for view in page_runs],
        encode_cursor(page_runs[-1].id) if more else None,
    )


class TimelineCursor(NamedTuple):
    """A position in a timeline. The next page has the events below `seq` and the jobs below
    `job_id`."""

    seq: int = 0
    job_id: int = 0

    @property
    def cursor(self) -> str:
        return f"{self.seq}.{self.job_id}"

    @classmethod
    def read(cls, cursor: str) -> TimelineCursor:
        if not cursor:
            return cls()
        seq, dot, job_id = cursor.partition(".")
        if not (dot and seq.isascii() and seq.isdigit() and job_id.isascii() and job_id.isdigit()):
            raise ProblemError(
                "validation",
                "query parameter: this cursor did not come from a page; use the next_cursor "
                "of the previous page",
                pointer="/cursor",
            )
        return cls(int(seq[:19]), int(job_id[:19]))


class TimelineEntry(NamedTuple):
    """One timeline entry, with the values from which the next cursor is built."""

    at_ms: int
    answer: wire.ScheduleEvent
    seq: int
    job_id: int


async def schedule_timeline(
    node: NodeParts, schedule_id: str, query: TimelineQuery
) -> wire.ScheduleTimeline:
    limit = query.limit
    position = TimelineCursor.read(query.cursor)
    read = HistoryRead("events", schedule_id=schedule_id, before=position.seq, limit=limit + 1)
    events = (await read_history(node, read)).events
    runs = runs_of(node, schedule_id, None, position.job_id, limit + 1)
    view = views.schedule(node.raft.state, schedule_id)
    resource = "job" if view is None or view.workflow is None else "workflow"
    entries = [_of_event(event) for event in events]
    entries += [_of_run(run, resource) async for run in runs]
    if not events and not query.cursor and view is not None:
        # A node that joined recently has no history yet.
        entries += [_of_recent_event(event) for event in view.events]
    _require_known(node, schedule_id, entries)
    entries.sort(key=lambda each: (each.at_ms, each.seq, each.job_id), reverse=True)
    page_entries = entries[:limit]
    next_position = TimelineCursor(
        min((each.seq for each in page_entries if each.seq), default=position.seq),
        min((each.job_id for each in page_entries if each.job_id), default=position.job_id),
    )
    more = len(entries) > limit
    return wire.ScheduleTimeline(_merge_skips(page_entries), next_position.cursor if more else None)


def _merge_skips(entries: list[TimelineEntry]) -> list[wire.ScheduleEvent]:
    """Merges consecutive skips with the same reason into one entry with a count. The list is newest
    first, so older entries are merged into the newer one."""
    folded: list[wire.ScheduleEvent] = []
    for _, event, _, _ in entries:
        newer = folded[-1] if folded else None
        if (
            newer is not None
            and event.kind in NOT_RUN_KINDS
            and (newer.kind, newer.reason) == (event.kind, event.reason)
        ):
            folded[-1] = replace(
                newer,
                last_nominal_at=newer.last_nominal_at or newer.nominal_at,
                nominal_at=event.nominal_at,
                count=newer.count + event.count,
            )
        else:
            folded.append(event)
    return folded


def _of_event(event: ScheduleEventRecord) -> TimelineEntry:
    return TimelineEntry(event.at_ms, _answer(event), event.seq, 0)


def _of_recent_event(event: ScheduleEvent) -> TimelineEntry:
    return TimelineEntry(event.at_ms, _answer(event), 0, 0)


def _of_run(view: JobView, resource: str) -> TimelineEntry:
    launched = ScheduleEvent(
        view.created_ms, "launched", view.nominal_ms, view.nominal_ms, job_id=view.id
    )
    event = replace(_answer(launched), text=f"started: {resource} {view.id}")
    return TimelineEntry(view.created_ms, event, 0, view.id)


def _answer(event: ScheduleEventRecord | ScheduleEvent) -> wire.ScheduleEvent:
    return wire.ScheduleEvent(
        at=time_field(event.at_ms),
        kind=event.kind,
        reason=event.reason or None,
        nominal_at=time_field(event.nominal_ms),
        last_nominal_at=time_field(event.last_ms) if event.last_ms != event.nominal_ms else None,
        count=event.count,
        job_id=str(event.job_id) if event.job_id else None,
        text=_text(event),
    )


def _text(event: ScheduleEventRecord | ScheduleEvent) -> str:
    """Describes an event for people, such as `left out: another run was still active`."""
    what = KINDS.get(event.kind, event.kind)
    if event.kind in LAUNCH_KINDS:
        return f"{what}: job {event.job_id}"
    is_note = event.kind == "paused"  # A person has written it.
    why = event.reason if is_note else REASONS.get(event.reason, event.reason)
    return f"{what}: {why}" if why else what
