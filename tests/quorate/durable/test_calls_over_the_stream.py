"""Tests that moves and results travel over the worker's stream, and that HTTP fills every gap."""

import asyncio

import pytest
from observed_nodes import ObservedCluster, simulation

from cluster.api.workers import durable_move_frames
from quorate import Context, Task

CALLS = 5


def declare(cluster: ObservedCluster, runs: list[int], seconds: float = 0.0) -> Task[int]:
    @cluster.app.task(name="double")
    async def double(number: int) -> int:
        runs.append(number)
        await asyncio.sleep(seconds)
        return 2 * number

    @cluster.app.task(name="caller")
    async def caller(ctx: Context) -> int:
        total = 0
        for number in range(CALLS):
            total += await ctx.call(number, double, await ctx.run(("step", number), int, number))
        return total

    return caller


@simulation()
async def test_calls_need_no_request(cluster: ObservedCluster) -> None:
    caller = declare(cluster, [])
    await cluster.start_worker()
    assert await (await caller.submit()).result() == 20
    assert cluster.to("/steps") == []
    assert len(cluster.streams[0].sent("moves")) == CALLS
    assert len(cluster.streams[0].sent("measured")) == 1


@pytest.mark.parametrize("limited", ["other", "double"])
@simulation()
async def test_a_limit_with_room_costs_a_call_no_entry(
    cluster: ObservedCluster, limited: str
) -> None:
    async def entries() -> int:
        before = cluster.leader.parts.proposer.batches_total
        assert await (await caller.submit()).result() == 20
        return cluster.leader.parts.proposer.batches_total - before

    caller = declare(cluster, [])
    await cluster.start_worker()
    without_limits = await entries()
    await cluster.app.client.task_names.change(limited, concurrency=1)
    assert await entries() < without_limits + CALLS


@simulation(fast_paths=False)
async def test_a_node_without_the_capability_gets_requests(cluster: ObservedCluster) -> None:
    caller = declare(cluster, [])
    await cluster.start_worker()
    assert await (await caller.submit()).result() == 20
    assert cluster.streams[0].sent("moves") == []


@simulation()
async def test_what_the_frames_decline_goes_by_request(
    cluster: ObservedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(durable_move_frames, "OPEN_REQUESTS_MAX", 0)
    monkeypatch.setattr(durable_move_frames, "NEWS_BYTES_MAX", 0)
    caller = declare(cluster, [])
    await cluster.start_worker()
    assert await (await caller.submit()).result() == 20
    assert len(cluster.to("/v1/steps")) == CALLS


@pytest.mark.parametrize("lost", ["answered", "woken"])
@simulation(nodes=3)
async def test_a_lost_frame_and_a_new_leader_repeat_no_call(
    cluster: ObservedCluster, lost: str
) -> None:
    runs: list[int] = []
    caller = declare(cluster, runs)
    await cluster.start_worker()
    cluster.lost_frames.add(lost)
    handle = await caller.submit()
    await cluster.until(lambda: runs)
    await asyncio.sleep(1)
    cluster.lost_frames.clear()
    cluster.kill(0)
    await cluster.move_leader(1)
    assert await handle.result() == 20
    assert runs == [*range(CALLS)]


@simulation()
async def test_a_gap_before_a_wake_up_is_read(cluster: ObservedCluster) -> None:
    @cluster.app.task(name="nap")
    async def nap(seconds: int) -> int:
        await asyncio.sleep(seconds)
        return seconds

    @cluster.app.task(name="both")
    async def both(ctx: Context) -> list[int]:
        return await asyncio.gather(ctx.call("short", nap, 1), ctx.call("long", nap, 5))

    await cluster.start_worker()
    cluster.lost_frames.add("woken")
    handle = await both.submit()
    await asyncio.sleep(3)
    cluster.lost_frames.clear()
    assert await handle.result() == [1, 5]
    assert len(cluster.to("/steps")) == 1
    assert cluster.job(handle.id)["attempt"] == 1
