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
from .current_job import CURRENT
from .durations import Duration
from .transport import Transport

FIRST_SECONDS = 1.0  # most waits are over by then
PAUSE_SECONDS_MAX = 60.0
REFUSALS = (Deadlock.code, TooManyWaiting.code)

# The owner names of the enclosing lock blocks.
LOCK_OWNERS: ContextVar[tuple[str, ...]] = ContextVar("quorate_lock_owners", default=())

_end_reports: set[asyncio.Task[None]] = set()  # The event loop holds only weak references to tasks.


@asynccontextmanager
async def detecting_deadlock(
    transport: Transport, timeout: Duration | None, **awaited: str
) -> AsyncIterator[None]:
    """Reports the wait inside the block to the cluster, and interrupts it with a Conflict if the
    cluster finds a deadlock. Does nothing outside a job, or if the wait has a timeout."""
    get_context = CURRENT.get(None)
    if get_context is None or timeout is not None:
        yield
        return
    await switch_to_loop()
    interrupt_scope, refusals, context = asyncio.timeout(None), list[Conflict](), get_context()
    is_reported = False

    async def report(*, is_over: bool = False) -> None:
        body = WaitsRequest(
            **awaited, lock_owners=[*LOCK_OWNERS.get()], attempt=context.attempt,
            keeps_slot=context.keeps_slot, is_over=is_over,
        )  # fmt: skip
        await transport.request(
            "PUT", path_of("jobs", context.job_id, "waits"), payloads.encode_payload(body)
        )

    async def report_periodically() -> None:
        nonlocal is_reported
        pause = FIRST_SECONDS
        while True:
            is_reported = True
            try:
                await report()
            except Unavailable:
                pass
            except QuorateError as error:  # The attempt has ended.
                if isinstance(error, Conflict) and error.code in REFUSALS:
                    refusals.append(error)
                    interrupt_scope.reschedule(0.0)
                return
            await sleep(pause)
            pause = min(2 * pause, PAUSE_SECONDS_MAX)

    async def report_end() -> None:
        with suppress(QuorateError):
            await report(is_over=True)

    report_tasks: list[asyncio.Task[None]] = []
    loop = asyncio.get_running_loop()
    timer = loop.call_later(
        FIRST_SECONDS, lambda: report_tasks.append(loop.create_task(report_periodically()))
    )
    try:
        async with interrupt_scope:
            try:
                yield
            finally:
                timer.cancel()
                for task in report_tasks:
                    task.cancel()
    except TimeoutError:
        if refusals:
            raise refusals[0] from None
        raise
    finally:
        if is_reported and not refusals:
            task = loop.create_task(report_end())
            _end_reports.add(task)
            task.add_done_callback(_end_reports.discard)
