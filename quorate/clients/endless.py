"""A job that waits for another one, or for a lock, says so after a moment. The cluster refuses a
wait that would be for ever, as what is waited for needs something of the job itself."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar

from msgspec.structs import replace

from ..errors import Conflict, Deadlock, QuorateError, TooManyWaiting, Unavailable, ValidationError
from ..wire.workers import WaitsRequest
from . import payloads
from .connection.blocking import on_loop
from .connection.paths import path_of
from .current_job import CURRENT, RunningJob
from .durations import Duration
from .transport import Transport

FIRST_SECONDS = 1.0  # most waits are over by then
PAUSE_SECONDS_MAX = 60.0
REFUSALS = (Deadlock.code, TooManyWaiting.code)

# The owners of the locks that were taken around this point, as the cluster knows them.
LOCK_OWNERS: ContextVar[tuple[str, ...]] = ContextVar("quorate_lock_owners", default=())

_told_ends: set[asyncio.Task[None]] = set()  # the loop keeps no task alive


async def _tell(transport: Transport, context: RunningJob, body: WaitsRequest) -> None:
    try:
        await transport.request(
            "PUT", path_of("jobs", context.job_id, "waits"), payloads.encode(body)
        )
    except ValidationError:
        if not body.keeps_slot:
            raise
        await _tell(transport, context, replace(body, keeps_slot=False))  # for an older node


@asynccontextmanager
async def unless_endless(
    transport: Transport, timeout: Duration | None, **awaited: str
) -> AsyncIterator[None]:
    """Ends what is awaited inside if that would never come, with the refusal as a Conflict. Outside
    of jobs nothing is told, nor of a wait with a timeout, which ends by itself."""
    get_context = CURRENT.get(None)
    if get_context is None or timeout is not None:
        yield
        return
    await on_loop()
    limit, refusals, context = asyncio.timeout(None), list[Conflict](), get_context()
    is_told = False

    async def tell(*, is_over: bool = False) -> None:
        body = WaitsRequest(
            **awaited, lock_owners=[*LOCK_OWNERS.get()], attempt=context.attempt,
            keeps_slot=context.keeps_slot, is_over=is_over,
        )  # fmt: skip
        await _tell(transport, context, body)

    async def watch() -> None:
        nonlocal is_told
        pause = FIRST_SECONDS
        while True:
            is_told = True
            try:
                await tell()
            except Unavailable:
                pass
            except QuorateError as error:  # the attempt is over, or the node of an older release
                if isinstance(error, Conflict) and error.code in REFUSALS:
                    refusals.append(error)
                    limit.reschedule(0.0)
                return
            await asyncio.sleep(pause)
            pause = min(2 * pause, PAUSE_SECONDS_MAX)

    async def tell_end() -> None:
        with suppress(QuorateError):
            await tell(is_over=True)

    watching: list[asyncio.Task[None]] = []
    loop = asyncio.get_running_loop()
    timer = loop.call_later(FIRST_SECONDS, lambda: watching.append(loop.create_task(watch())))
    try:
        async with limit:
            try:
                yield
            finally:
                timer.cancel()
                for task in watching:
                    task.cancel()
    except TimeoutError:
        if refusals:
            raise refusals[0] from None
        raise
    finally:
        if is_told and not refusals:
            task = loop.create_task(tell_end())
            _told_ends.add(task)
            task.add_done_callback(_told_ends.discard)
