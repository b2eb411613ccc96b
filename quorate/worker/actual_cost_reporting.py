"""Reports the actual costs of jobs (`ctx.used`) to the cluster, for the rate limits of their
keys."""

from __future__ import annotations

import asyncio
import logging
from contextvars import Context as Variables

import msgspec

from ..clients.connection.credentials import Credentials
from ..errors import QuorateError
from ..wire.workers import UsedRequest
from .frame_decoding import AttemptKey
from .node_transport import NodeTransport

log = logging.getLogger("quorate.worker")

REPORT_SECONDS = 20.0


class CostReporter:
    """Sends one worker's cost reports. If a report fails, the job's estimated cost stays in
    effect."""

    def __init__(self, nodes: list[str], credentials: Credentials) -> None:
        self._transport = NodeTransport(
            nodes, retry_seconds=REPORT_SECONDS, credentials=credentials
        )
        self.in_flight: dict[AttemptKey, asyncio.Task[None]] = {}
        self._unsent: dict[AttemptKey, dict[str, int]] = {}

    def report(self, key: AttemptKey, name: str, amount: int) -> None:
        """Sends a report in the background. Call it on the event loop. The reports of an attempt
        are sent one at a time, so that an older total cannot overtake a newer one."""
        self._unsent.setdefault(key, {})[name] = amount
        if key not in self.in_flight:
            self.in_flight[key] = asyncio.create_task(self._send_all(key), context=Variables())

    async def wait_sent(self, key: AttemptKey) -> None:
        """Waits until the reports of this attempt have been sent."""
        if task := self.in_flight.get(key):
            await asyncio.wait((task,), timeout=REPORT_SECONDS)

    async def _send_all(self, key: AttemptKey) -> None:
        unsent = self._unsent[key]
        try:
            while unsent:
                name = next(iter(unsent))
                await self._report_use(key, name, unsent.pop(name))
        finally:
            del self._unsent[key], self.in_flight[key]

    async def _report_use(self, key: AttemptKey, name: str, amount: int) -> None:
        job_id, attempt = key
        body = msgspec.json.encode(UsedRequest({name: amount}, attempt=attempt))
        try:
            await self._transport.request("PUT", f"/v1/jobs/{job_id}/used", body, replayable=True)
        except QuorateError as error:
            log.warning(
                "job %s: the rate-limit cost from ctx.used for the limit key %s could not be "
                "reported: %s",
                job_id,
                name,
                error,
            )

    async def close(self) -> None:
        """Closes the connections. Call it after all attempts have ended."""
        await self._transport.close()
