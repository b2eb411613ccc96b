"""Tests that the dispatcher enforces limits without delaying or forgetting any job."""

import asyncio
import random
from collections import Counter

import pytest
from actor_rig import FakeSink, Rig, virtual
from dispatch_rig import WORKER, complete, submit

from cluster.actors.time.timekeeper import Timekeeper
from cluster.machine.base.command_results import DONE, PerJobCodes
from cluster.machine.commands import CancelJobs, ChangeJob, SetLimit
from cluster.machine.stored.durable.commands import AdvanceFunctions, Await, Leave
from cluster.machine.stored.durable.rows import Wait
from cluster.machine.stored.hooks.commands import SendEvent
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobChanges
from cluster.machine.stored.limits.tables.limits import rate_of
from tests import nightly


@virtual
async def test_a_key_at_its_limit_does_not_block_other_keys() -> None:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    await rig.proposer.propose(SetLimit("key", "customer", "", 1))
    worker_id, sink = await rig.worker(9, WORKER)
    a, b, a2, nobody, c, a3 = await submit(rig, ["a", "b", "a", "", "c", "a"])
    await asyncio.sleep(1)
    assert sorted(sink.ids()) == [a, b, nobody, c]
    (urgent,) = await submit(rig, ["a"], priority=1)
    for job_id, following in ((a, urgent), (urgent, a2), (a2, a3)):
        await complete(rig, worker_id, sink, job_id)
        await asyncio.sleep(1)
        assert sink.ids()[-1] == following
    await rig.resign()


@virtual
async def test_a_job_behind_a_cancelled_job_still_starts() -> None:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    await rig.proposer.propose(SetLimit("key", "customer", "", 1))
    worker_id, sink = await rig.worker(9, WORKER)
    jobs = [(await submit(rig, ["a"], cost))[0] for cost in (1, 2, 3, 4)]  # each has another cost
    await asyncio.sleep(1)
    await rig.proposer.propose(CancelJobs(jobs[1:3]))
    await complete(rig, worker_id, sink, jobs[0])
    await asyncio.sleep(1)
    assert sink.ids() == [jobs[0], jobs[3]]
    await rig.resign()


@virtual
async def test_jobs_within_their_limits_are_spread_over_workers() -> None:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    await rig.proposer.propose(SetLimit("key", "customer", "", 1))
    await submit(rig, ["a", "b", "c", "d", "e", "f"] * 20)
    rig.dispatcher.wake()
    sinks = [(await rig.worker(0, WORKER)) for _ in range(3)]
    for worker_id, _ in sinks:
        rig.registry.grant(worker_id, 50)
    await asyncio.sleep(1)
    assert [len(sink.ids()) for _, sink in sinks] == [2, 2, 2]
    await rig.resign()


@virtual
async def test_a_rate_lets_the_next_one_start_in_time() -> None:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    await rig.proposer.propose(SetLimit("key", "customer", "a", None, rate_of(10, 10_000, 0)))
    _, sink = await rig.worker(99, WORKER)
    await submit(rig, ["a"] * 8)
    await submit(rig, ["a"], cost=5)
    await submit(rig, ["a", "b"])
    await asyncio.sleep(12.9)  # one job per second, and five seconds for the job of cost 5
    assert len(sink.ids()) == 10
    await asyncio.sleep(0.2)
    assert len(sink.ids()) == 11
    assert sink.ids()[1] == 11  # the other customer's job started immediately
    await rig.resign()


@pytest.mark.parametrize(
    "subject",
    [("queue", "default"), ("task", "work"), ("key", "customer"), ("key", "customer", "a")],
)
@virtual
async def test_raising_a_rate_limit_releases_waiting_jobs(subject: tuple[str, ...]) -> None:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    kind, name, value = (*subject, "")[:3]
    await rig.proposer.propose(SetLimit(kind, name, value, rate=rate_of(1, 3_600_000, 0)))  # type: ignore[arg-type]
    _, sink = await rig.worker(99, WORKER)
    await submit(rig, ["a"] * 5)
    await asyncio.sleep(60)
    assert len(sink.ids()) == 1
    await rig.proposer.propose(SetLimit(kind, name, value, rate=rate_of(100, 1_000, 0)))  # type: ignore[arg-type]
    await asyncio.sleep(0.1)
    assert len(sink.ids()) == 5
    await rig.resign()


@pytest.mark.parametrize("seed", nightly.first(2, range(6)))
@virtual
async def test_every_job_runs_and_no_limit_is_exceeded(seed: int) -> None:
    """The limits change at random while jobs are submitted and completed."""
    rng, rig = random.Random(seed), Rig()
    await rig.lead([rig.dispatcher])
    state, customers = rig.raft.state, ["", "a", "b", "c", "d"]
    worker_id, sink = await rig.worker(12, WORKER)
    names: dict[int, str] = {}
    most = 0
    for step in range(120):
        if step % 15 == 0:
            most = rng.choice([1, 2, 3])
            await rig.proposer.propose(SetLimit("key", "customer", "", most))
            await rig.proposer.propose(SetLimit("queue", "default", "", rng.choice([0, 5, 8])))
            while max(running(rig, names).values(), default=0) > most:
                await end_one(rng, rig, worker_id, sink)
        if step < 80:
            some = [rng.choice(customers) for _ in range(rng.choice([1, 3, 12]))]
            names.update(
                zip(await submit(rig, some, priority=rng.randint(4, 5)), some, strict=True)
            )
        await asyncio.sleep(0.01)
        assert max(running(rig, names).values(), default=0) <= most
        await end_one(rng, rig, worker_id, sink)
    while len(state.tables.jobs):
        await asyncio.sleep(0.01)
        assert max(running(rig, names).values(), default=0) <= most
        assert await end_one(rng, rig, worker_id, sink), "somebody was forgotten"
    assert not state.tables.job_keys.jobs
    assert not state.tables.job_keys.running
    await rig.resign()


def running(rig: Rig, names: dict[int, str]) -> Counter[str]:
    jobs = rig.raft.state.tables.jobs.all_rows()
    return Counter(
        names[job.id] for job in jobs if job.state == lifecycle.RUNNING and names[job.id]
    )


async def end_one(rng: random.Random, rig: Rig, worker_id: int, sink: FakeSink) -> bool:
    rows = rig.raft.state.tables.jobs.all_rows()
    held = [job.id for job in rows if job.state == lifecycle.RUNNING]
    if held:
        await complete(rig, worker_id, sink, rng.choice(held))
    return bool(held)


@pytest.mark.parametrize("pause_s", [0.01, 0.5])
@virtual
async def test_a_job_changed_during_its_assignment_runs_with_the_change(
    pause_s: float,
) -> None:
    rig = Rig()
    await rig.lead([rig.dispatcher, Timekeeper(rig.raft, rig.proposer, rig.clock)])
    worker_id, sink = await rig.worker(0, WORKER)
    job_id = await rig.submit()
    rig.log.held = True
    change = rig.proposer.propose(ChangeJob(job_id, JobChanges(b"2", priority=1)))
    await asyncio.sleep(pause_s)
    rig.registry.grant(worker_id, 9)  # the change is not applied yet
    await asyncio.sleep(0.05)
    assert len(rig.log.pending) == 2
    rig.log.release()
    assert await change == DONE
    await asyncio.sleep(3)
    assert [(job.job_id, job.payload) for job in sink.jobs] == [(job_id, b"2")]
    await rig.resign()


@virtual
async def test_resumed_functions_go_before_new_jobs_and_bypass_rate_limits() -> None:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    await rig.proposer.propose(SetLimit("queue", "default", "", None, rate_of(1, 60_000, 0)))
    worker_id, sink = await rig.worker(9, WORKER)
    first, second, *_ = await submit(rig, [""] * 5)
    await asyncio.sleep(1)
    assert sink.ids() == [first]
    for event in ("paid", "sent"):
        moves: list[Await | Leave] = [
            Await(first, sink.jobs[-1].attempt, 1, Wait(1, b'"w"', 0, (event,))),
            Leave(first, sink.jobs[-1].attempt, 2, len(sink.jobs) - 1, rig.raft.now_ms + 10**9),
        ]
        assert await rig.proposer.propose(AdvanceFunctions(0, [*moves])) == PerJobCodes([0, 0])
        rig.registry.grant(worker_id, 1)
        await asyncio.sleep(1)
        assert sink.jobs[-1].job_id == first
        seen = len(sink.jobs)
        await rig.proposer.propose(SendEvent(event, b"1", 0))
        await asyncio.sleep(1)
        assert sink.ids()[seen:] == [first], "it waits behind others, or for the rate"
    await asyncio.sleep(54)
    assert sink.ids() == [first] * 3
    await asyncio.sleep(5)
    assert sink.ids() == [first] * 3 + [second], "the next start is a minute after the first one"
    await rig.resign()


@virtual
async def test_a_job_with_zero_cost_starts_under_an_unused_rate_limit() -> None:
    """So does a durable function that resumes long after the last start that the rate counted."""
    rig = Rig()
    await rig.lead([rig.dispatcher])
    await rig.proposer.propose(SetLimit("key", "customer", "", None, rate_of(20, 1_000, 0)))
    _, sink = await rig.worker(9, WORKER)
    free, paid = *await submit(rig, ["a"], cost=0), *await submit(rig, ["b"])
    await asyncio.sleep(1)
    assert sink.ids() == [free, paid]
    moves: list[Await | Leave] = [
        Await(paid, 1, 1, Wait(1, b'"w"', 0, ("sent",))),
        Leave(paid, 1, 2, 0, rig.raft.now_ms + 10**9),
    ]
    await rig.proposer.propose(AdvanceFunctions(0, [*moves]))
    await asyncio.sleep(5)
    await rig.proposer.propose(SendEvent("sent", b"1", 0))
    await asyncio.sleep(1)
    assert sink.ids() == [free, paid, paid]
    await rig.resign()
