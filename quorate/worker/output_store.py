"""Writes large outputs to the external store, and reads them into payloads that refer to them.

All store access runs outside the event loop.
"""

from __future__ import annotations

import asyncio
import logging

from ..clients.job_threads import run_apart
from ..clients.large_outputs import MARK, STORED_BYTES_MAX, LargeOutputs
from ..clients.payloads import FilledPayload
from ..clients.texts.masking import Mask
from ..clients.views import read
from ..errors import NotFound, PayloadInvalid, RetryLater, Unavailable
from ..wire.parsing.origins import MARK as ORIGIN_MARK
from ..wire.parsing.references import MARK as SECRET_MARK
from ..wire.workers import OutputLimitAnswer
from .frames import Key
from .secrets import SecretReader
from .store_outage import AGAIN_SECONDS, StoreOutage

logger = logging.getLogger("quorate.worker")

MARKS = (SECRET_MARK, MARK, ORIGIN_MARK)  # markers that a worker resolves before a job runs
ASKED_BYTES_MIN = 64 << 10  # The cluster accepts smaller outputs from any job.
LIMIT_BYTES = 1 << 20
OUTPUT_BYTES_MAX = 4 << 20  # without a store; the cluster's limit is usually lower
ANSWER_SECONDS = 10.0  # how long a starting worker waits for the store


class OutputStore:
    """One worker's access to the store of large payloads and outputs."""

    def __init__(self, outputs: LargeOutputs, mask: Mask, secrets: SecretReader) -> None:
        self._outputs = outputs
        self._mask = mask
        self._secrets = secrets
        self._outage = StoreOutage()

    def sweeping(self) -> asyncio.Task[None]:
        """Starts a task that removes unreferenced files until it is cancelled."""
        return asyncio.get_running_loop().create_task(self._sweep())

    async def _sweep(self) -> None:
        if self._outputs.address:
            from .store_sweep import StoreSweeper

            await StoreSweeper(self._secrets.transport, self._outputs).run()

    async def fill(self, key: Key, payload: bytes) -> bytes:
        """Replaces the references to secrets and large outputs in a payload. Raises the errors of
        `LargeOutputs.fill`, or RetryLater if the store is unavailable."""
        # Secrets are resolved first, so that a job's output cannot smuggle in a reference to one.
        payload = await self._secrets.fill(key, payload)
        if MARK not in payload:
            return payload
        text = await self._outage.read(lambda: self._read(key, payload))
        if text is payload:
            return payload
        if isinstance(payload, FilledPayload):
            return FilledPayload(text, payload.stored, payload.by_name)
        return FilledPayload(text, payload, {})

    def _read(self, key: Key, payload: bytes) -> bytes:
        text = self._outputs.fill(payload)
        if text is not payload:
            self._outputs.mark_used(key[0], payload)
        return text

    async def keep(self, key: Key, output: bytes) -> bytes:
        """Returns the output to report: the output itself, or a reference to it in the store."""
        if not self._outputs.address:
            return bounded(output)
        if len(output) <= (limit := await self._limit(key)).bytes:
            return output
        if len(output) > STORED_BYTES_MAX:
            raise _too_large(output, STORED_BYTES_MAX)
        return await self._outage.write(
            lambda: self._outputs.put(*key, self._mask.json(output), limit.mark)
        )

    async def _limit(self, key: Key) -> OutputLimitAnswer:
        """Asks for the job's output limit, which is higher if the cluster has to read the
        output."""
        try:
            found = await self._secrets.transport.request("GET", f"/v1/jobs/{key[0]}/output-limit")
        except NotFound:  # The nodes are of an earlier release.
            return OutputLimitAnswer(LIMIT_BYTES)
        except Unavailable as error:
            raise RetryLater(AGAIN_SECONDS, error.message) from None
        return read(found.body, OutputLimitAnswer)


async def require_store(outputs: LargeOutputs) -> None:
    """Checks the store when a worker starts. Raises QuorateError for an unusable address, and only
    warns if the store is down."""
    if not outputs.address:
        return
    try:
        async with asyncio.timeout(ANSWER_SECONDS):
            await run_apart(outputs.require_writable)
    except (Unavailable, TimeoutError) as error:
        told = str(error) or "the store of large outputs gives no answer"
        logger.warning("%s; until then jobs that need it are tried again", told)


def bounded(output: bytes) -> bytes:
    """Returns an output that goes to the cluster directly. Raises PayloadInvalid if it is too
    large."""
    if len(output) > OUTPUT_BYTES_MAX:
        advice = "start the worker with --large-outputs, or return a reference"
        raise _too_large(output, OUTPUT_BYTES_MAX, f": {advice}")
    return output


def _too_large(output: bytes, bytes_max: int, advice: str = "") -> PayloadInvalid:
    told = f"the result has {len(output)} bytes of JSON; at most {bytes_max} are kept"
    return PayloadInvalid(told + advice)
