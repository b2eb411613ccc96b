"""Submits single jobs at random moments, and records how long each submission takes.

A latency counts from the planned moment. So a stall also shows in the requests that had to wait for
a free caller, as the requests of a web server's threads would.
"""

import asyncio
import itertools
import json
import random
import time
from http import HTTPStatus
from typing import Any, NamedTuple

import aiohttp

CUSTOMERS = 1_000


class Sample(NamedTuple):
    planned_s: float  # by the monotonic clock
    latency_ms: float


def ordinary_job(name: str, number: int, payload: str) -> dict[str, Any]:
    """Return a job with a unique key, a limit key and metadata."""
    return {
        "name": name,
        "payload": payload,
        "unique_key": f"{name}-{number}",
        "keys": {"customer": f"c{number % CUSTOMERS}"},
        "metadata": {"user": str(number), "source": "web"},
    }


class SteadyTraffic:
    """A Poisson process of `rate` submissions a second, over `callers` connections."""

    def __init__(self, url: str, rate: float, payload_bytes: int, callers: int) -> None:
        self.samples: list[Sample] = []
        self._url = f"{url}/v1/jobs"
        self._rate = rate
        self._payload_bytes = payload_bytes
        self._callers = callers
        self._random = random.Random(1)
        self._open: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        """Submit until cancelled. Raises an error if the node refuses a job."""
        connector = aiohttp.TCPConnector(limit=self._callers)
        async with (
            aiohttp.ClientSession(connector=connector) as session,
            asyncio.TaskGroup() as group,
        ):
            planned_s = time.monotonic()
            for number in itertools.count():
                planned_s += self._random.expovariate(self._rate)
                payload = self._random.randbytes(self._payload_bytes // 2).hex()
                body = json.dumps(ordinary_job("noop", number, payload)).encode()
                await asyncio.sleep(planned_s - time.monotonic())
                task = group.create_task(self._submit(session, body, planned_s))
                self._open.add(task)
                task.add_done_callback(self._open.discard)

    async def _submit(self, session: aiohttp.ClientSession, body: bytes, planned_s: float) -> None:
        headers = {"Content-Type": "application/json"}
        async with session.post(self._url, data=body, headers=headers) as response:
            answer = await response.read()
        if response.status != HTTPStatus.CREATED:
            raise RuntimeError(f"a job was refused: {response.status} {answer.decode()}")
        self.samples.append(Sample(planned_s, (time.monotonic() - planned_s) * 1000))

    async def since(self, began_s: float) -> list[Sample]:
        """Return the requests that were planned from `began_s` until now, once all have ended."""
        ended_s = time.monotonic()
        await asyncio.gather(*self._open)
        return [each for each in self.samples if began_s <= each.planned_s <= ended_s]
