"""The built-in task `simulate`, which sleeps and fails at random, for trials and load tests."""

import asyncio
import random
from typing import Annotated, Any

import msgspec

from ..application.context import GetContext
from ..wire import decoders
from .base import Executor, Tools, read_payload


class SimulatedFailure(Exception):
    """The failure that the payload asked for."""


class SimulatePayload(msgspec.Struct):
    """The job sleeps for `execution_time_ms`, and then fails with probability `fail_rate`."""

    execution_time_ms: Annotated[float, msgspec.Meta(ge=0)] = 0
    fail_rate: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.0


_decoder = decoders.decoder(SimulatePayload | None)


class Simulate(Executor):
    """The executor of the `simulate` task."""

    def __init__(self, tools: Tools) -> None:
        self._random = random.Random()

    async def start(self, payload: bytes, get_context: GetContext) -> dict[str, Any]:
        """Sleeps, and then fails or returns {"execution_time_ms": ...}."""
        request = read_payload(payload, _decoder, "simulate") or SimulatePayload()
        if request.execution_time_ms:
            await asyncio.sleep(request.execution_time_ms / 1000)
        if self._random.random() < request.fail_rate:
            raise SimulatedFailure("simulated failure")
        return {"execution_time_ms": request.execution_time_ms}
