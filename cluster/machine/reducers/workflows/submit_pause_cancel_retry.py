"""Applies the commands that submit, pause, resume, cancel and retry workflows."""

from collections.abc import Iterator

from cluster.machine.base.command_results import DONE, Rejected, Result, Submitted
from cluster.machine.base.feature_levels import LEVEL_13, LEVEL_18
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects
from cluster.machine.feature_level_support import LEVEL_9
from cluster.machine.reducers.dead_letters.retry_and_purge import obstacle_of, resume_dead_letter
from cluster.machine.reducers.durable.cleanup_on_cancel import begin_clean_up
from cluster.machine.reducers.jobs.create_cancel_expire import cancel_one
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import (
    find_prior_result,
    free_unique,
    remember_request,
)
from cluster.machine.reducers.journals.loose_ends import note_outlasting
from cluster.machine.reducers.journals.repair_decisions import is_current_for_workflows
from cluster.machine.reducers.ledgers.updates import workflow_refusal
from cluster.machine.reducers.registry import reduces
from cluster.machine.reducers.workflows.advancing import (
    advance,
    create_item_jobs,
    dequeue_rerun,
    reopen,
    reset_step,
    retry_items,
    start_next_run_of_key,
    start_timeout,
)
from cluster.machine.reducers.workflows.begun_steps import must_finish
from cluster.machine.reducers.workflows.compensation import (
    UNDO_BATCH_SIZE,
    compensate_items,
    is_undo_held,
)
from cluster.machine.reducers.workflows.handled_events import protect_topics
from cluster.machine.reducers.workflows.teardowns import note_owed_teardowns, scopes_to_repeat
from cluster.machine.reducers.workflows.unique_keys import (
    cancelled_runs,
    has_failed_holder,
    has_lost_key,
    hold_key,
    stored_key,
    taken_by,
)
from cluster.machine.reducers.workflows.wait_steps import arm_pause_deadline
from cluster.machine.reducers.workflows.which_failures_are_handled import (
    FAILED_STATES,
    has_begun_without,
    unhandled_failures,
)
from cluster.machine.state import State
from cluster.machine.stored.durable.rows import Decision, RetriedSteps, WorkflowDecision
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import RetryJobs, SubmitJobs
from cluster.machine.stored.workflows.commands import (
    CancelWorkflow,
    EvictWorkflows,
    LimitFanOuts,
    PauseWorkflow,
    RetryWorkflow,
    SubmitDatedWorkflow,
    SubmitWorkflow,
)
from cluster.machine.stored.workflows.dag_index import NO_STEP
from cluster.machine.stored.workflows.rows import (
    RUNNING,
    WAITING,
    ItemAllowance,
    Step,
    StepPlan,
    Workflow,
)
from cluster.machine.stored.workflows.tables.workflows import job_ids_of

CANCELS_PER_YIELD = 500


@reduces(SubmitDatedWorkflow)
@reduces(SubmitWorkflow)
def submit_workflow(state: State, command: SubmitWorkflow, effects: Effects) -> Yielding[Result]:
    """Start a workflow. Its id comes from the sequence of job ids."""
    table = state.tables.workflows
    request = SubmitJobs([], command.request_key, command.fingerprint, command.request_ttl_ms)
    if command.request_key and (earlier_result := find_prior_result(state, request)) is not None:
        return earlier_result
    holder_id, awaited_runs = taken_by(state, command.key), cancelled_runs(state, command.key)
    if holder_id and holder_id not in awaited_runs:
        is_refused = has_failed_holder(state, command.key)
        return Rejected.CONFLICT if is_refused else Submitted(holder_id, 0)
    if not table.has_room(state, command.steps):
        return Rejected.FULL
    if holder_id:  # It is being cancelled.
        free_unique(state, stored_key(command.key), holder_id)
    flow = add_workflow(state, command)
    flow.awaited_runs = awaited_runs
    state.tables.own_calls.note("workflow", flow.name, flow.plans[0].spec.queue)
    yield from advance(state, flow, effects)
    result = Submitted(flow.id, 1)
    if command.request_key:
        remember_request(state, request, result)
    return result


def add_workflow(state: State, command: SubmitWorkflow) -> Workflow:
    """Store a new workflow. The caller starts its first steps with `advance`."""
    workflow_id = state.next_job_id
    state.next_job_id += 1
    steps = [Step() for _ in command.steps]
    flow = Workflow(
        id=workflow_id,
        name=command.name,
        key=command.key,
        plans=command.steps,
        steps=steps,
        created_ms=state.now_ms,
    )
    flow.timeout_ms = command.timeout_ms
    if isinstance(command, SubmitDatedWorkflow):
        flow.logical = command.logical
    start_timeout(state, flow)
    flow.key_ttl_ms = command.key_ttl_ms
    state.tables.workflows.add(flow)
    if state.level >= LEVEL_13:
        protect_topics(state, flow)
    hold_key(state, flow)
    return flow


@reduces(CancelWorkflow)
def cancel_workflow(state: State, command: CancelWorkflow, effects: Effects) -> Yielding[Result]:
    flow = state.tables.workflows.by_id.get(command.workflow_id)
    if flow is None:
        return Rejected.UNKNOWN_JOB
    if flow.state != RUNNING or flow.undoes:
        return Rejected.FINISHED
    flow.cancelled, flow.paused_ms = command.reason or "cancelled", 0
    dequeue_rerun(state, flow)
    for count, (job_id, plan) in enumerate(list(_jobs_of_steps(flow)), 1):
        if count % CANCELS_PER_YIELD == 0:
            yield
        if must_finish(state, job_id, plan):
            note_outlasting(state, job_id, flow.id)
            continue
        job = state.mutable_job(job_id)
        if job is not None and not begin_clean_up(state, job, flow.cancelled, effects):
            cancel_one(state, job, flow.cancelled, effects)
    yield from advance(state, flow, effects)
    return DONE


def _jobs_of_steps(flow: Workflow) -> Iterator[tuple[int, StepPlan]]:
    """Yield the ids of the current jobs of all steps except teardowns. Some may have ended."""
    for plan, step in zip(flow.plans, flow.steps, strict=True):
        if plan.teardown_of is None:
            yield from ((job_id, plan) for job_id in job_ids_of(step))


@reduces(RetryWorkflow)
def retry_workflow(state: State, command: RetryWorkflow, effects: Effects) -> Yielding[Result]:
    flow = state.tables.workflows.by_id.get(command.workflow_id)
    if flow is None:
        return Rejected.UNKNOWN_JOB
    if refusal := workflow_retry_refusal(state, flow, command):
        return refusal
    decision = command.decision or WorkflowDecision()
    if not is_current_for_workflows(state, decision):
        return Rejected.STALE_VERSION
    failed = steps_to_retry(state, flow)
    if (
        command.failed_only
        and not flow.undoes
        and (rejection := _retry_refusal(state, flow, failed, decision.functions))
    ):
        return rejection
    was_undone, flow.undoes, flow.cancelled = flow.undoes, False, None
    reopen(state, flow)
    if decision.retry is None:
        yield from _retry_without_decision(state, flow, command, failed, was_undone, effects)
    else:
        yield from _retry_steps(state, flow, decision.retry, decision.functions, effects)
    yield from advance(state, flow, effects)
    return DONE


def _retry_steps(
    state: State,
    flow: Workflow,
    steps: RetriedSteps,
    functions: dict[int, Decision],
    effects: Effects,
) -> Yielding[None]:
    """Carry out the leader's selection. The fan-outs that wait come first, because a function that
    is continued resets the finished steps after it."""
    note_owed_teardowns(state, flow, {*steps.torn_down})
    waiting = {*steps.waiting}
    for step_index, step in enumerate(flow.steps):
        if step_index in waiting:
            step.state = WAITING
            step.reason = ""
            step.ended_ms = 0
            step.outcome = b""
    to_reset = {*steps.restarted, *steps.unskipped}
    to_continue = {*steps.continued} - waiting
    for step_index in range(len(flow.steps)):
        if step_index in to_reset:
            reset_step(state, flow, step_index)
        elif step_index in to_continue:
            yield from _continue_step(state, flow, step_index, functions, effects)
        yield


def _continue_step(
    state: State, flow: Workflow, step_index: int, functions: dict[int, Decision], effects: Effects
) -> Yielding[None]:
    step = flow.steps[step_index]
    if step.bad or step.unstarted_items:
        yield from retry_items(state, flow, step_index, functions, effects)
    elif not resume_dead_letter(state, step.job_id, functions, effects):
        reset_step(state, flow, step_index)


def _retry_without_decision(
    state: State,
    flow: Workflow,
    command: RetryWorkflow,
    failed: set[int],
    was_undone: bool,
    effects: Effects,
) -> Yielding[None]:
    """Select the steps for a command from below level 16. These rules must not change."""
    restarts_all = not command.failed_only or (was_undone and state.level >= LEVEL_9)
    rerun_steps: set[int] = set()
    torn_down = scopes_to_repeat(flow, state.tables.workflows.graphs[flow.id], failed)
    note_owed_teardowns(state, flow, range(len(flow.steps)) if restarts_all else torn_down)
    for step_index, plan in enumerate(flow.plans):
        step = flow.steps[step_index]
        depends_on_rerun = any(edge.step in rerun_steps for edge in plan.after)
        if depends_on_rerun and state.level >= LEVEL_9:
            depends_on_rerun = not has_begun_without(flow, step_index, rerun_steps)
        restarts = restarts_all or step_index in torn_down
        restarts |= step.has_old_inputs and step_index in failed
        restarts |= depends_on_rerun or (was_undone and plan.undo is not None)
        if restarts:
            reset_step(state, flow, step_index)
        elif step_index not in failed:
            if step.state == lifecycle.SKIPPED and not step.marked:
                reset_step(state, flow, step_index)  # Other steps may need it now.
            continue
        else:
            yield from _continue_step(state, flow, step_index, {}, effects)
        rerun_steps.add(step_index)
        yield


def workflow_retry_refusal(state: State, flow: Workflow, command: RetryWorkflow) -> Rejected | None:
    """Return a reason against the retry that does not depend on durable functions, or None."""
    if flow.state == RUNNING:
        return Rejected.NOT_READY
    is_superseded = state.level >= LEVEL_9 and has_lost_key(state, flow)
    if refusal := Rejected.CONFLICT if is_superseded else workflow_refusal(state, flow):
        return refusal
    failed = steps_to_retry(state, flow)
    if command.failed_only and flow.state == lifecycle.COMPLETED and not failed:
        return Rejected.NOT_DEAD
    return None


def _retry_refusal(
    state: State, flow: Workflow, step_indexes: set[int], decisions: dict[int, Decision]
) -> Rejected | None:
    """Return why the durable function of one of these steps cannot be retried, or None."""
    for step_index in sorted(step_indexes):
        step = flow.steps[step_index]
        for job_id in filter(state.tables.dead.__contains__, (step.job_id, *step.bad)):
            if state.tables.callers.stopping_calls(job_id):
                return Rejected.CALLS_STOPPING
            if job_id not in decisions and obstacle_of(state, job_id, RetryJobs([])):
                return Rejected.STEPS_FOLLOWED
    return None


def steps_to_retry(state: State, flow: Workflow) -> set[int]:
    """Return the steps with unhandled failures or, if there are none, all failed steps."""
    if state.level < LEVEL_9:
        if flow.state == lifecycle.COMPLETED:
            return set()
        return {n for n, step in enumerate(flow.steps) if step.state != lifecycle.COMPLETED}
    to_retry = set[int]()
    sub_workflows = [NO_STEP]
    while sub_workflows:
        failed_steps = unhandled_failures(state, flow, sub_workflows.pop())
        to_retry.update(failed_steps)
        sub_workflows += [
            step_index for step_index in failed_steps if flow.plans[step_index].is_whole
        ]
    return to_retry or {n for n, step in enumerate(flow.steps) if step.state in FAILED_STATES}


@reduces(EvictWorkflows)
def evict_workflows(state: State, command: EvictWorkflows, effects: Effects) -> Yielding[Result]:
    table = state.tables.workflows
    for flow in map(table.by_id.get, command.workflow_ids):
        if flow is not None and flow.state != RUNNING and flow.id not in table.held:
            table.forget(flow)
        yield
    return DONE


@reduces(LimitFanOuts)
def limit_fan_outs(state: State, command: LimitFanOuts, effects: Effects) -> Yielding[Result]:
    """Set the allowance, and give it to the steps that wait for it, oldest workflow first."""
    is_awaited = state.item_allowance is not None and state.item_allowance.is_awaited
    holds_undos = state.item_allowance is not None and state.item_allowance.holds_undos
    allowance = None if command.items is None else ItemAllowance(command.items, command.is_full)
    state.item_allowance, by_id = allowance, state.tables.workflows.by_id
    if holds_undos:
        yield from _resume_undos(state, effects)
    for workflow_id in sorted(by_id) if is_awaited else ():
        if allowance is not None and not allowance.items:
            allowance.is_awaited = True
            break
        flow = by_id[workflow_id]
        if flow.state == RUNNING and flow.cancelled is None and not flow.undoes:
            yield from _create_held_items(state, flow, effects)
        yield
    return DONE


def _resume_undos(state: State, effects: Effects) -> Yielding[None]:
    """Resume the steps whose undo jobs wait. A few resume even if the allowance has no items,
    because their workflows may be what fills the memory."""
    allowance, by_id = state.item_allowance, state.tables.workflows.by_id
    held, open_jobs = list[tuple[Workflow, int]](), 0
    for workflow_id in sorted(by_id):
        flow = by_id[workflow_id]
        if flow.undoes:
            held += [(flow, index) for index, step in enumerate(flow.steps) if is_undo_held(step)]
            open_jobs += sum([step.undo_open for step in flow.steps])
        yield
    for flow, step_index in held:
        if allowance is not None and not allowance.items and open_jobs >= UNDO_BATCH_SIZE:
            allowance.holds_undos = True
            return
        compensate_items(state, flow, step_index, effects)
        open_jobs += flow.steps[step_index].undo_open
        yield


def _create_held_items(state: State, flow: Workflow, effects: Effects) -> Yielding[None]:
    for step_index, step in enumerate(flow.steps):
        if step.state == RUNNING and flow.plans[step_index].is_group:
            yield from create_item_jobs(state, flow, step_index, effects)


# -- pausing ---------------------------------------------------------------------------------------
# Pauses and resumes workflows. A paused workflow submits no jobs until it is resumed or reaches
# its deadline.


@reduces(PauseWorkflow)
def pause_workflow(state: State, command: PauseWorkflow, effects: Effects) -> Yielding[Result]:
    flow = state.tables.workflows.by_id.get(command.workflow_id)
    if flow is None:
        return Rejected.UNKNOWN_JOB
    if flow.state != RUNNING or flow.undoes:
        return Rejected.FINISHED
    dequeue_rerun(state, flow)
    if command.paused:
        flow.paused_ms = flow.paused_ms or max(state.now_ms, 1)
        arm_pause_deadline(state, flow)
    else:
        flow.paused_ms = 0
        yield from start_held_steps(state, flow, effects)
    return DONE


def start_held_steps(state: State, flow: Workflow, effects: Effects) -> Yielding[None]:
    """Start the steps and items that were held back by a pause or by old attempts that still
    ran."""
    if flow.state != RUNNING:
        return
    yield from _create_held_items(state, flow, effects)
    yield from advance(state, flow, effects)


def on_attempts_stopped(state: State, workflow_id: int, effects: Effects) -> Yielding[None]:
    """Continue a workflow whose cancelled attempts have stopped, and the later runs of its date
    or key."""
    by_id, runs = state.tables.workflows.by_id, state.tables.runs
    if (flow := by_id.get(workflow_id)) is not None:
        yield from start_held_steps(state, flow, effects)
    schedule_ids = [*runs] if flow is None else [flow.schedule_id]  # It may have been evicted.
    for run_id in sorted(run_id for each in schedule_ids for run_id in runs.get(each, ())):
        if (later := by_id.get(run_id)) is not None and workflow_id in later.awaited_runs:
            yield from start_held_steps(state, later, effects)
    if flow is None and state.level >= LEVEL_18:  # Its key is no longer known.
        waiting = [i for i, each in by_id.items() if each.key and workflow_id in each.awaited_runs]
        for run_id in sorted(waiting):
            if (later := by_id.get(run_id)) is not None:
                yield from start_held_steps(state, later, effects)
    elif flow is not None:
        yield from start_next_run_of_key(state, flow, effects)


def end_pause(state: State, flow: Workflow, effects: Effects) -> Yielding[None]:
    """End the pause of a workflow that has reached its deadline, so that its waiting steps fail.
    This is a timer handler."""
    if flow.pause_ends_ms and flow.is_late(state.now_ms):
        flow.paused_ms = 0
        yield from start_held_steps(state, flow, effects)
