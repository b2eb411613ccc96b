"""Tests that reserving limit headroom for a group of jobs equals reserving it job by job."""

import random

import pytest

from cluster.actors.dispatch.queues.limit_headroom import Headroom
from cluster.machine import commands as c
from cluster.machine.apply import apply
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.jobs.commands import KeyJobs
from cluster.machine.stored.jobs.rows import JobKey, JobSpec, KeySet
from cluster.machine.stored.jobs.tables.limit_keys import SubjectCosts
from cluster.machine.stored.limits.commands import SetLimit
from cluster.machine.stored.limits.rows import LimitSubject
from cluster.machine.stored.limits.tables.limits import rate_of
from cluster.machine.tables import Job

NOW_MS = 60_000
LANE = "default", "mail"
SETS = (
    KeySet((JobKey("customer", "c1"),)),
    KeySet((JobKey("customer", "c2", cost=3),)),
    KeySet((JobKey("customer", "c1"), JobKey("model", "m1", cost=2))),
)
LIMITS = (
    SetLimit("queue", "default", concurrency=40, rate=rate_of(100, 1_000, 50)),
    SetLimit("task", "mail", concurrency=30),
    SetLimit("key", "customer", concurrency=9, rate=rate_of(60, 1_000, 20)),
    SetLimit("key", "model", rate=rate_of(60, 1_000, 20)),
)
OF_EACH = 20  # jobs without keys, and with each of the sets


class View:
    """A state with limits and waiting jobs, and the leader's `Headroom` for it."""

    def __init__(self, limits: list[SetLimit]) -> None:
        self.state = State()
        places = [n for n in range(len(SETS) + 1) for _ in range(OF_EACH)]
        jobs = c.SubmitJobs([c.JobGroup(JobSpec(LANE[1], LANE[0]), [b""] * len(places))])
        commands: list[c.Command] = [*limits, jobs, KeyJobs([*SETS], places)]
        apply(self.state, c.Batch(1, NOW_MS, [c.RaiseLevel(HIGHEST_LEVEL)]))
        apply(self.state, c.Batch(1, NOW_MS, commands))
        self.room = Headroom(lambda: self.state, lambda: NOW_MS)

    def rows(self, ids: list[int]) -> list[Job]:
        return [self.state.tables.jobs[job_id] for job_id in ids]

    def asks(self, job_id: int) -> SubjectCosts:
        row = self.state.tables.job_keys.jobs.get(job_id)
        return row.asks if row is not None else ()

    def settle(self, ids: list[int]) -> list[LimitSubject]:
        return [place.subject for place in self.room.clear_in_flight(ids)]

    def left(self) -> list[object]:
        """How many of each kind may start now, and when the next one may."""
        kinds = [self.room.for_keys(self.asks(1 + n * OF_EACH)) for n in range(len(SETS) + 1)]
        return [self.room.for_lane(LANE), self.room.for_lane(LANE, is_entered=True), *kinds]


@pytest.mark.parametrize("seed", range(40))
def test_reserving_jobs_together_equals_reserving_them_one_by_one(seed: int) -> None:
    rng = random.Random(seed)
    limits = rng.sample(LIMITS, rng.randint(1, len(LIMITS)))
    together, apart = View(limits), View(limits)
    fresh, waiting = together.left(), [*range(1, 1 + OF_EACH * (len(SETS) + 1))]
    given: list[int] = []
    while waiting:
        first = rng.choice(waiting)
        alike = [n for n in waiting if (n - 1) // OF_EACH == (first - 1) // OF_EACH]
        ids = alike[: rng.randint(1, OF_EACH)]
        if rng.random() < 0.2:
            count = together.room.admit(LANE, ids, ())
            assert count == sum(apart.room.admit(LANE, [job_id], ()) for job_id in ids)
            ids = ids[:count]
        else:
            is_entered = rng.random() < 0.2
            together.room.reserve(
                LANE, together.rows(ids), together.asks(first), is_entered=is_entered
            )
            for row in apart.rows(ids):
                apart.room.reserve(LANE, [row], apart.asks(first), is_entered=is_entered)
        given += ids
        waiting = [job_id for job_id in waiting if job_id not in ids]
        assert together.left() == apart.left()
        if rng.random() < 0.5 or not waiting:
            rng.shuffle(given)
            settled = given[: rng.randint(0, len(given))] if waiting else given
            given = given[len(settled) :]
            assert together.settle(settled) == [
                subject for job_id in settled for subject in apart.settle([job_id])
            ]
            assert together.left() == apart.left()
    assert together.left() == fresh
