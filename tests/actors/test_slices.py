"""Tests `TimeSlicer`, which splits a long computation so that the event loop stays responsive."""

import asyncio

from cluster.actors.time_slicing import SLICE_MS, TimeSlicer
from cluster.clock import ManualClock


async def test_time_spent_in_other_tasks_does_not_count_as_work() -> None:
    clock = ManualClock()
    slices = TimeSlicer(clock)

    async def busy() -> None:
        clock.advance(5_000)

    other = asyncio.create_task(busy())
    clock.advance(SLICE_MS)
    await slices.step()
    await other
    clock.advance(1)
    assert slices.worked_ms == SLICE_MS + 1
