"""A stand-in for a service that answers 429 to calls beyond its capacity."""

import asyncio
import random
from email.message import Message
from urllib.error import HTTPError


def too_many_requests() -> HTTPError:
    return HTTPError("/", 429, "Too Many Requests", Message(), None)


class OverloadedService:
    """A call takes about a second, and a refusal a fiftieth of that."""

    def __init__(self, capacity: int, seed: int = 0) -> None:
        self.capacity = capacity
        self.active = 0
        self.refused = 0
        self.served: list[int] = []
        self._random = random.Random(seed)

    async def call(self, number: int) -> None:
        if self.active >= self.capacity:
            self.refused += 1
            await asyncio.sleep(self._random.uniform(0.01, 0.03))
            raise too_many_requests()
        self.active += 1
        try:
            await asyncio.sleep(self._random.uniform(0.5, 1.5))
        finally:
            self.active -= 1
        self.served.append(number)
