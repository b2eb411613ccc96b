"""Read-only views of workflows for the API."""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Literal, NamedTuple

from cluster.machine.reducers.jobs.ending.outcome_json_for_dependents import split_outcome
from cluster.machine.reducers.workflows.outline import version_of
from cluster.machine.reducers.workflows.step_readiness import map_step_output, output_of
from cluster.machine.reducers.workflows.unique_keys import NAME_MARK, stored_key
from cluster.machine.reducers.workflows.which_failures_are_handled import (
    FAILED_STATES,
    failure_of,
    unhandled_failures,
)
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.tables.keys import ERASED
from cluster.machine.stored.queues.rows import QueueSet
from cluster.machine.stored.workflows.output_conditions import Condition
from cluster.machine.stored.workflows.rows import RUNNING, WAITING, Step, StepPlan, Workflow
from cluster.machine.stored.workflows.tables.workflows import WORKFLOWS
from quorate.wire.parsing.encoded_attributes import templates_in
from quorate.wire.schedule_logical_time import LogicalTime


class EdgeView(NamedTuple):
    step: str
    on: Literal["success", "failure", "ended"]
    at_least: int
    when: Condition | None


class MapItemCounts(NamedTuple):
    total: int
    completed: int
    failed: int
    open: int
    cancelled: int


class StepView(NamedTuple):
    """One step of a workflow. `output` is None if only the job's result has it. `counts` and
    `errors` apply to map steps."""

    id: str
    task: str
    queue: str
    status: str
    reason: str
    after: tuple[EdgeView, ...]
    join: int
    each: str
    job_id: int
    started_ms: int
    ended_ms: int
    output: bytes | None
    counts: MapItemCounts | None
    errors: list[tuple[int, str]]
    undo: str
    undo_job_id: int
    marked: bool = False
    reruns: int = 0
    handles_failure: bool = False
    teardown_of: list[str] | None = None
    sent_by: str = ""
    output_types: str = ""
    on_workflow_failure: bool = False


class WorkflowView(NamedTuple):
    id: int
    name: str
    key: str
    status: str
    reason: str
    created_ms: int
    deadline_ms: int
    ended_ms: int
    steps: list[StepView]
    logical: LogicalTime | None = None
    schedule_id: str = ""
    graph_version: str = ""
    failed_undos: tuple[str, ...] = ()


class WorkflowSummary(NamedTuple):
    """A workflow in a listing. `steps` counts its steps by status."""

    id: int
    name: str
    key: str
    status: str
    reason: str
    created_ms: int
    deadline_ms: int
    ended_ms: int
    steps: dict[str, int]
    queues: set[str]
    logical: LogicalTime | None = None
    schedule_id: str = ""
    failed_undos: tuple[str, ...] = ()


def workflow(state: State, workflow_id: int) -> WorkflowView | None:
    flow = state.tables.workflows.by_id.get(workflow_id)
    return None if flow is None else _view(state, flow)


def name_and_status(state: State, workflow_id: int) -> tuple[str, str] | None:
    flow = state.tables.workflows.by_id.get(workflow_id)
    return None if flow is None else (flow.name, _status(flow))


def workflows(
    state: State, before_id: int, status: str, name: str, queues: QueueSet | None = None
) -> Iterator[WorkflowSummary | None]:
    """Yield the workflows with ids below `before_id`, newest first. 0 or "" disables a filter.

    Yield None for a workflow that does not match or has a step outside `queues`, so that the caller
    can let other tasks run in between.
    """
    by_id = state.tables.workflows.by_id
    for workflow_id in sorted(by_id, reverse=True):
        flow = by_id.get(workflow_id)
        matches = (
            flow is not None
            and (not before_id or workflow_id < before_id)
            and (not name or flow.name == name)
            and (not status or _status(flow) == status)
            and (queues is None or all(queues.includes(plan.spec.queue) for plan in flow.plans))
        )
        yield _summary(state, flow) if flow is not None and matches else None


def start_step(state: State, workflow_id: int) -> StepPlan | None:
    """Return the step whose payload has the arguments that a workflow was started with: the first
    one that has a payload and reads no other step's result."""
    for plan in job_steps(state, workflow_id):
        if not plan.inputs and not plan.texts[0].startswith(b"null"):
            return plan
    return None


def job_steps(state: State, workflow_id: int) -> Iterator[StepPlan]:
    flow = state.tables.workflows.by_id.get(workflow_id)
    if flow is not None:
        yield from (plan for plan in flow.plans if plan.has_job)


def errors_of(state: State, workflow_id: int) -> Iterator[str]:
    """Yield the errors of a workflow's failed steps, and the first errors of their items."""
    flow = state.tables.workflows.by_id.get(workflow_id)
    if flow is None:
        return
    for step in flow.steps:
        if step.state == lifecycle.FAILED:
            yield step.reason
        yield from (text for _, text in step.errors)


def template_of(state: State, workflow_id: int) -> str:
    """Return the template that a workflow was made from, as `name@version`, or an empty string."""
    flow = state.tables.workflows.by_id.get(workflow_id)
    plans = flow.plans if flow is not None else ()
    tags = next((plan.spec.tags for plan in plans if plan.has_job), ())
    return next(reversed(templates_in(tags)), "")


def end_of_key(state: State, key: str) -> tuple[str, Sequence[tuple[str, int]]]:
    """Return the final status of the workflow with this key, and the step and job ids that make up
    its result. This works after the workflow was evicted. Both are empty if the end is unknown."""
    record = state.tables.uniques.get(stored_key(key))
    if record is None or not record.end:
        return "", ()
    results = tuple(each for each in record.results if not each[0].startswith(NAME_MARK))
    return lifecycle.STATUS[record.end & ~ERASED], results


def is_over(state: State, workflow_id: int) -> bool:
    flow = state.tables.workflows.by_id.get(workflow_id)
    return flow is None or flow.state != RUNNING


def is_mapped_over(state: State, job_id: int) -> bool:
    """Return whether a map step iterates over this job's output."""
    for watcher in state.tables.watched.of(job_id):
        flow = state.tables.workflows.by_id.get(watcher.id)
        if watcher.kind == WORKFLOWS and flow is not None:
            is_source = any(plan.each == watcher.place for plan in flow.plans)
            return is_source and not flow.plans[watcher.place].is_group
    return False


def is_outcome_kept(state: State, job_id: int) -> bool:
    """Return whether a later step or an undo reads the outcome of this job's step."""
    graphs = state.tables.workflows.graphs
    return any(
        watcher.place in graphs[watcher.id].outcome_needed
        for watcher in state.tables.watched.of(job_id)
        if watcher.kind == WORKFLOWS and watcher.id in graphs
    )


def is_output_consumed(state: State, job_id: int) -> bool:
    """Return whether a later step reads this job's output."""
    for watcher in state.tables.watched.of(job_id):
        flow, step_index = state.tables.workflows.by_id.get(watcher.id), watcher.place
        if watcher.kind == WORKFLOWS and flow is not None and step_index >= 0:
            later_plans = (
                flow.plans[step_index + 1 :] if not flow.plans[step_index].is_group else ()
            )
            return any(step_index in plan.sources() for plan in later_plans)
    return False


def is_output_inspected(state: State, job_id: int) -> bool:
    """Return whether the cluster itself reads this job's output, for a map step or a condition."""
    for watcher in state.tables.watched.of(job_id):
        flow = state.tables.workflows.by_id.get(watcher.id)
        if watcher.kind == WORKFLOWS and flow is not None and watcher.place >= 0:
            return not flow.plans[watcher.place].is_group and _is_inspected(flow, watcher.place)
    return False


def _is_inspected(flow: Workflow, step_index: int) -> bool:
    return any(
        plan.each == step_index
        or any(edge.step == step_index and edge.when is not None for edge in plan.after)
        or (plan.is_whole and step_index in plan.sources() and _is_inspected(flow, later_index))
        for later_index, plan in enumerate(flow.plans[step_index + 1 :], step_index + 1)
    )


def _view(state: State, flow: Workflow) -> WorkflowView:
    return WorkflowView(
        id=flow.id,
        name=flow.name,
        key=flow.key,
        status=_status(flow),
        reason=end_reason(state, flow),
        created_ms=flow.created_ms,
        deadline_ms=flow.deadline_ms,
        ended_ms=flow.ended_ms,
        steps=[_step_view(state.level, flow, step_index) for step_index in range(len(flow.steps))],
        logical=flow.logical,
        schedule_id=flow.schedule_id,
        graph_version=version_of(flow.plans),
        failed_undos=failed_undos(flow),
    )


def _summary(state: State, flow: Workflow) -> WorkflowSummary:
    return WorkflowSummary(
        id=flow.id,
        name=flow.name,
        key=flow.key,
        status=_status(flow),
        reason=end_reason(state, flow),
        created_ms=flow.created_ms,
        deadline_ms=flow.deadline_ms,
        ended_ms=flow.ended_ms,
        steps=dict(Counter(map(_step_status, flow.steps))),
        queues={plan.spec.queue for plan in flow.plans},
        logical=flow.logical,
        schedule_id=flow.schedule_id,
        failed_undos=failed_undos(flow),
    )


def failed_undos(flow: Workflow) -> tuple[str, ...]:
    """Return the ids of the steps whose undo has failed or was cancelled."""
    if not flow.undoes:
        return ()
    pairs = zip(flow.plans, flow.steps, strict=True)
    return tuple(plan.id for plan, step in pairs if step.undo in FAILED_STATES)


def step_statuses(state: State, workflow_id: int) -> dict[str, str] | None:
    """Return the status of each step, or None if the workflow is no longer kept."""
    flow = state.tables.workflows.by_id.get(workflow_id)
    if flow is None:
        return None
    return {plan.id: _step_status(step) for plan, step in zip(flow.plans, flow.steps, strict=True)}


def _step_status(step: Step) -> str:
    return "waiting" if step.state == WAITING else lifecycle.STATUS[step.state]


def _status(flow: Workflow) -> str:
    if flow.state == RUNNING and flow.undoes:
        return "undoing"
    return "paused" if flow.paused_ms else lifecycle.STATUS[flow.state]


def end_reason(state: State, flow: Workflow) -> str:
    """Return why the workflow was cancelled or has failed, or an empty string."""
    if flow.cancelled is not None:
        return flow.cancelled
    if flow.is_queued:
        return "waits for its turn in a rerun of several dates"
    if flow.state == lifecycle.COMPLETED:
        return ""  # Any failures were handled.
    failed_steps = [
        step_index for step_index, step in enumerate(flow.steps) if step.state in FAILED_STATES
    ]
    if flow.state != RUNNING or flow.undoes:
        failed_steps = unhandled_failures(state, flow) or failed_steps
    if not failed_steps:
        return ""
    _, reason = failure_of(state, flow, failed_steps[0])
    return reason


def _step_view(level: int, flow: Workflow, step_index: int) -> StepView:
    plan, step = flow.plans[step_index], flow.steps[step_index]
    after = tuple(EdgeView(flow.plans[e.step].id, e.on, e.at_least, e.when) for e in plan.after)
    map_source = flow.plans[plan.each].id if plan.each is not None else ""
    return StepView(
        id=plan.id,
        task=plan.spec.name,
        queue=plan.spec.queue,
        status=_step_status(step),
        reason=_wait_reason(plan, step) or step.reason,
        after=after,
        join=plan.join or len(after),
        each=map_source,
        job_id=step.job_id,
        started_ms=step.started_ms,
        ended_ms=step.ended_ms,
        output=_output(level, flow, step_index),
        counts=_counts(step) if plan.is_group else None,
        errors=list(step.errors),
        undo="" if step.undo == WAITING else lifecycle.STATUS[step.undo],
        undo_job_id=step.undo_id,
        marked=step.marked,
        reruns=flow.reruns.get(step_index, 0),
        handles_failure=bool(plan.handles_failure),
        teardown_of=None
        if plan.teardown_of is None
        else [flow.plans[n].id for n in plan.teardown_of],
        sent_by=step.sent_by,
        output_types=split_outcome(bytes(step.outcome))[1],
        on_workflow_failure=plan.on_workflow_failure,
    )


def _output(level: int, flow: Workflow, step_index: int) -> bytes | None:
    """Return the output of a step. The outcome of a step with `each` is stored only if a later step
    reads it."""
    step = flow.steps[step_index]
    if step.outcome:
        return output_of(step)
    has_run = step.is_over and (step.total or step.state == lifecycle.COMPLETED)
    if flow.plans[step_index].is_group and has_run:
        return bytes(map_step_output(level, flow, step_index, step.total - step.completed))
    return None


def _wait_reason(plan: StepPlan, step: Step) -> str:
    if plan.wait is None or step.state != RUNNING:
        return ""
    return f"waits for event {plan.wait.event}" if plan.wait.event else "waits for its timer"


def _counts(step: Step) -> MapItemCounts:
    unsuccessful = step.total - step.completed - step.open - step.unstarted_items
    cancelled = min(step.cancelled_items, unsuccessful)
    return MapItemCounts(step.total, step.completed, unsuccessful - cancelled, step.open, cancelled)
