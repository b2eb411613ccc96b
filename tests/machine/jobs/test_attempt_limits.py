"""Tests large reports of attempts, a job's history of attempts, and reclaiming lost attempts."""

import pytest
from msgspec.structs import replace

from cluster.machine import commands as c
from cluster.machine.base.command_results import PerJobCodes, Rejected, Settled
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.reducers.attempts import assign_and_complete
from cluster.machine.reducers.attempts.failed_attempts import (
    ATTEMPTS_KEPT_MAX,
    LOG_CHARACTERS_KEPT_MAX,
)
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.time.replicated_timers import OVERDUE_GRACE_MS
from cluster.machine.stored.workers.commands import ReclaimAttempts
from cluster.machine.stored.workers.rows import WorkerSpec
from tests.machine_driver import apply_batch, tell

WORKER = WorkerSpec("w", 9, ("default",), ("t",))
TIMEOUT_MS = 10_000


def with_jobs(count: int) -> State:
    """Returns a state with the workers 1 and 2, and ready jobs with ids from 1."""
    state = State()
    state.level = HIGHEST_LEVEL
    group = c.JobGroup(JobSpec("t", timeout_ms=TIMEOUT_MS), [b"null"] * count)
    workers = [c.RegisterWorker(WORKER)] * 2
    tell(state, *workers, c.SubmitJobs([group]), now_ms=1_000)
    return state


@pytest.mark.parametrize("is_merged", [False, True])
def test_a_report_that_is_applied_in_parts_keeps_each_result_with_its_job(
    is_merged: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(assign_and_complete, "JOBS_PER_YIELD", 2)
    state, ids = with_jobs(5), [1, 2, 3, 4, 5]
    tell(state, c.AssignJobs(1, [1, 2, 3]), c.AssignJobs(2, [4, 5]))
    columns = ids, [1, 1, 7, 1, 1], [b"%d" % n for n in ids], [f"log {n}" for n in ids]
    report = c.CompleteMany([1, 2], [3, 2], *columns) if is_merged else c.CompleteJobs(1, *columns)
    results, effects = apply_batch(state, report)
    completed = [1, 2, 4, 5] if is_merged else [1, 2]
    assert [(end.job.id, end.output, end.log) for end in effects.jobs_finished] == [
        (n, b"%d" % n, f"log {n}") for n in completed
    ]
    codes = PerJobCodes([0, 0, Rejected.STALE_ATTEMPT, 0, 0])
    assert results == [codes if is_merged else Settled([3, 4, 5])]


def test_a_long_history_keeps_the_first_attempt_and_the_latest_ones() -> None:
    state, last = with_jobs(1), ATTEMPTS_KEPT_MAX + 2
    for attempt in range(1, last + 1):
        apply_batch(state, c.AssignJobs(1, [1]), c.ReleaseJobs(1, [1], [attempt]), check=False)
    numbers = [attempt.number for attempt in state.tables.jobs[1].extra.attempts]
    assert numbers == [1, *range(4, last + 1)]


def test_the_oldest_logs_of_a_job_are_dropped_beyond_the_size_limit() -> None:
    state, half = with_jobs(1), LOG_CHARACTERS_KEPT_MAX // 2

    def log_sizes_after(attempt: int, size: int) -> list[int]:
        failure = c.JobFailure(1, attempt, "E", "", state.now_ms, "x" * size)
        tell(state, c.AssignJobs(1, [1]), c.FailJobs(1, [failure]))
        return [len(each.log) for each in state.tables.jobs[1].extra.attempts]

    assert log_sizes_after(1, half) == [half]
    assert log_sizes_after(2, half) == [half, half]
    assert log_sizes_after(3, 1) == [0, half, 1]
    assert log_sizes_after(4, 3 * half) == [0, 0, 0, 3 * half]


def with_lost_attempt() -> State:
    """Returns a state in which job 1 started at 2000 ms, and was lost with worker 1 at 3000 ms."""
    state = with_jobs(1)
    tell(state, c.AssignJobs(1, [1]), now_ms=2_000)
    tell(state, c.RemoveWorker(1, True), now_ms=3_000)
    return state


def test_a_reclaimed_attempt_goes_on_as_if_it_had_never_been_lost() -> None:
    state = with_lost_attempt()
    assert tell(state, ReclaimAttempts(2, 1, [(1, 1)]), now_ms=4_000) == [Settled([])]
    job = state.tables.jobs[1]
    assert (job.state, job.worker_id, job.attempt, job.failures) == (lifecycle.RUNNING, 2, 1, 0)
    assert (job.started_ms, job.extra.attempts) == (2_000, None)
    overdue_ms = 2_000 + TIMEOUT_MS + OVERDUE_GRACE_MS
    assert not apply_batch(state, now_ms=overdue_ms - 1).effects.jobs_overdue
    assert apply_batch(state, now_ms=overdue_ms).effects.jobs_overdue == [(1, 1)]


def test_a_worker_that_returns_after_the_timeout_has_the_grace_period_for_its_report() -> None:
    state = with_lost_attempt()
    tell(state, ReclaimAttempts(2, 1, [(1, 1)]), now_ms=60_000)
    assert not apply_batch(state, after_ms=OVERDUE_GRACE_MS - 1).effects.jobs_overdue
    assert apply_batch(state).effects.jobs_overdue == [(1, 1)]


def test_only_the_lost_attempt_is_reclaimed_and_only_by_a_worker_that_can_run_it() -> None:
    state = with_lost_attempt()
    other_task, other_queue = replace(WORKER, tasks=("u",)), replace(WORKER, queues=("mail",))
    tell(state, c.RegisterWorker(other_task), c.RegisterWorker(other_queue))
    for worker_id, former_id, attempt in [(3, 1, 1), (4, 1, 1), (9, 1, 1), (2, 2, 1), (2, 1, 2)]:
        assert tell(state, ReclaimAttempts(worker_id, former_id, [(1, attempt)])) == [Settled([1])]
    assert tell(state, ReclaimAttempts(2, 1, [(1, 1), (1, 1)])) == [Settled([1])]
    assert state.tables.workers[2].running == {1: 1}


def test_an_attempt_is_not_reclaimed_after_the_job_has_run_elsewhere() -> None:
    state = with_lost_attempt()
    tell(state, c.AssignJobs(2, [1]), c.ReleaseJobs(2, [1], [2]), now_ms=60_000)
    reclaims = ReclaimAttempts(2, 1, [(1, 1)]), ReclaimAttempts(2, 2, [(1, 2)])
    assert tell(state, *reclaims) == [Settled([1])] * 2
    assert state.tables.jobs[1].state == lifecycle.READY


def test_a_worker_of_all_queues_reclaims_an_attempt_and_earlier_failures_still_count() -> None:
    state = with_jobs(1)
    failure = c.JobFailure(1, 1, "E", "", state.now_ms)
    tell(state, c.AssignJobs(1, [1]), c.FailJobs(1, [failure]), c.AssignJobs(1, [1]))
    tell(state, c.RemoveWorker(1, True, "", True), c.RegisterWorker(replace(WORKER, queues=("*",))))
    assert tell(state, ReclaimAttempts(3, 1, [(1, 2)])) == [Settled([])]
    job = state.tables.jobs[1]
    assert (job.failures, [each.outcome for each in job.extra.attempts]) == (1, ["failed"])


def test_a_released_job_keeps_its_place_and_a_failed_one_does_not() -> None:
    state = with_jobs(2)
    due_ms = state.tables.jobs[1].run_at_ms
    tell(state, c.AssignJobs(1, [1, 2]))
    failure = c.JobFailure(2, 1, "E", "", 5_000)
    tell(state, c.ReleaseJobs(1, [1], [1]), c.FailJobs(1, [failure]), now_ms=5_000)
    assert [state.tables.jobs[n].run_at_ms for n in (1, 2)] == [due_ms, 5_000]
