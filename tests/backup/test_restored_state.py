"""Tests the rules by which a restore detaches a state from its old cluster."""

import pytest
from backup_rig import replayed

from cluster.backup.restore import prepare_restored_state
from cluster.machine.commands import AssignJobs, JobGroup, RaiseLevel, RegisterWorker, SubmitJobs
from cluster.machine.feature_level_support import HIGHEST_LEVEL, OLDEST_SERVED_LEVEL
from cluster.machine.reducers.attempts.worker_gone import was_lost_before
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import Outline, Version
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.stored.workflows.commands import SubmitWorkflow
from cluster.machine.stored.workflows.rows import StepPlan
from quorate.wire.applications import VERSION_LABEL
from tests.machine_driver import reloaded, tell

WORKER = WorkerSpec("w", 8, ("default",), ("task",), {VERSION_LABEL: "shop@1"})


def with_worker(level: int = HIGHEST_LEVEL) -> State:
    state = State()
    tell(state, RaiseLevel(level), RegisterWorker(WORKER))
    return state


def test_the_key_of_a_workflow_that_fails_in_a_restore_expires() -> None:
    state = with_worker()
    step = StepPlan("pay", JobSpec("task", max_retries=0), (b"1",))
    submission = SubmitWorkflow("order", (step,), key="order-7", key_ttl_ms=60_000)
    (first,) = tell(state, submission)
    tell(state, AssignJobs(1, [job.id for job in state.tables.jobs.values()]))
    _, finished = prepare_restored_state(state)
    assert [each.error_type for each in finished] == ["worker_lost"]
    state = reloaded(state)
    tell(state, submission, after_ms=59_000)
    assert not state.tables.jobs
    (second,) = tell(state, submission, after_ms=2_000)
    assert second.first != first.first
    assert len(state.tables.jobs) == 1


def test_a_restore_blames_neither_a_job_nor_its_version() -> None:
    state = with_worker()
    version = Version("shop@1", "", b"", Outline(), (), ())
    state.tables.versions.put(version)
    tell(state, SubmitJobs([JobGroup(JobSpec("task", max_retries=1), [b"x"])]), AssignJobs(1, [1]))
    assert prepare_restored_state(state) == (1, [])
    job = state.tables.jobs[1]
    assert (job.failures, was_lost_before(job)) == (0, False)
    assert state.tables.versions.find("shop@1") == version


def test_a_restore_raises_an_old_state_only_to_the_oldest_served_level() -> None:
    state = replayed(2)
    assert state.level < OLDEST_SERVED_LEVEL
    prepare_restored_state(state)
    assert state.level == OLDEST_SERVED_LEVEL


@pytest.mark.parametrize("level", [OLDEST_SERVED_LEVEL, HIGHEST_LEVEL])
def test_a_restore_keeps_a_served_level(level: int) -> None:
    state = with_worker(level)
    prepare_restored_state(state)
    assert state.level == level
