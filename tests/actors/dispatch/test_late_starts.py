"""Tests that briefly delayed starts do not lower the throughput of a rate limit."""

import asyncio

import pytest
from actor_rig import Rig, virtual
from dispatch_rig import WORKER, submit

from cluster.machine.stored.limits.commands import SetLimit
from cluster.machine.stored.limits.tables.limits import rate_of
from cluster.machine.stored.queues.commands import SetControl


@pytest.mark.parametrize(
    "subject",
    [("queue", "default"), ("task", "work"), ("key", "customer"), ("key", "customer", "a")],
)
@virtual
async def test_a_rate_limit_catches_up_after_late_starts(subject: tuple[str, ...]) -> None:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    kind, name, value = (*subject, "")[:3]
    rate = rate_of(10, 10_000, 0)
    await rig.proposer.propose(SetLimit(kind, name, value, rate=rate))  # type: ignore[arg-type]
    _, sink = await rig.worker(200, WORKER)
    await submit(rig, ["a"] * 200)
    loop = asyncio.get_running_loop()
    end_s = loop.time() + 100
    while loop.time() < end_s:
        for is_paused, seconds in ((True, 0.7), (False, 0.6)):
            await rig.proposer.propose(SetControl("queue", "default", is_paused))
            await asyncio.sleep(seconds)
    assert 95 <= len(sink.ids()) <= 100  # 78 if each late start delayed the following ones
    await rig.resign()
