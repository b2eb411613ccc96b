"""Tests that the right worker is chosen for a job, at a cost that idle workers do not raise."""

import asyncio
import gc
import random
import sys
from collections.abc import Callable
from functools import partial

import pytest
from actor_rig import FakeSink, Rig, virtual
from ready_rig import all_shares

from cluster.actors.dispatch import dispatcher, matching
from cluster.actors.dispatch.available_worker_index import DispatchPools
from cluster.actors.workers.session import Session
from cluster.machine.commands import DrainWorker, RemoveWorker
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.limits.commands import SetLimit
from cluster.machine.stored.workers.rows import WorkerSpec


def offer(*tasks: str, queues: tuple[str, ...] = ("default",)) -> WorkerSpec:
    return WorkerSpec("w", 4, queues, tasks)


def able(capacity: DispatchPools, worker_id: int, spec: WorkerSpec, credit: int) -> Session:
    session = Session(worker_id, FakeSink(), 0, 0)
    capacity.admit(session, spec)
    session.credit += credit
    return session


def pick(capacity: DispatchPools, queue: str, name: str) -> Session | None:
    takers = capacity.choose_recipients(queue, name, 1, 10, 10)
    return takers[0].session if takers else None


def calls(work: Callable[[], object]) -> int:
    """Counts the Python and C function calls of `work`. Unlike a time, this is deterministic."""
    count = 0

    def note(frame: object, event: str, argument: object) -> None:
        nonlocal count
        count += event in {"call", "c_call"}

    gc.disable()  # keeps finalizers of unrelated garbage out of the count
    sys.setprofile(note)
    try:
        work()
    finally:
        sys.setprofile(None)
        gc.enable()
    return count


def test_the_worker_with_most_credit_is_picked_and_equal_workers_take_turns() -> None:
    capacity = DispatchPools()
    first = able(capacity, 1, offer("work"), 2)
    second = able(capacity, 2, offer("work"), 2)
    assert pick(capacity, "default", "work") is first
    first.credit -= 1
    assert pick(capacity, "default", "work") is second
    second.credit -= 1
    assert pick(capacity, "default", "work") is first
    third = able(capacity, 3, offer("work", "send"), 5)
    assert pick(capacity, "default", "work") is third
    assert pick(capacity, "default", "send") is third


def test_equally_free_workers_take_turns_although_their_tasks_differ() -> None:
    """A canary often has one task more than the other workers."""
    capacity, picked = DispatchPools(), []
    for worker_id, spec in enumerate([offer("work"), offer("work"), offer("work", "send")]):
        able(capacity, worker_id, spec, 4)
    for _ in range(6):
        session = pick(capacity, "default", "work")
        picked.append(session.worker_id)
        session.credit -= 1
        session.credit += 1
    assert picked == [0, 1, 2, 0, 1, 2]


def test_new_jobs_are_split_among_eligible_workers_with_one_share_each() -> None:
    capacity = DispatchPools()
    few = able(capacity, 1, offer("work"), 2)
    many = able(capacity, 2, offer("work", "send"), 9)
    some = able(capacity, 3, offer("work"), 5)

    def shares(count: int, jobs_max: int = 100, takers_max: int = 100) -> list[tuple[int, int]]:
        takers = capacity.choose_recipients("default", "work", count, jobs_max, takers_max)
        return [(taker.session.worker_id, taker.share) for taker in takers]

    assert shares(1) == [(2, 1)]
    assert shares(4) == [(2, 2), (3, 1), (1, 1)]
    assert shares(9) == [(2, 3), (3, 3), (1, 2)]
    assert shares(100) == [(2, 9), (3, 5), (1, 2)]
    assert shares(100, jobs_max=3) == [(2, 3), (3, 3), (1, 2)]
    assert shares(9, takers_max=2) == [(2, 3), (3, 3)]
    assert [session.credit for session in (few, many, some)] == [2, 9, 5]
    assert pick(capacity, "default", "work") is many, "nobody has left"


def test_no_worker_is_picked_without_a_matching_offer_and_credit() -> None:
    capacity = DispatchPools()
    only = able(capacity, 1, offer("work", queues=("mail",)), 1)
    assert pick(capacity, "default", "work") is None
    assert pick(capacity, "mail", "send") is None
    only.credit -= 1
    assert pick(capacity, "mail", "work") is None
    only.credit += 1
    assert pick(capacity, "mail", "work") is only
    capacity.dismiss(only)
    assert pick(capacity, "mail", "work") is None
    anywhere = able(capacity, 2, offer("work", queues=("*",)), 1)
    assert pick(capacity, "mail", "work") is anywhere


@pytest.mark.parametrize("seed", range(20))
def test_the_worker_with_most_credit_is_found_after_random_changes(seed: int) -> None:
    rng = random.Random(seed)
    offers = [offer("a"), offer("b"), offer("a", "b"), offer("a", queues=("*",))]
    capacity, specs = DispatchPools(), dict[Session, WorkerSpec]()
    sessions = [Session(n, FakeSink(), 0, 0) for n in range(12)]
    for _ in range(400):
        session = rng.choice(sessions)
        match rng.randrange(5):
            case 0:
                specs[session] = rng.choice(offers)
                capacity.admit(session, specs[session])
            case 1:
                specs.pop(session, None)
                capacity.dismiss(session)
            case 2:
                session.credit = 0
            case _:
                session.credit = max(session.credit + rng.randint(-3, 4), 0)
        for queue, name in (("default", "a"), ("default", "b"), ("other", "a")):
            free = [
                each.credit
                for each, spec in specs.items()
                if name in spec.tasks and (queue in spec.queues or "*" in spec.queues)
            ]
            picked = pick(capacity, queue, name)
            assert (picked.credit if picked is not None else 0) == max(free, default=0)
        assert capacity.free.bit_count() == sum(each.credit > 0 for each in specs)


@virtual
async def test_workers_that_left_drain_or_changed_their_offer_are_not_picked() -> None:
    rig = Rig()
    await rig.lead()
    leaving, _ = await rig.worker(1)
    draining, _ = await rig.worker(2)
    changing, _ = await rig.worker(3)
    gone, sink = await rig.worker(4)
    picked = []
    for _ in range(5):
        session = pick(rig.registry.capacity, "default", "work")
        picked.append(session.worker_id if session is not None else 0)
        match len(picked):
            case 1:
                rig.registry.disconnected(gone, sink)
            case 2:
                await rig.registry.register(offer("else"), changing, [], FakeSink())
                rig.registry.grant(changing, 3)
            case 3:
                await rig.proposer.propose(DrainWorker(draining))
            case 4:
                await rig.proposer.propose(RemoveWorker(leaving))
    assert picked == [gone, changing, draining, leaving, 0]
    session = pick(rig.registry.capacity, "default", "else")
    assert session is not None and session.worker_id == changing


@virtual
async def test_a_leader_that_resigned_has_nobody_to_give_jobs_to() -> None:
    rig = Rig()
    await rig.lead()
    await rig.worker(1)
    await rig.resign()
    assert pick(rig.registry.capacity, "default", "work") is None


@virtual
async def test_a_pass_costs_the_same_however_many_workers_are_idle() -> None:
    async def cost(idle: int) -> tuple[int, int]:
        rig = Rig()
        await rig.lead()
        for _ in range(idle):
            await rig.worker(4)
            await rig.worker(9, offer("else"))
        all_shares(rig.dispatcher._matcher)
        await rig.submit(7)
        capacity = rig.registry.capacity
        shares = []

        def one_pass() -> None:
            while found := all_shares(rig.dispatcher._matcher):
                shares.extend(found)

        found = calls(one_pass)
        assert [len(share.jobs) for share in shares] == [1] * 7
        return found, calls(lambda: pick(capacity, "default", "work"))

    await cost(20)  # warms up the caches
    assert await cost(20) == await cost(400)


@virtual
async def test_a_pass_costs_the_same_however_many_queues_wait() -> None:
    async def cost(queues: int) -> int:
        rig = Rig()
        await rig.lead()
        session_id, _ = await rig.worker(4, offer("work", queues=("*",)))
        for n in range(queues):
            await rig.submit(3, JobSpec("work", f"q{n}"))
        found = []

        def one_pass() -> None:
            while shares := all_shares(rig.dispatcher._matcher):
                found.extend(job.spec_row.spec.queue for share in shares for job in share.jobs)

        one_pass()
        rig.registry.grant(session_id, 1)
        count = calls(one_pass)
        assert found == ["q0", "q1", "q2", "q3", "q4"]
        return count

    assert await cost(20) == await cost(400)


@virtual
async def test_a_job_costs_the_same_however_many_workers_have_a_queue_of_their_own() -> None:
    """Half of the workers are idle. The others are busy and have a job waiting in their queue."""

    async def cost(workers: int) -> list[int]:
        rig, costs = Rig(), list[int]()
        await rig.lead()
        for n in range(workers):
            await rig.worker(4 if n % 2 else 0, offer("work", queues=(f"q{n}", "default")))
        for n in range(0, workers, 2):
            await rig.submit(1, JobSpec("work", f"q{n}"))
        capacity, found = rig.registry.capacity, list[str]()

        def one_pass() -> None:
            while shares := all_shares(rig.dispatcher._matcher):
                found.extend(job.spec_row.spec.queue for share in shares for job in share.jobs)

        one_pass()
        assert not found
        for queue in ("default", "q1"):
            found.clear()
            costs.append(calls(partial(pick, capacity, queue, "work")))
            await rig.submit(1, JobSpec("work", queue))
            costs.append(calls(one_pass))
            assert found == [queue]
        return costs

    await cost(50)
    few, many = await cost(50), await cost(1_000)
    assert all(large <= 1.5 * small for small, large in zip(few, many, strict=True)), (few, many)


@virtual
async def test_a_queue_at_its_limit_takes_no_share_of_another_ones() -> None:
    rig = Rig()
    await rig.lead()
    await rig.proposer.propose(SetLimit("queue", "few", concurrency=1))
    await rig.worker(9, offer("work", queues=("*",)))
    await rig.submit(3, JobSpec("work", "few"))
    await rig.submit(6, JobSpec("work", "many"))
    found: list[str] = []
    while shares := all_shares(rig.dispatcher._matcher, 2):
        found += [job.spec_row.spec.queue for share in shares for job in share.jobs]
    assert sorted(found) == ["few", *["many"] * 6]


@virtual
async def test_assignments_beyond_the_in_flight_limit_are_all_made_eventually(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(dispatcher, "ASSIGNING_MAX", 10)
    monkeypatch.setattr(matching, "PASS_BUDGET", 1)
    monkeypatch.setattr(matching, "PEERS_MAX", 3)
    rig = Rig()
    await rig.lead([rig.dispatcher])
    sinks = [(await rig.worker(2))[1] for _ in range(50)]
    rig.log.held = True
    submitting = asyncio.ensure_future(rig.submit(100, JobSpec("work")))
    await asyncio.sleep(0.01)
    rig.log.commit()
    await submitting
    await asyncio.sleep(0.1)
    assert 10 <= rig.dispatcher._in_flight < 14
    rig.log.release()
    await asyncio.sleep(0.5)
    assert [len(sink.jobs) for sink in sinks] == [2] * 50
