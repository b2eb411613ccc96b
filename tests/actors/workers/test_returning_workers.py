"""Tests how the leader waits for workers that reconnect, as after an election."""

import asyncio
from collections.abc import Iterable

import pytest
from actor_rig import GRACE_MS, SPEC, TTL_MS, FakeSink, Rig, virtual

from cluster.actors.workers.returning_workers import (
    GRACE_TTLS_MAX,
    HOLD_CHECK_S,
    HOLD_MAX_MS,
    MANY_MISSING,
    RETURNS_PER_CHECK_MIN,
    ReturningWorkers,
)
from cluster.actors.workers.session import Session

TTL_S = TTL_MS / 1000
COMMIT_S = 0.02
SLACK_S = 0.3  # a round of the detector and a commit


async def after_election(workers: int, *, detects: bool = True) -> tuple[Rig, list[int]]:
    """Returns a new leader with one waiting job, and the ids of the workers that it misses."""
    rig = Rig()
    await rig.lead()
    await asyncio.gather(*(rig.worker(0) for _ in range(workers)))
    await rig.submit()
    await rig.resign()
    await rig.lead([rig.dispatcher, rig.detector] if detects else [rig.dispatcher])
    return rig, list(rig.raft.state.tables.workers)


async def come_back(rig: Rig, worker_ids: Iterable[int]) -> FakeSink:
    sink = FakeSink()

    async def register(worker_id: int) -> None:
        assert await rig.registry.register(SPEC, worker_id, [], sink) == (worker_id, [])
        rig.registry.grant(worker_id, 1)

    await asyncio.gather(*map(register, worker_ids))
    await asyncio.sleep(COMMIT_S)
    return sink


def has_started_a_job(rig: Rig) -> bool:
    return any(row.running for row in rig.raft.state.tables.workers.values())


@virtual
async def test_the_grace_lasts_while_workers_keep_returning() -> None:
    rig, (dead, *alive) = await after_election(10)
    for worker_id in alive:
        await asyncio.sleep(TTL_S / 3)
        await come_back(rig, [worker_id])
    assert dead in rig.raft.state.tables.workers
    await asyncio.sleep(TTL_S / 2 + SLACK_S)
    assert dead not in rig.raft.state.tables.workers


@virtual
async def test_the_grace_has_a_bound() -> None:
    rig, (dead, *alive) = await after_election(3 * GRACE_TTLS_MAX)
    for worker_id in alive:
        await asyncio.sleep(TTL_S / 3 - COMMIT_S)
        await come_back(rig, [worker_id])
    await asyncio.sleep(TTL_S / 3 + SLACK_S)
    assert dead not in rig.raft.state.tables.workers


@virtual
async def test_new_workers_and_repeated_returns_do_not_extend_the_grace() -> None:
    rig, (dead, restless) = await after_election(2)
    for _ in range(3):
        await come_back(rig, [restless])
        await rig.worker(0)
        await asyncio.sleep(TTL_S / 3)
    await asyncio.sleep(SLACK_S)
    assert dead not in rig.raft.state.tables.workers


@virtual
async def test_a_stall_of_the_leader_does_not_use_up_the_extended_grace() -> None:
    rig, (late, *early) = await after_election(6)
    for worker_id in early:
        await asyncio.sleep(TTL_S / 3)
        await come_back(rig, [worker_id])
    rig.detector._extend_deadlines(TTL_MS)
    await asyncio.sleep(TTL_S)
    await come_back(rig, [late])


@virtual
async def test_a_small_cluster_neither_holds_back_jobs_nor_waits_longer_for_a_crash() -> None:
    rig, (first, *_) = await after_election(5)
    sink = await come_back(rig, [first])
    assert sink.jobs
    rig.registry.disconnected(first, sink)
    await asyncio.sleep(GRACE_MS / 1000 + SLACK_S)
    assert first not in rig.raft.state.tables.workers


@virtual
async def test_jobs_wait_for_many_returning_workers_but_not_for_the_last_ones() -> None:
    rig, worker_ids = await after_election(MANY_MISSING + 20)
    await come_back(rig, worker_ids[:20])
    await rig.worker(1)
    await asyncio.sleep(HOLD_CHECK_S)
    assert not has_started_a_job(rig)
    await come_back(rig, worker_ids[20:21])
    assert has_started_a_job(rig)


@pytest.mark.parametrize("recovers", [True, False])
@virtual
async def test_jobs_wait_while_the_leader_is_too_busy_to_take_workers_back(recovers: bool) -> None:
    rig, worker_ids = await after_election(MANY_MISSING + 20, detects=False)
    rig.registry.returning.is_loop_saturated = lambda: True
    await come_back(rig, worker_ids[:1])
    await asyncio.sleep(5 * HOLD_CHECK_S)
    assert not has_started_a_job(rig)
    rig.registry.returning.is_loop_saturated = lambda: not recovers
    await asyncio.sleep(HOLD_CHECK_S if recovers else HOLD_MAX_MS / 1000)
    assert has_started_a_job(rig)


@virtual
async def test_jobs_do_not_wait_for_many_workers_that_stay_away() -> None:
    rig, worker_ids = await after_election(MANY_MISSING + 20)
    for worker_id in worker_ids[:3]:
        await come_back(rig, [worker_id])
        await asyncio.sleep(HOLD_CHECK_S / 3)
    assert has_started_a_job(rig)


@virtual
async def test_the_wait_of_jobs_has_a_bound() -> None:
    checks = round(HOLD_MAX_MS / 1000 / HOLD_CHECK_S)
    size = MANY_MISSING + checks * RETURNS_PER_CHECK_MIN
    rig, worker_ids = await after_election(size, detects=False)
    for _ in range(checks):
        assert not has_started_a_job(rig)
        await come_back(rig, [worker_ids.pop() for _ in range(RETURNS_PER_CHECK_MIN)])
        await asyncio.sleep(HOLD_CHECK_S - COMMIT_S / 2)
    assert has_started_a_job(rig)


@virtual
async def test_a_worker_whose_registration_timed_out_in_the_crowd_may_try_again() -> None:
    rig, (impatient, *others) = await after_election(MANY_MISSING + 20)
    rig.registry.disconnected(impatient, await come_back(rig, [impatient]))
    for worker_id in others[:3]:
        await asyncio.sleep(GRACE_MS / 1000)
        await come_back(rig, [worker_id])
    await come_back(rig, [impatient])


@virtual
async def test_another_election_starts_the_wait_again() -> None:
    rig, worker_ids = await after_election(MANY_MISSING + 20)
    await come_back(rig, worker_ids[:20])
    await rig.resign()
    await rig.lead([rig.dispatcher])
    await come_back(rig, worker_ids[20:40])
    assert not has_started_a_job(rig)
    await come_back(rig, worker_ids[:20])
    assert has_started_a_job(rig)


async def after_proxy_restart(workers: int) -> tuple[Rig, list[int]]:
    rig, worker_ids = await after_election(workers)
    sink = await come_back(rig, worker_ids)
    for _ in range(3):  # The election's grace passes.
        await asyncio.sleep(TTL_S / 2)
        for worker_id in worker_ids:
            rig.registry.note_alive(worker_id)
    for worker_id in worker_ids:
        rig.registry.disconnected(worker_id, sink)
    return rig, worker_ids


@virtual
async def test_a_crowd_also_has_time_to_return_without_an_election() -> None:
    rig, worker_ids = await after_proxy_restart(MANY_MISSING + 20)
    for worker_id in worker_ids[:10]:
        await asyncio.sleep(GRACE_MS / 2000)
        await come_back(rig, [worker_id])
    await come_back(rig, worker_ids[10:])


@virtual
async def test_many_workers_that_crash_together_are_lost_as_soon_as_one() -> None:
    rig, _ = await after_proxy_restart(MANY_MISSING + 20)
    await asyncio.sleep(GRACE_MS / 1000 + SLACK_S)
    assert not rig.raft.state.tables.workers


@pytest.mark.parametrize(
    ("workers", "missing", "grace_s"),
    [
        (5, 1, GRACE_MS / 1000),
        (MANY_MISSING, 1, TTL_S),
        (MANY_MISSING, MANY_MISSING, GRACE_TTLS_MAX * TTL_S),
    ],
)
@virtual
async def test_the_saturated_leader_of_a_large_fleet_waits_longer(
    workers: int, missing: int, grace_s: float
) -> None:
    rig, worker_ids = await after_election(workers)
    sink = await come_back(rig, worker_ids)
    rig.registry.returning.is_loop_saturated = lambda: True
    for worker_id in worker_ids[:missing]:
        rig.registry.disconnected(worker_id, sink)
    await asyncio.sleep(grace_s - SLACK_S)
    assert worker_ids[0] in rig.raft.state.tables.workers
    await asyncio.sleep(2 * SLACK_S)
    assert worker_ids[0] not in rig.raft.state.tables.workers


@virtual
async def test_one_flapping_worker_does_not_keep_extending_the_grace_of_dead_workers() -> None:
    clock = Rig().clock
    returning = ReturningWorkers(clock, lambda worker_id: None)
    dead = Session(1, None, clock.monotonic_ms(), 0)
    for worker_id in range(1, 200):
        returning.note_disconnected(worker_id)
    for _ in range(5):
        returning.note_disconnected(999)
        returning.note_connected(999)
        await asyncio.sleep(8)
    assert returning.grace_ms(dead, 10_000) == 10_000


async def trickle_back(rig: Rig, worker_ids: list[int]) -> None:
    """Lets three workers return in each TTL."""
    for worker_id in worker_ids:
        await asyncio.sleep(TTL_S / 3)
        await come_back(rig, [worker_id])


@pytest.mark.parametrize("outage", [after_election, after_proxy_restart])
@virtual
async def test_a_crowd_may_take_as_long_as_it_keeps_returning(outage) -> None:
    rig, (dead, first, *others) = await outage(2 * MANY_MISSING)
    await come_back(rig, [first])
    slow = 3 * 2 * GRACE_TTLS_MAX
    await trickle_back(rig, others[:slow])
    await come_back(rig, others[slow:])
    await asyncio.sleep(TTL_S + SLACK_S)
    assert dead not in rig.raft.state.tables.workers


@virtual
async def test_the_last_of_a_slow_crowd_get_time_while_new_jobs_saturate_the_leader() -> None:
    rig, (dead, last, *others) = await after_election(2 * MANY_MISSING)
    await trickle_back(rig, others[:20])
    await come_back(rig, others[20:])
    rig.registry.returning.is_loop_saturated = lambda: True
    for half_ttls in range(2 * GRACE_TTLS_MAX):
        await asyncio.sleep(TTL_S / 2)
        for worker_id in others[20:]:
            rig.registry.note_alive(worker_id)
        if half_ttls == 4:
            await come_back(rig, [last])
    assert dead not in rig.raft.state.tables.workers


@virtual
async def test_brief_reconnections_do_not_keep_a_dead_crowd_beyond_the_bound() -> None:
    clock = Rig().clock
    returning = ReturningWorkers(clock, lambda worker_id: None)
    dead = Session(1, None, clock.monotonic_ms(), 0)
    returning.expect(range(1, 200))
    for worker_id in range(200, 230):
        returning.note_disconnected(worker_id)
        await asyncio.sleep(5)
        returning.note_connected(worker_id)
    assert returning.grace_ms(dead, 10_000) == GRACE_TTLS_MAX * 10_000
