"""Tests that one order holds for all jobs, whatever they require, and what that order costs."""

import asyncio
import gc
import sys
import tracemalloc
from collections import Counter

import pytest
from actor_rig import FakeSink, Rig, virtual

from bench.dispatch_growth import REQUIREMENTS, SHAPES, Workload
from cluster.machine.commands import JobGroup, SetLimit, SubmitJobs
from cluster.machine.stored.jobs.commands import JobPostponement, KeyJobs, PostponeJobs
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.jobs.rows import JobKey, JobSpec, KeySet
from cluster.machine.stored.queues.commands import SetControl
from cluster.machine.stored.workers.capability_labels import CELERY_LABEL
from cluster.machine.stored.workers.rows import WorkerSpec
from quorate.wire.parsing.app_release_label import RELEASE_LABEL

TASKS = tuple(f"t{n}" for n in range(20))
LABELS = {RELEASE_LABEL: "v2", "zone": "eu", "resource.gpu": "2"}
WORKER = WorkerSpec("w", 1, ("*",), TASKS, LABELS)
with_each_requirement = pytest.mark.parametrize(
    "wants", [REQUIREMENTS[each] for each in ("plain", "release", "requires", "resources")]
)


async def leading(*commands: object) -> Rig:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    for command in commands:
        await rig.proposer.propose(command)
    return rig


async def submit(rig: Rig, count: int, spec: JobSpec, wants: Wants | None = None, **keys: str):
    key_set = KeySet(tuple(JobKey(*each) for each in sorted(keys.items())), wants)
    keyed = KeyJobs([key_set], [1] * count) if keys or wants else None
    command = SubmitJobs([JobGroup(spec, [b"null"] * count)])
    first = (await rig.submissions.submit_command(command, keyed)).first
    return {*range(first, first + count)}


async def run(rig: Rig, worker: tuple[int, FakeSink], count: int) -> set[int]:
    """Complete `count` jobs, one after the other, and return the jobs that start meanwhile. Like a
    real worker, this grants the slot together with the result."""
    worker_id, sink = worker
    await asyncio.sleep(1)
    for _ in range(count):
        job_id = min(rig.registry.held_attempts(worker_id))
        rig.registry.grant(worker_id, 1)
        await rig.registry.complete(worker_id, [job_id], [1], None, None)
        await asyncio.sleep(1)
    return {*sink.ids()[-count:]}


class Calls:
    """Counts function calls, which unlike a time is deterministic."""

    count = 0

    def __enter__(self) -> Calls:
        gc.disable()
        sys.setprofile(self._note)
        return self

    def _note(self, frame: object, event: str, argument: object) -> None:
        self.count += event in ("call", "c_call")

    def __exit__(self, *error: object) -> None:
        sys.setprofile(None)
        gc.enable()


@with_each_requirement
@pytest.mark.parametrize(("weight", "starts"), [(0, 20), (10, 12)])
@virtual
async def test_a_backlog_does_not_hold_up_another_queue(wants, weight: int, starts: int) -> None:
    rig = await leading(SetLimit("queue", "mail", weight=weight))
    await submit(rig, 1_500, JobSpec("t0", "bulk"), wants)
    worker = await rig.worker(1, WORKER)
    await run(rig, worker, 5)
    few = await submit(rig, 10, JobSpec("t0", "mail"), wants)
    assert few <= await run(rig, worker, starts)


@with_each_requirement
@pytest.mark.parametrize("slots", [1, 9], ids=["a full worker", "a shared limit"])
@virtual
async def test_a_small_customer_gets_half_of_a_fair_queue(wants, slots: int) -> None:
    rig = await leading(SetLimit("queue", "default", fair_by="customer"))
    await rig.proposer.propose(SetLimit("key", "api", "", 1 if slots > 1 else 0))
    for task in TASKS[:6]:
        await submit(rig, 100, JobSpec(task), wants, customer="large", api="a")
    small = await submit(rig, 100, JobSpec("t0"), wants, customer="small", api="a")
    assert len(small & await run(rig, await rig.worker(slots, WORKER), 20)) in (9, 10, 11)


@virtual
async def test_a_job_without_a_free_worker_does_not_keep_its_key_from_others() -> None:
    rig = await leading(SetLimit("key", "customer", "", 1))
    worker = await rig.worker(2, WORKER)
    other_id, _ = await rig.worker(1, WorkerSpec("other", 1, ("*",), ("rare",)))
    for task in ("t0", "rare", "t0"):
        last = await submit(rig, 1, JobSpec(task), customer="c1")
        await asyncio.sleep(0.1)
    rig.registry.grant(other_id, -1)
    assert await run(rig, worker, 1) == last


@virtual
async def test_the_slot_and_the_resources_of_a_completed_job_are_free_together() -> None:
    rig = await leading()
    await submit(rig, 9, JobSpec("t0"))
    urgent = await submit(rig, 6, JobSpec("t1", priority=1), Wants((("gpu", 2_000),)))
    assert await run(rig, await rig.worker(1, WORKER), 5) < urgent


@virtual
async def test_a_postponed_job_frees_its_place_under_a_limit_at_once() -> None:
    rig = await leading(SetLimit("queue", "default", concurrency=1))
    worker_id, sink = await rig.worker(9, WORKER)
    await submit(rig, 2, JobSpec("t0"))
    await asyncio.sleep(0.1)
    later = JobPostponement(1, 1, rig.raft.now_ms + 60_000)
    await rig.proposer.propose(PostponeJobs(worker_id, [later]))
    await asyncio.sleep(0.1)
    assert sink.ids() == [1, 2]


@virtual
async def test_backfilling_does_not_end_the_reservation_for_a_large_job() -> None:
    rig, one, two = await leading(), REQUIREMENTS["resources"], Wants((("gpu", 2_000),))
    worker_id, sink = await rig.worker(99, WORKER)
    await submit(rig, 1, JobSpec("t0", timeout_ms=600_000), one)
    await submit(rig, 1, JobSpec("t0"), two)
    await asyncio.sleep(61)
    await submit(rig, 1, JobSpec("t1", timeout_ms=5_000), one)
    await submit(rig, 5, JobSpec("t2", timeout_ms=900_000), one)
    for job_id in (3, 1):
        await asyncio.sleep(1)
        await rig.registry.complete(worker_id, [job_id], [1], None, None)
    await asyncio.sleep(1)
    assert sink.ids() == [1, 3, 2]


@virtual
async def test_a_due_countdown_precedes_later_tasks_of_any_priority() -> None:
    rig = await leading()
    spec = WorkerSpec("celery", 1, ("default",), TASKS, {CELERY_LABEL: "true"})
    worker = await rig.worker(1, spec)
    countdown = await rig.submit(1, JobSpec("t0", priority=7), rig.raft.now_ms + 4_000)
    await submit(rig, 18, JobSpec("t1", priority=1))
    assert countdown in await run(rig, worker, 6)


# -- costs -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("requirement", REQUIREMENTS)
@pytest.mark.parametrize("what", SHAPES)
@virtual
async def test_a_job_costs_the_same_at_ten_times_the_size(what: str, requirement: str) -> None:
    full, shape_of = SHAPES[what]
    counts = []
    for size in (3, 30) if full < 1_000 else (20, 200):
        workload = Workload(shape_of(size), requirement)
        await workload.prepare()
        await workload.run(10)
        with Calls() as calls:
            await workload.run(20)
        counts.append(calls.count)
        await workload.leader.duties.stopped()
    assert counts[1] < 1.3 * counts[0]


@pytest.mark.parametrize("is_sticky", [True, False])
@virtual
async def test_a_large_backlog_is_assigned_in_short_passes(is_sticky: bool) -> None:
    """50,000 calls take about ten milliseconds."""
    rig = await leading(SetControl("queue", "default", True))
    await rig.proposer.propose(SetLimit("queue", "default", sticky_by="customer" * is_sticky))
    tasks = tuple(f"t{n}" for n in range(300))
    for n in range(500):
        await rig.worker(2, WorkerSpec("w", 2, ("default", f"own{n}"), tasks, LABELS))
        if is_sticky:
            await submit(rig, 2, JobSpec("t0"), REQUIREMENTS["release"], customer=f"c{n}")
        else:
            await submit(rig, 2, JobSpec(tasks[n % 300]))
    await rig.proposer.propose(SetControl("queue", "default", False))
    rig.log.held = True
    turns = []
    while not rig.dispatcher.is_idle:
        with Calls() as calls:
            await asyncio.sleep(0)
        turns.append(calls.count)
    assert len(turns) > 3 and max(turns) < 50_000
    rig.log.release()
    await asyncio.sleep(1)
    assert rig.dispatcher.assigned_total == 1_000


@virtual
async def test_a_fair_queue_takes_little_memory_for_each_task_of_a_customer() -> None:
    count, sizes = 3_000, Counter[str]()
    for fair_by in ("", "customer"):
        rig = await leading(SetLimit("queue", "default", fair_by=fair_by))
        await rig.worker(0, WORKER)
        jobs = SubmitJobs([JobGroup(JobSpec(TASKS[n % 20]), [b"null"]) for n in range(count)])
        sets = [KeySet((JobKey("customer", f"c{n}"),)) for n in range(count // 3)]
        keys = KeyJobs(sets, [1 + n // 3 for n in range(count)])
        gc.collect()  # This also empties the free lists, whose memory would not be counted.
        tracemalloc.start()
        await rig.submissions.submit_command(jobs, keys)
        await asyncio.sleep(1)
        gc.collect()
        sizes[fair_by] = tracemalloc.get_traced_memory()[0] // count
        tracemalloc.stop()
        await rig.resign()
    assert sizes["customer"] - sizes[""] < 595, sizes
