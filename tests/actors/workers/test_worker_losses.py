"""Tests which of the failure detector's losses count as a frozen worker, or as a crash."""

import asyncio

import pytest
from actor_rig import SPEC, TTL_MS, Rig, virtual
from msgspec.structs import replace

from cluster.projections.worker_losses import WorkerLosses

STEADY = replace(SPEC, ttl_ms=TTL_MS)
SPOT = replace(STEADY, labels={**SPEC.labels, "preemptible": "true"})
TTL_S = TTL_MS / 1000


async def leading() -> tuple[Rig, WorkerLosses]:
    rig = Rig()
    losses = WorkerLosses()
    rig.raft.on_effects(
        lambda effects, _: losses.feed(rig.raft.state, effects),
        "workers_changed",
        "workers_departed",
    )
    await rig.lead([rig.dispatcher, rig.detector])
    return rig, losses


def frozen(losses: WorkerLosses) -> list[str]:
    return [name for history in losses.pools.values() for name in history.silent]


@pytest.mark.parametrize("is_replaced", [False, True])
@virtual
async def test_a_worker_that_never_reaches_the_new_leader_is_frozen(is_replaced: bool) -> None:
    rig, losses = await leading()
    await rig.worker(1, STEADY)
    await rig.resign()
    await rig.lead([rig.detector])
    other_id = (await rig.worker(1, replace(STEADY, name="new")))[0] if is_replaced else 0
    for _ in range(6):
        await asyncio.sleep(TTL_S / 2)
        rig.registry.note_alive(other_id)
    assert len(rig.raft.state.tables.workers) == is_replaced
    assert frozen(losses) == ([] if is_replaced else [STEADY.name])


@virtual
async def test_a_preemptible_worker_is_expected_to_go_silent() -> None:
    rig, losses = await leading()
    await rig.worker(1, STEADY)
    await rig.worker(1, replace(SPOT, name="spot"))
    await asyncio.sleep(2 * TTL_S)
    assert frozen(losses) == [STEADY.name]


@pytest.mark.parametrize(
    ("is_spot", "jobs", "completed", "has_exited", "is_crash"),
    [
        pytest.param(False, 0, 0, False, True, id="dies at its start"),
        pytest.param(False, 2, 1, False, True, id="dies in its second job"),
        pytest.param(False, 1, 1, False, False, id="is removed after its work"),
        pytest.param(False, 1, 1, True, False, id="is killed after its work"),
        pytest.param(True, 0, 0, False, False, id="is reclaimed while idle"),
        pytest.param(True, 1, 0, False, False, id="is reclaimed in a job"),
        pytest.param(True, 1, 0, True, True, id="dies on a spot machine that lives on"),
    ],
)
@virtual
async def test_which_losses_are_crashes(
    is_spot: bool, jobs: int, completed: int, has_exited: bool, is_crash: bool
) -> None:
    rig, losses = await leading()
    worker_id, sink = await rig.worker(2, SPOT if is_spot else STEADY)
    job_ids = [await rig.submit(1) for _ in range(jobs)]
    await asyncio.sleep(0.1)
    for job_id in job_ids[:completed]:
        assert await rig.registry.complete(worker_id, [job_id], [1], None, None) == []
    rig.registry.disconnected(worker_id, sink)
    if has_exited:
        rig.registry.note_exit(worker_id)
    await asyncio.sleep(2 * TTL_S)
    assert worker_id not in rig.raft.state.tables.workers
    assert sum(each.crashes.in_a_row for each in losses.pools.values()) == is_crash
