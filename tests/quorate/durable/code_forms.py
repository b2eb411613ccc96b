"""Equivalent ways to write clean-up, concurrency and sequences, for `random_structures.py`.

All functions in one table mean the same in plain Python, and the first is the simplest. This module
knows nothing about Quorate, like a helper library. It is also loaded as an installed package and
without its source.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import (
    AsyncExitStack,
    ExitStack,
    aclosing,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from dataclasses import dataclass
from typing import Any

try:
    import anyio
except ImportError:
    anyio = None  # type: ignore[assignment]

Work = Callable[[], Awaitable[None]]
PlainWork = Callable[[], None]

FORMS: dict[str, dict[str, Any]] = {}


def form(table: str) -> Callable[[Any], Any]:
    return lambda function: FORMS.setdefault(table, {}).setdefault(function.__name__, function)


# -- run `body`, and then `clean_up` however the body ends -----------------------------------------


class Manager:
    def __init__(self, clean_up: Work) -> None:
        self._clean_up = clean_up

    async def __aenter__(self) -> None: ...

    async def __aexit__(self, *error: object) -> None:
        await self._clean_up()


@dataclass(slots=True)
class Payments:
    clean_up: Work

    @asynccontextmanager
    async def refunding(self) -> AsyncIterator[None]:
        try:
            yield
        finally:
            await self.clean_up()

    @property
    def saga(self) -> Manager:
        return Manager(self.clean_up)


class Saga(AsyncExitStack):
    def compensate(self, clean_up: Work) -> None:
        self.push_async_callback(clean_up)


@form("guard")
async def try_finally(body: Work, clean_up: Work) -> None:
    try:
        await body()
    finally:
        await clean_up()


@form("guard")
async def except_and_raise(body: Work, clean_up: Work) -> None:
    try:
        await body()
    except BaseException:
        await clean_up()
        raise
    await clean_up()


@form("guard")
async def raise_later(body: Work, clean_up: Work) -> None:
    caught = None
    try:
        await body()
    except asyncio.CancelledError as error:
        caught = error
    await clean_up()
    if caught is not None:
        raise caught


@form("guard")
async def shielded(body: Work, clean_up: Work) -> None:
    try:
        await body()
    finally:
        await asyncio.shield(clean_up())


@form("guard")
async def manager_from_method(body: Work, clean_up: Work) -> None:
    async with Payments(clean_up).refunding():
        await body()


@form("guard")
async def manager_from_property(body: Work, clean_up: Work) -> None:
    payments = Payments(clean_up)
    async with payments.saga:
        await body()


@form("guard")
async def manager_in_manager(body: Work, clean_up: Work) -> None:
    @asynccontextmanager
    async def outer() -> AsyncIterator[None]:
        async with Manager(clean_up):
            yield

    async with outer():
        await body()


@form("guard")
async def manager_in_variable(body: Work, clean_up: Work) -> None:
    async def under(manager: Any, work: Work) -> None:
        async with manager:
            await work()

    await under(nullcontext(), lambda: under(Manager(clean_up), body))


@form("guard")
async def exit_stack(body: Work, clean_up: Work) -> None:
    async with Saga() as saga:
        saga.compensate(clean_up)
        await body()


@form("guard")
async def closed_generator(body: Work, clean_up: Work) -> None:
    async def leases() -> AsyncGenerator[None, None]:
        try:
            while True:
                yield
        finally:
            await clean_up()

    async with aclosing(leases()) as generator:
        async for _ in generator:
            await body()
            break


@form("plain guard")
def plain_finally(body: PlainWork, clean_up: PlainWork) -> None:
    try:
        body()
    finally:
        clean_up()


@dataclass
class Booking:
    cancel: PlainWork


@form("plain guard")
def plain_method(body: PlainWork, clean_up: PlainWork) -> None:
    booking = Booking(clean_up)
    try:
        body()
    except BaseException:
        booking.cancel()
        raise
    booking.cancel()


@form("plain guard")
def plain_manager(body: PlainWork, clean_up: PlainWork) -> None:
    @contextmanager
    def saga() -> Iterator[None]:
        with ExitStack() as stack:
            stack.callback(clean_up)
            yield

    with saga():
        body()


# -- run parts one after another -------------------------------------------------------------------


@form("sequence")
async def loop(parts: list[Work]) -> None:
    for part in parts:
        await part()


@form("sequence")
async def generator(parts: list[Work]) -> None:
    async def progress() -> AsyncIterator[None]:
        for part in parts:
            await part()
            yield

    async for _ in progress():
        pass


@form("sequence")
async def task_each(parts: list[Work]) -> None:
    for part in parts:
        await asyncio.ensure_future(part())


@form("sequence")
async def under_lock(parts: list[Work]) -> None:
    await _limited(parts, asyncio.Lock())


@form("sequence")
async def listener(parts: list[Work]) -> None:
    """A background task does the work, while this one awaits an `asyncio.Event`."""
    is_done = asyncio.Event()

    async def listen() -> None:
        await loop(parts)
        is_done.set()

    async with _started([listen]):
        await is_done.wait()


# -- run branches concurrently ---------------------------------------------------------------------


@asynccontextmanager
async def _started(branches: list[Work]) -> AsyncIterator[list[asyncio.Future[None]]]:
    tasks: list[asyncio.Future[None]] = [asyncio.ensure_future(branch()) for branch in branches]
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


@form("parallel")
async def task_group(branches: list[Work]) -> None:
    async with asyncio.TaskGroup() as group:
        for branch in branches:
            group.create_task(loop([branch]))


@form("parallel")
async def gather(branches: list[Work]) -> None:
    await asyncio.gather(*(branch() for branch in branches))


@form("parallel")
async def staggered(branches: list[Work]) -> None:
    async def after(seconds: float, branch: Work) -> None:
        await asyncio.sleep(seconds)
        await branch()

    await asyncio.gather(*(after(0.3 * number, each) for number, each in enumerate(branches)))


@form("parallel")
async def as_completed(branches: list[Work]) -> None:
    async with _started(branches) as tasks:
        for task in asyncio.as_completed(tasks):
            await task


@form("parallel")
async def wait_for_each(branches: list[Work]) -> None:
    async with _started(branches) as tasks:
        pending = set(tasks)
        while pending:
            _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)


@form("parallel")
async def in_background(branches: list[Work]) -> None:
    async with _started(branches[1:]) as tasks:
        await branches[0]()
        await asyncio.wait(tasks)


@form("parallel")
async def anyio_group(branches: list[Work]) -> None:
    """Anyio cancels every `await` of a cancelled task, so clean-up needs a shield."""

    async def cancelled_once(branch: Work) -> None:
        task = asyncio.ensure_future(branch())
        try:
            await asyncio.wait([task])
        finally:
            task.cancel()
            with anyio.CancelScope(shield=True):
                await asyncio.wait([task])

    if anyio is None:
        await task_group(branches)
        return
    async with anyio.create_task_group() as group:
        for branch in branches:
            group.start_soon(cancelled_once, branch)


# -- run branches in their order, two at a time ----------------------------------------------------


async def _limited(branches: list[Work], limit: Any) -> None:
    async def run(branch: Work) -> None:
        async with limit:
            await branch()

    await asyncio.gather(*map(run, branches))


@form("pool")
async def semaphore(branches: list[Work]) -> None:
    await _limited(branches, asyncio.Semaphore(2))


@form("pool")
async def anyio_semaphore(branches: list[Work]) -> None:
    await _limited(branches, (anyio or asyncio).Semaphore(2))


@form("pool")
async def queue(branches: list[Work]) -> None:
    waiting = asyncio.Queue[Work]()

    async def consume() -> None:
        while True:
            await (await waiting.get())()
            waiting.task_done()

    async with _started([consume, consume]):
        for branch in branches:
            await waiting.put(branch)
        await waiting.join()
