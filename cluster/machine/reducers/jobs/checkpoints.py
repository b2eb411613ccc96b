"""Saves the checkpoints of running jobs, and moves a failed job's checkpoint to its dead letter."""

from cluster.machine.base.command_results import NONE_REFUSED, Result, Settled
from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_14
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.effects import Effects
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import SaveCheckpoints
from cluster.machine.stored.jobs.rows import Checkpoint


def checkpoint_of(state: State, job_id: int) -> Checkpoint | None:
    """Return the checkpoint of a live job or a dead letter. This may read from disk."""
    if job_id in state.tables.checkpoints.states:
        return state.tables.checkpoints.row_of(job_id)
    letter = state.tables.dead.get(job_id)
    return None if letter is None else letter.checkpoint


def move_checkpoint_to_letter(state: State, job_id: int) -> None:
    """Call this when a job has become a dead letter. Its checkpoint then goes to disk with the
    letter. In the table, the checkpoints of a failed backlog would outgrow the memory."""
    table = state.tables.checkpoints
    if state.level >= LEVEL_14 and job_id in table.states:
        state.tables.dead.attach(table.row_of(job_id))
        table.drop(job_id)


@reduces(SaveCheckpoints)
def save_checkpoints(state: State, command: SaveCheckpoints, effects: Effects) -> Result:
    table, jobs = state.tables.checkpoints, state.tables.jobs
    refused = []
    with_types = {*command.with_types}
    for job_id, attempt, saved in zip(
        command.job_ids, command.attempts, command.states, strict=True
    ):
        job = jobs.row(job_id)
        if (
            job is None
            or job.state != lifecycle.RUNNING
            or job.attempt != attempt
            or command.worker_id not in (0, job.worker_id)
        ):
            refused.append(job_id)
            continue
        owner = prefix_owner(job.spec_row.spec.queue) if state.level >= LEVEL_12 else ""
        if not table.put(state, Checkpoint(job_id, saved, attempt, owner, job_id in with_types)):
            refused.append(job_id)
    return Settled(refused) if refused else NONE_REFUSED
