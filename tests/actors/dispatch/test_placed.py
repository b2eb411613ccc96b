"""Tests that jobs with placement requirements run on matching workers and do not starve."""

import asyncio
from random import Random

import pytest
from actor_rig import SPEC, FakeSink, Rig, virtual
from msgspec.structs import replace

from cluster.actors.time.timekeeper import Timekeeper
from cluster.machine.commands import JobGroup, SubmitJobs
from cluster.machine.stored.jobs.commands import KeyJobs
from cluster.machine.stored.jobs.requirements import AMOUNT_SCALE, Wants
from cluster.machine.stored.jobs.rows import JobSpec, KeySet
from cluster.machine.stored.limits.commands import SetLimit
from cluster.machine.stored.workers.rows import WorkerSpec


def offer(**labels: str) -> WorkerSpec:
    named = {name.replace("resource_", "resource."): value for name, value in labels.items()}
    return replace(SPEC, queues=("*",), labels=named)


async def submit(
    rig: Rig, count: int, wants: Wants, timeout_ms: int = 60_000, priority: int = 5
) -> list[int]:
    group = JobGroup(JobSpec("work", priority=priority, timeout_ms=timeout_ms), [b"null"] * count)
    keyed = KeyJobs([KeySet((), wants)], [1] * count)
    result = await rig.submissions.submit_command(SubmitJobs([group]), keyed)
    return list(range(result.first, result.first + result.count))  # type: ignore[union-attr]


def gpus(count: int) -> Wants:
    return Wants((("gpu", count * AMOUNT_SCALE),))


async def complete(rig: Rig, worker_id: int, sink: FakeSink, job_id: int) -> None:
    attempt = next(job.attempt for job in reversed(sink.jobs) if job.job_id == job_id)
    await rig.registry.complete(worker_id, [job_id], [attempt], None, None)
    rig.registry.grant(worker_id, 1)


@virtual
async def test_jobs_go_to_workers_with_the_required_labels_and_resources() -> None:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    _, plain = await rig.worker(50, offer(zone="eu"))
    worker_id, large = await rig.worker(9, offer(zone="us", resource_gpu="2"))
    eu = await submit(rig, 2, Wants(requires=(("zone", "eu"),)))
    kind = await submit(rig, 1, Wants(prefers=(("zone", "us"),)))
    wanting = await submit(rig, 3, gpus(1))
    elsewhere = await rig.submit()
    await asyncio.sleep(0.1)
    assert sorted(plain.ids()) == sorted([*eu, elsewhere])
    assert large.ids() == [*kind, *wanting[:2]]
    await complete(rig, worker_id, large, wanting[0])
    await asyncio.sleep(0.1)
    assert large.ids()[-1] == wanting[2]
    assert len(large.ids()) == 4
    await rig.resign()


@virtual
async def test_preferred_workers_are_filled_before_others() -> None:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    _, us = await rig.worker(9, offer(zone="us"))
    _, first = await rig.worker(3, offer(zone="eu"))
    _, second = await rig.worker(3, offer(zone="eu"))
    kind = Wants(prefers=(("zone", "eu"),))
    await submit(rig, 4, kind)
    await asyncio.sleep(0.1)
    assert [len(sink.ids()) for sink in (us, first, second)] == [0, 2, 2]
    await submit(rig, 4, kind)
    await asyncio.sleep(0.1)
    assert [len(sink.ids()) for sink in (us, first, second)] == [2, 3, 3]
    await rig.resign()


@virtual
async def test_freed_resources_are_reassigned_immediately() -> None:
    """A worker grants the slot with its result, but the resources are free only after commit."""
    for queue_is_sticky in (False, True):
        rig = Rig()
        await rig.lead([rig.dispatcher])
        if queue_is_sticky:
            await rig.proposer.propose(SetLimit("queue", "default", sticky_by="customer"))
        worker_id, sink = await rig.worker(9, offer(resource_gpu="2"))
        job_ids = await submit(rig, 5, gpus(2))
        for count in range(1, 6):
            await asyncio.sleep(0.1)
            assert sink.ids() == job_ids[:count]
            rig.registry.grant(worker_id, 1)
            await rig.registry.complete(worker_id, [job_ids[count - 1]], [1], None, None)
        await rig.resign()


@virtual
async def test_a_large_job_gets_its_turn_while_short_ones_fill_the_gap() -> None:
    """Small jobs keep arriving, and each uses half of the worker for ten seconds."""
    rig = Rig()
    await rig.lead([rig.dispatcher, Timekeeper(rig.raft, rig.proposer, rig.clock)])
    worker_id, sink = await rig.worker(9, offer(resource_gpu="2"))
    small = await submit(rig, 100, gpus(1), timeout_ms=100_000)
    await asyncio.sleep(0.1)
    (large,) = await submit(rig, 1, gpus(2))
    started, ran, seconds = {*sink.ids()}, 0, 0
    while large not in sink.ids():
        await asyncio.sleep(5)
        seconds += 5
        assert seconds < 120, "it starves"
        await complete(rig, worker_id, sink, small[ran])  # so there is never room for the large one
        await asyncio.sleep(0.1)
        ran += 1
    assert seconds >= 60
    assert len(started) == 2
    assert ran < 20
    await complete(rig, worker_id, sink, large)
    await asyncio.sleep(0.1)
    assert sink.ids()[-2:] == small[ran : ran + 2]  # the small jobs continue
    await rig.resign()


@virtual
async def test_a_short_job_may_backfill_a_reserved_worker() -> None:
    rig = Rig()
    await rig.lead([rig.dispatcher, Timekeeper(rig.raft, rig.proposer, rig.clock)])
    _, sink = await rig.worker(9, offer(resource_gpu="2"))
    long = await submit(rig, 1, gpus(1), timeout_ms=600_000)
    (large,) = await submit(rig, 1, gpus(2))
    await asyncio.sleep(61)
    other = await submit(
        rig, 1, Wants((("gpu", AMOUNT_SCALE),), prefers=(("zone", "eu"),)), 900_000
    )
    short = await submit(rig, 1, gpus(1), timeout_ms=5_000)
    await asyncio.sleep(1)
    assert sink.ids() == [*long, *short]
    assert not {large, *other} & {*sink.ids()}
    await rig.resign()


@virtual
async def test_no_worker_is_reserved_for_a_queue_at_its_limit() -> None:
    """Otherwise the worker would be released and reserved for the next job in an endless loop."""
    rig = Rig()
    await rig.lead([rig.dispatcher, Timekeeper(rig.raft, rig.proposer, rig.clock)])
    await rig.proposer.propose(SetLimit("queue", "default", concurrency=2))
    worker_id, sink = await rig.worker(9, offer(resource_gpu="2"))
    (small,) = await submit(rig, 1, gpus(1), timeout_ms=600_000)
    (large,) = await submit(rig, 1, gpus(2))
    await submit(rig, 1, Wants((("gpu", 2 * AMOUNT_SCALE),), prefers=(("zone", "eu"),)))
    await asyncio.sleep(1)
    plain = await rig.submit()
    await asyncio.sleep(100)
    assert sink.ids() == [small, plain]
    await complete(rig, worker_id, sink, small)
    await asyncio.sleep(1)
    assert sink.ids()[-1] == large
    await rig.resign()


EU = Wants(requires=(("zone", "eu"),))


@pytest.mark.parametrize("slots", [1, 4])
@pytest.mark.parametrize("sticky_by", ["", "customer"])
@pytest.mark.parametrize("wants", [EU, gpus(1), Wants(prefers=(("zone", "eu"),))])
@virtual
async def test_priority_and_age_hold_between_plain_jobs_and_jobs_with_requirements(
    slots: int, sticky_by: str, wants: Wants
) -> None:
    rig, rng, submitted = Rig(), Random(slots), list[tuple[int, int]]()
    await rig.lead([rig.dispatcher])
    if sticky_by:
        await rig.proposer.propose(SetLimit("queue", "default", sticky_by=sticky_by))
    for _ in range(40):
        priority = rng.choice((1, 5, 9))
        if rng.random() < 0.5:
            (job_id,) = await submit(rig, 1, wants, priority=priority)
        else:
            job_id = await rig.submit(1, JobSpec("work", priority=priority))
        submitted.append((priority, job_id))
    in_order = [job_id for _, job_id in sorted(submitted)]
    worker_id, sink = await rig.worker(slots, offer(zone="eu", resource_gpu="99"))
    for count in range(slots, 41, slots):
        await asyncio.sleep(0.1)
        assert sorted(sink.ids()) == sorted(in_order[:count])
        rig.registry.grant(worker_id, slots)
    await rig.resign()


@virtual
async def test_an_urgent_plain_job_leaves_the_special_worker_if_another_one_is_free() -> None:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    (eu_id, eu), (us_id, us) = [await rig.worker(0, offer(zone=zone)) for zone in ("eu", "us")]
    placed, urgent = await submit(rig, 1, EU), await rig.submit(2, JobSpec("work", priority=1))
    rig.registry.grant(eu_id, 1)
    rig.registry.grant(us_id, 2)
    await asyncio.sleep(0.1)
    assert (eu.ids(), us.ids()) == (placed, [urgent, urgent + 1])
    await rig.resign()


@virtual
async def test_plain_jobs_at_their_limit_do_not_hold_up_jobs_with_requirements() -> None:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    await rig.proposer.propose(SetLimit("queue", "narrow", concurrency=1))
    urgent = await rig.submit(5, JobSpec("work", "narrow", priority=1))
    await rig.submit(5, JobSpec("work", priority=9))
    placed = await submit(rig, 5, EU)
    _, sink = await rig.worker(3, offer(zone="eu"))
    await asyncio.sleep(0.1)
    assert sink.ids() == [urgent, *placed[:2]]
    await rig.resign()
