"""Read-only views of schedules and backfills, which `cluster.machine.views` re-exports."""

from collections.abc import Callable, Mapping
from itertools import islice

from msgspec import Struct

from cluster.machine.base.dict_with_sorted_index import YieldingSearch
from cluster.machine.base.schedule_timing_types import TimingPlan
from cluster.machine.reducers.ledgers.updates import ledger_of_outcomes
from cluster.machine.reducers.pagination import first_rows_by
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import Callback, JobSpec, Needs
from cluster.machine.stored.queues.rows import QueueSet
from cluster.machine.stored.schedules.recent_outcomes import outcomes
from cluster.machine.stored.schedules.rows import (
    Backfill,
    BackfillRuns,
    ScheduledWorkflow,
    ScheduleEvent,
    ScheduleRow,
)
from quorate.wire.schedule_logical_time import LogicalTime


class OccurrenceOutcome(Struct, gc=False):
    """The outcome of a recent run. `state` is a job state from `lifecycle`."""

    job_id: int
    state: int
    nominal_ms: int
    ended_ms: int


class ScheduleView(Struct, gc=False):
    """A read-only copy of a schedule.

    `late`, `buffered` and `manual` count the waiting runs: catch-up occurrences, occurrences that
    the overlap policy holds back, and runs triggered by hand. `recent` and `events` are oldest
    first.
    """

    id: str
    spec: JobSpec
    payload: bytes
    cron: str
    every_ms: int
    next_fire_ms: int
    created_ms: int
    paused: bool
    note: str
    last_fire_ms: int
    last_job_id: int
    run_count: int
    skipped_count: int
    queue_timeout_ms: int
    total_timeout_ms: int
    plan: TimingPlan
    overlap: str
    max_executions: int
    executions: int
    version: int
    changed_ms: int
    ended: str
    next_nominal_ms: int
    last_nominal_ms: int
    accounted_ms: int
    running: list[int]
    late: int
    buffered: int
    manual: int
    backfills: int  # in progress
    recent: list[OccurrenceOutcome]
    events: list[ScheduleEvent]
    on_success: Callback | None
    on_failure: Callback | None
    needs: Needs | None
    workflow: ScheduledWorkflow | None = None
    keep_runs: int = 0
    depends_on_past: bool = False
    max_active_runs: int = 0

    @property
    def status(self) -> str:
        """The schedule's status: `pending`, `paused` or `ended`."""
        if self.ended:
            return "ended"
        return "paused" if self.paused else "pending"


class BackfillView(Struct, gc=False):
    """A read-only copy of a backfill. `finished_ms` is 0 while it is in progress. `next_ms` is 0 if
    it has no rate or no occurrences left."""

    id: int
    overlap: str
    per_minute: int
    note: str
    created_ms: int
    total: int
    launched: int
    skipped: int
    waiting: int
    finished_ms: int
    next_ms: int
    runs: BackfillRuns  # without counts if the backfill began at an older feature level


def schedule(state: State, schedule_id: str) -> ScheduleView | None:
    row = state.tables.schedules.get(schedule_id)
    return _schedule(state, row) if row is not None else None


def schedules(
    state: State, after_id: str, limit: int, queues: QueueSet | None = None
) -> list[ScheduleView]:
    """Return a page of schedules after `after_id`, ordered by id, optionally only of `queues`."""
    table = state.tables.schedules
    ids = table.irange(minimum=after_id or None, inclusive=(False, True))
    rows = (row for i in ids if _is_in_queues(state, queues, row := table[i]))
    return [_schedule(state, row) for row in islice(rows, limit)]


def _is_in_queues(state: State, queues: QueueSet | None, row: ScheduleRow) -> bool:
    if queues is None:
        return True
    if not queues.includes(row.spec.queue):
        return False
    workflow = state.tables.schedule_workflows.find(row.id)
    return workflow is None or all(
        map(queues.includes, {step.spec.queue for step in workflow.steps})
    )


def next_schedules(
    state: State, limit: int, queues: QueueSet | None = None
) -> YieldingSearch[list[ScheduleView]]:
    """Return the schedules that fire next, the soonest first."""

    def sort_key(row: ScheduleRow) -> tuple[int, str] | None:
        is_shown = row.next_fire_ms and not row.paused and _is_in_queues(state, queues, row)
        return (row.next_fire_ms, row.id) if is_shown else None

    soonest = yield from first_rows_by(list(dict.values(state.tables.schedules)), sort_key, limit)
    return [_schedule(state, row) for row in soonest]


def _schedule(state: State, row: ScheduleRow) -> ScheduleView:
    late = buffered = manual = open_backfills = 0
    if row.waiting is not None:
        late, buffered = len(row.waiting.late), len(row.waiting.buffer)
        manual = len(row.waiting.manual)
        open_backfills = sum(not each.finished_ms for each in row.waiting.backfills.values())
    links = state.tables.schedule_links.find(row.id)
    ledger = state.tables.ledgers.by_id.get(row.id)
    return ScheduleView(
        id=row.id,
        spec=row.spec,
        payload=row.payload,
        cron=row.cron,
        every_ms=row.every_ms,
        next_fire_ms=row.next_fire_ms,
        created_ms=row.created_ms,
        paused=row.paused,
        note=row.note,
        last_fire_ms=row.last_fire_ms,
        last_job_id=row.last_job_id,
        run_count=row.run_count,
        skipped_count=row.skipped_count,
        queue_timeout_ms=row.queue_timeout_ms,
        total_timeout_ms=row.total_timeout_ms,
        plan=row.plan,
        overlap=row.overlap,
        max_executions=row.max_executions,
        executions=row.executions,
        version=row.version,
        changed_ms=row.changed_ms,
        ended=row.ended,
        next_nominal_ms=row.next_nominal_ms,
        last_nominal_ms=row.last_nominal_ms,
        accounted_ms=row.accounted_ms,
        running=sorted(state.tables.runs.get(row.id, ())),
        late=late,
        buffered=buffered,
        manual=manual,
        backfills=open_backfills,
        recent=[OccurrenceOutcome(*each) for each in outcomes(row)],
        events=list(row.events or ()),
        on_success=links.on_success,
        on_failure=links.on_failure,
        needs=links.needs,
        workflow=state.tables.schedule_workflows.find(row.id),
        keep_runs=state.tables.run_index.keep_of(row.id),
        depends_on_past=state.tables.ledgers.depends_on_past(row.id),
        max_active_runs=ledger.max_active_runs if ledger else 0,
    )


def schedule_count(state: State) -> int:
    return len(state.tables.schedules)


def backfills(state: State, schedule_id: str) -> list[BackfillView] | None:
    """Return a schedule's open and recent backfills, newest first, or None if it is unknown."""
    row = state.tables.schedules.get(schedule_id)
    if row is None:
        return None
    found = list(row.waiting.backfills.values()) if row.waiting is not None else []
    return [_backfill(each) for each in reversed(found)]


def unstarted_runs(state: State, schedule_id: str) -> list[LogicalTime]:
    """Return the occurrences that are due or belong to a backfill, and wait for their start."""
    row = state.tables.schedules.get(schedule_id)
    if row is None or row.waiting is None:
        return []
    zones, timezone = row.zones or {}, row.plan.timezone
    planned = (*row.waiting.late, *row.waiting.buffer)
    found = [LogicalTime(nominal_ms, 0, zones.get(nominal_ms, timezone)) for nominal_ms in planned]
    for backfill in row.waiting.backfills.values():
        zone = (backfill.runs.timezone if backfill.runs is not None else "") or timezone
        found += (
            LogicalTime(nominal_ms, 0, zone) for nominal_ms in (*backfill.waiting, *backfill.buffer)
        )
    return found


def _backfill(row: Backfill) -> BackfillView:
    return BackfillView(
        id=row.id,
        overlap=row.overlap,
        per_minute=row.per_minute,
        note=row.note,
        created_ms=row.created_ms,
        total=row.total,
        launched=row.launched,
        skipped=row.skipped,
        waiting=len(row.waiting) + len(row.buffer),
        finished_ms=row.finished_ms,
        next_ms=row.next_ms,
        runs=row.runs or BackfillRuns(0, 0, {}),
    )


def calendar_days(state: State) -> Mapping[str, frozenset[int]]:
    """Return the days of all calendars. A change replaces the mapping, so a computation that is
    using this one can safely continue."""
    return state.tables.calendars.days


def missed_counts(state: State) -> dict[str, int]:
    """Count the occurrences that were not run since the cluster began, by reason."""
    return dict(state.missed_occurrences)


def stopped_schedules(state: State) -> Callable[[], set[str]]:
    """Return a thread-safe function that returns the ids of the paused and ended schedules."""
    rows = list(dict.values(state.tables.schedules))
    return lambda: {row.id for row in rows if row.paused or row.ended}


def last_successes(state: State) -> Callable[[], dict[str, tuple[int, int]]]:
    """Return a thread-safe function that maps each schedule id to (last success, creation time).

    The last success is 0 if no remembered run succeeded. Schedules without a finished run are left
    out.
    """
    rows = list(dict.values(state.tables.schedules))
    ledgers = state.tables.ledgers.by_id

    def ended_ms() -> dict[str, tuple[int, int]]:
        found: dict[str, tuple[int, int]] = {}
        for row in rows:
            if row.recent:
                ledger = ledgers.get(row.id) or ledger_of_outcomes(row)
                found[row.id] = ledger.fresh_ms, row.created_ms
        return found

    return ended_ms
