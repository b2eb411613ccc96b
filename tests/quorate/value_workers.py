"""Runs new and old workers, and draws the values to send, for the tests of stored types."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from hypothesis import HealthCheck, Phase, given, settings
from typed_values import STANDARD

from quorate import Scheduler, Worker
from quorate.testing import eager, local_node
from quorate.wire.frames import TYPES
from quorate.worker import frame_decoding


def as_result(value: Any) -> Any:
    """Applies the one conversion of a result: a tuple outside a set arrives as a list."""
    if isinstance(value, dict):
        return {key: as_result(item) for key, item in value.items()}
    return [*map(as_result, value)] if isinstance(value, list | tuple) else value


def samples(count: int) -> list[Any]:
    found: list[Any] = []

    @settings(
        max_examples=count,
        derandomize=True,
        database=None,
        phases=[Phase.generate],
        suppress_health_check=[*HealthCheck],
    )
    @given(STANDARD)
    def collect(value: Any) -> None:
        found.append(value)

    collect()
    return found


@asynccontextmanager
async def serving(app: Scheduler, where: str, **settings: Any) -> AsyncIterator[None]:
    if where == "kit":
        with eager(app):
            yield
        return
    async with local_node(**settings) as url:
        app.use_nodes([url])
        async with app.client, Worker(app, protocol=where), asyncio.timeout(7_200):
            yield


@asynccontextmanager
async def old_worker(app: Scheduler, **options: Any) -> AsyncIterator[None]:
    """Runs a worker that, like one in another language, does not list the capability."""
    frame_decoding.CAPABILITIES.remove(TYPES)
    try:
        async with Worker(app, **options) as worker:
            await worker.registered.wait()
            frame_decoding.CAPABILITIES.append(TYPES)
            yield
    finally:
        if TYPES not in frame_decoding.CAPABILITIES:
            frame_decoding.CAPABILITIES.append(TYPES)
