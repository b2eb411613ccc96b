"""Tells the cluster what jobs have cost in fact, for the rates of their keys."""

from __future__ import annotations

import asyncio
import logging

import msgspec

from ..clients.connection.credentials import Credentials
from ..clients.transport import Transport
from ..errors import QuorateError
from ..wire.workers import UsedRequest
from .frames import Key

log = logging.getLogger("quorate.worker")

TELL_SECONDS = 20.0


class CostReporter:
    """Of one worker. What does not arrive in time is not told again: then the estimate stays."""

    def __init__(self, nodes: list[str], credentials: Credentials) -> None:
        self._transport = Transport(nodes, retry_seconds=TELL_SECONDS, credentials=credentials)
        self.telling: dict[Key, set[asyncio.Task[None]]] = {}

    def tell(self, key: Key, name: str, amount: int) -> None:
        """On the loop."""
        task = asyncio.create_task(self._report_use(key, name, amount))
        self.telling.setdefault(key, set()).add(task)

    async def told(self, key: Key) -> None:
        """Once the cluster knows all that was said of this attempt."""
        if tasks := self.telling.pop(key, None):
            await asyncio.wait(tasks, timeout=TELL_SECONDS)

    async def _report_use(self, key: Key, name: str, amount: int) -> None:
        job_id, attempt = key
        body = msgspec.json.encode(UsedRequest({name: amount}, attempt=attempt))
        try:
            await self._transport.request("PUT", f"/v1/jobs/{job_id}/used", body, replayable=True)
        except QuorateError as error:
            log.warning("job %s: what it used of %s is not known: %s", job_id, name, error)

    async def close(self) -> None:
        """Every attempt has ended."""
        await self._transport.close()
