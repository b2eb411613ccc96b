"""Raises the cluster's feature level and migrates the state to it. The level never decreases."""

from cluster.machine.base.command_results import DONE, Result
from cluster.machine.base.feature_levels import LEVEL_14, LEVEL_19, LEVEL_20
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.commands import RaiseLevel
from cluster.machine.effects import Effects
from cluster.machine.feature_level_support import (
    LEVEL_5,
    LEVEL_6,
    LEVEL_7,
    LEVEL_8,
    LEVEL_9,
    LEVEL_12,
    LEVEL_13,
)
from cluster.machine.reducers.cells.directory import placed_tenants
from cluster.machine.reducers.durable import event_retention as retention
from cluster.machine.reducers.durable.outlasting_jobs import add_outlasting_jobs
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import pack_plain_keys
from cluster.machine.reducers.registry import reduces
from cluster.machine.reducers.schedules.following_runs import note_changed_schedule
from cluster.machine.reducers.tenants.records import create_records_of_existing_tenants
from cluster.machine.reducers.workflows.handled_events import protect_topics
from cluster.machine.reducers.workflows.unique_keys import migrate_workflow_keys
from cluster.machine.reducers.workflows.wait_steps import arm_pause_deadline
from cluster.machine.reducers.workflows.which_failures_are_handled import record_fallbacks
from cluster.machine.state import State
from cluster.machine.stored.nodes.commands import SetPublicIdSecret
from cluster.machine.stored.queues.rows import NOTIFICATION_LANE


@reduces(RaiseLevel)
def raise_level(state: State, command: RaiseLevel, effects: Effects) -> Yielding[Result]:
    """Raise the level without checking that this release supports it, because all members must
    apply the same change. A member that does not support the level stops before its next entry."""
    _migrate_to_levels_5_to_8(state, command.level)
    state.stopped_at_level_13 |= state.level == LEVEL_13 < command.level
    old_level, state.level = state.level, max(state.level, command.level)
    if old_level < LEVEL_9 <= state.level:
        for workflow in state.tables.workflows.by_id.values():
            arm_pause_deadline(state, workflow)  # pauses had no timer before
        migrate_workflow_keys(state)
    if old_level < LEVEL_12 <= state.level:
        retention.migrate_past_events(state)
    if old_level < LEVEL_13 <= state.level:
        yield from _migrate_to_level_13(state)
    if old_level < LEVEL_14 <= state.level:
        _migrate_to_level_14(state)
    if old_level < LEVEL_19 <= state.level:
        _release_notifications(state, effects)
        add_outlasting_jobs(state)
    if old_level < LEVEL_20 <= state.level:
        state.tables.starts.sort()
    return DONE


@reduces(SetPublicIdSecret)
def set_public_id_secret(state: State, command: SetPublicIdSecret, effects: Effects) -> Result:
    """Keep the first secret, because another one would change the public id of every job."""
    state.public_id_secret = state.public_id_secret or command.secret
    return DONE


def _migrate_to_levels_5_to_8(state: State, new_level: int) -> None:
    """These migrations run while the state still has its old level."""
    if state.level < LEVEL_5 <= new_level:
        state.forward_jumps = ((0, state.now_ms),)  # earlier jumps of time were not recorded
        state.tables.order_idle_queues()  # nor was this order
    if state.level < LEVEL_6 <= new_level:
        # a new definition may have lowered `accounted_ms`
        for row in state.tables.schedules.values():
            row.last_nominal_ms = min(row.last_nominal_ms, row.accounted_ms)
    if state.level < LEVEL_7 <= new_level:
        state.tables.job_keys.recount_running(state.tables)  # corrected costs left wrong numbers
        for workflow in state.tables.workflows.by_id.values():
            workflow.unjudged = True  # older releases restored members without it
    if state.level < LEVEL_8 <= new_level:
        state.lanes_changed = [row.job_id for row in state.tables.lock_queues.rows()]


def _migrate_to_level_13(state: State) -> Yielding[None]:
    if state.totals.submitted or len(state.tables.workflows):
        state.first_id_of_level_13 = state.next_job_id
    for _, workflow in sorted(state.tables.workflows.by_id.items()):
        protect_topics(state, workflow)
        if state.level == LEVEL_13:  # the only level without the implicit rule for failures
            record_fallbacks(workflow, state.tables.workflows.graphs[workflow.id])
    yield from pack_plain_keys(state)


def _migrate_to_level_14(state: State) -> None:
    create_records_of_existing_tenants(state, placed_tenants(state))
    for schedule_id in sorted(state.tables.runs):  # A run may be stuck in a renamed queue.
        if (row := state.tables.schedules.get(schedule_id)) is not None:
            note_changed_schedule(state, row, row)


def _release_notifications(state: State, effects: Effects) -> None:
    """Make the dispatcher check again what the settings of the notifications' queue hold."""
    queue = NOTIFICATION_LANE[0]
    if (control := state.tables.controls.queues.get(queue)) is not None:
        effects.controls_changed.append(control)
    if (limit := state.tables.limits.queues.get(queue)) is not None:
        effects.limits_changed.append(limit)
