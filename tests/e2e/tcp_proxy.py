"""Helpers for tests that put a TCP proxy in front of a node."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from contextvars import ContextVar

from cluster.consensus.network.listener import split_address
from quorate import Worker
from quorate.worker import WorkerAborted

BAD_GATEWAY = b"HTTP/1.1 502 Bad Gateway\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"

is_outside: ContextVar[bool] = ContextVar("is_outside", default=False)


async def pipe(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while data := await reader.read(65_536):
            writer.write(data)
            await writer.drain()
    writer.close()


class FailingProxy:
    """A proxy between two loopback addresses, which can fail in one of the ways in `FAULTS`."""

    FAULTS = ("dies", "drops", "answers 502", "hangs up")

    def __init__(self, address: str, target: str) -> None:
        self.address = address
        self._target = target
        self._fault = ""
        self._writers: list[asyncio.StreamWriter] = []

    async def start(self) -> None:
        self._fault = ""
        self._server = await asyncio.start_server(self._serve, *split_address(self.address))

    def fail(self, fault: str) -> None:
        """With `drops`, open connections go silent, as they do behind a firewall."""
        self._fault = fault
        if fault in ("dies", "drops"):
            self._server.close()
        if fault != "drops":
            for writer in self._writers:
                writer.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError), closing(writer):
            if self._fault:
                await reader.read(65_536)
                writer.write(BAD_GATEWAY if self._fault == "answers 502" else b"")
                return
            from_node, to_node = await asyncio.open_connection(*split_address(self._target))
            self._writers += (writer, to_node)
            await asyncio.gather(self._copy(reader, to_node), self._copy(from_node, writer))

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(65_536):
            if not self._fault:
                writer.write(data)
        if self._fault != "drops":
            writer.close()


@asynccontextmanager
async def outside(worker: Worker) -> AsyncIterator[None]:
    is_outside.set(True)
    task = asyncio.create_task(worker.run())
    is_outside.set(False)
    try:
        yield
    finally:
        worker.abort()
        with suppress(WorkerAborted):
            await task
