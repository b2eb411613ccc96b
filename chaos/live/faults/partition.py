"""Network faults between nodes: full, one-way and partial partitions, delay, loss and resets.

Clients and workers still reach every node, so leaderless nodes and deposed leaders get requests,
which is the harder case. Partitions work on a network segment and on wires (TCP proxies). With
wires, nodes still reach each other over HTTP. If there is a minority side, the leader is on it.
"""

import asyncio
from collections.abc import Iterable
from itertools import permutations

from chaos.live.faults.targets import Field
from chaos.live.network.proxies import Wire
from chaos.live.processes import NodeChild

SLOW_S = 0.05
LOST = 0.15

Links = set[tuple[str, str]]


async def _names(field: Field) -> list[str]:
    """Returns the node names with the leader first and the others shuffled."""
    leader = (await field.leader()).name
    others = [node.name for node in field.cluster.nodes if node.name != leader]
    return [leader, *field.rng.sample(others, len(others))]


async def _during(field: Field, seconds: float, links: Iterable[tuple[str, str]]) -> None:
    try:
        field.links.cut(sorted(links))
        await asyncio.sleep(seconds)
    finally:
        field.links.heal()


def between(some: Iterable[str], others: Iterable[str]) -> Links:
    """Returns the links between two groups of nodes, in both directions."""
    there = {(one, other) for one in some for other in others}
    return there | {(other, one) for one, other in there}


def all_but(names: list[str], kept: Links) -> Links:
    return set(permutations(names, 2)) - kept


def _others(field: Field, victim: NodeChild) -> list[str]:
    return [node.name for node in field.cluster.nodes if node is not victim]


async def off(field: Field, seconds: float, victim: NodeChild) -> None:
    """Isolates the victim in both directions."""
    await _during(field, seconds, between([victim.name], _others(field, victim)))


async def deaf(field: Field, seconds: float, victim: NodeChild) -> None:
    """The victim can send, but receives nothing."""
    await _during(field, seconds, {(name, victim.name) for name in _others(field, victim)})


async def mute(field: Field, seconds: float, victim: NodeChild) -> None:
    await _during(field, seconds, {(victim.name, name) for name in _others(field, victim)})


async def pair(field: Field, seconds: float, one: NodeChild, other: NodeChild) -> None:
    """Cuts the link between two nodes. Both still reach all other nodes."""
    await _during(field, seconds, between([one.name], [other.name]))


async def everywhere(field: Field, seconds: float) -> None:
    await _during(field, seconds, all_but([node.name for node in field.cluster.nodes], set()))


async def halves(field: Field, seconds: float) -> None:
    """Splits the cluster into a majority and a minority that contains the leader."""
    names = await _names(field)
    small = (len(names) - 1) // 2
    await _during(field, seconds, between(names[:small], names[small:]))


async def bridge(field: Field, seconds: float) -> None:
    """Splits the cluster into two sides and one bridge node that reaches both."""
    first, _, *others = await _names(field)
    half = (len(others) - 1) // 2
    await _during(field, seconds, between([first, *others[:half]], others[half:]))


async def ring(field: Field, seconds: float) -> None:
    """Each node reaches only its two neighbours, so each of five sees a different majority."""
    names = await _names(field)
    kept: Links = set()
    for one, other in zip(names, [*names[1:], names[0]], strict=True):
        kept |= between([one], [other])
    await _during(field, seconds, all_but(names, kept))


async def one_way_ring(field: Field, seconds: float) -> None:
    """Each node can send only to the next node of a ring."""
    names = await _names(field)
    kept = set(zip(names, [*names[1:], names[0]], strict=True))
    await _during(field, seconds, all_but(names, kept))


async def _ailing(
    seconds: float, wires: list[Wire], *, delay_s: float = 0, lost: float = 0
) -> None:
    for wire in wires:
        wire.set(delay_s=delay_s, lost=lost)
    try:
        await asyncio.sleep(seconds)
    finally:
        for wire in wires:
            wire.heal()


async def slow(field: Field, seconds: float) -> None:
    await _ailing(seconds, field.cables.all, delay_s=SLOW_S)


async def lossy(field: Field, seconds: float) -> None:
    await _ailing(seconds, field.cables.around(field.node.name), lost=LOST)


async def reset(field: Field, seconds: float) -> None:
    """Resets all connections at once. New connections succeed."""
    field.cables.reset()
    await asyncio.sleep(seconds)
