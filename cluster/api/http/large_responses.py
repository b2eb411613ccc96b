"""Limits the bytes of large responses that a node builds and sends at a time.

One event or deploy can make hundreds of workers ask for their steps or payloads at once. Each
response is read back from disk, and stays in memory until its client has received it.
"""

import asyncio
from typing import Any

from cluster.api.http.endpoint_framework import ApiRequest

LARGE_BYTES = 64 << 10  # Smaller responses never wait.
MEMORY_DIVISOR = 32  # The responses share this part of the limit. Each has about three copies.
HOLD_SECONDS_MAX = 10.0  # After this time, a client that does not read no longer delays others.


class LargeResponses:
    """Lets requests proceed in the order of their arrival. One may always proceed alone."""

    def __init__(self) -> None:
        self._bytes = 0
        self._turn = asyncio.Lock()
        self._has_shrunk = asyncio.Event()

    async def admit(self, size: int, bytes_max: int) -> None:
        """Waits for room, which is then taken until the current task ends."""
        async with self._turn:
            while self._bytes and self._bytes + size > bytes_max:
                self._has_shrunk.clear()
                await self._has_shrunk.wait()
        self._bytes += size
        task = asyncio.current_task()
        assert task is not None

        def release(*_: object) -> None:
            if timer.cancelled():
                return
            timer.cancel()
            self._bytes -= size
            self._has_shrunk.set()

        timer = asyncio.get_running_loop().call_later(HOLD_SECONDS_MAX, release)
        task.add_done_callback(release)


async def until_response_fits(call: ApiRequest[Any, Any], size: int) -> None:
    """Waits until the node may build a response of `size` bytes. aiohttp gives each request a task
    that ends when the response is sent."""
    limit = call.node.vitals.memory.limit
    if limit and size >= LARGE_BYTES:
        await call.node.singletons.of(LargeResponses).admit(size, limit // MEMORY_DIVISOR)
