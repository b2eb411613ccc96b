"""Wall clocks jump, forward and back (see chaos/live/programs/faulty_node.py)."""

import asyncio

from chaos.live.faults.targets import Field
from chaos.live.processes import NodeChild

HOUR_MS = 3_600_000
# The scenarios' nodes accept jumps of up to 0.5 s, so they follow only the smallest steps.
STEPS_MS = (-HOUR_MS, -5_000, -800, -300, 300, 800, 5_000, HOUR_MS)


def apart_s(bound_s: float) -> float:
    """Returns the largest gap between two clock readings that nodes accept: the largest accepted
    jump back plus the largest accepted jump forward."""
    believed = [step for step in STEPS_MS if abs(step) <= bound_s * 1000]
    return (max(believed, default=0) - min(believed, default=0)) / 1000


def shift(node: NodeChild, off_ms: int) -> None:
    """Sets the offset of the node's wall clock."""
    fresh = node.data / "clock.new"
    fresh.write_text(str(off_ms))
    fresh.replace(node.data / "clock")


async def jump(field: Field, seconds: float, victim: NodeChild) -> None:
    shift(victim, field.rng.choice(STEPS_MS))
    try:
        await asyncio.sleep(seconds)
    finally:
        shift(victim, 0)
