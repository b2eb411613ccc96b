"""A worker that takes tens of thousands of jobs at once, then gives them up or completes them.

Most workers have few jobs. A worker with very many must not stall the cluster for the others.
"""

import asyncio
from collections.abc import Iterator
from typing import Any

import aiohttp
import msgspec

from bench.extreme_frames import ITEMS
from bench.extreme_requests import JOBS, Ask
from quorate.wire.frames import COLUMNS, SUBPROTOCOL

BATCHES = 10  # Together, the most jobs that a worker may hold.
HELD = BATCHES * JOBS
WAYS = ("released", "bye", "lost", "completed")  # All but the last requeue the jobs.
LOOKS_SECONDS = 0.2  # The interval of polling whether the worker is gone.
BEAT_SECONDS = 1.0
PATIENCE_SECONDS = 60.0
_pack = msgspec.msgpack.encode


def ready_jobs() -> Iterator[Ask]:
    """Yield the requests that submit the worker's jobs."""
    many = msgspec.json.encode([{"name": "busy", "queue": "busy"}] * JOBS)
    for _ in range(BATCHES):
        yield Ask("jobs for one worker", "POST", "/v1/jobs/batch", many)


def _held(frame: list[Any]) -> list[tuple[int, int]]:
    """Return the attempts that a frame assigns."""
    match frame:
        case ["jobs", rows]:
            return [(row[0], row[1]) for row in rows]
        case ["like", _, _, _, _, ids, attempts, *_]:
            return list(zip(ids, attempts, strict=True))
    return []


def _ends(way: str, held: list[tuple[int, int]]) -> Iterator[list[Any]]:
    """Yield the frames that end all held attempts in the given way."""
    if way == "bye":
        yield ["bye"]
        return
    for seq, part in enumerate(zip(*[iter(held)] * ITEMS, strict=True), 1):
        yield [way, seq, *zip(*part, strict=True)] if way == "completed" else [way, seq, part]


class BusyWorker:
    """Call `take` to get all jobs, `come_back` to reconnect, then `end` with one of `WAYS`."""

    def __init__(self, port: int) -> None:
        self._url = f"http://127.0.0.1:{port}/v1/workers"
        self._id: str | None = None
        self._held: list[tuple[int, int]] = []

    async def take(self) -> None:
        self._session = aiohttp.ClientSession()
        await self._register()
        await self._socket.send_bytes(_pack(["credit", HELD]))
        async with asyncio.timeout(PATIENCE_SECONDS):
            while len(self._held) < HELD:
                self._held += _held(msgspec.msgpack.decode((await self._socket.receive()).data))

    async def _register(self) -> None:
        self._socket = await self._session.ws_connect(
            f"{self._url}/stream", protocols=(SUBPROTOCOL,), max_msg_size=0
        )
        offer = {
            "tasks": ["busy"], "queues": ["busy"], "slots": HELD, "speaks": [COLUMNS],
            "worker_id": self._id, "running": self._held,
        }  # fmt: skip
        await self._socket.send_bytes(_pack(["register", offer]))
        self._id = (await self._heard("registered"))[1]
        self._heartbeats = asyncio.create_task(self._beat())

    async def _beat(self) -> None:
        """Send heartbeats, because taking or ending so many jobs is slow on a busy machine."""
        while True:
            await asyncio.sleep(BEAT_SECONDS)
            await self._socket.send_bytes(_pack(["heartbeat"]))

    async def _hang_up(self) -> None:
        self._heartbeats.cancel()
        await self._socket.close()

    async def _heard(self, kind: str) -> list[Any]:
        """Wait for the next frame of this kind and return it."""
        async with asyncio.timeout(PATIENCE_SECONDS):
            while True:
                frame: list[Any] = msgspec.msgpack.decode((await self._socket.receive()).data)
                if frame[0] == kind:
                    return frame

    async def come_back(self) -> None:
        """Reconnect, and report all held attempts in the registration."""
        await self._hang_up()
        await self._register()

    async def end(self, way: str) -> None:
        """End all attempts, and wait until the cluster has removed the worker."""
        if way != "lost":
            for frame in _ends(way, self._held):
                await self._socket.send_bytes(_pack(frame))
                if way != "bye":
                    await self._heard("ack")
        if way in ("released", "completed"):
            await self._socket.send_bytes(_pack(["bye"]))
        await self._hang_up()
        while (await self._session.get(f"{self._url}/{self._id}")).status != 404:  # noqa: ASYNC110
            await asyncio.sleep(LOOKS_SECONDS)
        await self._session.close()
