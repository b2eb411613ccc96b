"""Reports the waits of a running job to the cluster, so that the cluster can detect deadlocks.

A job that waits for a job, a workflow or a lock reports the wait to the cluster after one second.
The cluster rejects a wait that can never end because its target depends on the waiting job.
"""

import asyncio
from asyncio.tasks import sleep  # A test may have replaced `asyncio.sleep` with a mock.
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar

from ..errors import Conflict, Deadlock, QuorateError, TooManyWaiting, Unavailable
from ..wire.workers import WaitsRequest
from . import payloads
from .connection.sync_async_bridge import switch_to_loop
from .connection.url_paths import path_of
from .current_job import CURRENT, RunningJob
from .durations import Duration
from .slot_loans import SlotLoan
from .transport import Transport

FIRST_SECONDS = 1.0  # most waits are over by then
PAUSE_SECONDS_MAX = 60.0
REFUSALS = (Deadlock.code, TooManyWaiting.code)

# The owner names of the enclosing lock blocks.
LOCK_OWNERS: ContextVar[tuple[str, ...]] = ContextVar("quorate_lock_owners", default=())

_end_reports: set[asyncio.Task[None]] = set()  # The event loop holds only weak references to tasks.


class _WaitReports:
    """The reports of one wait. `refusal` is set when `scope` interrupts the wait."""

    def __init__(
        self,
        job: RunningJob,
        transport: Transport,
        awaited: dict[str, str],
        loan: SlotLoan | None,
        *,
        has_timeout: bool,
    ) -> None:
        self._job = job
        self._transport = transport
        self._awaited = awaited
        self._loan = loan
        self._has_timeout = has_timeout
        self.scope = asyncio.timeout(None)
        self.refusal: Conflict | None = None
        self.task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self.task = asyncio.get_running_loop().create_task(self._report_periodically())

    async def _report(self, *, is_over: bool = False) -> None:
        job = self._job
        is_lent = self._loan is not None and self._loan.is_lent
        body = WaitsRequest(
            **self._awaited,
            lock_owners=[*LOCK_OWNERS.get()],
            attempt=job.attempt,
            keeps_slot=job.keeps_slot,
            has_lent_slot=is_lent and not is_over,
            is_over=is_over,
        )
        path = path_of("jobs", job.job_id, "waits")
        await self._transport.request("PUT", path, payloads.encode_payload(body))

    async def _report_periodically(self) -> None:
        loan = self._loan
        pause = FIRST_SECONDS
        while True:
            try:
                await self._report()
            except Unavailable:
                pass
            except QuorateError as error:
                if not (isinstance(error, Conflict) and error.code in REFUSALS):
                    return  # The attempt has ended.
                if loan is not None and not loan.is_lent:
                    loan.lend()
                    continue
                if not self._has_timeout:
                    self.refusal = error
                    self.scope.reschedule(0.0)
                    return
            await sleep(pause)
            if loan is None or loan.is_lent:  # Otherwise the holder may need this slot at any time.
                pause = min(2 * pause, PAUSE_SECONDS_MAX)

    async def report_end(self) -> None:
        with suppress(QuorateError):
            await self._report(is_over=True)


@asynccontextmanager
async def detecting_deadlock(
    transport: Transport, timeout: Duration | None, loan: SlotLoan | None = None, **awaited: str
) -> AsyncIterator[None]:
    """Reports the wait inside the block to the cluster, and interrupts it with a Conflict if the
    cluster finds a deadlock. Does nothing outside a job. A wait with a timeout is not interrupted.

    A wait for a lock has a `loan`. If that wait still has its slot, it first lends the slot.
    """
    get_context = CURRENT.get(None)
    if get_context is None or (timeout is not None and loan is None):
        yield
        return
    await switch_to_loop()
    reports = _WaitReports(get_context(), transport, awaited, loan, has_timeout=timeout is not None)
    loop = asyncio.get_running_loop()
    timer = loop.call_later(FIRST_SECONDS, reports.start)
    try:
        async with reports.scope:
            try:
                yield
            finally:
                timer.cancel()
                if reports.task is not None:
                    reports.task.cancel()
    except TimeoutError:
        if reports.refusal is not None:
            raise reports.refusal from None
        raise
    finally:
        if reports.task is not None and reports.refusal is None:
            task = loop.create_task(reports.report_end())
            _end_reports.add(task)
            task.add_done_callback(_end_reports.discard)
