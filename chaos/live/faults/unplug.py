"""Faults that unplug a node from a network segment, so that packets are silently dropped.

Unlike the faults in partition.py, unplugging also cuts off HTTP between nodes, clients and workers.
It needs root (see segment.py).
"""

import asyncio

from chaos.live.faults.targets import Field
from chaos.live.network.segment import Segment
from chaos.live.processes import NodeChild

SLOW_KBIT = 512


def _net(field: Field) -> Segment:
    assert field.segment is not None, "this scenario's cluster needs `segment = true`"
    return field.segment


async def off(field: Field, seconds: float, node: NodeChild) -> None:
    net = _net(field)
    net.cut_off(field.cluster.nodes.index(node))
    try:
        await asyncio.sleep(seconds)
    finally:
        net.heal()


async def pair(field: Field, seconds: float) -> None:
    """Cuts the link between two nodes. Both still reach all other nodes."""
    net = _net(field)
    net.cut_between(field.rng.sample(range(len(field.cluster.nodes)), 2))
    try:
        await asyncio.sleep(seconds)
    finally:
        net.heal()


async def slow(field: Field, seconds: float) -> None:
    """Throttles the outgoing bandwidth of one node."""
    net = _net(field)
    net.narrow(field.rng.randrange(len(field.cluster.nodes)), SLOW_KBIT)
    try:
        await asyncio.sleep(seconds)
    finally:
        net.heal()
