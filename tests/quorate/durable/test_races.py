"""A race has the same winner in each attempt, however its ends reach the worker."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

import pytest
from attempts import Attempts

from quorate import Context
from quorate.application.durable.step_store_interface import StepMove
from quorate.testing.memory_step_store import MemoryStore
from quorate.wire.durable import MoveAnswer, StepsAnswer


async def first_of(**runners: Coroutine[Any, Any, Any]) -> str:
    """Whoever is done when the first one is."""
    tasks = [asyncio.create_task(each, name=name) for name, each in runners.items()]
    done, rest = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    if rest:
        await asyncio.wait(rest)
    return " ".join(sorted(task.get_name() for task in done))


async def winners(store: MemoryStore, race: Any) -> list[str]:
    """In the attempt that runs it, and in one that finds all of it saved."""
    found: list[str] = []

    async def function(ctx: Context) -> None:
        found.append(await race(ctx))
        if ctx.attempt == 1:
            raise ConnectionError

    job = Attempts(function, store)
    await job.attempt()
    await job.attempt()
    return found


async def quick() -> None:
    """It ends at once."""


class Together(MemoryStore):
    """Answers what was said side by side at one moment, as one request has it."""

    def __init__(self) -> None:
        super().__init__(idle="stay")
        self.turn = asyncio.Event()

    async def send_move(self, said: StepMove) -> MoveAnswer:
        answer = await super().send_move(said)
        if said.kind == "completed" and len(self.ended) < 3:
            await self.turn.wait()
        self.turn.set()
        return answer


async def test_what_one_request_has_saved_ends_one_by_one() -> None:
    async def race(ctx: Context) -> str:
        runners = {name: ctx.run(name, quick) for name in ("a", "b", "c")}
        return await first_of(**runners)

    assert await winners(Together(), race) == ["a", "a"]


class Late(MemoryStore):
    """An event comes beside the end of a step, and one of them is heard of later."""

    def __init__(self, event_is: str) -> None:
        super().__init__(idle="stay")
        self.event_is = event_is
        self.is_waited = asyncio.Event()

    async def send_move(self, said: StepMove) -> MoveAnswer:
        if said.kind == "wait":
            self.is_waited.set()
        if said.kind != "completed" or self.ended:
            return await super().send_move(said)
        if self.event_is == "before":
            listeners, self._listeners = self._listeners, []
            self.send("paid")
            answer = await super().send_move(said)
            asyncio.get_running_loop().call_later(0.01, *listeners)
            return answer
        answer = await super().send_move(said)
        self.send("paid")
        await asyncio.sleep(0.01)
        return answer


@pytest.mark.parametrize(("event_is", "first"), [("before", "paid"), ("after", "step")])
async def test_steps_and_events_end_in_the_order_that_is_saved(event_is: str, first: str) -> None:
    async def race(ctx: Context) -> str:
        return await first_of(
            step=ctx.run("step", store.is_waited.wait), paid=ctx.event("paid", timeout="1d")
        )

    store = Late(event_is)
    assert await winners(store, race) == [first, first]


async def turns() -> None:
    """As many as code needs to act on whatever it was told."""
    for _ in range(50):
        await asyncio.sleep(0)


class Slow(MemoryStore):
    """An event has ended before step `a`, which has to look for it while `b` ends, as after the
    death of a leader."""

    def __init__(self) -> None:
        super().__init__(idle="stay")
        self.is_waited, self.is_read, self.looks = (asyncio.Event() for _ in range(3))

    async def send_move(self, said: StepMove) -> MoveAnswer:
        if said.kind == "wait":
            self.is_waited.set()
        if said.kind != "completed" or self.ended:
            return await super().send_move(said)
        listeners, self._listeners = self._listeners, []
        self.send("paid")
        answer = await super().send_move(said)
        for listener in listeners:
            listener()
        await self.is_read.wait()  # for others; what it tells of `a` comes before the answer
        return answer

    async def read(self, after: int, *, news: bool = False) -> StepsAnswer:
        if news and self.is_read.is_set():
            self.looks.set()
        if news:
            self.is_read.set()
            await turns()
        return await super().read(after, news=news)


async def test_who_looks_for_earlier_ends_keeps_its_place() -> None:
    async def race(ctx: Context) -> str:
        paid = asyncio.create_task(ctx.event("paid", timeout="1d"))
        steps = {"a": store.is_waited.wait, "b": store.looks.wait}
        found = await first_of(**{name: ctx.run(name, call) for name, call in steps.items()})
        await paid
        return found

    store = Slow()
    assert await winners(store, race) == ["a", "a"]
    assert store.names == ["paid", "a", "b"]
