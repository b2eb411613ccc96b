"""Tests that failing workers are deprioritised for a while, and blocked workers get no jobs."""

import asyncio

from actor_rig import FakeSink, Rig, virtual

from cluster.actors.workers.connection_types import AttemptError
from cluster.actors.workers.registry import DEPRIORITISE_AFTER_FAILURES, DEPRIORITISED_S


async def fail(rig: Rig, worker_id: int, sink: FakeSink, count: int) -> None:
    """Submits `count` jobs one at a time, and fails each on this worker."""
    for _ in range(count):
        seen = len(sink.jobs)
        await rig.submit()
        await asyncio.sleep(0.1)
        (job,) = sink.jobs[seen:]
        await rig.registry.fail(
            worker_id, [AttemptError(job.job_id, job.attempt, "E", "m", retry_after_ms=10**8)]
        )
        rig.registry.grant(worker_id, 1)


async def shares(rig: Rig, sinks: list[FakeSink], count: int) -> list[int]:
    before = [len(sink.jobs) for sink in sinks]
    for _ in range(count):
        await rig.submit()
        await asyncio.sleep(0.01)
    return [len(sink.jobs) - old for sink, old in zip(sinks, before, strict=True)]


@virtual
async def test_a_failing_worker_temporarily_gets_only_jobs_that_others_have_no_room_for() -> None:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    bad_id, bad = await rig.worker(100)
    await fail(rig, bad_id, bad, DEPRIORITISE_AFTER_FAILURES)
    good_id, good = await rig.worker(10)
    assert await shares(rig, [bad, good], 10) == [0, 10]
    assert await shares(rig, [bad, good], 5) == [5, 0]
    rig.registry.grant(good_id, 10)
    await asyncio.sleep(DEPRIORITISED_S)
    assert await shares(rig, [bad, good], 5) == [5, 0]  # the worker with most credit wins again
    await rig.resign()


@virtual
async def test_a_success_resets_a_workers_failure_streak() -> None:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    worker_id, sink = await rig.worker(100)
    await fail(rig, worker_id, sink, DEPRIORITISE_AFTER_FAILURES - 1)
    await rig.submit()
    await asyncio.sleep(0.1)
    job = sink.jobs[-1]
    await rig.registry.complete(worker_id, [job.job_id], [job.attempt], None, None)
    await fail(rig, worker_id, sink, DEPRIORITISE_AFTER_FAILURES - 1)
    _, other = await rig.worker(10)
    assert await shares(rig, [sink, other], 3) == [3, 0]
    await rig.resign()


@virtual
async def test_a_blocked_worker_gets_no_jobs_until_its_next_heartbeat() -> None:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    worker_id, sink = await rig.worker(100)
    _, other = await rig.worker(10)
    assert rig.registry.blocked(worker_id, 3.0)
    assert await shares(rig, [sink, other], 12) == [0, 10]
    await asyncio.sleep(0.1)
    rig.registry.note_alive(worker_id)
    assert await shares(rig, [sink, other], 1) == [3, 0]
    await rig.registry.leave(worker_id)
    await asyncio.sleep(DEPRIORITISED_S + 1)  # nothing may fail because the worker has left
    await rig.resign()


@virtual
async def test_final_errors_and_postponements_say_nothing_about_a_worker() -> None:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    worker_id, sink = await rig.worker(100)
    for options in ({"retryable": False}, {"postpones": True, "retry_after_ms": 10**8}):
        first = await rig.submit(DEPRIORITISE_AFTER_FAILURES)
        await asyncio.sleep(0.1)
        ids = range(first, first + DEPRIORITISE_AFTER_FAILURES)
        await rig.registry.fail(worker_id, [AttemptError(n, 1, "E", "m", **options) for n in ids])
    _, other = await rig.worker(10)
    assert await shares(rig, [sink, other], 3) == [3, 0]


@virtual
async def test_a_worker_starts_a_new_failure_streak_when_its_priority_is_restored() -> None:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    worker_id, sink = await rig.worker(100)
    await fail(rig, worker_id, sink, DEPRIORITISE_AFTER_FAILURES)
    await asyncio.sleep(DEPRIORITISED_S)
    await fail(rig, worker_id, sink, DEPRIORITISE_AFTER_FAILURES - 1)
    _, other = await rig.worker(10)
    assert await shares(rig, [sink, other], 3) == [3, 0]


@virtual
async def test_a_worker_that_was_blocked_is_the_last_choice_for_a_while() -> None:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    worker_id, sink = await rig.worker(100)
    _, other = await rig.worker(10)
    rig.registry.blocked(worker_id, 3.0)
    rig.registry.note_alive(worker_id)
    assert await shares(rig, [sink, other], 3) == [0, 3]
