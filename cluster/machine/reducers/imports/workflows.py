"""Imports one stored workflow. It watches its jobs from then on, although they arrive later."""

from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects
from cluster.machine.reducers.imports import receipts
from cluster.machine.reducers.workflows.advancing import advance, start_timeout
from cluster.machine.reducers.workflows.begun_steps import rearm_step_deadlines
from cluster.machine.reducers.workflows.handled_events import protect_topics
from cluster.machine.reducers.workflows.unique_keys import hold_key, holder, start_key_ttl
from cluster.machine.reducers.workflows.wait_steps import arm_pause_deadline, begin_waiting
from cluster.machine.state import State
from cluster.machine.stored.imports.commands import ImportLost, StoredWorkflow
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.workflows.rows import RUNNING, Workflow
from cluster.machine.stored.workflows.tables.workflows import WAIT_TIMER_PREFIX, wait_timer_key
from quorate.wire.lost_work import Refusal


def import_workflow(
    state: State, command: ImportLost, item: StoredWorkflow, effects: Effects
) -> Yielding[int | Refusal]:
    """Return the workflow's id, the id of the workflow that supersedes it, or a refusal."""
    table, flow = state.tables.workflows, item.row
    existing = table.by_id.get(flow.id)
    if existing is not None and not (item.is_rerun and existing.state != RUNNING):
        return "id_in_use"
    other_id = receipts.repeated_as(state, command, item.origin) or holder(state, flow.key)
    newer_id = other_id if receipts.is_newer(state, command, other_id) else item.superseded_by
    if flow.state != RUNNING and not (newer_id and flow.state == lifecycle.COMPLETED):
        table.results.load(item.results)
        table.load([flow])
        hold_key(state, flow)
        start_key_ttl(state, flow)
        return flow.id
    if newer_id:
        return newer_id
    if not table.has_room(state, flow.plans):
        return "no_room"
    if existing is not None:
        table.forget(existing)
    table.results.load(item.results)
    table.load([flow])
    protect_topics(state, flow)
    hold_key(state, flow)
    if flow.schedule_id:
        state.tables.add_run(flow.schedule_id, flow.id)
    if item.is_rerun:
        start_timeout(state, flow)
    else:
        _resume_waits(state, flow, max(state.now_ms - command.lost_ms, 0))
    yield from advance(state, flow, effects)
    return flow.id


def _resume_waits(state: State, flow: Workflow, lost_for_ms: int) -> None:
    """Set the workflow's timers. Its timeout does not count the time for which it was lost."""
    old_deadline_ms = flow.deadline_ms
    if old_deadline_ms:
        flow.deadline_ms += lost_for_ms
    arm_pause_deadline(state, flow)
    rearm_step_deadlines(state, flow)
    for index, (plan, step) in enumerate(zip(flow.plans, flow.steps, strict=True)):
        if plan.wait is None or step.state != RUNNING:
            continue
        if plan.wait.event or step.due_ms == old_deadline_ms:  # The event may have come meanwhile.
            state.tables.workflows.stop_awaiting(flow, index)
            begin_waiting(state, flow, index)
        else:
            step.due_ms = max(step.due_ms, state.now_ms + 1)
            state.timers.expire_key(WAIT_TIMER_PREFIX + wait_timer_key(flow.id, index), step.due_ms)
