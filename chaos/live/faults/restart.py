"""Faults that shut processes down cleanly and restart them."""

import asyncio

from chaos.live.faults.targets import Field
from chaos.live.processes import Child

READY_S = 60.0


async def again(_: Field, seconds: float, victim: Child) -> None:
    await victim.stop()
    await asyncio.sleep(seconds)
    await victim.start()


async def rolling(field: Field, seconds: float) -> None:
    """Restarts each node once the previous one is ready, as in a rolling upgrade."""
    for node in field.cluster.nodes:
        await again(field, seconds / len(field.cluster.nodes), node)
        await field.cluster.ready(READY_S)


async def storm(field: Field, seconds: float) -> None:
    """Restarts all nodes three times in random order, without waiting until they are ready."""
    for _ in range(3):
        for node in field.rng.sample(field.cluster.nodes, len(field.cluster.nodes)):
            await again(field, seconds / 9, node)
