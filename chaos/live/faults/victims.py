"""Selectors for the victims of a fault. They run at injection time, because the leader changes."""

from collections.abc import Awaitable, Callable
from typing import Any

from chaos.live.faults.targets import Field, Strike

Whom = Callable[[Field], Awaitable[list[Any]]]


async def node(field: Field) -> list[Any]:
    return [field.node]


async def leader(field: Field) -> list[Any]:
    return [await field.leader()]


async def follower(field: Field) -> list[Any]:
    return [await field.follower()]


async def two(field: Field) -> list[Any]:
    return field.rng.sample(field.cluster.nodes, 2)


async def nodes(field: Field) -> list[Any]:
    return field.cluster.nodes


async def worker(field: Field) -> list[Any]:
    return [field.worker]


async def workers(field: Field) -> list[Any]:
    return field.cluster.workers


def on(whom: Whom, act: Callable[..., Awaitable[None]]) -> Strike:
    """Builds a fault that calls `act` with the field, the duration and the selected victims."""

    async def strike(field: Field, seconds: float) -> None:
        await act(field, seconds, *await whom(field))

    return strike
