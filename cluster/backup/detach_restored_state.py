"""Detaches a restored state from the cluster that it came from.

The old workers are removed, so each running job loses its attempt and is retried or becomes a dead
letter. Job and worker ids that the old cluster may have issued since the backup are skipped, so
that no id is reused. The first leader skips more, because a backup can be restored twice (see
`cluster.machine.incarnation.counter_values_after_restore`).

The old cluster may still be running while someone tests the restored copy. Alerts are therefore
paused until an operator resumes them, so that they are not mistaken for the old cluster's.
"""

from __future__ import annotations

from collections.abc import Sequence

from cluster.machine.apply import apply
from cluster.machine.commands import Batch, RaiseLevel, RemoveWorker
from cluster.machine.effects import Finished
from cluster.machine.feature_level_support import ISOLATION, MANY, REPAIRS
from cluster.machine.incarnation.counter_values_after_restore import await_incarnation
from cluster.machine.queue_and_task_controls import MESSAGES, SetControl
from cluster.machine.state import State

IDS_SKIPPED = 1_000_000
REASON = "the cluster was restored from a backup"
RESUME_MESSAGES_COMMAND = f"quorate tasks resume {MESSAGES[1]}"


def is_quiet(state: State) -> bool:
    """Return whether the state has alert channels, so that a restore pauses its alerts."""
    return len(state.tables.channels) > 0


def allows_fencing(level_max: int) -> bool:
    """Return whether this bound on the feature level (0: none) lets fencing tokens follow the
    clock."""
    return not level_max or level_max >= ISOLATION


def detach(
    state: State, ids_skipped: int = IDS_SKIPPED, level_max: int = 0
) -> tuple[int, Sequence[Finished]]:
    """Detach the state in place. Return the number of running jobs and those that are now dead.

    `level_max` limits the feature level (0: no limit). Changes that need a higher level are
    skipped, so that an earlier release can run the restored cluster.
    """
    workers = list(state.tables.workers)
    running = sum(len(row.running) for row in state.tables.workers.values())
    removals = [RemoveWorker(worker_id, True, REASON) for worker_id in workers]
    # Use a lower feature level here, so that no job is suspected of having crashed its worker.
    level, state.level = state.level, min(state.level, MANY)
    _, effects = apply(state, Batch(state.epoch, state.now_ms, [*removals], state.setbacks))
    state.level = level
    state.next_job_id += ids_skipped
    state.next_worker_id += ids_skipped
    if is_quiet(state) and not state.tables.controls.holds(MESSAGES):
        quiet = SetControl("task", MESSAGES[1], True, REASON)
        apply(state, Batch(state.epoch, state.now_ms, [quiet], state.setbacks))
    if allows_fencing(level_max) and state.level < ISOLATION:
        apply(state, Batch(state.epoch, state.now_ms, [RaiseLevel(ISOLATION)], state.setbacks))
    if not level_max or level_max >= REPAIRS:
        await_incarnation(state)
    return running, effects.jobs_finished
