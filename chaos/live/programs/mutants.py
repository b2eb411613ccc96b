"""Planted bugs that each break one guarantee, to show that the scenarios detect them.

python -m chaos.live --scenario latecomers --minutes 1 --mutant any_attempt
"""

from collections.abc import Callable

import msgspec

from cluster.actors.dispatch.queues.ready_queues import Lane
from cluster.actors.proposals.leader_check_for_reads import LeadershipProof
from cluster.actors.workers.registry import WorkerRegistry
from cluster.machine.base.command_results import Result
from cluster.machine.commands import CompleteJobs, CompleteMany
from cluster.machine.effects import Effects
from cluster.machine.reducers.jobs.keys import unique_and_idempotency_keys
from cluster.machine.reducers.jobs.storage.waiting_job_ranges import to_queue_entry
from cluster.machine.reducers.registry import REDUCERS, Reducer
from cluster.machine.state import State
from cluster.machine.tables import JobEntry

MUTANT_VARIABLE = "QUORATE_CHAOS_MUTANT"


def any_attempt() -> None:
    """The state machine accepts results of stale attempts."""
    for kind in (CompleteJobs, CompleteMany):
        REDUCERS[kind] = _of_now(REDUCERS[kind])


def _of_now(honest: Reducer) -> Reducer:
    def complete(state: State, command: CompleteJobs | CompleteMany, effects: Effects) -> Result:
        rows = [state.tables.jobs.row(job_id) for job_id in command.job_ids]
        now = [row.attempt if row is not None else 0 for row in rows]
        return honest(state, msgspec.structs.replace(command, attempts=now), effects)

    return complete


def no_keys() -> None:
    """The state machine ignores idempotency keys."""
    unique_and_idempotency_keys.find_prior_result = lambda state, command: None


def newest_first() -> None:
    """The leader dispatches the newest ready job first."""

    def add(lane: Lane, entry: JobEntry) -> None:
        some = to_queue_entry(entry)
        lane.level(entry.spec_row.spec.priority).appendleft(some)
        lane._job_count += entry.live

    Lane.add = add  # type: ignore[method-assign]


def too_much_credit() -> None:
    """The leader doubles the credit that a worker grants."""
    honest = WorkerRegistry.grant

    def grant(registry: WorkerRegistry, worker_id: int, credit: int) -> None:
        honest(registry, worker_id, max(credit, 2 * credit))

    WorkerRegistry.grant = grant  # type: ignore[method-assign]


def old_state() -> None:
    """A leader answers from its state without confirming that it still leads."""

    async def confirm(proof: LeadershipProof) -> None:
        proof.mark_proven()

    LeadershipProof.confirm = confirm  # type: ignore[method-assign]


MUTANTS: dict[str, Callable[[], None]] = {
    mutant.__name__: mutant
    for mutant in (any_attempt, newest_first, no_keys, old_state, too_much_credit)
}
