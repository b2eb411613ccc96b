"""Tests how fast `config/kubernetes/keda.yaml` scales pods up and down."""

import asyncio

from chaos.sim.keda import SYNC_S, Keda
from quorate.testing.simulation.virtual_time_loop import VirtualLoop, close


def sizes(*values: tuple[float, float | None]) -> list[tuple[float, int]]:
    """Returns each (time, new pool size), given the trigger's values as (seconds, value)."""
    loop, found = VirtualLoop(), list[tuple[float, int]]()
    value: float | None = 0

    async def ask() -> float | None:
        return value

    async def play() -> None:
        nonlocal value
        begun_s = loop.time()
        keda = Keda(ask, lambda replicas: found.append((loop.time() - begun_s, replicas)))
        running = asyncio.create_task(keda.run())
        for lasts_s, found_then in values:
            value = found_then
            await asyncio.sleep(lasts_s)
        assert not running.done()

    try:
        loop.run_until_complete(play())
    finally:
        close(loop)
    return found


def test_all_pods_are_requested_by_the_second_poll() -> None:
    (_, first), (at_s, second) = sizes((60, 83))
    assert (first, second) == (1, 83) and at_s <= 2 * SYNC_S


def test_pods_are_removed_after_ten_idle_minutes_but_not_during_an_outage() -> None:
    (_, _), (_, most), (gone_s, none) = sizes((60, 20), (500, None), (1_300, 0))
    assert (most, none) == (20, 0) and gone_s >= 600
    assert [count for _, count in sizes((60, 20), (500, 0), (60, 20))] == [1, 20]
