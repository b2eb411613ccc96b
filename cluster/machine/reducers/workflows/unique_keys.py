"""Unique keys of workflows. As with jobs, a workflow holds its key while it runs and for a ttl
after its end, even if its row has been evicted by then. From level 18 on, a cancellation frees the
key, and so does a failure without effects."""

from collections.abc import Iterable

from cluster.machine.base.feature_levels import LEVEL_18
from cluster.machine.feature_level_support import LEVEL_9
from cluster.machine.reducers.jobs.keys.dead_holders import may_have_had_effects
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import (
    acquire_unique,
    keep_until_expiry,
)
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import UNIQUE
from cluster.machine.stored.jobs.tables.keys import UniqueRecord
from cluster.machine.stored.workflows.rows import RUNNING, StepPlan, Workflow

RESULTS_MAX = 100
TTL_MS = 86_400_000  # for workflows submitted below level 9
# From level 18 on, a key's results begin with this mark and the `full_name`. No step id has it.
NAME_MARK = "\n"
GENERIC_NAMES = ("chain", "group")  # of the runs of `app.chain` and `app.group`


def stored_key(key: str) -> str:
    """Return the key's name in the table of unique keys. The second newline prevents a collision
    with the keys of jobs, which have a task name after one newline."""
    return f"{key}\n\n"


def holder(state: State, key: str) -> int:
    """Return the id of the workflow that holds this key, or 0."""
    if not key:
        return 0
    if state.level < LEVEL_9:
        return state.tables.workflows.by_key.get(key, 0)
    record = state.tables.uniques.get(stored_key(key))
    return 0 if record is None else record.job_id


def taken_by(state: State, key: str) -> int:
    """Return the `holder` of this key, or 0 if its end has freed the key."""
    holder_id = holder(state, key)
    if not holder_id or state.level < LEVEL_18:
        return holder_id
    end = state.tables.uniques[stored_key(key)].end
    is_free = end == lifecycle.CANCELLED or (
        end == lifecycle.FAILED and not _may_have_had_effects(state, holder_id)
    )
    return 0 if is_free else holder_id


def full_name(name: str, plans: Iterable[StepPlan]) -> str:
    """Return the name that tells a workflow from others. All chains have one name, and so do all
    groups, so their full names list their tasks."""
    if name not in GENERIC_NAMES:
        return name
    tasks = sorted({plan.spec.name for plan in plans if plan.has_job})
    return f"{name}({', '.join(tasks)})"


def name_of_ended(state: State, key: str) -> str:
    """Return the `full_name` of the finished run that holds this key, or "" if it is unknown."""
    record = state.tables.uniques.get(stored_key(key))
    first = record.results[0][0] if record is not None and record.results else ""
    return first.removeprefix(NAME_MARK) if first.startswith(NAME_MARK) else ""


def has_lost_key(state: State, flow: Workflow) -> bool:
    """Return whether another run has this workflow's key, so that it must not run again."""
    return taken_by(state, flow.key) not in (0, flow.id)


def has_failed_holder(state: State, key: str) -> bool:
    record = state.tables.uniques.get(stored_key(key)) if state.level >= LEVEL_18 else None
    return record is not None and record.end == lifecycle.FAILED


def _may_have_had_effects(state: State, workflow_id: int) -> bool:
    """Return whether a new run could repeat the effects of a failed one. That is assumed for a run
    that has been evicted."""
    flow = state.tables.workflows.by_id.get(workflow_id)
    if flow is None or flow.reruns:
        return True
    for plan, step in zip(flow.plans, flow.steps, strict=True):
        if plan.has_job and (step.state == lifecycle.COMPLETED or step.completed):
            return True
        if any(may_have_had_effects(state, job_id) for job_id in (step.job_id, *step.bad)):
            return True
    return False


def cancelled_runs(state: State, key: str) -> tuple[int, ...]:
    """Return the cancelled runs of this key that a new run must wait for."""
    if not key or state.level < LEVEL_18:
        return ()
    table = state.tables.workflows
    stopping = filter(None, map(table.by_id.get, state.tables.stopping.workflow_ids()))
    run_ids = {holder(state, key), *(flow.id for flow in stopping if flow.key == key)}
    if (last := table.by_id.get(holder(state, key))) is not None:
        run_ids.update(last.awaited_runs)
    return tuple(sorted(filter(table.is_winding_down, run_ids)))


def hold_key(state: State, flow: Workflow) -> None:
    """Take the key for a workflow that starts or reopens, unless another workflow holds it."""
    if flow.key and state.level >= LEVEL_9 and not has_lost_key(state, flow):
        acquire_unique(state, stored_key(flow.key), flow.id)


def start_key_ttl(state: State, flow: Workflow) -> None:
    """Record a finished workflow's result under its key, and start the key's ttl."""
    if flow.key and state.level >= LEVEL_9 and holder(state, flow.key) == flow.id:
        expires_ms = flow.ended_ms + (flow.key_ttl_ms or TTL_MS)
        results = _results(state, flow)
        if state.level >= LEVEL_18:
            results = ((NAME_MARK + full_name(flow.name, flow.plans), 0), *results)
        record = UniqueRecord(flow.id, expires_ms, flow.state, results)
        keep_until_expiry(state, UNIQUE, stored_key(flow.key), record)


def _results(state: State, flow: Workflow) -> tuple[tuple[str, int], ...]:
    """Return the step id and job id of each completed step after which no other step ran."""
    followers = state.tables.workflows.graphs[flow.id].followers
    final_steps = [
        (plan.id, step.job_id)
        for step_index, (plan, step) in enumerate(zip(flow.plans, flow.steps, strict=True))
        if step.state == lifecycle.COMPLETED
        and all(
            flow.steps[dependent].state == lifecycle.SKIPPED for dependent in followers[step_index]
        )
    ]
    return tuple(final_steps) if len(final_steps) <= RESULTS_MAX else ()


def migrate_workflow_keys(state: State) -> None:
    """Move workflow keys into the table of unique keys when the cluster reaches level 9."""
    for flow in state.tables.workflows.rows():  # their order is the same on every member
        if not flow.key:
            continue
        hold_key(state, flow)
        if flow.state != RUNNING:
            start_key_ttl(state, flow)
