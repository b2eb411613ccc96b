"""Faults that kill processes with SIGKILL and restart them."""

import asyncio
import signal

from chaos.live.faults.targets import Field
from chaos.live.processes import Child


async def die(_: Field, seconds: float, *victims: Child) -> None:
    """Kills all victims at once, and restarts them one after the other."""
    for victim in victims:
        victim.signal(signal.SIGKILL)
    await asyncio.gather(*(victim.wait() for victim in victims))
    for victim in victims:
        await asyncio.sleep(seconds / len(victims))
        await victim.start()


async def storm(field: Field, seconds: float) -> None:
    """Kills one node repeatedly while it recovers."""
    victim = field.node
    for _ in range(4):
        await die(field, seconds / 4, victim)
        await asyncio.sleep(field.rng.uniform(0.0, 0.5))
