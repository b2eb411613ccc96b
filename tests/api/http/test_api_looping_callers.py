"""Callers that submit in a loop share one log entry, and nobody else waits for them."""

import asyncio
import itertools
import random
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from unittest.mock import Mock, patch

import pytest
from acceptor_rig import RawClient, Served, post

from cluster.actors.errors import NotLeader
from cluster.actors.proposals.looping_callers import CALLERS_MAX, POINTS_LOST, POINTS_NEEDED
from cluster.actors.proposals.proposer import TIMER_MIN_S
from cluster.machine.commands import PauseSchedule, decode_batch
from cluster.machine.stored.jobs.commands import SubmitEach

ENTRY_S = 0.002
THINK_S = [ENTRY_S * share for share in (0.1, 0.3, 0.5, 0.7)]  # one for each looping caller
KEYS = itertools.count()


async def submit(client: RawClient) -> None:
    client.send(post(b'{"name":"t"}', f"Idempotency-Key: {next(KEYS)}"))
    assert (await client.answer())[0] == 201


@asynccontextmanager
async def looping(
    served: Served, think_s: Sequence[float] = THINK_S, entry_s: float = ENTRY_S
) -> AsyncIterator[list[asyncio.Task[None]]]:
    """Runs callers that each pause between an answer and the next request, until they are known."""

    async def loop(pause_s: float) -> None:
        client = await served.connect()
        while True:
            await submit(client)
            await asyncio.sleep(pause_s)

    log = served.node.log
    log.latency_s = entry_s
    tasks = [asyncio.create_task(loop(each)) for each in think_s]
    await asyncio.sleep(4 * POINTS_NEEDED * entry_s)
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def next_entry_sizes(served: Served, count: int = 10) -> list[int]:
    """Returns the number of jobs in each of the next entries."""
    entries = served.node.log.entries
    first = len(entries)
    while len(entries) < first + count:  # noqa: ASYNC110
        await asyncio.sleep(ENTRY_S / 4)
    batches = [decode_batch(entry).commands for entry in entries[first:]]
    return [sum(len(c.jobs) for c in batch if isinstance(c, SubmitEach)) for batch in batches]


async def turns(count: int = 5) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


async def is_entry_waiting(served: Served) -> bool:
    """Returns whether commands stay queued although no entry is in flight."""
    for _ in range(2):
        await turns()
        if served.node.log.pending or not served.node.proposer.queued:
            return False
    return True


async def until_an_entry_waits(served: Served) -> None:
    async with asyncio.timeout(1):
        while not await is_entry_waiting(served):  # noqa: ASYNC110
            await asyncio.sleep(ENTRY_S / 20)


@pytest.mark.parametrize("entry_s", [ENTRY_S, 0.006])
async def test_looping_callers_share_one_entry(served: Served, entry_s: float) -> None:
    async with looping(served, entry_s=entry_s):
        assert set(await next_entry_sizes(served)) == {len(THINK_S)}


async def test_the_next_entry_does_not_overtake_expected_callers(served: Served) -> None:
    async with looping(served):
        await until_an_entry_waits(served)
        served.node.proposer.tick()  # This splits the callers into two groups.
        await asyncio.sleep(ENTRY_S * 0.9)
        assert served.node.proposer.queued
        served.node.raft.on_all_committed()
        assert len(served.node.log.pending) == 1
        assert (await next_entry_sizes(served))[2:] == [len(THINK_S)] * 8


async def test_a_caller_that_submits_once_ends_the_wait(served: Served) -> None:
    client = await served.connect()
    async with looping(served):
        await until_an_entry_waits(served)
        client.send(post(b'{"name":"t"}', "Idempotency-Key: once"))
        await turns(10)
        ((entry, _),) = served.node.log.pending
        assert b"once" in entry


@pytest.mark.parametrize("urgent", ["command", "tick", "transfer"])
async def test_other_work_ends_the_wait(served: Served, urgent: str) -> None:
    node = served.node
    async with looping(served):
        await until_an_entry_waits(served)
        if urgent == "transfer":
            node.raft.before_transfer()
        else:
            node.proposer.tick() if urgent == "tick" else node.proposer.propose(PauseSchedule("a"))
            await asyncio.sleep(0)
        assert len(node.log.pending) == 1
        assert not node.proposer.queued


async def test_a_success_waits_too_until_somebody_needs_it(served: Served) -> None:
    proposer = served.node.proposer
    may_defer = Mock(return_value=True)
    async with looping(served):
        await until_an_entry_waits(served)
        proposer.propose_lazily(Mock(build=list), may_defer)
        assert await is_entry_waiting(served)
        may_defer.return_value = False
        proposer.review_deferral()
        await asyncio.sleep(0)
        assert not proposer.queued


async def test_a_caller_that_reads_its_jobs_is_not_expected(served: Served) -> None:
    served.node.log.latency_s = ENTRY_S
    client = await served.connect()
    for _ in range(2 * POINTS_NEEDED):
        await submit(client)
    assert served.node.proposer.callers.expected
    client.send(b"GET /v1/jobs/1?wait=0 HTTP/1.1\r\nHost: here\r\n\r\n")
    assert (await client.answer())[0] == 200
    await submit(client)
    assert not served.node.proposer.callers.expected


@pytest.mark.parametrize("entry_s", [ENTRY_S, 0.005, 0.009])
@pytest.mark.parametrize("loops", [0, 1, 2])
async def test_random_arrivals_never_wait(served: Served, loops: int, entry_s: float) -> None:
    """They come at 200 jobs a second through a pool that prefers the connection used last."""
    rng = random.Random(1)
    pool = [await served.connect() for _ in range(12)]

    async def arrive() -> None:
        client = pool.pop()
        client.send(post(b'{"name":"t"}', f"Idempotency-Key: random-{next(KEYS)}"))
        await turns(10)
        assert served.node.log.pending
        await client.answer()
        pool.append(client)

    async with looping(served, THINK_S[:loops] or [60], entry_s), asyncio.TaskGroup() as arrivals:
        for _ in range(300):
            await asyncio.sleep(rng.expovariate(200))
            arrivals.create_task(arrive())


@pytest.mark.parametrize(
    "think_s",
    [[THINK_S[0]], [THINK_S[0], 2.5 * ENTRY_S], THINK_S * (CALLERS_MAX // len(THINK_S) + 1)],
    ids=["alone", "beside a slow caller", "in a crowd"],
)
async def test_a_looping_caller_does_not_wait(served: Served, think_s: list[float]) -> None:
    async with looping(served, think_s):
        for _ in range(200):
            await asyncio.sleep(ENTRY_S / 17)
            assert not await is_entry_waiting(served)


async def test_a_caller_that_keeps_missing_the_entry_is_rarely_awaited(served: Served) -> None:
    async with looping(served, [THINK_S[0], 1.7 * ENTRY_S]):
        callers = served.node.proposer.callers
        with patch.object(callers, "_give_up", wraps=callers._give_up) as missed:
            await next_entry_sizes(served, 100)
    assert 0 < missed.call_count <= 100 / (2 * POINTS_LOST)


async def test_a_caller_that_has_stopped_is_awaited_once(served: Served) -> None:
    async with looping(served) as tasks:
        await until_an_entry_waits(served)
        tasks[-1].cancel()
        await asyncio.sleep(ENTRY_S + TIMER_MIN_S)
        assert served.node.log.pending
        await next_entry_sizes(served, 1)
        await asyncio.sleep(THINK_S[-2] * 1.1)
        assert await next_entry_sizes(served, 3) == [len(THINK_S) - 1] * 3


async def test_a_new_leader_waits_for_nobody(served: Served) -> None:
    node = served.node
    async with looping(served):
        await until_an_entry_waits(served)
    node.follow(None)
    assert not node.proposer.queued
    with pytest.raises(NotLeader):
        node.proposer.propose(PauseSchedule("a"))
    node.lead()
    node.proposer.propose(PauseSchedule("a"))
    await asyncio.sleep(0)
    assert len(node.log.pending) == 1
