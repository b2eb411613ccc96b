"""What changes in a state that leaves its cluster behind.

The workers of the old cluster are lost: each job that ran there has used its attempt up and is
retried, or dead. Numbers that the old cluster may have given since the backup are skipped, so that
nobody who remembers one gets another job, and no worker of old passes for a new one. The first
leader skips more of them, see `cluster.machine.incarnation.numbers`: a backup may be restored
twice.

The old cluster may also go on, beside a copy that somebody tries out. So this one tells nobody of
alerts, under whose names the other one still tells of its own, until a person lets it.
"""

from __future__ import annotations

from collections.abc import Sequence

from cluster.machine.apply import apply
from cluster.machine.commands import Batch, RaiseLevel, RemoveWorker
from cluster.machine.effects import Finished
from cluster.machine.incarnation.numbers import await_life
from cluster.machine.levels import ISOLATION, MANY, REPAIRS
from cluster.machine.queues import MESSAGES, SetControl
from cluster.machine.state import State

IDS_SKIPPED = 1_000_000
REASON = "the cluster was restored from a backup"
SPEAK = f"quorate tasks resume {MESSAGES[1]}"


def is_quiet(state: State) -> bool:
    """Whether a restored cluster has anybody whom it might tell."""
    return len(state.tables.channels) > 0


def allows_fencing(level_max: int) -> bool:
    """Whether this bound on the feature level (0: none) lets fencing tokens follow the clock."""
    return not level_max or level_max >= ISOLATION


def detach(
    state: State, ids_skipped: int = IDS_SKIPPED, level_max: int = 0
) -> tuple[int, Sequence[Finished]]:
    """Changes the state in place; returns how many jobs were running, and those of them that are
    dead now. `level_max` bounds the feature level, 0 does not: below that of its numbers a cluster
    does without them, so that an earlier release can take over."""
    workers = list(state.tables.workers)
    running = sum(len(row.running) for row in state.tables.workers.values())
    removals = [RemoveWorker(worker_id, True, REASON) for worker_id in workers]
    # No job is to blame for the end of its cluster: below that level none is suspected.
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
        await_life(state)
    return running, effects.jobs_finished
