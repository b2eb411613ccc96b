"""Tests postponed jobs, and the checkpoints that an attempt saves for the next one."""

import pytest
from machine_replicas import dump

from cluster.actors.workers.checkpoint_commands import checkpoint_command
from cluster.machine import commands as c
from cluster.machine import snapshot
from cluster.machine.base.command_results import Settled
from cluster.machine.base.feature_levels import LEVEL_19
from cluster.machine.feature_level_support import COMMAND_LEVELS
from cluster.machine.reducers.attempts import failed_attempts
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import SaveCheckpoints
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.jobs.tables import checkpoints
from cluster.machine.stored.workers.rows import WorkerSpec
from tests.machine_driver import tell

LATER_MS = 5_000


@pytest.fixture
def state() -> State:
    """Jobs 1 and 2 run on worker 1. They have no retries, so any counted failure is final."""
    state = State()
    tell(
        state,
        c.RaiseLevel(COMMAND_LEVELS[SaveCheckpoints]),
        c.RegisterWorker(WorkerSpec("w", 4, ("default",), ("work",))),
        c.SubmitJobs([c.JobGroup(JobSpec("work", max_retries=0), [b"1", b"2"])]),
        c.AssignJobs(1, [1, 2]),
    )
    return state


def save(state: State, said: bytes, attempt: int = 1, job_id: int = 1) -> list[int]:
    job = state.tables.jobs.get(job_id)
    worker_id = job.worker_id if job is not None else 1
    (result,) = tell(state, SaveCheckpoints(worker_id, [job_id], [attempt], [said]))
    assert isinstance(result, Settled)
    return result.refused


def left(state: State, job_id: int = 1) -> bytes:
    return state.tables.checkpoints.find(job_id)


def test_a_postponed_job_runs_later_and_has_not_failed(state: State) -> None:
    run_at_ms = state.now_ms + LATER_MS
    later = [c.JobPostponement(1, 1, run_at_ms, "busy", "log"), c.JobPostponement(2, 7, run_at_ms)]
    assert tell(state, c.PostponeJobs(1, later)) == [Settled([2])]
    job = state.tables.jobs[1]
    assert (job.state, job.failures, job.run_at_ms) == (lifecycle.RETRYING, 0, run_at_ms)
    assert job.extra is not None
    assert [(a.outcome, a.error_message) for a in job.extra.attempts or ()] == [
        ("postponed", "busy")
    ]
    tell(state, after_ms=LATER_MS)
    tell(state, c.AssignJobs(1, [1]))
    assert (state.tables.jobs[1].attempt, state.tables.jobs[1].state) == (2, lifecycle.RUNNING)


def test_a_job_is_not_postponed_beyond_its_deadline() -> None:
    state = State()
    group = c.JobGroup(JobSpec("work"), [b"1"], deadline_ms=2_000)
    tell(
        state,
        c.RaiseLevel(COMMAND_LEVELS[SaveCheckpoints]),
        c.RegisterWorker(WorkerSpec("w", 4, ("default",), ("work",))),
        c.SubmitJobs([group]),
        c.AssignJobs(1, [1]),
    )
    tell(state, c.PostponeJobs(1, [c.JobPostponement(1, 1, 2_000)]))
    assert state.tables.dead[1].error_type == "deadline"


def test_the_latest_checkpoint_of_the_running_attempt_wins(state: State) -> None:
    assert save(state, b"1") == save(state, b"22") == []
    assert (save(state, b"3", attempt=2), save(state, b"3", job_id=9)) == ([1], [9])
    assert left(state) == b"22"
    twin = snapshot.load([dump(state)])
    assert left(twin) == b"22"
    assert save(state, b"") == []
    assert len(state.tables.checkpoints) == 0


def test_a_checkpoint_outlives_attempts_and_is_deleted_with_its_job(state: State) -> None:
    save(state, b"1")
    save(state, b"2", job_id=2)
    tell(state, c.ReleaseJobs(1, [1], [1]), c.AssignJobs(1, [1]))
    assert left(state) == b"1"
    tell(state, c.CompleteJobs(1, [1], [2]), c.CancelJobs([2]))
    assert len(state.tables.checkpoints) == 0


def test_a_dead_letter_keeps_its_checkpoint_for_a_retry(state: State) -> None:
    save(state, b"1")
    tell(state, c.FailJobs(1, [c.JobFailure(1, 1, "E", "m", 0)]))
    assert left(state) == b"1"
    tell(state, c.RetryJobs([1]), c.AssignJobs(1, [1]))
    tell(state, c.PurgeDead([1]))  # no effect, because the job is live again
    assert left(state) == b"1"
    tell(state, c.FailJobs(1, [c.JobFailure(1, 2, "E", "m", 0)]), c.PurgeDead([1]))
    assert len(state.tables.checkpoints) == 0


def test_a_checkpoint_records_whether_it_has_types(state: State) -> None:
    typed = b'{"state":"1","$quorate_types":{}}'
    lookalike = b'{"state":{"$quorate_types":1}}'
    tell(state, c.RaiseLevel(LEVEL_19))
    tell(state, checkpoint_command(1, [(1, 1, typed), (2, 1, lookalike)]))
    assert snapshot.load([dump(state)]).tables.checkpoints.with_types == {1}
    tell(state, c.FailJobs(1, [c.JobFailure(1, 1, "E", "m", 0)]))
    assert not state.tables.checkpoints.with_types
    tell(state, c.RetryJobs([1]), c.AssignJobs(1, [1]))
    assert state.tables.checkpoints.with_types == {1}
    tell(state, checkpoint_command(1, [(1, 2, typed), (1, 2, b"1")]))
    assert not state.tables.checkpoints.with_types


def test_the_total_size_of_checkpoints_is_bounded(
    state: State, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoints, "TOTAL_BYTES_MAX", 10)
    assert save(state, b"1" * 8) == []
    assert save(state, b"2" * 8, job_id=2) == [2]
    assert save(state, b"3" * 10) == []


def test_a_lost_worker_uses_up_no_retry_of_a_job_that_saved_progress(
    state: State, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failed_attempts, "LOSSES_MAX", 4)
    for attempt in range(1, 5):
        assert save(state, b"%d" % attempt, attempt) == []
        save(state, b"%d" % attempt, attempt)  # A repeat is no further progress.
        twin = snapshot.load([dump(state)])
        assert twin.tables.checkpoints.was_advanced_by(1, attempt)
        next_worker(state, attempt)
    assert (state.tables.jobs[1].failures, 2 in state.tables.dead) == (0, True)
    save(state, b"5", 5)
    next_worker(state, 5)
    assert 1 in state.tables.dead  # despite its progress, as the job may be killing the workers


def next_worker(state: State, lost: int) -> None:
    spec = WorkerSpec("w", 4, ("default",), ("work",))
    tell(state, c.RemoveWorker(state.tables.jobs[1].worker_id, True, f"{lost}"))
    (worker,) = tell(state, c.RegisterWorker(spec))
    if 1 in state.tables.jobs:
        tell(state, c.AssignJobs(worker.worker_id, [1]))
