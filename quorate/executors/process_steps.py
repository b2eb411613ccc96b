"""Steps of functions that have a process: the worker asks the cluster for them.

So they need no network of their own, and what several jobs say shares requests.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from typing import Any, TypeVar

import msgspec

from ..application.attempts.failures import is_postponed, retry_after_ms
from ..application.context import Context
from ..application.durable.sending import settled
from ..application.durable.store import ASKS, IN_THREAD, Said, Store, held
from ..errors import QuorateError, RetryLater
from ..wire.durable import MoveAnswer, StepsAnswer
from . import process_wire as wire
from .pool_process import PoolProcess

T = TypeVar("T")

HELD_SECONDS = 0.5  # since the worker has answered: then it is asked whether it has the job still


class PipeStore(Store):
    """Of one attempt, in its process."""

    patience = IN_THREAD

    def __init__(self, context: Context, send: Callable[[wire.Ask], None]) -> None:
        self._context = context
        self._send = send
        self._numbers = count(1)
        self._asked: dict[int, asyncio.Future[wire.Told]] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        self._held_at = 0.0

    def is_held(self, asked_at: float | None = None) -> bool:
        if asked_at is not None:
            self._held_at = asked_at
        return asyncio.get_running_loop().time() - self._held_at <= HELD_SECONDS

    async def read(self, after: int, *, news: bool = False) -> StepsAnswer:
        return await self._answer(StepsAnswer, self._ask(after=after, news=news))

    def say(self, said: Said) -> Awaitable[MoveAnswer]:
        return self._answer(MoveAnswer, self._ask(said=msgspec.json.encode(said)))

    def _ask(self, **asked: Any) -> int:
        self._loop, number = asyncio.get_running_loop(), next(self._numbers)
        self._asked[number] = self._loop.create_future()
        self._send(wire.Ask(*self._context.key, number, **asked))
        return number

    async def _answer(self, kind: type[T], number: int) -> T:
        asked_at = asyncio.get_running_loop().time()
        try:
            told = await self._asked[number]
        finally:
            del self._asked[number]
        if told.later_ms is not None:
            raise RetryLater(told.later_ms / 1000, told.error)
        if told.error:
            raise QuorateError(told.error)
        self._held_at = asked_at
        return msgspec.json.decode(told.answer, type=kind)

    # -- from the thread that listens ------------------------------------------------------------

    def hear(self, message: wire.Told | wire.Look | wire.Leaving) -> None:
        if self._loop is not None:
            with suppress(RuntimeError):  # it has ended
                self._loop.call_soon_threadsafe(self._hear, message)

    def _hear(self, message: wire.Told | wire.Look | wire.Leaving) -> None:
        if isinstance(message, wire.Look):
            self._looking = asyncio.ensure_future(self._context.function().look())
        elif isinstance(message, wire.Leaving):
            self._context.function().waits.consider()
        elif (future := self._asked.get(message.number)) is not None and not future.done():
            future.set_result(message)


class PipeSending:
    """What a step asks of `Sending`, in its process."""

    def __init__(self, send: Callable[[wire.Piece], None]) -> None:
        self._send = send

    def put(self, step: bytes, text: None) -> None:
        self._send(wire.Piece(text, step))

    async def taken(self) -> None:
        """The worker waits for that, before it saves what the step has returned."""


class ProcessSteps:
    """Stands for the function at the worker."""

    def __init__(self, context: Context, process: PoolProcess) -> None:
        self._context = context
        self._process = process
        self._store: Store | None = None  # once it has steps
        self._answering: set[asyncio.Task[None]] = set()

    def look(self) -> None:
        """Something may have ended that the function waits for."""
        if self._store is not None:
            self._process.send(wire.Look())

    def ask(self, message: wire.Ask) -> None:
        """In their order; not for a thread that an earlier job has left behind."""
        if (
            message.job_number,
            message.attempt,
        ) == self._context.key:
            task = asyncio.get_running_loop().create_task(self._answer(message))
            self._answering.add(task)
            task.add_done_callback(self._answering.discard)

    async def _answer(self, message: wire.Ask) -> None:
        answer: MoveAnswer | StepsAnswer
        store = self._store = self._store or self._context.step_store()
        try:
            if message.said:
                said = msgspec.json.decode(message.said, type=Said)
                await settled(self._context)
                answer = await (held(store, store.say) if said == ASKS else store.say(said))
            else:
                answer = await store.read(message.after, news=message.news)
        except QuorateError as error:
            later_ms = retry_after_ms(error) if is_postponed(error) else None
            told = str(error) or error.code
            self._process.send(wire.Told(message.number, b"", told, later_ms))
            return
        self._process.send(wire.Told(message.number, msgspec.json.encode(answer)))

    def close(self) -> None:
        """Nobody waits for answers any more. What was said reaches the cluster all the same."""
        for task in self._answering:
            task.cancel()
