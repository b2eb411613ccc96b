"""Mutants: planted bugs that each break one rule of the product for the duration of a test.

They show that the simulation detects such bugs. They are monkeypatches, not product code.
"""

from collections.abc import Callable, Sequence
from typing import Any

import msgspec
import pytest

from cluster.actors.dispatch.assignment_delivery import AssignmentSender
from cluster.actors.dispatch.assignment_wire_format import AssignedJobs
from cluster.actors.dispatch.dispatcher import Dispatcher
from cluster.actors.dispatch.immediate_dispatch import ImmediateDispatch
from cluster.actors.dispatch.queues.ready_queues import Lane, ReadyQueues
from cluster.actors.proposals.result_waiters import ResultWaiters
from cluster.actors.schedules import launch_fast_path, scheduler
from cluster.actors.schedules.fire_time_calculator import FireTimeCalculator
from cluster.actors.schedules.scheduler import Scheduler
from cluster.actors.workers.failure_detector import FailureDetector
from cluster.actors.workers.registry import WorkerRegistry
from cluster.actors.workers.session import Session
from cluster.machine.base.command_results import AssignedIds, Result
from cluster.machine.commands import CompleteJobs, FireSchedule
from cluster.machine.effects import Effects
from cluster.machine.reducers.jobs.keys import unique_and_idempotency_keys
from cluster.machine.reducers.registry import REDUCERS
from cluster.machine.reducers.schedules import fire_and_replan, launching, overlap
from cluster.machine.state import State
from cluster.machine.stored.schedules.commands import FireDatedSchedule
from cluster.raft_state import RaftState

Mutant = Callable[[pytest.MonkeyPatch], None]


def fire_without_compare(patch: pytest.MonkeyPatch) -> None:
    """An occurrence is launched again each time that it is proposed."""
    original = REDUCERS[FireSchedule]

    def fire(state: State, command: FireSchedule, effects: Effects) -> Result:
        row = state.tables.schedules.get(command.schedule_id)
        if row is not None and row.timer is not None and row.next_fire_ms > state.now_ms:
            state.timers.drop(row.timer)
            row.timer, row.next_fire_ms = None, command.expected_fire_ms
        return original(state, command, effects)

    for kind in (FireSchedule, FireDatedSchedule):
        patch.setitem(REDUCERS, kind, fire)


def no_attempt_fence(patch: pytest.MonkeyPatch) -> None:
    """A result is accepted whichever attempt it belongs to."""
    original = REDUCERS[CompleteJobs]

    def complete(state: State, command: CompleteJobs, effects: Effects) -> Result:
        rows = [state.tables.jobs.get(job_id) for job_id in command.job_ids]
        newest = [row.attempt if row is not None else 0 for row in rows]
        unfenced = msgspec.structs.replace(command, worker_id=0, attempts=newest)
        return original(state, unfenced, effects)

    patch.setitem(REDUCERS, CompleteJobs, complete)


def ignore_request_keys(patch: pytest.MonkeyPatch) -> None:
    """A repeated submission creates its jobs again."""
    patch.setattr(unique_and_idempotency_keys, "find_prior_result", lambda state, command: None)


def forget_what_was_taken(patch: pytest.MonkeyPatch) -> None:
    """Jobs whose assignment was refused do not return to the ready queue."""

    def take_back(self: Dispatcher, shares: list[Any]) -> None:
        for session, jobs in shares:
            session.refund(len(jobs))
        self._wake_later()

    patch.setattr(Dispatcher, "_requeue", take_back)


def queue_up_again(patch: pytest.MonkeyPatch) -> None:
    """Jobs whose assignment was refused go to the back of the queue."""

    def put_back(self: Lane, priority: int, jobs: Sequence[Any]) -> None:
        for job in jobs:
            self.add(job)

    patch.setattr(Lane, "put_back", put_back)


def keep_the_credit(patch: pytest.MonkeyPatch) -> None:
    """Credit for jobs that were never sent is not given back."""
    patch.setattr(Session, "refund", lambda self, credit: None)


def ignore_lost_answers(patch: pytest.MonkeyPatch) -> None:
    """The dispatcher never resolves an assignment with an unknown outcome."""

    async def find_out(self: Dispatcher, shares: list[Any]) -> None:
        return

    patch.setattr(Dispatcher, "_resolve_unknown", find_out)


def promise_the_same_credit_twice(patch: pytest.MonkeyPatch) -> None:
    """Immediate dispatch does not reserve credit, so the dispatcher uses it again."""
    original = ImmediateDispatch.assign_groups

    def parts(self: ImmediateDispatch, groups: Any) -> Any:
        before = {session: session.credit for session in self._registry.sessions.values()}
        made = original(self, groups)
        for session, credit in before.items():
            session.credit = credit
        return made

    patch.setattr(ImmediateDispatch, "assign_groups", parts)


def assign_new_jobs_twice(patch: pytest.MonkeyPatch) -> None:
    """Immediate dispatch sends each assigned job a second time, as the next attempt."""
    original = ImmediateDispatch.deliver_assigned

    def settle(self: ImmediateDispatch, session: Session, reserved: int, result: Result) -> None:
        original(self, session, reserved, result)
        for job_id in result.job_ids if isinstance(result, AssignedIds) else ():
            row = self._raft.state.tables.jobs.get(job_id)
            if row is not None and session.sink is not None:
                again = msgspec.structs.replace(row, attempt=row.attempt + 1)
                session.sink.send_jobs(AssignedJobs([again]))

    patch.setattr(ImmediateDispatch, "deliver_assigned", settle)


def push_what_was_cancelled(patch: pytest.MonkeyPatch) -> None:
    """A job that was cancelled between assignment and push is sent all the same."""
    patch.setattr(AssignmentSender, "_still_assigned", lambda self, session, jobs: jobs)


def keep_missing_assignments(patch: pytest.MonkeyPatch) -> None:
    """Jobs that a reconnecting worker is not running stay assigned to it."""
    original = WorkerRegistry.register

    async def register(
        self: WorkerRegistry, spec: Any, known_id: int, running: Any, sink: Any, **options: Any
    ) -> Any:
        claimed = dict.fromkeys([*running, *self.held_attempts(known_id).items()])
        return await original(self, spec, known_id, list(claimed), sink, **options)

    patch.setattr(WorkerRegistry, "register", register)


def forget_the_last_leaders_workers(patch: pytest.MonkeyPatch) -> None:
    """A new leader does not detect the loss of workers that never reconnect."""

    async def adopt(self: FailureDetector) -> None:
        return

    patch.setattr(FailureDetector, "_adopt_workers", adopt)


def forget_due_schedules(patch: pytest.MonkeyPatch) -> None:
    """A new leader ignores schedules that became due before its election."""

    async def on_start(self: Scheduler) -> None:
        self._active = True

    patch.setattr(Scheduler, "on_start", on_start)


def forget_what_was_missed(patch: pytest.MonkeyPatch) -> None:
    """Missed occurrences are not recorded."""
    original = scheduler.fire_command

    def command(*arguments: Any) -> FireSchedule:
        return msgspec.structs.replace(original(*arguments), missed=[])

    for module in (scheduler, launch_fast_path):
        patch.setattr(module, "fire_command", command)


def launch_the_oldest_only(patch: pytest.MonkeyPatch) -> None:
    """Only the first of several occurrences in one command is launched."""
    original = scheduler.fire_command

    def command(*arguments: Any) -> FireSchedule:
        made = original(*arguments)
        return msgspec.structs.replace(made, launches=(made.launches or [])[:1])

    for module in (scheduler, launch_fast_path):
        patch.setattr(module, "fire_command", command)


def forget_what_is_late(patch: pytest.MonkeyPatch) -> None:
    """Late occurrences are not queued for catch-up after an outage."""
    patch.setattr(fire_and_replan, "queue_catchup", lambda *_: None)


def let_runs_overlap(patch: pytest.MonkeyPatch) -> None:
    """The overlap policy `skip` behaves like `allow_all`."""
    patch.setitem(overlap.POLICIES, "skip", overlap.POLICIES["allow_all"])


def run_once_too_often(patch: pytest.MonkeyPatch) -> None:
    """`max_executions` is not enforced."""
    patch.setattr(launching, "is_used_up", lambda row: False)


def skip_what_a_pause_missed(patch: pytest.MonkeyPatch) -> None:
    """A resumed schedule does not record the occurrences that its pause skipped."""
    original = FireTimeCalculator.resume

    async def resume(self: FireTimeCalculator, *arguments: Any) -> Any:
        return (await original(self, *arguments))._replace(missed=[])

    patch.setattr(FireTimeCalculator, "resume", resume)


def lose_half_a_backfill(patch: pytest.MonkeyPatch) -> None:
    """A backfill counts as finished when its first run was started."""

    def finish(state: Any, row: Any, backfill: Any, effects: Any) -> None:
        del backfill.waiting[:], backfill.buffer[:]
        backfill.finished_ms = state.now_ms

    patch.setattr(overlap, "finish_if_done", finish)


def truncate_before_the_history(patch: pytest.MonkeyPatch) -> None:
    """The log is dropped although the history has not been written."""

    async def before_truncate(self: RaftState, index: int) -> None:
        return

    patch.setattr(RaftState, "before_truncate", before_truncate)


def restore_without_ready_queues(patch: pytest.MonkeyPatch) -> None:
    """A node that begins with a snapshot does not know which jobs are ready."""
    patch.setattr(ReadyQueues, "rebuild", lambda self, state: None)


def let_replicas_differ(patch: pytest.MonkeyPatch) -> None:
    """A replica that is restored from a snapshot counts one retry too many."""
    original = RaftState.restore

    def restore(self: RaftState, chunks: Any) -> None:
        original(self, chunks)
        self.state.totals.retries += 1

    patch.setattr(RaftState, "restore", restore)


def wake_no_client(patch: pytest.MonkeyPatch) -> None:
    """A client that waits for a job is not told that the job has ended."""
    patch.setattr(ResultWaiters, "_resolve", lambda self, job_id: None)


def wake_every_client(patch: pytest.MonkeyPatch) -> None:
    """Every log entry wakes all waiting clients."""

    def wake(self: ResultWaiters, effects: Effects, index: int) -> None:
        for job_id in [*self._watchers]:
            self._resolve(job_id)

    patch.setattr(ResultWaiters, "_on_effects", wake)


MUTANTS: tuple[Mutant, ...] = (
    fire_without_compare,
    no_attempt_fence,
    ignore_request_keys,
    forget_what_was_taken,
    queue_up_again,
    keep_the_credit,
    ignore_lost_answers,
    promise_the_same_credit_twice,
    assign_new_jobs_twice,
    push_what_was_cancelled,
    keep_missing_assignments,
    forget_the_last_leaders_workers,
    forget_due_schedules,
    forget_what_was_missed,
    launch_the_oldest_only,
    forget_what_is_late,
    let_runs_overlap,
    run_once_too_often,
    skip_what_a_pause_missed,
    lose_half_a_backfill,
    truncate_before_the_history,
    restore_without_ready_queues,
    let_replicas_differ,
    wake_no_client,
    wake_every_client,
)
