"""Tests queues that are ordered by priority aging or by deadline, next to ordinary queues."""

import random
from typing import Any

import pytest
from ready_rig import Taker

from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.machine import commands as c
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.jobs.commands import ChangeJob, KeyJobs
from cluster.machine.stored.jobs.rows import JobChanges, JobKey, JobSpec, KeySet
from cluster.machine.stored.limits.commands import SetLimit
from cluster.machine.stored.workers.rows import WorkerSpec
from tests.machine_driver import apply_batch

MINUTE_MS = 60_000


class Node:
    def __init__(self) -> None:
        self.state, self.ready, self.now_ms = State(), ReadyQueues(), MINUTE_MS
        self.taker = Taker(self.ready, self.state)
        self.tell(c.RaiseLevel(HIGHEST_LEVEL))
        self.tell(c.RegisterWorker(WorkerSpec("host", 4, ("*",), ("mail",))))

    def tell(self, *commands: c.Command, after_ms: int = 0) -> None:
        self.now_ms += after_ms
        _, effects = apply_batch(self.state, *commands, now_ms=self.now_ms, check=False)
        self.ready.feed(effects)

    def submit(
        self, count: int = 1, priority: int = 5, deadline_ms: int = 0, *, key: str = "",
        queue: str = "default",
    ) -> None:  # fmt: skip
        group = c.JobGroup(JobSpec("mail", queue, priority), [b""] * count, 0, 0, deadline_ms)
        keyed = KeyJobs([KeySet((JobKey("customer", key),))], [1] * count) if key else None
        self.tell(c.SubmitJobs([group]), *[keyed] * (keyed is not None))  # type: ignore[list-item]

    def take(self, count: int = 1_000) -> list[int]:
        self.ready.begin_pass(self.now_ms)
        return [job.id for job in self.taker.take(count)]


@pytest.mark.parametrize("key", ["", "c1"])
def test_a_job_that_waits_gets_more_urgent(key: str) -> None:
    node = Node()
    node.submit(10, priority=8, key=key)  # 1 to 10
    node.tell(SetLimit("queue", "default", aging_ms=5 * MINUTE_MS), after_ms=14 * MINUTE_MS)
    node.submit(2, priority=5, key=key)  # 11 12
    node.submit(2, priority=6, key=key)  # 13 14
    assert node.take(3) == [11, 12, 1]  # job 1 has aged to priority 6 and is older than 13 and 14
    node.tell(after_ms=MINUTE_MS)
    node.submit(1, priority=5, key=key)
    assert node.take(9) == [2, 3, 4, 5, 6, 7, 8, 9, 10]
    assert node.take() == [15, 13, 14]


@pytest.mark.parametrize("key", ["", "c1"])
def test_the_earliest_deadline_of_a_priority_comes_first(key: str) -> None:
    node = Node()
    far, near = 90 * MINUTE_MS, 30 * MINUTE_MS
    node.submit(2, key=key)  # 1 2
    node.submit(9, deadline_ms=far, key=key)  # 3 to 11
    node.tell(SetLimit("queue", "default", by_deadline=True))
    node.submit(1, deadline_ms=near, key=key)  # 12
    node.submit(1, priority=6, deadline_ms=near - 1, key=key)  # 13
    node.submit(1, priority=4, key=key)  # 14
    taken = node.take(5)
    assert taken == [14, 12, 3, 4, 5]
    node.ready.requeue([node.state.tables.jobs[job_id] for job_id in taken[1:4]])
    assert node.take() == [12, 3, 4, *range(6, 12), 1, 2, 13]


def test_the_earlier_of_expiry_and_deadline_orders_a_job() -> None:
    node, spec = Node(), JobSpec("mail", "default")
    near, middle, far = 30 * MINUTE_MS, 60 * MINUTE_MS, 90 * MINUTE_MS
    node.tell(SetLimit("queue", "default", by_deadline=True))
    node.submit(deadline_ms=middle)  # 1
    node.tell(c.SubmitJobs([c.JobGroup(spec, [b""], expires_at_ms=near, deadline_ms=far)]))  # 2
    node.tell(c.SubmitJobs([c.JobGroup(spec, [b""], expires_at_ms=far, deadline_ms=near)]))  # 3
    assert node.take() == [2, 3, 1]


def test_turning_aging_and_deadline_order_off_restores_the_usual_order() -> None:
    node = Node()
    node.tell(SetLimit("queue", "slow", aging_ms=MINUTE_MS, by_deadline=True))
    node.submit(2, priority=7)  # 1 2
    node.submit(1, priority=7, queue="slow")  # 3
    node.submit(1, deadline_ms=99 * MINUTE_MS, priority=7, queue="slow")  # 4
    node.tell(SetLimit("queue", "slow", aging_ms=0, by_deadline=False))
    node.tell(after_ms=9 * MINUTE_MS)
    assert not len(node.state.tables.limits)
    assert node.take() == [1, 2, 3, 4]


@pytest.mark.parametrize("seed", range(20))
def test_every_job_is_there_once_and_in_its_order(seed: int) -> None:
    rng, node = random.Random(seed), Node()
    aging_ms, by_deadline = rng.choice([0, MINUTE_MS]), rng.random() < 0.7
    left: dict[int, tuple[int, int, int]] = {}

    def rank(job_id: int) -> tuple[int, int, int]:
        priority, due_ms, deadline_ms = left[job_id]
        waited = (node.now_ms - due_ms) // aging_ms if aging_ms else 0
        dated = by_deadline and deadline_ms > 0
        return max(priority - waited, 1), deadline_ms - (1 << 50) if dated else due_ms, job_id

    for step in range(60):
        if step == 20:
            node.tell(SetLimit("queue", "default", aging_ms=aging_ms, by_deadline=by_deadline))
        count, priority = rng.choice([1, 3, 12]), rng.randint(1, 10)
        deadline_ms = rng.choice([0, 0, node.now_ms + rng.randint(500, 900) * MINUTE_MS + 9 * step])
        first = node.state.next_job_id
        node.submit(count, priority, deadline_ms, key=rng.choice(["", "", "c1"]))
        left |= {first + n: (priority, node.now_ms, deadline_ms) for n in range(count)}
        node.tell(after_ms=rng.choice([0, 1, MINUTE_MS]))
        if step > 20:
            expected = sorted(left, key=rank)[: rng.randint(1, 20)]
            assert node.take(len(expected)) == expected
            node.tell(c.AssignJobs(1, expected))
            for job_id in expected:
                del left[job_id]
    assert node.take() == sorted(left, key=rank)


@pytest.mark.parametrize("key", ["", "c1"])
def test_cancelled_jobs_do_not_count_as_jobs_ahead(key: str) -> None:
    node = Node()
    node.tell(SetLimit("queue", "default", aging_ms=5 * MINUTE_MS))
    node.submit(30, key=key)
    node.submit(30, key=key)
    node.submit(1, key=key)
    node.tell(c.CancelJobs([*range(1, 11), 15, 41, 61]))
    node.submit(1, key=key)
    assert node.ready.jobs_ahead(node.state.tables.jobs[60]) == 19 + 28
    assert node.ready.jobs_ahead(node.state.tables.jobs[62]) == 19 + 29


@pytest.mark.parametrize("rules", [{"aging_ms": 5 * MINUTE_MS}, {"by_deadline": True}])
def test_jobs_ahead_is_exact_in_a_long_queue(rules: dict[str, Any]) -> None:
    node = Node()
    node.tell(SetLimit("queue", "default", **rules))
    for priority in (4, 5, 6):
        for _ in range(400):  # more rows than are looked at
            node.submit(6, priority, deadline_ms=90 * MINUTE_MS)
    last_of_5 = node.state.tables.jobs[4_800]
    assert node.ready.jobs_ahead(last_of_5) == 4_799


@pytest.mark.parametrize("count", [3, 30], ids=["rows", "a block"])
def test_jobs_with_the_same_deadline_start_in_the_order_of_submission(count: int) -> None:
    node = Node()
    node.tell(SetLimit("queue", "default", by_deadline=True))
    node.submit(count, deadline_ms=30 * MINUTE_MS)
    node.submit(1, deadline_ms=30 * MINUTE_MS)
    assert node.take() == [*range(1, count + 2)]


@pytest.mark.parametrize("count", [3, 30], ids=["rows", "a block"])
def test_a_job_that_was_made_less_urgent_has_its_whole_batch_before_it(count: int) -> None:
    node = Node()
    node.submit(count)
    node.tell(ChangeJob(2, JobChanges(priority=9)))
    assert node.ready.jobs_ahead(node.state.tables.jobs[2]) == count - 1
