"""Tests that jobs restored by an undo regain their position in the queue and within their key."""

from random import Random
from typing import Any

import pytest
from ready_rig import Taker

from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.machine import commands as c
from cluster.machine import invariants
from cluster.machine.base.clock_correction import mark_as_computed
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import KeyJobs
from cluster.machine.stored.jobs.rows import JobKey, JobSpec, KeySet
from cluster.machine.stored.undo.commands import BeginUndo, Undo
from cluster.machine.stored.workers.rows import WorkerSpec
from tests.machine_driver import apply_batch

CUSTOMERS = [KeySet((JobKey("customer", name),)) for name in ("ann", "bob", "eve")]
ONE_AT_A_TIME = c.SetLimit("key", "customer", concurrency=1)
SETTINGS = {
    "nothing": (),
    "a limit": (ONE_AT_A_TIME,),
    "shares": (ONE_AT_A_TIME, c.SetLimit("queue", "default", fair_by="customer")),
    "an order": (ONE_AT_A_TIME, c.SetLimit("queue", "default", by_deadline=True)),
}


class Node:
    """A leader with one worker."""

    def __init__(self, *settings: c.Command) -> None:
        self.state, self.ready, self.now_ms = State(), ReadyQueues(), 1_000
        self.taker = Taker(self.ready, self.state)
        self.tell(c.RaiseLevel(HIGHEST_LEVEL))
        self.tell(c.RegisterWorker(WorkerSpec("host", 10_000, ("*",), ("mail",))), *settings)

    def tell(self, *commands: c.Command) -> Any:
        self.now_ms += 1
        results, effects = apply_batch(self.state, *commands, now_ms=self.now_ms, check=False)
        self.ready.feed(effects)
        return results[0]

    def submit(self, customers: list[int], priority: int = 5, expires_at_ms: int = 0) -> None:
        """Submits one job for each customer number. The number 0 gives a job without a key."""
        spec = JobSpec("mail", priority=priority)
        jobs = c.SubmitJobs([c.JobGroup(spec, [b""] * len(customers), 0, expires_at_ms)])
        self.tell(jobs, *([KeyJobs(CUSTOMERS, customers)] if any(customers) else []))

    def cancel(self, job_ids: list[int]) -> int:
        undo_id: int = self.tell(BeginUndo("cancel", "ann")).number
        self.tell(c.CancelJobs(job_ids, "", undo_id))
        return undo_id

    def undo(self, undo_id: int) -> None:
        for page in self.state.tables.undo_log.restorable_pages(undo_id):
            self.tell(Undo(undo_id, page.number, []))

    def ids(self, state: int) -> list[int]:
        return sorted(job.id for job in self.state.tables.jobs.values() if job.state == state)

    def start(self, count: int) -> list[int]:
        self.ready.begin_pass(self.now_ms)
        ids = [job.id for job in self.taker.take(count)]
        self.tell(c.AssignJobs(1, ids))
        self.ready.clear_in_flight(ids)
        return ids

    def complete(self) -> None:
        ids = self.ids(lifecycle.RUNNING)
        self.tell(c.CompleteJobs(1, ids, [1] * len(ids)))


@pytest.mark.parametrize("count", [3, 300], ids=["rows", "blocks"])
def test_jobs_of_an_undone_purge_go_before_newer_jobs(count: int) -> None:
    node = Node()
    node.submit([0] * count)
    purged = node.ids(lifecycle.READY)
    undo_id = node.cancel(purged)
    node.submit([0] * count)
    later = node.ids(lifecycle.READY)
    node.undo(undo_id)
    assert node.start(2 * count) == purged + later


def test_undo_shifts_the_due_time_and_a_relative_expiry_by_the_same_amount() -> None:
    """The difference between the two timestamps is how long each retry may wait."""
    node = Node()
    node.submit([0], expires_at_ms=mark_as_computed(60_000))
    (job,) = node.state.tables.jobs.values()
    waits_ms, undo_id = job.extra.expires_at_ms - job.run_at_ms, node.cancel([job.id])
    node.now_ms += 30_000
    node.undo(undo_id)
    (job,) = node.state.tables.jobs.values()
    assert job.extra.expires_at_ms - job.run_at_ms == pytest.approx(waits_ms, abs=2)
    assert job.run_at_ms < node.now_ms


@pytest.mark.parametrize("seed", [1, 2, 4, 21, 31])
@pytest.mark.parametrize("settings", SETTINGS)
def test_no_job_passes_an_older_one_of_its_customer(settings: str, seed: int) -> None:
    node, rng = Node(*SETTINGS[settings]), Random(seed)
    tables, undos, started = node.state.tables, list[int](), list[int]()

    def line_of(job_id: int) -> object:
        return tables.job_keys.of(job_id), tables.jobs[job_id].spec_row.spec.priority

    def start(count: int) -> None:
        lines: dict[object, list[int]] = {}
        for job_id in node.ids(lifecycle.READY):
            lines.setdefault(line_of(job_id), []).append(job_id)
        for job_id in node.start(count):
            assert lines[line_of(job_id)].pop(0) == job_id
            started.append(job_id)

    for _ in range(60):
        ready, step = node.ids(lifecycle.READY), rng.randrange(6)
        if step < 2:
            whose = rng.choice([[0], [1], [1, 2, 3], [0, 1, 2]])
            node.submit(rng.choices(whose, k=rng.choice([1, 2, 40])), rng.choice([5, 5, 3]))
        elif step == 2 and ready:
            first = rng.randrange(len(ready))
            undos.append(node.cancel(ready[first : first + 50 : rng.choice([1, 1, 3])]))
        elif step == 3 and undos:
            node.undo(undos.pop(rng.randrange(len(undos))))
        elif step == 4:
            start(rng.choice([1, 5]))
        else:
            node.complete()
    for undo_id in undos:
        node.undo(undo_id)
    invariants.check_invariants(node.state)
    while left := len(node.ids(lifecycle.READY)):
        node.complete()
        start(20)
        assert len(node.ids(lifecycle.READY)) < left
    assert (
        len({*started}) == len(started) == node.state.totals.submitted - node.state.totals.cancelled
    )


@pytest.mark.parametrize("seed", range(10))
def test_jobs_with_one_deadline_start_in_order_when_their_ranges_overlap(seed: int) -> None:
    """An undo returns jobs into the middle of their batch, or around other jobs of it."""
    node, rng = Node(c.SetLimit("queue", "default", by_deadline=True)), Random(seed)
    node.submit([0] * 400, expires_at_ms=3_600_000)
    undos: list[int] = []
    while ready := node.ids(lifecycle.READY):
        if (step := rng.randrange(3)) == 0:
            first, count = rng.randrange(len(ready)), rng.choice([2, 100])
            undos.append(node.cancel(ready[first : first + count : rng.choice([1, 3])]))
        elif step == 1 and undos:
            node.undo(undos.pop(rng.randrange(len(undos))))
        else:
            count, position = rng.choice([1, 40]), rng.randrange(len(ready))
            assert node.ready.jobs_ahead(node.state.tables.jobs[ready[position]]) == position
            assert node.start(count) == ready[:count]
