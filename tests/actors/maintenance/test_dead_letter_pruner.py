"""Tests that dead letters are limited per queue, and that dropped ones are counted and logged."""

import asyncio
import logging
from typing import Any

import pytest
from actor_rig import Rig, virtual

from cluster.actors.maintenance import dead_letter_pruner
from cluster.actors.maintenance.dead_letter_pruner import (
    LOG_INTERVAL_SECONDS,
    TOTAL_LIMIT_FACTOR,
    DeadLetterPruner,
    purge_counts_by_tenant,
)
from cluster.actors.workers.connection_types import AttemptError
from cluster.machine.commands import PurgeDead
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec


async def bury(rig: Rig, queue: str, count: int) -> list[int]:
    """Turns `count` new jobs of `queue` into dead letters and returns their ids."""
    spec = WorkerSpec("w", count, (queue,), ("work",), {}, 10_000, "")
    worker_id, sink = await rig.worker(count, spec)
    first = await rig.submit(count, JobSpec("work", queue=queue, max_retries=0))
    await asyncio.sleep(0.05)
    errors = [AttemptError(job.job_id, job.attempt, "Boom", "dies") for job in sink.jobs]
    await rig.registry.fail(worker_id, errors)
    await asyncio.sleep(0.05)
    return list(range(first, first + count))


def letters(rig: Rig, queue: str) -> list[int]:
    return list(rig.raft.state.tables.dead.ids_in(queue))


@virtual
async def test_one_queues_failures_push_out_none_of_anothers(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.WARNING, "quorate.janitor")
    rig = Rig()
    pruner = DeadLetterPruner(rig.raft, rig.proposer, 100)
    await rig.lead([rig.dispatcher, pruner])
    ours = await bury(rig, "ours", 100)
    theirs = await bury(rig, "theirs", 200)
    assert letters(rig, "ours") == ours
    assert letters(rig, "theirs") == theirs[100:]
    assert pruner.purged_total == 100
    (said,) = caplog.messages
    assert said.endswith("keeps 100 per queue and 1000 in total: 'theirs' 100")


@virtual
async def test_repeated_drops_are_logged_once_a_minute(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.WARNING, "quorate.janitor")
    rig = Rig()
    await rig.lead([rig.dispatcher, DeadLetterPruner(rig.raft, rig.proposer, 1)])
    for queue in ("ours", "ours", "theirs", "theirs", "theirs"):
        await bury(rig, queue, 1)
    assert [said.partition("total: ")[2] for said in caplog.messages] == ["'ours' 1"]
    await asyncio.sleep(LOG_INTERVAL_SECONDS)
    await asyncio.sleep(LOG_INTERVAL_SECONDS)
    assert [said.partition("total: ")[2] for said in caplog.messages] == ["'ours' 1", "'theirs' 2"]


@virtual
async def test_all_queues_together_are_bounded() -> None:
    rig = Rig()
    await rig.lead([rig.dispatcher, DeadLetterPruner(rig.raft, rig.proposer, 2)])
    few = await bury(rig, "few", 1)
    for number in range(TOTAL_LIMIT_FACTOR):
        await bury(rig, f"q{number}", 2)
    state = rig.raft.state
    assert len(state.tables.dead) == 2 * TOTAL_LIMIT_FACTOR
    assert letters(rig, "few") == few


@virtual
async def test_the_letter_that_failed_first_is_dropped_whatever_its_id() -> None:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    spec = JobSpec("work", queue="ours", max_retries=0)
    late = await rig.submit(1, spec, run_at_ms=rig.raft.state.now_ms + 60_000)
    early = await bury(rig, "ours", 2)
    await asyncio.sleep(60)
    worker_id, _ = await rig.worker(1, WorkerSpec("w", 1, ("ours",), ("work",), {}, 10_000, ""))
    await asyncio.sleep(1)
    state = rig.raft.state
    await rig.registry.fail(
        worker_id, [AttemptError(late, state.tables.jobs[late].attempt, "E", "")]
    )
    await rig.lead([DeadLetterPruner(rig.raft, rig.proposer, 2)])
    await asyncio.sleep(1)
    assert letters(rig, "ours") == [late, early[1]]


@pytest.mark.parametrize(
    ("counts", "given"),
    [
        ((500, 500, 5), {"a": 8, "b": 7}),
        ((1_000, 1, 1), {"a": 12}),
        ((400, 300, 310), {"a": 20}),
        ((10, 10, 10), {}),
    ],
)
def test_the_largest_queues_are_purged(counts: tuple[int, ...], given: dict[str, int]) -> None:
    queues = {name: range(count) for name, count in zip("abc", counts, strict=True)}
    assert purge_counts_by_tenant(queues, (), 1_000, 1_000) == given


def test_ten_thousand_queues_stay_within_the_bound() -> None:
    queues = {str(n): range(n % 400) for n in range(10_000)}
    given = purge_counts_by_tenant(queues, (), 100, 1_000 * 100)
    kept = [len(letters) - given.get(name, 0) for name, letters in queues.items()]
    assert 95_000 < sum(kept) <= 100_000
    assert max(kept) < 20
    assert all(left >= min(len(queues[name]), 10) for name, left in zip(queues, kept, strict=True))


def test_a_tenant_with_many_queues_takes_no_dead_letters_from_another() -> None:
    queues = {f"red.q{number}": range(100) for number in range(500)} | {"blue.q": range(100)}
    given = purge_counts_by_tenant(queues, {"red", "blue"}, 100, 1_000)
    assert "blue.q" not in given
    assert sum(given.values()) == 50_100 - 990


@virtual
async def test_letters_that_leave_during_the_search_reduce_the_purge(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def find_slowly(*arguments: Any) -> list[tuple[int, int]]:
        found = await find_oldest(*arguments)
        await asyncio.sleep(1)
        return found

    find_oldest = dead_letter_pruner._find_oldest
    monkeypatch.setattr(dead_letter_pruner, "_find_oldest", find_slowly)
    rig = Rig()
    await rig.lead([rig.dispatcher, DeadLetterPruner(rig.raft, rig.proposer, 20)])
    ids = await bury(rig, "ours", 30)
    await rig.proposer.propose(PurgeDead(ids[-8:]))
    await asyncio.sleep(5)
    assert letters(rig, "ours") == ids[2:-8]
    more = await bury(rig, "ours", 1)
    await asyncio.sleep(5)
    assert letters(rig, "ours") == ids[3:-8] + more
