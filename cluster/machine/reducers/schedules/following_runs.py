"""Lets a run that has not started follow the new definition of its schedule.

When a definition changes, its active runs are recorded as *outdated*. They cannot all be changed at
once: a run may be on a worker that hands it back later. So the leader watches them, and proposes
`UpdateRuns` when `next_move` has something to do.

The runs of a schedule that an application owns always follow. Other runs keep their definition for
as long as a worker can run them.

A submitted run has no schedule. For such a run, the leader proposes `TakeCurrentGraph`.
"""

from collections.abc import Iterator
from typing import Literal

from msgspec.structs import replace

from cluster.machine.base.command_results import DONE, Result
from cluster.machine.base.feature_levels import LEVEL_19
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects
from cluster.machine.reducers.applications.assigned_contracts import with_current_contract
from cluster.machine.reducers.jobs.edit_pending_jobs import job_version, remake_jobs
from cluster.machine.reducers.jobs.links.priority_inheritance import PENDING
from cluster.machine.reducers.journals.steps_kept_on_retry import has_begun
from cluster.machine.reducers.registry import reduces
from cluster.machine.reducers.schedules.overlap import cancel_run
from cluster.machine.reducers.workflows.begun_steps import must_finish
from cluster.machine.reducers.workflows.rerun_and_mark_steps import rerun_steps
from cluster.machine.state import State
from cluster.machine.stored.applications.tables import ChosenGraphs
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import Remade, RemakeJobs
from cluster.machine.stored.jobs.rows import Needs
from cluster.machine.stored.jobs.tables.links import Callbacks
from cluster.machine.stored.schedules.commands import UpdateRuns
from cluster.machine.stored.schedules.rows import ScheduleRow
from cluster.machine.stored.schedules.tables.side_tables import OutdatedRun
from cluster.machine.stored.workflows.commands import RerunWithGraph, TakeCurrentGraph
from cluster.machine.stored.workflows.rows import RUNNING, Workflow
from cluster.machine.stored.workflows.tables.workflows import job_ids_of
from cluster.machine.tables import Job

REMOVED_TEXT = "its schedule no longer starts this work"

# "keep": the run goes on with the definition that it has. "wait": it is too early to say.
Move = Literal["follow", "cancel", "keep", "wait"]


def note_changed_schedule(state: State, row: ScheduleRow, old: ScheduleRow | None) -> None:
    """Record the runs that a new definition has outdated. `old` is the previous definition."""
    tables = state.tables
    is_owned = ("schedule", row.id) in tables.applications.owners
    for run_id in sorted(tables.runs.get(row.id, ())):
        if run_id in tables.outdated_runs.by_id:
            continue
        if (is_owned and old is not None) or _has_other_lanes(state, row, run_id):
            job = tables.jobs.get(run_id)
            is_custom = False
            if job is not None and old is not None:
                spec = replace(job.spec_row.spec, contract=old.spec.contract)
                is_custom = spec != old.spec or bytes(job.payload) != old.payload
            tables.outdated_runs.put(OutdatedRun(run_id, row.id, is_custom))


def note_changed_contract(state: State, schedule_id: str) -> None:
    """Record the runs of an unchanged schedule whose task has got other parameters."""
    run_ids = state.tables.runs.get(schedule_id, ())
    row = state.tables.schedules.get(schedule_id) if run_ids else None
    if row is not None:
        contract = with_current_contract(state, row.spec).contract
        jobs = filter(None, map(state.tables.jobs.get, run_ids))
        if any(job.spec_row.spec.contract not in ("", contract) for job in jobs):
            note_changed_schedule(state, row, row)


def note_stopped_schedule(state: State, schedule_id: str) -> None:
    """Record the waiting runs of a schedule that has left the code. Other runs finish."""
    for run_id in sorted(state.tables.runs.get(schedule_id, ())):
        if is_unstarted(state, run_id) and not would_be_undone(state, run_id):
            state.tables.outdated_runs.put(OutdatedRun(run_id, schedule_id))
        else:
            state.tables.outdated_runs.discard(run_id)


def _has_other_lanes(state: State, row: ScheduleRow, run_id: int) -> bool:
    """Return whether a run needs a task or a queue that its schedule no longer uses."""
    scheduled = state.tables.schedule_workflows.find(row.id)
    specs = [row.spec] if scheduled is None else [step.spec for step in scheduled.steps]
    if (flow := state.tables.workflows.by_id.get(run_id)) is not None:
        lanes = {(plan.spec.queue, plan.spec.name) for plan in flow.plans if plan.has_job}
    else:
        lanes = {job.spec_row.lane for job in _jobs_of(state, run_id)}
    return not lanes <= {(spec.queue, spec.name) for spec in specs}


def _jobs_of(state: State, run_id: int) -> Iterator[Job]:
    flow = state.tables.workflows.by_id.get(run_id)
    ids = [run_id] if flow is None else (each for step in flow.steps for each in job_ids_of(step))
    return filter(None, map(state.tables.jobs.get, ids))


def has_progress(state: State, job_id: int) -> bool:
    """Return whether a job has saved work that belongs to its payload."""
    return has_begun(state, job_id) or job_id in state.tables.checkpoints.states


def is_unstarted(state: State, run_id: int) -> bool:
    return has_no_results(state, run_id) and all(
        job.state in PENDING for job in _jobs_of(state, run_id)
    )


def has_no_results(state: State, run_id: int) -> bool:
    """Return whether a run is unstarted, or would be if its workers handed its jobs back."""
    flow = state.tables.workflows.by_id.get(run_id)
    if flow is None and run_id not in state.tables.jobs:
        return False
    return (flow is None or not _has_moved_on(state, flow)) and all(
        not job.failures and not has_progress(state, job.id) for job in _jobs_of(state, run_id)
    )


def would_be_undone(state: State, run_id: int) -> bool:
    """Return whether a cancellation would finish a step that a worker has handed back, and then
    run its undo. From level 19 on, a deploy does not cancel such a run."""
    flow = state.tables.workflows.by_id.get(run_id)
    if flow is None or state.level < LEVEL_19:
        return False
    return any(
        must_finish(state, job_id, plan)
        for plan, step in zip(flow.plans, flow.steps, strict=True)
        for job_id in job_ids_of(step)
    )


def _has_moved_on(state: State, flow: Workflow) -> bool:
    if flow.state != RUNNING or flow.cancelled is not None or flow.was_reopened:
        return True
    is_chosen = flow.id in state.tables[ChosenGraphs].by_id
    return is_chosen or any(step.is_over or step.completed or step.bad for step in flow.steps)


def next_move(state: State, run: OutdatedRun) -> Move:
    tables = state.tables
    row, flow = tables.schedules.get(run.schedule_id), tables.workflows.by_id.get(run.run_id)
    job = tables.jobs.get(run.run_id)
    if row is None or (job is None and (flow is None or _has_moved_on(state, flow))):
        return "keep"
    jobs = [*_jobs_of(state, run.run_id)]
    if any(each.state not in PENDING for each in jobs):
        return "wait"
    _, owned = tables.applications.owners.get(("schedule", row.id), ("", None))
    if owned is None and all(tables.workers.active.offers(*each.spec_row.lane) for each in jobs):
        return "wait"
    is_same_kind = (flow is None) == (tables.schedule_workflows.find(row.id) is None)
    if not is_same_kind or (owned is not None and owned.stopped_ms):
        may_cancel = is_unstarted(state, run.run_id) and not would_be_undone(state, run.run_id)
        return "cancel" if may_cancel else "keep"
    if job is None:
        return "follow" if is_unstarted(state, run.run_id) else "keep"
    if has_progress(state, job.id) and job.spec_row.spec.name != row.spec.name:
        return "keep"
    return "wait" if job.run_at_ms == lifecycle.BLOCKED_DUE_MS else "follow"


@reduces(UpdateRuns)
def update_runs(state: State, command: UpdateRuns, effects: Effects) -> Yielding[Result]:
    tables = state.tables
    for run_id in command.run_ids:
        run = tables.outdated_runs.by_id.get(run_id)
        if run is None or (move := next_move(state, run)) == "wait":
            continue
        tables.outdated_runs.discard(run_id)
        if move == "cancel":
            cancel_run(state, run_id, REMOVED_TEXT, effects)
        elif move == "follow" and run_id in tables.jobs:
            yield from _redefine_job(state, run, effects)
        elif move == "follow":
            scheduled = tables.schedule_workflows.find(run.schedule_id)
            if scheduled is not None and scheduled.steps != tables.workflows.by_id[run_id].plans:
                yield from rerun_steps(state, RerunWithGraph((run_id,)), effects)
        yield
    return DONE


def _redefine_job(state: State, run: OutdatedRun, effects: Effects) -> Yielding[None]:
    """Give a job its schedule's definition. A job that was triggered with changes, or has saved
    work, keeps its payload and options, and only moves. Every job keeps its locks and deadlines."""
    tables = state.tables
    job, row = tables.jobs[run.run_id], tables.schedules[run.schedule_id]
    links = tables.schedule_links.find(row.id)
    spec, payload, needs = row.spec, row.payload, links.needs or Needs()
    if run.is_custom or has_progress(state, job.id):
        own = job.spec_row.spec
        contract = own.contract if own.name == spec.name else ""
        spec = replace(own, name=spec.name, queue=spec.queue, contract=contract)
        payload = None
    spec = with_current_contract(state, spec)
    remade = Remade(job.id, job_version(state, job), 0, payload, needs.keys, notes=needs.notes)
    yield from remake_jobs(state, RemakeJobs([remade], [spec]), effects)
    if (callbacks := tables.callbacks.find(job.id)) is not None:
        tables.callbacks.put(replace(callbacks, left=0))
    if links.on_success or links.on_failure:
        tables.callbacks.put(Callbacks(job.id, 1, 1, links.on_success, links.on_failure))


def may_take_graph(state: State, flow: Workflow) -> bool:
    """Return whether a submitted run would lose nothing by starting again with another graph. A
    wait that has begun would lose its time."""
    if flow.schedule_id or any(plan.wait is not None and not plan.after for plan in flow.plans):
        return False
    return has_no_results(state, flow.id) and not flow.is_late(state.now_ms)


@reduces(TakeCurrentGraph)
def take_current_graph(
    state: State, command: TakeCurrentGraph, effects: Effects
) -> Yielding[Result]:
    flow = state.tables.workflows.by_id.get(command.workflow_id)
    if flow is None or not may_take_graph(state, flow) or not is_unstarted(state, flow.id):
        return DONE
    return (yield from rerun_steps(state, RerunWithGraph((flow.id,), plans=command.plans), effects))
