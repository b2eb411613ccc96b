"""Reports the actual costs of jobs (`ctx.used`) to the cluster, for the rates and budgets of their
keys.

Reports go over the worker's stream, where they share frames. A polling worker sends them by HTTP.
So does any worker after a refusal or the loss of its stream, which is safe because a report is a
total."""

import asyncio
import logging
from collections.abc import Callable, Container, Iterator
from contextvars import Context as Variables

import msgspec

from ..clients.connection.credentials import Credentials
from ..errors import QuorateError
from ..wire.frames import encode
from ..wire.frames.from_worker import COSTS_AT_ONCE, LABEL_CHARACTERS_MAX, UsedItem
from ..wire.parsing.size_limits import COUNT_MAX
from ..wire.workers import UsedRequest
from .frame_decoding import AttemptKey
from .node_transport import NodeTransport

log = logging.getLogger("quorate.worker")

REPORT_SECONDS = 20.0

Report = tuple[UsedItem, asyncio.Future[bool]]  # The future tells whether it was committed.


class CostOutbox:
    """Queues the frames `used`, and tracks each until the leader acknowledges it."""

    def __init__(self, wake: asyncio.Event) -> None:
        self.is_connected = False  # whether a stream takes the frames
        self.unsent: list[Report] = []
        self.unacknowledged: dict[int, list[Report]] = {}
        self._wake = wake

    async def send(self, key: AttemptKey, name: str, amount: int) -> bool:
        """Returns whether the cluster has committed the report."""
        if not (self.is_connected and _fits_a_frame(name, amount)):
            return False
        is_committed: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self.unsent.append((UsedItem(*key, name, int(amount)), is_committed))
        self._wake.set()
        return await is_committed

    def frames(self, next_number: Callable[[], int]) -> Iterator[bytes]:
        unsent, self.unsent = self.unsent, []
        for first in range(0, len(unsent), COSTS_AT_ONCE):
            seq = next_number()
            reports = self.unacknowledged[seq] = unsent[first : first + COSTS_AT_ONCE]
            yield encode(("used", seq, [item for item, _ in reports]))

    def ack(self, seq: int, refused: Container[int]) -> None:
        for item, is_committed in self.unacknowledged.pop(seq):
            if not is_committed.done():
                is_committed.set_result(item.job_id not in refused)

    def close(self) -> None:
        """Gives up all reports, because the stream is lost."""
        self.is_connected = False
        for reports in (self.unsent, *self.unacknowledged.values()):
            for _, is_committed in reports:
                if not is_committed.done():
                    is_committed.set_result(False)
        self.unsent.clear()
        self.unacknowledged.clear()


def _fits_a_frame(name: object, amount: int) -> bool:
    """An invalid frame would end the stream, whereas a request only gets an error."""
    if not isinstance(name, str):
        return False
    return name.isprintable() and len(name) <= LABEL_CHARACTERS_MAX and amount <= COUNT_MAX


class CostReporter:
    """Sends one worker's cost reports. If a report fails, the job's estimated cost stays in
    effect."""

    def __init__(self, nodes: list[str], credentials: Credentials, outbox: CostOutbox) -> None:
        self._outbox = outbox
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
                amount = unsent.pop(name)
                if not await self._outbox.send(key, name, amount):
                    await self._send_request(key, name, amount)
        finally:
            del self._unsent[key], self.in_flight[key]

    async def _send_request(self, key: AttemptKey, name: str, amount: int) -> None:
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
