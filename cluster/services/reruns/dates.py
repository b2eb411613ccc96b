"""Records what a date was built from, repeats stale dates, and skips late ones."""

from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.schedules.interval_planning import IntervalPlanner, gaps_of
from cluster.actors.schedules.reason_texts import name_of
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.base.command_results import Rejected
from cluster.machine.reducers.ledgers.updates import ledger_of
from cluster.machine.reducers.schedules.overlap import assured_times
from cluster.machine.reducers.schedules.start_and_stop_backfills import OPEN_MAX
from cluster.machine.reducers.schedules.views import unstarted_runs
from cluster.machine.state import State
from cluster.machine.stored.schedules.commands import NoteInput, SkipIntervals, StartDatedBackfill
from cluster.machine.stored.schedules.rows import (
    BACKFILL_NOMINALS_MAX,
    INPUTS_MAX,
    TRIGGERED,
    Input,
    Interval,
    Ledger,
    UnmetWait,
    by_time,
)
from cluster.services.access.proposing import propose
from cluster.services.access.queue_scope import require_follow_ups
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.base.errors import ProblemError
from cluster.services.base.name_validation import check_label, validation_error
from cluster.services.jobs.admission import reserve_job_quota
from cluster.services.repairs.preview import confirm_of
from cluster.services.repairs.workflow_plans import WorkflowPlan
from cluster.services.schedules.create_and_update import unknown_schedule
from cluster.services.schedules.request_to_plan import timestamp_ms
from cluster.services.schedules.run_of_request import origin_of
from cluster.services.schedules.runs_by_date import (
    LedgerReader,
    RunPeriod,
    bound_ms,
    date_of_run,
    period_of,
)
from cluster.services.schedules.stale_date_search import StaleDateSearch
from quorate.wire import schedules as wire


def _schedule(state: State, schedule_id: str) -> views.ScheduleView:
    if (view := views.schedule(state, schedule_id)) is None:
        raise unknown_schedule(schedule_id)
    return view


async def record_use(node: NodeParts, schedule_id: str, request: wire.UseRequest) -> None:
    """Records that a run uses this schedule's data, so that a later run here makes it stale."""
    upstream = _schedule(node.raft.state, schedule_id)
    from_ms, until_ms = timestamp_ms(request.from_, "/from"), timestamp_ms(request.to, "/to")
    if until_ms <= from_ms:
        raise validation_error("/to", "`to` must come after `from`")
    step = check_label(request.step, "/step") if request.step else ""
    if (user := origin_of(node.raft.state, request.logical_time)) is None:
        return
    command = NoteInput(
        schedule_id=user.schedule_id,
        nominal_ms=user.nominal_ms,
        upstream_id=upstream.id,
        from_ms=from_ms,
        until_ms=until_ms,
        step=step,
    )
    if request.waiting_job_id is not None:
        command = replace(command, waiting_job_id=int(request.waiting_job_id))
        if not _is_new_wait(node.raft.state, command):
            return
    if await node.proposer.propose(command) is Rejected.TOO_MANY:
        raise ProblemError(
            "conflict",
            f"a run can record {INPUTS_MAX} upstream schedules and steps: wait for whole runs "
            "instead of their steps",
        )


def _is_new_wait(state: State, command: NoteInput) -> bool:
    """A sensor reports its wait with each check, and only the first report needs a log entry."""
    interval = state.tables.ledgers.by_id[command.schedule_id].find_date(command.nominal_ms)
    source = Input(command.upstream_id, command.from_ms, command.until_ms, command.step)
    wait = UnmetWait(source, command.waiting_job_id)
    return interval is not None and wait not in interval.facts.unmet


async def skip_dates(
    node: NodeParts, schedule_id: str, request: wire.SkipDatesRequest
) -> wire.SkippedDates:
    state = node.raft.state
    view = _schedule(state, schedule_id)
    bound_ms(view.plan.timezone, request.from_, "/from")  # Both bounds are required.
    bound_ms(view.plan.timezone, request.to, "/to")
    period = period_of(view.plan.timezone, request.from_, request.to)
    planner, now_ms = (
        IntervalPlanner(state, state.tables.schedules[view.id]),
        node.planner.now_ms,
    )
    unrecorded = await TimeSlicer(node.clock).run(planner.not_yet_recorded(now_ms))
    reader = LedgerReader(node, view.id, BACKFILL_NOMINALS_MAX, unsettled=True)
    listed = await reader.oldest_first(period, now_ms + 1)
    if len(listed) > BACKFILL_NOMINALS_MAX:
        raise validation_error("/to", "the range has too many intervals: split it")
    queued = {each.nominal_ms for each in unstarted_runs(state, view.id)}
    chosen = {
        whole.nominal_ms: whole
        for whole in (_as_recorded(reader.ledger, period, each) for each in listed)
        if whole.is_skippable and whole.kind != TRIGGERED and whole.nominal_ms not in queued
    }
    if chosen and not request.dry_run:
        holes = [
            each
            for each in chosen.values()
            if not (each.run_id or reader.ledger.recorded_at(each.nominal_ms))
        ]
        gaps = gaps_of(sorted((*unrecorded, *holes), key=by_time))
        bounds = gaps_of([replace(each, start_ms=each.begin_ms) for each in chosen.values()])
        await propose(node, SkipIntervals(view.id, [*chosen], gaps, bounds))
    return wire.SkippedDates(request.dry_run, [*map(name_of, chosen.values())])


def _as_recorded(ledger: Ledger, period: RunPeriod, listed: Interval) -> Interval:
    """Returns the range that a listed interval is a part of, or else that interval. Raises
    ProblemError if the period has only a part of the range."""
    whole = ledger.recorded_at(listed.nominal_ms)
    if whole is None or not whole.is_range or listed.kind == TRIGGERED:
        return listed
    first = Interval(whole.start_ms + 1, 0, whole.timezone)
    if not all(period.contains(each.nominal_ms, date_of_run(each)) for each in (first, whole)):
        raise validation_error(
            "/from",
            f"the missing intervals from {date_of_run(first)} to {date_of_run(whole)} are recorded "
            "as one range: skip all of these dates",
        )
    return whole


async def rerun_stale(
    node: NodeParts, schedule_id: str, request: wire.RerunStaleRequest
) -> wire.StaleRerun:
    """Starts one backfill for the stale dates of each affected schedule."""
    state = node.raft.state
    view = _schedule(state, schedule_id)
    period = period_of(view.plan.timezone, request.from_, request.to)
    search = StaleDateSearch(state, downstream=request.downstream)
    ledger = ledger_of(state, state.tables.schedules[view.id])
    found = await TimeSlicer(node.clock).run(search.run(ledger, period))
    commands, schedules = list[StartDatedBackfill](), []
    plan = WorkflowPlan(node)
    for stale_id, stale in found.items():
        coming = assured_times(state, stale_id)
        if chosen := [each for each in stale if each.nominal_ms not in coming]:
            commands.append(
                _backfill(state, _schedule(state, stale_id), chosen, request.max_parallel)
            )
            schedules.append(wire.StaleDates(without_tenant(stale_id), [*map(name_of, chosen)]))
            await plan.add_backfill(stale_id, chosen)
    plan.preview.warn(*search.warnings)
    preview = plan.preview.confirmed(confirm_of(request))
    if commands and not request.dry_run:
        async with reserve_job_quota(node, sum(_jobs_at_once(state, c) for c in commands)):
            # One log entry, so that no sensor finds an upstream date before its backfill does.
            result = await node.proposer.propose_all([*commands])
        if isinstance(result, Rejected):
            raise ProblemError("conflict", "A schedule has changed meanwhile. Try again.")
    return wire.StaleRerun(request.dry_run, schedules, search.warnings, preview)


def _backfill(
    state: State, view: views.ScheduleView, intervals: list[Interval], max_parallel: int | None
) -> StartDatedBackfill:
    """Builds the backfill that repeats these intervals. Raises ProblemError."""
    if view.backfills >= OPEN_MAX:
        raise ProblemError(
            "conflict",
            f"The schedule {without_tenant(view.id)} has {OPEN_MAX} backfills in progress. Nothing "
            "was changed. Stop one, or try again when one has finished.",
        )
    if len(intervals) > BACKFILL_NOMINALS_MAX or any(each.is_range for each in intervals):
        raise ProblemError(
            "conflict",
            f"The schedule {without_tenant(view.id)} has more than {BACKFILL_NOMINALS_MAX:,} dates "
            "to repeat. Nothing was changed. Give a shorter range, or backfill the oldest dates.",
        )
    limit = max_parallel or view.max_active_runs or wire.PARALLEL_DEFAULT
    command = StartDatedBackfill(
        view.id,
        [each.nominal_ms for each in intervals],
        "buffer_all",
        note="stale dates",
        starts=[each.start_ms for each in intervals],
        max_parallel=1 if view.depends_on_past else limit,
    )
    require_follow_ups(state, command)
    return command


def _jobs_at_once(state: State, command: StartDatedBackfill) -> int:
    workflow = state.tables.schedule_workflows.find(command.schedule_id)
    runs = min(len(command.nominals), command.max_parallel)
    return runs * (1 if workflow is None else len(workflow.steps))
