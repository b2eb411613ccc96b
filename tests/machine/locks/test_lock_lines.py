"""Tests that a job that is blocked for another reason does not hold up a lock's wait queue."""

import random

import pytest
from machine_replicas import dump

from cluster.machine import commands as c
from cluster.machine import snapshot
from cluster.machine.feature_level_support import LEVEL_7, LEVEL_8
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import KeyJobs
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.jobs.rows import JobKey, JobSpec, KeySet, LinkedGroup
from cluster.machine.stored.locks.commands import SizeLock
from cluster.machine.stored.workers.rows import WorkerSpec
from tests import nightly
from tests.machine_driver import tell

MARS = KeySet((), Wants(requires=(("zone", "mars"),)))
ANN = KeySet((JobKey("customer", "ann"),))


def with_lock(*, size: int, level: int = LEVEL_8) -> State:
    state = State()
    tell(state, c.RaiseLevel(level), SizeLock("licence", size))
    return state


def submit(state: State, *keys: KeySet | None, locks: tuple[str, ...] = ("licence",)) -> None:
    group = LinkedGroup(JobSpec("t", max_retries=9), [b"{}"] * len(keys), locks=locks)
    sets = [each for each in keys if each is not None]
    places = [0 if each is None else sets.index(each) + 1 for each in keys]
    tell(state, c.SubmitLinked([group]), KeyJobs(sets, places))


def ready(state: State) -> list[int]:
    jobs = state.tables.jobs
    return [job_id for job_id in sorted(state.tables.lock_queues.by_job)
            if jobs[job_id].state == lifecycle.READY]  # fmt: skip


def test_an_unplaceable_job_holds_up_only_jobs_with_the_same_requirements() -> None:
    state = with_lock(size=1)
    submit(state, MARS, None, None, MARS, ANN)
    first = min(state.tables.lock_queues.by_job)
    assert ready(state) == [first, first + 1, first + 4]
    tell(state, c.RegisterWorker(WorkerSpec("w", 9, ("*",), ())))
    worker = max(state.tables.workers)
    tell(state, c.AssignJobs(worker, [first + 1]))
    assert ready(state) == []
    tell(state, c.CompleteJobs(worker, [first + 1], [1]))
    assert ready(state) == [first, first + 2, first + 4]


def test_jobs_that_lost_workers_hold_up_no_others() -> None:
    """Jobs that have lost their workers wait until they can run alone."""
    state = with_lock(size=2)
    submit(state, None, None)
    first = min(state.tables.lock_queues.by_job)
    for _ in range(2):
        tell(state, c.RegisterWorker(WorkerSpec("w", 9, ("*",), ())))
        worker = max(state.tables.workers)
        tell(state, c.AssignJobs(worker, [first]), c.AssignJobs(worker, [first + 1]))
        tell(state, c.RemoveWorker(worker, True, "gone", True))
    submit(state, None, None)
    assert ready(state) == [first, first + 1, max(state.tables.lock_queues.by_job) - 1]


def test_a_job_that_needs_two_permits_does_not_starve() -> None:
    """Permits become free one at a time, and other jobs would take each of them."""
    state = with_lock(size=2)
    tell(state, c.RegisterWorker(WorkerSpec("w", 9, ("*",), ())))
    worker = max(state.tables.workers)
    submit(state, None, None)
    one, other = sorted(state.tables.lock_queues.by_job)
    tell(state, c.AssignJobs(worker, [one]))
    tell(state, c.AssignJobs(worker, [other]))
    submit(state, None, locks=("licence", "licence"))
    wide = max(state.tables.lock_queues.by_job)
    submit(state, ANN, MARS)
    tell(state, c.CompleteJobs(worker, [one], [1]))
    assert ready(state) == []
    tell(state, c.CompleteJobs(worker, [other], [1]))
    assert ready(state)[0] == wide


@pytest.mark.parametrize("seed", nightly.first(10, range(30)))
def test_every_job_that_can_start_eventually_starts(seed: int) -> None:
    """This holds although jobs that can never start need the same locks."""
    rng, state = random.Random(seed), with_lock(size=2)
    tell(state, SizeLock("a", 2), c.RegisterWorker(WorkerSpec("w", 99, ("*",), ())))
    worker, stuck, running = max(state.tables.workers), set[int](), list[int]()
    kinds = [None, MARS, ANN, *(KeySet((JobKey("customer", str(n)),)) for n in range(5))]
    for turn in range(400):
        if turn < 100 and rng.random() < 0.6:
            before, keys = set(state.tables.lock_queues.by_job), rng.choice(kinds)
            submit(state, keys, locks=tuple(rng.choices("abcd", k=rng.randint(1, 2))))
            stuck |= set(state.tables.lock_queues.by_job) - before if keys is MARS else set()
        able = [job_id for job_id in ready(state) if job_id not in stuck]
        if able and rng.random() < 0.6:
            running.append(rng.choice(able))
            tell(state, c.AssignJobs(worker, running[-1:]))
        elif running:
            tell(state, c.CompleteJobs(worker, [running.pop(rng.randrange(len(running)))], [1]))
    assert not running
    assert set(state.tables.lock_queues.by_job) <= stuck


def test_waiting_jobs_are_regrouped_when_the_level_is_raised() -> None:
    state = with_lock(size=1, level=LEVEL_7)
    submit(state, MARS, None, ANN, MARS, None)
    first = min(state.tables.lock_queues.by_job)
    assert ready(state) == [first]
    tell(state, c.RaiseLevel(LEVEL_8))
    assert ready(state) == [first, first + 1, first + 2]
    assert dump(snapshot.load([dump(state)])) == dump(state)
