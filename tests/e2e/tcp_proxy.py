"""Helpers for tests that put a TCP proxy in front of a node."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar

from quorate import Worker
from quorate.worker import WorkerAborted

is_outside: ContextVar[bool] = ContextVar("is_outside", default=False)


async def pipe(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while data := await reader.read(65_536):
            writer.write(data)
            await writer.drain()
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
