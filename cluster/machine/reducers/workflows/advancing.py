"""Advances running workflows. The log entry that ends a job starts the steps that waited for it.

Each item's job gets its own copy of the other results. If all copies together exceed 64 MiB, only
16 MiB of those jobs exist at a time. Such a step stops early once its failed items hold 64 MiB, and
a retry continues it.
"""

from collections.abc import Iterable, Iterator
from heapq import heappop, heappush
from itertools import chain, groupby, islice, pairwise

import msgspec
from msgspec import Raw
from msgspec.structs import replace

from cluster.machine.base.cold_values import (
    ColdBytes,
    ValuePage,
    pop_values,
    push_values,
    take_last,
)
from cluster.machine.base.command_results import Rejected
from cluster.machine.base.feature_levels import LEVEL_13, LEVEL_14, LEVEL_18, LEVEL_19
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects, Finished
from cluster.machine.feature_level_support import LEVEL_7, LEVEL_9, LEVEL_12
from cluster.machine.reducers.applications.own_calls import note_step
from cluster.machine.reducers.dead_letters.retry_and_purge import (
    delete_dead_letter,
    resume_dead_letter,
)
from cluster.machine.reducers.jobs.create_cancel_expire import cancel_one
from cluster.machine.reducers.jobs.ending.outcome_json_for_dependents import (
    JobEnd,
    encode_outcome,
    escape_for_payload,
    outcome_json,
    output_as_json,
)
from cluster.machine.reducers.jobs.links.dependencies_and_callbacks import (
    create_follow_ups,
    start_outcome_callback,
)
from cluster.machine.reducers.jobs.storage.create_delay_discard import payloads_in_parts
from cluster.machine.reducers.jobs.watchers import RETRY_VETOES, on_end, on_purge, on_revival
from cluster.machine.reducers.journals.loose_ends import note_unwinding
from cluster.machine.reducers.ledgers.lineage import on_step_reset, on_workflow_restarted
from cluster.machine.reducers.schedules.run_outcome_tracking import (
    on_workflow_ended,
    on_workflow_reopened,
)
from cluster.machine.reducers.workflows.begun_steps import arm_step_deadline, rearm_step_deadlines
from cluster.machine.reducers.workflows.compensation import (
    compensate_items,
    count_end_in_range,
    create_undo_jobs,
    is_undo_held,
    keep_for_undo,
    on_undo_ended,
)
from cluster.machine.reducers.workflows.failure_handlers import failures_json
from cluster.machine.reducers.workflows.input_types import (
    keep_item_types,
    types_of_inputs,
    types_of_item,
    types_of_job,
)
from cluster.machine.reducers.workflows.step_contracts import (
    note_writer,
    spec_of_step,
    writers_of_inputs,
)
from cluster.machine.reducers.workflows.step_ending import (
    REASON_CHARACTERS_MAX,
    end_nested_workflow,
    end_step,
    is_outcome_read,
)
from cluster.machine.reducers.workflows.step_readiness import (
    StepStartError,
    StepVerdict,
    check_nesting_depth,
    inputs_of,
    items_of,
    judge_with_nesting,
    map_step_output,
    payload_of,
    payload_parts,
    payloads_of,
    result_blocks,
    step_verdict,
)
from cluster.machine.reducers.workflows.teardowns import (
    TORN_DOWN,
    awaits_owed_teardown,
    completed_setups,
    is_torn_down,
    may_start_owed,
    note_owed_teardowns,
    scopes_to_repeat,
    teardown_verdict,
)
from cluster.machine.reducers.workflows.unique_keys import (
    has_lost_key,
    hold_key,
    holder,
    start_key_ttl,
)
from cluster.machine.reducers.workflows.wait_steps import arm_pause_deadline, begin_waiting
from cluster.machine.reducers.workflows.which_failures_are_handled import (
    NOT_NEEDED,
    TIMEOUT_REASON,
    failures,
    has_begun_without,
    is_unneeded_wait,
    would_begin_without,
)
from cluster.machine.state import State
from cluster.machine.stored.durable.rows import Decision
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import StepGroup
from cluster.machine.stored.jobs.rows import JobWatcher
from cluster.machine.stored.workflows.job_tags import with_workflow_tags
from cluster.machine.stored.workflows.rows import (
    MAP_ITEM_REF,
    RUNNING,
    WAITING,
    Step,
    StepPlan,
    Workflow,
)
from cluster.machine.stored.workflows.tables.item_results import STEP_BYTES_MAX, read_block
from cluster.machine.stored.workflows.tables.workflows import WORKFLOWS

UNBOUNDED = 1 << 62
# Limits the payloads of steps that start together, as each gets a copy of its inputs.
START_PAYLOAD_BYTES_MAX = 64 << 20
UNFINISHED_ITEMS_MAX = 10_000  # unfinished jobs per map step
CREATE_BATCH_SIZE = 1_000  # Jobs are created in bulk so that they are stored in blocks.
ERRORS_KEPT = 10

COMPLETED, FAILED = lifecycle.COMPLETED, lifecycle.FAILED


def advance(
    state: State, flow: Workflow, effects: Effects, changed_step: int | None = None
) -> Yielding[None]:
    """Start the steps that are ready, skip those that can never start, and end a finished workflow.

    If only one step has changed, pass it as `changed_step`, so that only its dependents are
    evaluated.
    """
    yield from _advance(state, flow, effects, changed_step)
    yield from _start_successors(state, flow, effects)


def _start_successors(state: State, flow: Workflow, effects: Effects) -> Yielding[None]:
    """If the workflow has ended, start the runs that have waited for its end."""
    if flow.rerun_limit and flow.state != RUNNING:
        yield from start_queued_reruns(state, flow.schedule_id, effects)
    if flow.cancelled is not None and flow.state != RUNNING:
        yield from start_next_run_of_key(state, flow, effects)


def start_next_run_of_key(state: State, flow: Workflow, effects: Effects) -> Yielding[None]:
    """Continue the run that has taken a cancelled workflow's key, and may have waited for it."""
    later = state.tables.workflows.by_id.get(holder(state, flow.key))
    if later is not None and later.state == RUNNING and flow.id in later.awaited_runs:
        yield from advance(state, later, effects)


def start_queued_reruns(state: State, schedule_id: str, effects: Effects) -> Yielding[None]:
    """Start the queued reruns of a schedule, earliest date first, as far as their limits allow."""
    if state.tables.ledgers.depends_on_past(schedule_id):
        return  # The schedule starts them in turn with its other runs.
    by_id = state.tables.workflows.by_id
    while True:
        runs = filter(None, map(by_id.get, state.tables.runs.get(schedule_id, ())))
        reruns = [flow for flow in runs if flow.rerun_limit]
        active = sum(not flow.is_queued for flow in reruns)
        due = [flow for flow in reruns if flow.is_queued and active < flow.rerun_limit]
        if not due:
            return
        flow = min(due, key=lambda each: (each.logical.nominal_ms if each.logical else 0, each.id))
        yield from start_rerun(state, flow, effects)


def start_rerun(state: State, flow: Workflow, effects: Effects) -> Yielding[None]:
    flow.paused_ms = 0
    dequeue_rerun(state, flow)
    for step_index, step in enumerate(flow.steps):  # A dead letter may have been retried meanwhile.
        if step.state == RUNNING and flow.plans[step_index].is_group:
            yield from create_item_jobs(state, flow, step_index, effects)
    yield from _advance(state, flow, effects, None)


def dequeue_rerun(state: State, flow: Workflow) -> None:
    """Take a workflow rerun out of its schedule's queue of reruns, if it is queued, and start its
    timeout."""
    if flow.is_queued:
        flow.is_queued = False
        start_timeout(state, flow)


def _advance(
    state: State, flow: Workflow, effects: Effects, changed_step: int | None
) -> Yielding[None]:
    byte_budget = START_PAYLOAD_BYTES_MAX if state.level >= LEVEL_7 else UNBOUNDED
    graph = state.tables.workflows.graphs[flow.id]
    if changed_step is None or flow.unjudged or flow.cancelled is not None or state.level < LEVEL_7:
        flow.unjudged = False
        for step_index in graph.handlers:
            if _is_handler_outdated(state, flow, step_index):
                reset_step(state, flow, step_index)
        if flow.schedule_id and flow.reruns and _starts_over(flow):
            on_workflow_restarted(state, flow)
        for step_index in range(len(flow.steps)):
            byte_budget -= yield from _advance_step(state, flow, step_index, byte_budget, effects)
    else:
        byte_budget -= yield from _advance_dependents(
            state, flow, changed_step, byte_budget, effects
        )
    may_skip = state.level >= LEVEL_9
    while may_skip and graph.waits:
        may_skip, needed = False, set[int]()
        for step_index in graph.waits:
            if is_unneeded_wait(state.level, flow, graph, step_index, needed):
                end_step(state, flow, step_index, lifecycle.SKIPPED, NOT_NEEDED)
                byte_budget -= yield from _advance_dependents(
                    state, flow, step_index, byte_budget, effects
                )
                # That may have ended an included workflow, against which an earlier wait raced.
                may_skip = state.level >= LEVEL_12
    for step_index in graph.teardowns:  # They also wait for steps that they do not follow directly.
        if flow.steps[step_index].state == WAITING:
            byte_budget -= yield from _advance_step(state, flow, step_index, byte_budget, effects)
            if flow.steps[step_index].is_over:
                byte_budget -= yield from _advance_dependents(
                    state, flow, step_index, byte_budget, effects
                )
    _end_if_finished(state, flow, effects)


def _is_handler_outdated(state: State, flow: Workflow, step_index: int) -> bool:
    """A rerun or a mark may change an earlier step without clearing the steps after it."""
    step = flow.steps[step_index]
    if not step.is_over or step.marked or flow.state != RUNNING or flow.undoes:
        return False
    verdict, _ = teardown_verdict(state, flow, state.tables.workflows.graphs[flow.id], step_index)
    is_now_needed = verdict is StepVerdict.START and step.state == lifecycle.SKIPPED
    return is_now_needed or verdict is StepVerdict.WAIT


def _starts_over(flow: Workflow) -> bool:
    is_held = flow.is_queued or flow.cancelled is not None
    return not is_held and all(step.state == WAITING and not step.total for step in flow.steps)


def _advance_dependents(
    state: State, flow: Workflow, changed_step: int, byte_budget: int, effects: Effects
) -> Yielding[int]:
    """Evaluate the dependents of a changed step. Return the payload bytes of the started steps."""
    followers, payload_bytes = state.tables.workflows.graphs[flow.id].followers, 0
    pending = [*followers[changed_step]]  # sorted, and therefore a valid heap
    while pending:
        step_index = heappop(pending)
        if flow.steps[step_index].state != WAITING:
            continue
        payload_bytes += yield from _advance_step(
            state, flow, step_index, byte_budget - payload_bytes, effects
        )
        if flow.steps[step_index].is_over:
            for dependent in followers[step_index]:
                heappush(pending, dependent)
    return payload_bytes


def _advance_step(
    state: State, flow: Workflow, step_index: int, byte_budget: int, effects: Effects
) -> Yielding[int]:
    """Start, skip, fail or cancel a step if its state calls for it. Return the payload bytes of its
    new jobs. `byte_budget` is the remaining byte budget."""
    plan, step = flow.plans[step_index], flow.steps[step_index]
    is_late = state.level >= LEVEL_9 and _deadline_forbids(flow, plan, state.now_ms)
    if step.state == RUNNING and (flow.cancelled is not None or is_late):
        if plan.is_group:
            if not step.open:  # The workflow was paused.
                _end_map_step(state, flow, step_index)
        elif plan.wait is not None and flow.cancelled is not None:
            end_step(state, flow, step_index, lifecycle.CANCELLED, flow.cancelled)
    if step.state != WAITING:
        return 0
    if step.owed_payload is not None:
        return _start_owed_teardown(state, flow, step_index, step.owed_payload, effects)
    if flow.cancelled is not None and plan.teardown_of is None:
        end_step(state, flow, step_index, lifecycle.CANCELLED, flow.cancelled)
        return 0
    try:
        verdict, cause = _verdict(state, flow, step_index)
    except StepStartError as error:
        end_step(state, flow, step_index, FAILED, str(error))
        return 0
    if verdict is StepVerdict.SKIP:
        end_step(state, flow, step_index, lifecycle.SKIPPED, cause)
    elif verdict is StepVerdict.START and is_late:
        end_step(state, flow, step_index, FAILED, TIMEOUT_REASON)
    elif verdict is StepVerdict.START and not (
        flow.paused_ms or state.tables.workflows.awaits_old_attempts(flow)
    ):
        return (yield from _start_step(state, flow, step_index, byte_budget, effects))
    return 0


def _verdict(state: State, flow: Workflow, step_index: int) -> tuple[StepVerdict, str]:
    """Decide whether a waiting step starts. Raises StepStartError."""
    plan, graph = flow.plans[step_index], state.tables.workflows.graphs[flow.id]
    if state.level < LEVEL_9:
        return step_verdict(flow, plan)
    verdict, cause = judge_with_nesting(state.level, flow, graph, step_index)
    if verdict is StepVerdict.START and graph.teardowns:
        if plan.teardown_of is not None:
            return teardown_verdict(state, flow, graph, step_index)
        if awaits_owed_teardown(flow, graph, step_index):
            return StepVerdict.WAIT, ""
        if plan.has_job and is_torn_down(flow, graph, step_index):
            raise StepStartError(TORN_DOWN)
    return verdict, cause


# -- steps ---------------------------------------------------------------------------------------


def _start_step(
    state: State, flow: Workflow, step_index: int, byte_budget: int, effects: Effects
) -> Yielding[int]:
    """Start a step and return the payload bytes of its jobs. `byte_budget` is the remaining
    budget."""
    yield
    if flow.steps[step_index].awaits_item_retry:
        yield from _continue_items(state, flow, step_index, effects)
        return 0
    plan, step = flow.plans[step_index], Step(RUNNING, started_ms=state.now_ms)
    flow.steps[step_index] = step
    for setup in plan.teardown_of or ():
        if plan.id not in flow.steps[setup].torn_down_by:
            flow.steps[setup].torn_down_by += (plan.id,)
    if plan.wait is not None:
        begin_waiting(state, flow, step_index)
        effects.has_undated_waits |= "{{" in plan.wait.event
        return 0
    try:
        if byte_budget <= 0:
            detail = f"the steps that begin with it are given over {START_PAYLOAD_BYTES_MAX} bytes"
            raise StepStartError(f"{detail}: return references to large results")
        if plan.is_group:
            step.keeps_items = state.level >= LEVEL_19 or (
                state.level >= LEVEL_13 and is_outcome_read(state, flow, step_index)
            )
            size = yield from prepare_map_items(state, flow, step_index)
            yield from create_item_jobs(state, flow, step_index, effects)
            if not step.total:
                _end_map_step(state, flow, step_index)
            return size
        if plan.on_workflow_failure:
            failed = escape_for_payload(state.level, failures_json(state, flow, step_index))
            payload = payload_of(state, flow, plan, failures=failed)
        else:
            payload = payload_of(state, flow, plan)
        if state.level >= LEVEL_7:
            check_nesting_depth(plan, [payload])
        types = types_of_inputs(state, flow, plan)
        if plan.is_whole:
            step.writers = writers_of_inputs(flow, plan)
            end_nested_workflow(state, flow, step_index, payload, types)
            return len(payload)
    except StepStartError as error:
        end_step(state, flow, step_index, FAILED, str(error))
        return 0
    (step.job_id,) = _create_jobs(state, flow, plan, [payload], types, effects)
    arm_step_deadline(state, flow, step_index)
    state.tables.watched.add(step.job_id, JobWatcher(WORKFLOWS, flow.id, step_index))
    return len(payload)


def _continue_items(
    state: State, flow: Workflow, step_index: int, effects: Effects
) -> Yielding[None]:
    step = flow.steps[step_index]
    try:
        _require_no_growth(state, flow, step_index)
    except StepStartError as error:
        step.has_old_inputs = True
        end_step(state, flow, step_index, FAILED, str(error))
        return
    step.state = RUNNING
    yield from retry_items(state, flow, step_index, {}, effects)
    if not (step.open or step.unstarted_items):
        _end_map_step(state, flow, step_index)


def _require_no_growth(state: State, flow: Workflow, step_index: int) -> None:
    """Raise StepStartError if a fan-out's list has grown. A list of open work may shrink, because
    each kept item has its own input (see `copy_unread_items`)."""
    step = flow.steps[step_index]
    plan = flow.plans[step_index]
    if plan.each is not None and flow.plans[plan.each].is_group:
        length = flow.steps[plan.each].completed
    else:
        length = len(items_of(state.level, flow, plan))
    if length > step.total:
        raise StepStartError(
            f"its list has changed from {step.total} to {length} items, so its items cannot be "
            "kept. A retry without --keep-items can charge twice: it runs the whole new list with "
            "new idempotency keys, and repeats completed items and steps. Preview it with --dry-run"
        )


def _start_owed_teardown(
    state: State, flow: Workflow, step_index: int, payload: ColdBytes, effects: Effects
) -> int:
    """Start the teardown of a setup that was reset, if it is ready. Return the payload bytes."""
    table, plan = state.tables.workflows, flow.plans[step_index]
    is_held = flow.paused_ms or table.awaits_old_attempts(flow)
    if is_held or not may_start_owed(flow, table.graphs[flow.id], step_index):
        return 0
    for setup in completed_setups(flow, step_index):  # A replay may have reset only some setups.
        if plan.id not in flow.steps[setup].torn_down_by:
            flow.steps[setup].torn_down_by += (plan.id,)
    types = flow.steps[step_index].owed_types
    step = Step(RUNNING, started_ms=state.now_ms, owed_payload=payload, owed_types=types)
    flow.steps[step_index] = step
    state.tables.warm.note_workflow(flow.id)
    (step.job_id,) = _create_jobs(state, flow, plan, [bytes(payload)], types, effects)
    state.tables.watched.add(step.job_id, JobWatcher(WORKFLOWS, flow.id, step_index))
    return len(payload)


def start_timeout(state: State, flow: Workflow) -> None:
    """Set the workflow's deadline to its full timeout from now."""
    flow.deadline_ms = state.now_ms + flow.timeout_ms if flow.timeout_ms else 0
    arm_pause_deadline(state, flow)
    rearm_step_deadlines(state, flow)


def _deadline_forbids(flow: Workflow, plan: StepPlan, now_ms: int) -> bool:
    """Return whether the workflow's deadline forbids this step. Failure handlers may still
    start."""
    return flow.is_late(now_ms) and all(edge.on == "success" for edge in plan.after)


def _deadline_ms(state: State, flow: Workflow, plan: StepPlan) -> int:
    """Return the deadline for the jobs of a step, or 0 for none."""
    step_deadline_ms = state.now_ms + plan.total_timeout_ms if plan.total_timeout_ms else 0
    if plan.teardown_of is not None or plan.finishes_once_begun(state.level):
        return step_deadline_ms
    if flow.is_late(state.now_ms) and not _deadline_forbids(flow, plan, state.now_ms):
        return step_deadline_ms
    return min(step_deadline_ms or flow.deadline_ms, flow.deadline_ms or step_deadline_ms)


def _create_jobs(
    state: State,
    flow: Workflow,
    plan: StepPlan,
    payloads: Iterable[bytes],
    types: str,
    effects: Effects,
) -> range:
    now_ms, queue_timeout_ms = state.now_ms, plan.queue_timeout_ms
    if plan.spec.name in state.tables.own_calls.tasks:
        note_step(state, flow.name, plan.id, plan.spec.name, plan.spec.queue)
    spec = spec_of_step(state, flow, plan)
    if types:
        spec = replace(
            spec, payload_types=types_of_job(state, flow, plan, types, spec.payload_types)
        )
    options = StepGroup(
        with_workflow_tags(spec, flow, plan),
        [],
        expires_at_ms=now_ms + queue_timeout_ms if queue_timeout_ms else 0,
        deadline_ms=_deadline_ms(state, flow, plan),
    )
    return create_follow_ups(state, options, payloads, plan.needs, effects, flow.logical)


@on_end(WORKFLOWS)
def job_ended(
    state: State, watcher: JobWatcher, finished: Finished, effects: Effects
) -> Yielding[None]:
    flow, step_index, job = state.tables.workflows.by_id[watcher.id], watcher.place, finished.job
    if job.state != FAILED:  # A dead letter can be retried, so it stays watched.
        state.tables.watched.drop(job.id, watcher)
    ended_plan = flow.plans[step_index] if step_index >= 0 else flow.plans[~step_index].undo
    if ended_plan is not None and (ended_plan.on_success or ended_plan.on_failure):
        start_outcome_callback(state, ended_plan, finished, effects)
    if step_index < 0:
        if flow.plans[~step_index].is_group:
            on_undo_ended(state, flow, ~step_index, job, effects)
        else:
            flow.steps[~step_index].undo = job.state
        _end_if_finished(state, flow, effects)
        yield from _start_successors(state, flow, effects)
        return
    if flow.undoes:
        return  # The job was retried after its workflow was undone.
    note_unwinding(state, job, flow.id)
    step = flow.steps[step_index]
    if job.state == COMPLETED and state.tables.applications.by_name:
        note_writer(state, step, job.worker_id)
    if flow.plans[step_index].is_group:
        yield from _item_ended(state, flow, step_index, finished, effects)
        if step.state == RUNNING and step.completed not in flow.plans[step_index].awaited_counts:
            return
    elif job.id == step.job_id:
        _end_job_step(state, flow, step_index, finished)
    if step.runs_again and step.is_over:
        note_owed_teardowns(state, flow, (step_index,))
        reset_step(state, flow, step_index)
        reset_skipped_waits(state, flow)
        flow.unjudged = True
    yield from advance(state, flow, effects, step_index)


def _end_job_step(state: State, flow: Workflow, step_index: int, finished: Finished) -> None:
    step, job = flow.steps[step_index], finished.job
    if is_outcome_read(state, flow, step_index):
        step.outcome = outcome_json(finished)
    elif state.tables.workflows.graphs[flow.id].handlers:
        step.outcome = b"" if job.state == COMPLETED else outcome_json(finished)
    reason = "" if job.state == COMPLETED else _error_of(flow, finished)
    end_step(state, flow, step_index, job.state, reason)
    if step.owed_payload is not None:
        flow.unjudged = True  # Its scope has waited.
        if job.state == COMPLETED:
            step.owed_payload, step.runs_again = None, True


def _error_of(flow: Workflow, finished: Finished) -> str:
    kind, message, extra = finished.error_type, finished.error_message, finished.job.extra
    if kind in ("deadline", "timeout") and message == TIMEOUT_REASON:
        return TIMEOUT_REASON
    if (
        flow.is_late(finished.finished_ms)
        and extra is not None
        and extra.deadline_ms == flow.deadline_ms
    ):
        return TIMEOUT_REASON
    return f"{kind}: {message}" if kind and message and kind != "cancelled" else message or kind


# -- a step for each item ------------------------------------------------------------------------


def create_item_jobs(
    state: State, flow: Workflow, step_index: int, effects: Effects
) -> Yielding[None]:
    """Create jobs for a map step's next items, up to its parallelism limit. With a high limit, wait
    until a whole batch fits."""
    step = flow.steps[step_index]
    watched = state.tables.watched
    arm_step_deadline(state, flow, step_index)
    limit = _open_items_max(state, flow, step_index)
    while count := _wanted_items(step, limit):
        if state.item_allowance is not None:
            count = state.item_allowance.take(count, step.open)
        if not count:
            return
        payloads = take_payloads(state, flow, step_index, count)
        indexes = _take_indexes(step, count)
        ids = _create_typed_items(state, flow, step_index, payloads, indexes, effects)
        watched.add_run(ids[0], count, JobWatcher(WORKFLOWS, flow.id, step_index))
        step.runs[ids[0]] = (count, count)
        step.open += count
        if state.level >= LEVEL_14:
            step.first_items[ids[0]] = step.created_jobs
            step.created_jobs += count
        step.indexes.update(zip(ids, indexes, strict=False))
        yield


def _take_indexes(step: Step, count: int) -> list[int]:
    """Return the indexes of the next items, or nothing if the step does not track them."""
    if not step.tracks_items:
        return []
    indexes = [step.retried.pop() for _ in range(min(count, len(step.retried)))]
    first = step.next_index
    step.next_index += count - len(indexes)
    return [*indexes, *range(first, step.next_index)]


def _create_typed_items(
    state: State,
    flow: Workflow,
    step_index: int,
    payloads: Iterator[bytes],
    indexes: list[int],
    effects: Effects,
) -> range:
    """Create the jobs of items. Neighbours with the same types are created together."""
    plan = flow.plans[step_index]
    step = flow.steps[step_index]
    if not step.item_type_numbers:
        return _create_jobs(state, flow, plan, payloads, types_of_item(step, 0), effects)
    first_id = state.next_job_id
    for types, same in groupby(types_of_item(step, index) for index in indexes):
        _create_jobs(state, flow, plan, islice(payloads, len([*same])), types, effects)
    return range(first_id, state.next_job_id)


def retry_items(
    state: State, flow: Workflow, step_index: int, decisions: dict[int, Decision], effects: Effects
) -> Yielding[None]:
    """Rerun only the items that did not complete."""
    step = flow.steps[step_index]
    tables = state.tables
    retried = {
        i: payload
        for i, payload in step.bad.items()
        if resume_dead_letter(state, i, decisions, effects)
    }
    tables.workflows.unwatch_jobs(flow, step_index)
    for job_id, payload in reversed(step.bad.items()):
        if job_id in retried:
            tables.watched.add(job_id, JobWatcher(WORKFLOWS, flow.id, step_index))
            continue
        dead = delete_dead_letter(state, job_id)
        step.items.append(payload if dead is None else dead.job.payload)
        tables.warm.note_workflow(flow.id, len(step.items[-1]))
        if step.tracks_items:
            step.retried.append(step.indexes.pop(job_id))
    step.bad = retried
    step.cancelled_items = 0
    step.errors = []
    step.state = RUNNING
    step.reason = ""
    step.ended_ms = 0
    yield from create_item_jobs(state, flow, step_index, effects)


def _open_items_max(state: State, flow: Workflow, step_index: int) -> int:
    """Return how many unfinished jobs a map step may have, or 0 if it may create none now."""
    plan, step = flow.plans[step_index], flow.steps[step_index]
    if flow.paused_ms or step.runs_again or state.tables.workflows.awaits_old_attempts(flow):
        return 0
    if state.level >= LEVEL_9 and _deadline_forbids(flow, plan, state.now_ms):
        return 0
    limit = min(plan.max_parallel or UNFINISHED_ITEMS_MAX, UNFINISHED_ITEMS_MAX)
    if frame_bytes := _large_frame_bytes(step):
        limit = min(limit, OPEN_FRAMES_BYTES_MAX // frame_bytes or 1)
    return limit


def _wanted_items(step: Step, limit: int) -> int:
    """Return the size of the step's next batch of jobs, or 0 if no whole batch fits."""
    if not limit or not step.unstarted_items or _has_too_many_failures(step):
        return 0
    batch = min(step.unstarted_items, CREATE_BATCH_SIZE)
    count = min(limit - step.open, batch)
    return count if count >= min(batch, max(limit // 10, 1)) else 0


def waits_for_memory(state: State, workflow_id: int, step_index: int) -> bool:
    """Return whether only the `ItemAllowance` keeps a map step from creating more jobs."""
    allowance, flow = state.item_allowance, state.tables.workflows.by_id.get(workflow_id)
    if allowance is None or allowance.items or flow is None:
        return False
    step = flow.steps[step_index]
    if is_undo_held(step):
        return True
    if flow.cancelled is not None or step.state != RUNNING or not flow.plans[step_index].is_group:
        return False
    return _wanted_items(step, _open_items_max(state, flow, step_index)) > 0


def _fails_on_full_node(state: State, step: Step) -> bool:
    return state.item_allowance is not None and state.item_allowance.stops(len(step.bad))


def _keep_result(state: State, flow: Workflow, step_index: int, finished: Finished) -> None:
    """Keep the id of a completed item's job, and its output if a later step receives that."""
    table, step, output = state.tables.workflows, flow.steps[step_index], b"null"
    step_id, job_id = flow.plans[step_index].id, finished.job.id
    types = ""
    if step_index in table.graphs[flow.id].items_needed:
        output = output_as_json(finished.output)
        types = finished.output_types
        step.output_bytes += len(output) + 1
    if step.output_bytes > STEP_BYTES_MAX:  # The steps that read the results will fail.
        step.keeps_items = False
        if not step.tracks_items:
            step.indexes = {}
            step.retried = []
        table.results.drop_step(flow.id, step_id)
    else:
        table.results.add(flow.id, step_id, step.indexes[job_id], job_id, output, types)


def _item_ended(
    state: State, flow: Workflow, step_index: int, finished: Finished, effects: Effects
) -> Yielding[None]:
    step, job, watched = flow.steps[step_index], finished.job, state.tables.watched
    if job.id not in step.bad and (ended_run := count_end_in_range(state, step.runs, job.id)):
        step.first_items.pop(ended_run, None)
    step.open -= 1
    if job.state == COMPLETED:
        step.bad.pop(job.id, None)
        step.completed += 1
        if flow.plans[step_index].undo is not None:
            keep_for_undo(state, flow, step, finished)
        if step.keeps_items:
            _keep_result(state, flow, step_index, finished)
        step.indexes.pop(job.id, None)
    else:
        step.bad[job.id] = b"" if job.state == FAILED else job.payload
        state.tables.warm.note_workflow(flow.id, len(step.bad[job.id]))
        if job.state == FAILED:
            watched.add(job.id, JobWatcher(WORKFLOWS, flow.id, step_index))
        elif state.level >= LEVEL_19:
            step.cancelled_items += 1
        if len(step.errors) < ERRORS_KEPT:
            step.errors.append((job.id, _error_of(flow, finished)[:REASON_CHARACTERS_MAX]))
    is_stopping = flow.cancelled is not None or (
        state.level >= LEVEL_9 and _deadline_forbids(flow, flow.plans[step_index], state.now_ms)
    )
    is_stopping = is_stopping or _fails_on_full_node(state, step)
    if not is_stopping:
        yield from create_item_jobs(state, flow, step_index, effects)
    is_stopping = is_stopping or _has_too_many_failures(step)
    if not step.open and (is_stopping or step.runs_again or not step.unstarted_items):
        _end_map_step(state, flow, step_index)


def _end_map_step(state: State, flow: Workflow, step_index: int) -> None:
    step = flow.steps[step_index]
    failed = step.total - step.completed
    state_after, reason = COMPLETED, ""
    if flow.cancelled is not None and failed:
        state_after, reason = lifecycle.CANCELLED, flow.cancelled
    elif failed:
        state_after = FAILED
        outcome = "failed or were cancelled" if step.cancelled_items else "failed"
        reason = f"{failed} of {step.total} items {outcome}"
        if step.errors:
            reason += f", the first by {step.errors[0][1]}"
        elif step.unstarted_items:
            reason = TIMEOUT_REASON
        if step.unstarted_items and _has_too_many_failures(step):
            reason += (
                f"; {step.unstarted_items} of them have not started, because the failed items "
                f"hold {ITEMS_BYTES_MAX >> 20} MiB"
            )
        elif step.unstarted_items and _fails_on_full_node(state, step):
            reason += (
                f"; {step.unstarted_items} of them have not started, because the memory of the "
                "leader was full: make room, and retry the workflow"
            )
    if is_outcome_read(state, flow, step_index) or state.tables.workflows.graphs[flow.id].handlers:
        output = map_step_output(state.level, flow, step_index, failed)
        name, status = flow.plans[step_index].id, lifecycle.STATUS[state_after]
        step.outcome = encode_outcome(
            JobEnd(
                id="",
                name=name,
                status=status,
                attempt=0,
                error_type=None,
                error_message=reason or None,
                output=output,
            )
        )
    end_step(state, flow, step_index, state_after, reason)


# -- the end, and the way back -------------------------------------------------------------------


def _end_if_finished(state: State, flow: Workflow, effects: Effects) -> None:
    if flow.state != RUNNING or not all(step.is_over for step in reversed(flow.steps)):
        return
    state_after = COMPLETED
    if flow.cancelled is not None:
        state_after = lifecycle.CANCELLED
    elif failures(state, flow):
        state_after = FAILED
    if state_after != COMPLETED and _advance_compensation(state, flow, effects):
        return
    flow.state, flow.ended_ms, flow.paused_ms = state_after, max(state.now_ms, 1), 0
    flow.is_queued = False
    start_key_ttl(state, flow)
    state.tables.workflows.end(flow)
    effects.others_ended.append(flow.id)
    if flow.schedule_id:
        on_workflow_ended(state, flow, effects)


def _advance_compensation(state: State, flow: Workflow, effects: Effects) -> bool:
    """Start undoing the latest completed step that is not undone yet. Return whether the workflow
    is still undoing."""
    if any(step.undo == RUNNING for step in flow.steps):
        return True
    undoes_empty_maps = state.level < LEVEL_9  # Older levels also undo map steps without items.
    undoable = [
        (step.order, step_index)
        for step_index, step in enumerate(flow.steps)
        if (
            step.has_items_to_undo
            or (
                step.state == COMPLETED
                and (undoes_empty_maps or not flow.plans[step_index].is_group)
            )
        )
        and step.undo == WAITING
        and flow.plans[step_index].undo is not None
    ]
    if not undoable:
        return False
    flow.undoes = True
    if state.tables.stopping.has_workflow(flow.id):
        return True  # Attempts that still run may use what would be undone.
    _, step_index = max(undoable)
    plan, step = flow.plans[step_index], flow.steps[step_index]
    if plan.is_group:
        step.undo = COMPLETED
        compensate_items(state, flow, step_index, effects)
        return _advance_compensation(state, flow, effects)
    (step.undo_id,) = create_undo_jobs(state, flow, plan, [step.outcome], effects)
    step.undo = RUNNING
    state.tables.watched.add(step.undo_id, JobWatcher(WORKFLOWS, flow.id, ~step_index))
    return True


def _retry_veto(state: State, watcher: JobWatcher) -> Rejected | None:
    """Veto the retry of a step in an undone workflow: a refunded order must not be shipped. The
    undo jobs themselves may be retried. A job also cannot be retried alone after a teardown, or
    with outdated inputs."""
    table = state.tables.workflows
    flow, graph = table.by_id[watcher.id], table.graphs[watcher.id]
    if watcher.place < 0:
        return None
    if state.level >= LEVEL_18 and flow.state != RUNNING and has_lost_key(state, flow):
        return Rejected.CONFLICT
    step = flow.steps[watcher.place]
    awaits_setup = step.awaits_item_retry or (step.total > 0 and step.state == lifecycle.SKIPPED)
    if flow.undoes or awaits_setup or scopes_to_repeat(flow, graph, [watcher.place]):
        return Rejected.UNDONE
    return Rejected.OLD_INPUTS if flow.steps[watcher.place].has_old_inputs else None


RETRY_VETOES[WORKFLOWS] = _retry_veto


@on_revival(WORKFLOWS)
def dead_letter_retried(
    state: State, watcher: JobWatcher, job_id: int, effects: Effects | None
) -> None:
    """Reopen a step whose dead letter was retried, so that its dependents wait for it again."""
    flow, step_index = state.tables.workflows.by_id[watcher.id], watcher.place
    if step_index < 0:
        flow.steps[~step_index].undo = RUNNING
        flow.steps[~step_index].undo_open += flow.plans[~step_index].is_group
    elif flow.undoes:
        return
    else:
        step = flow.steps[step_index]
        if flow.plans[step_index].is_group:
            step.open += 1
            step.errors = [error for error in step.errors if error[0] != job_id]
        if step.state != RUNNING:
            step.state, step.reason, step.ended_ms = RUNNING, "", 0
            arm_step_deadline(state, flow, step_index)
            _reset_dependents(state, flow, step_index, effects)
    reopen(state, flow)


def _reset_dependents(
    state: State, flow: Workflow, changed_step: int, effects: Effects | None
) -> None:
    """Reset the steps that depend on this one, so that they wait again."""
    reset_steps = {changed_step}
    for step_index, plan in enumerate(flow.plans):
        step = flow.steps[step_index]
        if step.state == WAITING or not any(edge.step in reset_steps for edge in plan.after):
            continue
        if step.is_over:
            if state.level >= LEVEL_9 and has_begun_without(flow, step_index, reset_steps):
                continue
            note_owed_teardowns(state, flow, (step_index,))
            reset_step(state, flow, step_index)
        elif state.level < LEVEL_13 or would_begin_without(flow, step_index, reset_steps):
            continue
        else:
            _reset_running_step(state, flow, step_index, effects)
        reset_steps.add(step_index)
        flow.unjudged = True
    if state.level >= LEVEL_9:
        reset_skipped_waits(state, flow)


def _reset_running_step(
    state: State, flow: Workflow, step_index: int, effects: Effects | None
) -> None:
    """Reset a running step, or arrange its reset for when its jobs have ended. Work in progress is
    not interrupted, because it may be a teardown or a durable function."""
    step, tables = flow.steps[step_index], state.tables
    if not (step.job_id or step.open):
        tables.workflows.stop_awaiting(flow, step_index)
        note_owed_teardowns(state, flow, (step_index,))
        reset_step(state, flow, step_index)
        return
    step.runs_again = True
    if effects is None or step.job_id in tables.functions.by_job:
        return
    job = state.mutable_job(step.job_id)
    if job is not None and job.state != RUNNING:
        reset_step(state, flow, step_index)
        cancel_one(state, job, "an earlier step of its workflow runs again", effects)


def reset_skipped_waits(state: State, flow: Workflow) -> None:
    """Reset the skipped wait steps, because after a retry they may be needed again."""
    for step_index in state.tables.workflows.graphs[flow.id].waits:
        if flow.steps[step_index].state == lifecycle.SKIPPED and not flow.steps[step_index].marked:
            reset_step(state, flow, step_index)
            flow.unjudged = True


def reset_step(state: State, flow: Workflow, step_index: int) -> None:
    """Reset a step to waiting, and remove its failed jobs from the dead letters."""
    if flow.schedule_id:
        on_step_reset(state, flow, step_index)
    for job_id in state.tables.workflows.unwatch_jobs(flow, step_index):
        delete_dead_letter(state, job_id)
    if step_index in state.tables.workflows.graphs[flow.id].lists:
        copy_unread_items(state, flow, step_index)
    if flow.steps[step_index].started_ms and state.level >= LEVEL_12:
        flow.reruns[step_index] = flow.reruns.get(step_index, 0) + 1
    state.tables.workflows.results.drop_step(flow.id, flow.plans[step_index].id)
    old = flow.steps[step_index]
    flow.steps[step_index] = Step(owed_payload=old.owed_payload, owed_types=old.owed_types)


def reopen(state: State, flow: Workflow) -> None:
    """Mark a workflow as running. If it had ended or timed out, its timeout starts again."""
    if flow.state != RUNNING or flow.is_late(state.now_ms):
        start_timeout(state, flow)
    if flow.state != RUNNING:
        flow.rerun_limit = 0
        flow.was_reopened = bool(flow.schedule_id) and state.level >= LEVEL_14
    state.tables.workflows.reopen(flow)
    flow.state, flow.ended_ms = RUNNING, 0
    if flow.schedule_id:
        on_workflow_reopened(state, flow)
    hold_key(state, flow)


@on_purge(WORKFLOWS)
def dead_letter_purged(state: State, watcher: JobWatcher, job_id: int, payload: ColdBytes) -> None:
    """Update a workflow when one of its dead letters is purged. The payload of a map step's item is
    kept, because a retry of the workflow needs it."""
    flow = state.tables.workflows.by_id[watcher.id]
    if watcher.place < 0:
        step = flow.steps[~watcher.place]
        if step.undo_bad.pop(job_id, None) is not None and state.level >= LEVEL_14:
            step.purged_undos += 1
    elif job_id in flow.steps[watcher.place].bad:
        flow.steps[watcher.place].bad[job_id] = payload
        state.tables.warm.note_workflow(flow.id, len(payload))
        state.tables.workflows.update_size(flow)
    state.tables.workflows.update_hold(flow)
    state.tables.watched.drop(job_id, watcher)


# -- map item payloads -----------------------------------------------------------------------------
# Builds the payloads of a map step's items lazily, as their jobs are created.
#
# The items stay in their source list, which is in the definition or in an earlier step's output.
# `Step.items` holds only the next payloads, so a waiting item takes about as much memory as a job
# in a block. Steps that began below level 7 hold all payloads there.
#
# If the earlier step is itself a map step, the items are its results, and `Step.cuts` has the
# numbers of their blocks.
#
# The *frame* is what all payloads share, such as an earlier result. From level 14 on, a step
# decodes its items into `Step.bare_items`, and copies the frame only into jobs. If a copy for each
# item would exceed ITEMS_BYTES_MAX, the step limits the jobs that exist at once.

ITEMS_BYTES_MAX = 64 << 20
OPEN_FRAMES_BYTES_MAX = 16 << 20
READ_AT_ONCE = 1_000
OUTPUT_KEY = b'"output":'  # the key in an outcome; inside a JSON string its quotes would be escaped
SEPARATOR_CHARACTERS = b", \t\r\n"  # the characters that can separate two items
COMMON_SEPARATORS = (
    b",",
    b", ",
)  # common separators; other lists are several times slower to index

_decode = msgspec.json.Decoder(list[Raw]).decode


def prepare_map_items(state: State, flow: Workflow, step_index: int) -> Yielding[int]:
    """Prepare the items of a map step that starts, and return the total bytes of their payloads.
    Raises StepStartError."""
    plan, step = flow.plans[step_index], flow.steps[step_index]
    level = state.level
    if plan.each is not None and flow.plans[plan.each].is_group and level >= LEVEL_13:
        return _prepare_mapped_results(state, flow, step_index, plan.each)
    items = items_of(level, flow, plan)
    if level < LEVEL_7:
        payloads = payloads_of(state, flow, plan, list(map(bytes, items)))
        size = _checked_size(sum(map(len, payloads)))
        step.items, step.total = [*reversed(payloads)], len(payloads)
        state.tables.warm.note_workflow(flow.id, size)
        return size
    yield
    inputs = inputs_of(state, flow, plan)
    parts = _constant_parts(plan, inputs)
    if len(parts) > 2 and items:
        payload_parts(plan, inputs, bytes(max(items, key=len)))  # Checks the largest payload.
    frame = tuple(map(b"".join, parts)) if items else ()
    frame_bytes = len(items) * sum(map(len, frame))
    size = _starting_size(level, frame_bytes, (len(frame) - 1) * sum(map(len, items)))
    for start in range(0, len(items), READ_AT_ONCE):
        yield
        chunk = items[start : start + READ_AT_ONCE]
        check_nesting_depth(plan, (bytes(item).join(frame) for item in chunk))
    keep_item_types(state, flow, step_index, len(items))
    step.total = len(items)
    if items:
        step.unread, step.frame = len(items), frame
        step.cuts = (yield from _chunk_offsets(flow, plan, items))[::-1]
        _note_built(state, flow, frame)
    return size


def _prepare_mapped_results(
    state: State, flow: Workflow, step_index: int, source_index: int
) -> int:
    """Prepare a map step whose items are the results of another map step."""
    plan, step, source = flow.plans[step_index], flow.steps[step_index], flow.steps[source_index]
    if not (blocks := result_blocks(state, flow, source_index)):
        return 0
    frame = tuple(map(b"".join, _constant_parts(plan, inputs_of(state, flow, plan))))
    check_nesting_depth(plan, [b"0".join(frame)])
    frame_bytes = source.completed * sum(map(len, frame))
    size = _starting_size(state.level, frame_bytes, (len(frame) - 1) * source.output_bytes)
    keep_item_types(state, flow, step_index, source.completed)
    step.total = step.unread = source.completed
    step.frame, step.cuts = frame, [max(blocks) + 1, *sorted(blocks, reverse=True)]
    _note_built(state, flow, frame)
    return size


def _note_built(state: State, flow: Workflow, values: Iterable[bytes]) -> None:
    state.tables.warm.note_workflow(flow.id)
    state.note_built(sum(map(len, values)))


def _starting_size(level: int, frame_bytes: int, item_bytes: int) -> int:
    """Return the bytes of the payloads that may exist at once. Raises StepStartError."""
    if level < LEVEL_14:
        return _checked_size(frame_bytes + item_bytes)
    open_frames = OPEN_FRAMES_BYTES_MAX if frame_bytes > ITEMS_BYTES_MAX else frame_bytes
    return open_frames + _checked_size(item_bytes)


def _large_frame_bytes(step: Step) -> int:
    """Return the size of the step's frame if a copy for each item would be too much, or else 0."""
    size = sum(map(len, step.frame))
    return size if size * step.total > ITEMS_BYTES_MAX else 0


def _has_too_many_failures(step: Step) -> bool:
    """Return whether no further item may start. Failed items keep their payloads for a retry."""
    return bool(step.bad) and len(step.bad) * _large_frame_bytes(step) > ITEMS_BYTES_MAX


def _checked_size(size: int) -> int:
    if size > ITEMS_BYTES_MAX:
        raise StepStartError(f"its items have {size} bytes; {ITEMS_BYTES_MAX} are allowed")
    return size


def _constant_parts(plan: StepPlan, inputs: dict[int, bytes]) -> list[list[bytes]]:
    """Return the constant parts of the payload, before, between and after the uses of the item."""
    ends = [
        -1,
        *(at for at, step_index in enumerate(plan.inputs) if step_index == MAP_ITEM_REF),
        len(plan.inputs),
    ]
    parts = [
        replace(plan, texts=plan.texts[before + 1 : at + 1], inputs=plan.inputs[before + 1 : at])
        for before, at in pairwise(ends)
    ]
    return [payload_parts(part, inputs) for part in parts]


def _items_json(flow: Workflow, plan: StepPlan) -> ColdBytes:
    """Return the JSON text that contains a map step's items: its literal list, or the outcome of
    the step that it maps over."""
    return plan.items if plan.each is None else flow.steps[plan.each].outcome


def _chunk_offsets(flow: Workflow, plan: StepPlan, items: list[Raw]) -> Yielding[list[int]]:
    """Return the byte offsets that divide a map step's JSON list into chunks of READ_AT_ONCE items:
    the start of the list, and the end of each chunk."""
    text = bytes(_items_json(flow, plan))
    offset = text.index(b"[", 0 if plan.each is None else text.index(OUTPUT_KEY)) + 1
    offsets = [offset]
    separator = next((b for b in COMMON_SEPARATORS if text.startswith(b.join(items), offset)), None)
    for start in range(0, len(items), READ_AT_ONCE):
        yield
        chunk = items[start : start + READ_AT_ONCE]
        if separator is not None:
            offset += sum(map(len, chunk)) + (len(chunk) - (not start)) * len(separator)
        else:
            for item in chunk:
                offset = text.index(item, offset) + len(item)
        offsets.append(offset)
    return offsets


def take_payloads(state: State, flow: Workflow, step_index: int, count: int) -> Iterator[bytes]:
    """Remove the next `count` items from the step. The iterator builds their payloads."""
    step = flow.steps[step_index]
    while step.unread and step.unstarted_items - step.unread < count:
        _decode_next_chunk(state, flow, step_index)
    payloads = take_last(step.items, count)
    state.tables.warm.note_last_page(flow.id, step.bare_items)
    bare_items = pop_values(step.bare_items, count - len(payloads))
    frame = [*map(bytes, step.frame)] if bare_items else []
    _drop_unneeded_frame(step)
    return chain(map(bytes, payloads), (bytes(item).join(frame) for item in bare_items))


def _drop_unneeded_frame(step: Step) -> None:
    """A large frame stays, because it also limits the jobs of a retry."""
    if not (step.unread or step.bare_items or _large_frame_bytes(step)):
        step.frame = ()


def _decode_next_chunk(state: State, flow: Workflow, step_index: int) -> None:
    """Decode the next chunk of items, and queue their payloads after the existing ones."""
    plan, step = flow.plans[step_index], flow.steps[step_index]
    if plan.each is not None and flow.plans[plan.each].is_group:
        blocks = state.tables.workflows.results.blocks(flow.id, flow.plans[plan.each].id)
        text = b",".join([output for _, _, output in read_block(blocks[step.cuts.pop()])])
    else:
        chunk = _items_json(flow, plan)[step.cuts.pop() : step.cuts[-1]]
        text = bytes(chunk).strip(SEPARATOR_CHARACTERS)
    items = _decode(
        b"[%b]" % (text if plan.each is None else escape_for_payload(state.level, text))
    )
    if state.level >= LEVEL_14:
        pages: list[ValuePage] = []
        push_values(pages, map(bytes, reversed(items)))
        step.bare_items = pages + step.bare_items
        _note_built(state, flow, [text])
    else:
        frame = [*map(bytes, step.frame)]
        for part in payloads_in_parts(bytes(item).join(frame) for item in items):
            step.items = [*reversed(part), *step.items]
            _note_built(state, flow, part)
    step.unread -= len(items)
    if not step.unread:
        step.cuts = []
        _drop_unneeded_frame(step)


def copy_unread_items(
    state: State, flow: Workflow, step_index: int, *, of_all: bool = False
) -> None:
    """Copy the unread items out of a step's output before that output is discarded. Unless `of_all`
    is set, map steps that have ended and depend on the step are left out, because they restart."""
    for dependent, plan in enumerate(flow.plans):
        step = flow.steps[dependent]
        if plan.each != step_index:
            continue
        if not of_all and step.is_over and any(e.step == step_index for e in plan.after):
            continue
        while step.unread:
            _decode_next_chunk(state, flow, dependent)
