"""Manual runs of a schedule: triggering a run now, and backfilling a time range.

A backfill counts the times of `every` backwards from the anchor, but not beyond `start_at`. A
backfill of single jobs between two timestamps uses the current timing unless the schedule sets
`keep_runs`, and its default overlap policy is `buffer_all`.

A trigger needs `allow_partial` if today's date has a complete run, and marks that date as partial
and stale. A triggered run that overwrites no date releases no `flow.wait` step of another
pipeline's date. It cannot be retried once a backfill has run the interval before or around it, or
for a workflow once the next planned run has started.
"""

from itertools import pairwise
from typing import Any

from msgspec import UNSET
from msgspec.structs import asdict, replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.schedules.interval_planning import IntervalPlanner, counting_backwards, gaps_of
from cluster.actors.schedules.reason_texts import REASONS
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.base.command_results import BackfillStarted, ScheduleFired
from cluster.machine.base.schedule_timing_types import Gap
from cluster.machine.commands import JobChanges, StartBackfill, StopBackfill, TriggerSchedule
from cluster.machine.reducers.schedules.overlap import CATCHUP_RUNS_MAX
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.schedules.commands import (
    CancelBackfill,
    StartDatedBackfill,
    TriggerDatedSchedule,
)
from cluster.machine.stored.schedules.rows import MISSING, TRIGGERED, Interval
from cluster.machine.views import BackfillView, ScheduleView
from cluster.services.access.proposing import propose
from cluster.services.access.queue_scope import require_queue_access
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.errors import ProblemError
from cluster.services.base.name_validation import validation_error
from cluster.services.base.parameters import Query
from cluster.services.base.times import time_field, time_text
from cluster.services.jobs.admission import admit, reserve_job_quota
from cluster.services.jobs.job_options import job_changes_of
from cluster.services.jobs.keys_of_changed_payloads import with_derived_changes
from cluster.services.jobs.request_to_job_groups import payload_of
from cluster.services.repairs.preview import confirm_of
from cluster.services.repairs.workflow_plans import WorkflowPlan
from cluster.services.schedules.create_and_update import find, unknown_schedule
from cluster.services.schedules.partial_runs import (
    plan_partial_run,
    render_interval,
    require_consent,
)
from cluster.services.schedules.render import count_waiting_runs, timestamp_text
from cluster.services.schedules.runs_by_date import (
    LedgerReader,
    bound_ms,
    date_of,
    date_of_run,
    is_date,
    period_of,
)
from cluster.services.schedules.stale_date_search import StaleDateSearch
from quorate.wire import schedules as wire
from quorate.wire.parsing.stored_secret_references import restore_secret_escapes

BACKFILL_RUNS_MAX = 10_000
OVERRIDES = ("payload", "queue", "priority", "max_retries", "timeout_seconds")


async def trigger(
    node: NodeParts, schedule_id: str, request: wire.TriggerNowRequest, version: int
) -> wire.Triggered:
    schedule = find(node, schedule_id)
    changes = _changes(request, node, schedule.payload)
    key_set = schedule.needs.keys if schedule.needs else None
    changes = with_derived_changes(node, changes, schedule, key_set.keys if key_set else ())
    jobs_by_queue = {changes.queue or schedule.spec.queue: 1}
    waiting_before = count_waiting_runs(schedule)
    if schedule.workflow is not None and changes != JobChanges():
        name = next(each for each in OVERRIDES if getattr(request, each) not in (None, UNSET))
        raise validation_error(
            f"/{name}", f"this schedule starts a workflow, which has no `{name}`"
        )
    now_ms = node.clock.now_ms()
    start_ms = await _interval_start(node, schedule, now_ms)
    run = await plan_partial_run(node, schedule, start_ms, now_ms)
    answer = wire.Triggered(
        None,
        without_tenant(schedule_id),
        interval=render_interval(run.interval),
        last_complete=None if run.last_complete is None else render_interval(run.last_complete),
        warning=run.warning or None,
    )
    if request.dry_run:
        return replace(answer, outcome="dry_run")
    if not request.allow_partial:
        require_consent(schedule, run)
    admit(node, jobs_by_queue)
    command = TriggerSchedule(schedule_id, changes, request.overlap, version)
    if start_ms:
        command = TriggerDatedSchedule(**asdict(command), start_ms=start_ms)
        if run.overwritten is not None:
            command = replace(command, overwrites_ms=run.overwritten.nominal_ms)
    async with reserve_job_quota(node, _jobs_per_run(schedule), jobs_by_queue):
        result = await propose(node, command)
    assert isinstance(result, ScheduleFired)
    if result.job_id:
        job_id = str(result.job_id)
        workflow_id = None if schedule.workflow is None else job_id
        return replace(answer, job_id=job_id, workflow_id=workflow_id)
    view = views.schedule(node.raft.state, schedule_id)
    if view is not None and count_waiting_runs(view) > waiting_before:
        return replace(answer, outcome="buffered")
    return replace(answer, outcome="skipped", warning=None)


def _jobs_per_run(schedule: ScheduleView) -> int:
    """Returns how many jobs a run counts as under the tenant's quota."""
    return 1 if schedule.workflow is None else len(schedule.workflow.steps)


def _changes(request: wire.TriggerNowRequest, node: NodeParts, stored: bytes) -> JobChanges:
    """Returns the job options that the request overrides. `stored` is the schedule's own
    payload."""
    payload = None if request.payload is UNSET else payload_of(request.payload, node.settings)
    if request.queue is not None:
        require_queue_access(with_tenant(request.queue))
    return job_changes_of(request, payload and restore_secret_escapes(payload, stored))


async def backfill(
    node: NodeParts, schedule_id: str, request: wire.BackfillRequest
) -> tuple[wire.Backfill, list[str]]:
    """Starts a backfill, unless this is a dry run or every date has succeeded. Also returns the
    warnings about events."""
    view = find(node, schedule_id)
    max_parallel = _max_parallel(view, request)
    planned = await _intervals(node, view, request)
    chosen = [each for each in planned if not (request.skip_succeeded and _have_succeeded([each]))]
    warnings = await _event_warnings(node, view, chosen)
    nominals = [each.nominal_ms for each in chosen]
    occurrences, dates, slicer = list[Any](), list[str](), TimeSlicer(node.clock)
    for each in chosen:
        occurrences.append(timestamp_text(each.nominal_ms))
        dates.append(date_of_run(each))
        await slicer.step()
    overlap = "allow_all" if max_parallel else request.overlap or "buffer_all"
    plan = WorkflowPlan(node)
    await plan.add_backfill(view.id, chosen)
    plan.preview.warn(*warnings)
    answer = wire.Backfill(
        backfill_id=None,
        schedule_id=without_tenant(schedule_id),
        count=len(nominals),
        first=time_field(nominals[0]) if nominals else None,
        last=time_field(nominals[-1]) if nominals else None,
        occurrences=occurrences,
        overlap=overlap,
        per_minute=request.per_minute,
        note=request.note or None,
        dates=dates,
        already_succeeded=len(planned) - len(nominals),
        already_running=sum(each.state == lifecycle.RUNNING for each in chosen),
        max_parallel=max_parallel or None,
        order=request.order,
        preview=plan.preview.confirmed(confirm_of(request)),
    )
    if request.dry_run or (planned and not nominals):
        return answer, warnings
    if not nominals:
        problem = "the schedule has no occurrence in this range, so there is nothing to backfill"
        if view.plan.start_ms:
            problem += f"; it has none before its `start_at`, {time_text(view.plan.start_ms)}"
        elif any(each.every_ms for each in view.plan.triggers) and not _is_by_date(view, request):
            problem += "; to count back from its `anchor`, give dates instead of timestamps"
        raise validation_error("/from", problem)
    command = StartBackfill(schedule_id, nominals, overlap, request.per_minute, request.note)
    starts = [e.start_ms or await _interval_start(node, view, e.nominal_ms) for e in chosen]
    command = StartDatedBackfill(
        **asdict(command),
        starts=starts,
        max_parallel=max_parallel,
        newest_first=request.order == "newest_first",
        skip_succeeded=request.skip_succeeded,
        gaps=await _unrecorded_gaps(node, view),
    )
    # With a rate, `allow_all` starts each run however many earlier ones are unfinished.
    overlapping = len(nominals) if request.per_minute else CATCHUP_RUNS_MAX
    parallel_runs = min(
        len(nominals), max_parallel or (overlapping if overlap == "allow_all" else 1)
    )
    async with reserve_job_quota(node, parallel_runs * _jobs_per_run(view)):
        result = await propose(node, command)
    assert isinstance(result, BackfillStarted)
    return replace(answer, backfill_id=result.backfill_id), warnings


async def _event_warnings(node: NodeParts, view: ScheduleView, chosen: list[Interval]) -> list[str]:
    ledger = node.raft.state.tables.ledgers.by_id.get(view.id)
    if ledger is None or view.workflow is None:
        return []
    search = StaleDateSearch(node.raft.state, downstream=False)
    text = await TimeSlicer(node.clock).run(search.expired_event(ledger, chosen))
    advice = "Such dates wait until you send their events again, or backfill their sender."
    return [f"{text} {advice}"] if text else []


async def _unrecorded_gaps(node: NodeParts, view: ScheduleView) -> tuple[Gap, ...]:
    """Returns the missing intervals of a pipeline that its ledger lacks, as during a pause."""
    state = node.raft.state
    row = state.tables.schedules.get(view.id)
    if row is None or not view.keep_runs:
        return ()
    work = IntervalPlanner(state, row).not_yet_recorded(node.planner.now_ms)
    return gaps_of(await TimeSlicer(node.clock).run(work))


def _have_succeeded(intervals: list[Interval]) -> bool:
    is_any_stale = any(each.is_stale for each in intervals)
    return {each.state for each in intervals} == {lifecycle.COMPLETED} and not is_any_stale


async def _interval_start(node: NodeParts, view: ScheduleView, nominal_ms: int) -> int:
    """Returns the start of a run's data interval."""
    return await node.planner.interval_start(view.plan, view.id, nominal_ms)


def _max_parallel(view: ScheduleView, request: wire.BackfillRequest) -> int:
    """Returns the backfill's limit of parallel runs, or 0 if an overlap policy decides."""
    if view.depends_on_past:
        if request.order != "oldest_first" or request.overlap or (request.max_parallel or 1) > 1:
            raise validation_error(
                "/order"
                if request.order != "oldest_first"
                else "/overlap"
                if request.overlap
                else "/max_parallel",
                "this schedule has `depends_on_past`, so its dates run one at a time, oldest "
                "first: leave this option out",
            )
        return 1
    if request.max_parallel or request.overlap is not None:
        return request.max_parallel or 0
    if view.max_active_runs:
        return view.max_active_runs
    return wire.PARALLEL_DEFAULT if _is_by_date(view, request) else 0


def _is_by_date(view: ScheduleView, request: wire.BackfillRequest) -> bool:
    return view.workflow is not None or is_date(request.from_) or is_date(request.to)


async def _intervals(
    node: NodeParts, view: ScheduleView, request: wire.BackfillRequest
) -> list[Interval]:
    """Returns the intervals of a backfill's range, oldest first. Raises ProblemError."""
    timezone, now_ms = view.plan.timezone, node.clock.now_ms()
    begins_ms = bound_ms(timezone, request.to, "/to")
    bound_ms(timezone, request.from_, "/from")  # refuses an empty text
    period = period_of(timezone, request.from_, request.to)
    if begins_ms > now_ms:
        what = "date" if is_date(request.to) else "time"
        raise validation_error(
            "/to", f"this {what} is in the future, and a backfill only covers the past"
        )
    by_date = _is_by_date(view, request)
    by_plan = request.current_timing or not (by_date or view.keep_runs)
    reader = LedgerReader(
        node, view.id, BACKFILL_RUNS_MAX, whole_plan=not by_plan, backwards=by_date
    )
    recorded = (
        await reader.oldest_first(period, now_ms) if request.skip_succeeded or not by_plan else []
    )
    is_complete = len(recorded) <= BACKFILL_RUNS_MAX and not any(e.is_range for e in recorded)
    if is_complete and not by_plan:
        # A job that only the history has, at a time that the plan lacks, stands for no interval.
        return [e for e in recorded if e.kind != TRIGGERED and (e.start_ms or e.kind)]
    view = replace(view, plan=counting_backwards(view.plan)) if by_date else view
    nominals = await _nominals(node, view, period.from_ms, min(period.until_ms, now_ms))
    if not by_plan:
        raise validation_error("/to", "the range has too many runs for one backfill: split it")
    first_ms = await _interval_start(node, view, nominals[0]) if nominals else 0
    states = {
        (each.start_ms, each.nominal_ms): each.state for each in recorded if not each.is_stale
    }
    return [
        Interval(
            at_ms,
            start_ms,
            timezone,
            states.get((start_ms, at_ms), states.get((0, at_ms), MISSING)),
        )
        for start_ms, at_ms in pairwise((first_ms, *nominals))
    ]


async def _nominals(node: NodeParts, view: ScheduleView, from_ms: int, until_ms: int) -> list[int]:
    found, complete = await node.planner.nominals(
        view.plan, view.id, from_ms, until_ms, BACKFILL_RUNS_MAX
    )
    if not complete:
        raise validation_error(
            "/to",
            f"the range has more than {len(found)} occurrences, which is too many for one "
            "backfill: end it at "
            f"{time_text(found[-1] + 1) if found else 'an earlier time'}",
        )
    return found


def list_backfills(node: NodeParts, schedule_id: str) -> wire.Backfills:
    found = views.backfills(node.raft.state, schedule_id)
    if found is None:
        raise unknown_schedule(schedule_id)
    return wire.Backfills([_progress(each) for each in found])


def get_backfill(node: NodeParts, schedule_id: str, number: int) -> wire.BackfillProgress:
    for progress in list_backfills(node, schedule_id).items:
        if progress.backfill_id == number:
            return progress
    raise ProblemError(
        "unknown_backfill",
        f"this schedule has no backfill {number}: it never existed, or is no longer kept",
    )


def _progress(view: BackfillView) -> wire.BackfillProgress:
    runs = view.runs
    status = "finished" if view.finished_ms else "running"
    return wire.BackfillProgress(
        backfill_id=view.id,
        status="cancelled" if runs.is_stopped and runs.max_parallel else status,
        total=view.total,
        launched=view.launched,
        skipped=view.skipped,
        waiting=view.waiting,
        overlap=view.overlap,
        per_minute=view.per_minute,
        note=view.note or None,
        created_at=time_field(view.created_ms),
        finished_at=time_field(view.finished_ms),
        running=len(runs.active),
        succeeded=runs.succeeded,
        failed=runs.failed,
        cancelled=runs.cancelled,
        max_parallel=runs.max_parallel or None,
        order="newest_first" if runs.newest_first else "oldest_first",
        first=time_field(runs.first_ms),
        last=time_field(runs.last_ms),
        timezone=runs.timezone or None,
        skipped_runs=[
            wire.SkippedRun(
                date=date_of(at_ms, runs.timezone or "UTC"),
                nominal_at=time_field(at_ms),
                reason=reason,
                text=REASONS.get(reason, reason),
            )
            for at_ms, reason in runs.skips.items()
        ],
    )


class StopQuery(Query, forbid_unknown_fields=True, frozen=True):
    """`cancel_runs` also cancels the backfill's runs that have started."""

    cancel_runs: bool = False


async def stop_backfill(node: NodeParts, schedule_id: str, number: int, query: StopQuery) -> None:
    command_type = CancelBackfill if query.cancel_runs else StopBackfill
    await propose(node, command_type(schedule_id, number))
