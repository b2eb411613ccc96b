"""A TCP relay that can stall, as a network does: connections stay open, and no byte passes."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from quorate.clients.sync import LoopThread

ACCEPT_TURNS = 10  # An accepted connection gets its task within four turns of the event loop.


class Relay:
    """Listens on the loopback port `port`, and passes everything on to the port `target`."""

    def __init__(self, port: int, target: int) -> None:
        self.port, self._target = port, target
        self._is_open = asyncio.Event()
        self._is_open.set()
        self._thread = LoopThread(self._stop)
        self._server = self._thread.run(asyncio.start_server(self._serve, "127.0.0.1", port))

    @contextmanager
    def stalled(self) -> Iterator[None]:
        self._thread.loop.call_soon_threadsafe(self._is_open.clear)
        try:
            yield
        finally:
            self._thread.loop.call_soon_threadsafe(self._is_open.set)

    def close(self) -> None:
        self._thread.run(self._stop_accepting())
        self._thread.stop()

    async def _stop_accepting(self) -> None:
        """asyncio leaks a connection whose server closes while it is still being accepted."""
        for listener in self._server.sockets:
            asyncio.get_running_loop().remove_reader(listener)
        for _ in range(ACCEPT_TURNS):
            await asyncio.sleep(0)

    async def _stop(self) -> None:
        self._server.close()
        self._server.abort_clients()
        await self._server.wait_closed()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            with suppress(OSError, asyncio.CancelledError):
                answers, requests = await asyncio.open_connection("127.0.0.1", self._target)
                await asyncio.gather(self._copy(reader, requests), self._copy(answers, writer))
        finally:
            writer.close()

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            with suppress(OSError):
                while True:
                    data = await reader.read(1 << 16)
                    await self._is_open.wait()
                    if not data:
                        return
                    writer.write(data)
                    await writer.drain()
        finally:
            writer.close()
