"""Tests which jobs are resumed for their cancellation, also beside workers of earlier releases."""

import pytest
from function_cluster import Cluster

from cluster.machine import commands as c
from cluster.machine.base.feature_levels import LEVEL_13, LEVEL_14
from cluster.machine.reducers.attempts.failed_attempts import LOSSES_MAX
from cluster.machine.stored.durable.commands import Await, Declare, Leave, Save
from cluster.machine.stored.durable.rows import CLEAN_UP, COMPLETED, Record, Wait
from cluster.machine.stored.workers.rows import WorkerSpec

STEP = Record(b'"charge"', COMPLETED, b"1")
PROMISE = Record(b'"(has clean-up)"', CLEAN_UP)


def asleep_since_before_the_upgrade(level: int = LEVEL_13, *, promises: bool = False) -> Cluster:
    cluster = Cluster()
    if promises:
        cluster.say(Save, PROMISE)
    cluster.say(Save, STEP)
    cluster.say(Await, Wait(1, b'"paid"', 10**9, ("paid",)))
    cluster.say(Leave, 0, 10**9)
    cluster.tell(c.RaiseLevel(level))
    return cluster


@pytest.mark.parametrize(
    ("first_level", "promises", "is_resumed"),
    [(LEVEL_14, False, False), (LEVEL_14, True, True), (LEVEL_13, False, True)],
)
def test_level_14_keeps_the_cancellation_of_an_older_workers_function(
    first_level: int, promises: bool, is_resumed: bool
) -> None:
    cluster = asleep_since_before_the_upgrade(first_level, promises=promises)
    cluster.tell(c.RaiseLevel(LEVEL_14), c.CancelJobs([1]))
    assert (1 in cluster.state.tables.jobs) == is_resumed


def test_an_older_worker_may_find_clean_up_after_a_newer_one_found_none() -> None:
    cluster = Cluster()
    cluster.tell(c.RaiseLevel(LEVEL_14))
    cluster.say(Declare, False, "new")
    cluster.say(Save, STEP)
    cluster.tell(c.ReleaseJobs(1, [1], [1]), c.AssignJobs(1, [1]))
    cluster.say(Save, PROMISE)
    cluster.tell(c.CancelJobs([1]))
    assert 1 in cluster.state.tables.jobs


@pytest.mark.parametrize("is_new_worker", [True, False])
def test_only_a_worker_that_knows_cancellations_may_go_on(is_new_worker: bool) -> None:
    cluster = asleep_since_before_the_upgrade()
    cluster.tell(c.CancelJobs([1]), c.AssignJobs(1, [1]))
    if is_new_worker:
        cluster.say(Declare, True, "new")
    cluster.say(Leave, 1, 10**9)
    assert (1 in cluster.state.tables.jobs) == is_new_worker


@pytest.mark.parametrize("is_running", [True, False])
def test_a_job_on_an_external_engine_is_cancelled_at_once(is_running: bool) -> None:
    cluster = Cluster()
    cluster.tell(c.RaiseLevel(LEVEL_13))
    cluster.say(Save, STEP)
    if not is_running:
        cluster.tell(c.ReleaseJobs(1, [1], [1]))
    cluster.tell(c.CancelJobs([1]))
    assert 1 not in cluster.state.tables.jobs


def test_the_cluster_knows_which_records_the_current_release_has_saved() -> None:
    cluster, since = Cluster(), []
    cluster.tell(c.RaiseLevel(LEVEL_13))
    for attempt, release in enumerate(["a", "a", "b", "b", None, "b"], 1):
        if release is not None:
            cluster.say(Declare, True, release)
            since.append(cluster.state.tables.functions.declarations.by_job[1].release_since)
        cluster.say(Save, STEP)
        cluster.tell(c.ReleaseJobs(1, [1], [attempt]), c.AssignJobs(1, [1]))
    assert since == [0, 0, 2, 2, 5]


def test_a_waiting_function_that_crashes_every_worker_fails_in_the_end() -> None:
    cluster = asleep_since_before_the_upgrade()
    cluster.tell(c.CancelJobs([1]))
    for worker in range(1, LOSSES_MAX + 2):
        assert 1 in cluster.state.tables.jobs
        cluster.tell(c.AssignJobs(worker, [1]), c.RemoveWorker(worker, True, "silent"))
        cluster.tell(c.RegisterWorker(WorkerSpec("w", 4, ("default",), ("work",))))
    assert 1 in cluster.state.tables.dead
