"""Records the CPU time and memory of attempts, which workers report just before the outcome."""

from typing import TYPE_CHECKING, Annotated

from msgspec import Meta, Struct

from cluster.machine.base.column_validation import check_same_length
from cluster.machine.base.feature_levels import LEVEL_16, LEVEL_17
from cluster.machine.base.reducer_registry import reduces
from cluster.machine.command_results import DONE, Result
from cluster.machine.jobs import lifecycle
from cluster.machine.workers.attempt_cost import Use

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State

AMOUNT_MAX = 1 << 50

Amount = Annotated[int, Meta(ge=0, le=AMOUNT_MAX)]


class MeasureJobs(Struct, array_like=True, frozen=True, gc=False, tag=191):
    """Report the resource use of running attempts. `memory_bytes` is the peak (0: unknown).
    `slotless_ms` is the time without a slot, spent waiting for other jobs or sharing a call with
    them."""

    worker_id: int
    job_ids: list[int]
    attempts: list[int]
    cpu_us: list[Amount]
    memory_bytes: list[Amount]
    slotless_ms: list[Amount]
    killed_children: tuple[int, ...] = ()  # the jobs whose child processes could not finish
    read_public_id: tuple[int, ...] = ()  # the jobs whose attempt has read its public id
    saw_stop: tuple[int, ...] = ()  # the jobs whose function returned after it saw its stop

    def __post_init__(self) -> None:
        used = self.cpu_us, self.memory_bytes, self.slotless_ms
        check_same_length(self.job_ids, self.attempts, *used)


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
