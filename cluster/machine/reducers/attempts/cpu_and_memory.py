"""Records the CPU time and memory of attempts, which workers report just before the outcome."""

from cluster.machine.base.command_results import DONE, Result
from cluster.machine.base.feature_levels import LEVEL_16, LEVEL_17
from cluster.machine.effects import Effects
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.attempt_cost import Use
from cluster.machine.stored.jobs.commands import MeasureJobs


@reduces(MeasureJobs)
def measure_jobs(state: State, command: MeasureJobs, effects: Effects) -> Result:
    """Store the measurements. Those for attempts that have already ended are ignored."""
    jobs, spending = state.tables.jobs, state.tables.spending
    used = zip(command.cpu_us, command.memory_bytes, command.slotless_ms, strict=True)
    killed_children = set(command.killed_children if state.level >= LEVEL_16 else ())
    read_public_id = set(command.read_public_id if state.level >= LEVEL_17 else ())
    saw_stop = set(command.saw_stop if state.level >= LEVEL_17 else ())
    for job_id, attempt, amounts in zip(command.job_ids, command.attempts, used, strict=True):
        job = jobs.row(job_id)
        if (
            job is not None
            and job.state == lifecycle.RUNNING
            and (job.attempt, job.worker_id) == (attempt, command.worker_id)
        ):
            facts = job_id in killed_children, job_id in read_public_id, job_id in saw_stop
            unlisted_ms = spending.use_of(job).unlisted_ms
            spending.put_use(job_id, Use(attempt, *amounts, *facts, unlisted_ms), state.level)
    return DONE
