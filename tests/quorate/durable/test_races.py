"""Tests that a race has the same winner in every attempt, in whatever order results arrive."""

import asyncio
from collections.abc import Coroutine
from typing import Any

import pytest
from attempts import Attempts

from quorate import Context
from quorate.testing.memory_step_store import MemoryStepStore
from quorate.wire.durable import MoveAnswer, StepsAnswer
from quorate.wire.moves import AnyMove


async def first_of(**runners: Coroutine[Any, Any, Any]) -> str:
    """Returns the names of the runners that are done when the first one is."""
    tasks = [asyncio.create_task(each, name=name) for name, each in runners.items()]
    done, rest = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    if rest:
        await asyncio.wait(rest)
    return " ".join(sorted(task.get_name() for task in done))


async def winners(store: MemoryStepStore, race: Any) -> list[str]:
    """Returns the winner in the attempt that runs the race, and in the one that replays it."""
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
    """A step that ends at once."""


class Together(MemoryStepStore):
    """A store that answers concurrent moves all at once, as if they shared one request."""

    def __init__(self) -> None:
        super().__init__(idle="stay")
        self.turn = asyncio.Event()

    async def send_move(self, said: AnyMove) -> MoveAnswer:
        answer = await super().send_move(said)
        if said.kind == "completed" and len(self.ended) < 3:
            await self.turn.wait()
        self.turn.set()
        return answer


async def test_steps_that_were_saved_together_complete_one_by_one() -> None:
    async def race(ctx: Context) -> str:
        runners = {name: ctx.run(name, quick) for name in ("a", "b", "c")}
        return await first_of(**runners)

    assert await winners(Together(), race) == ["a", "a"]


class Late(MemoryStepStore):
    """A store in which an event and a step end together, and the earlier one is reported last."""

    def __init__(self, event_is: str) -> None:
        super().__init__(idle="stay")
        self.event_is = event_is
        self.is_waited = asyncio.Event()

    async def send_move(self, said: AnyMove) -> MoveAnswer:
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
    """Lets the event loop run often enough for the function to react to pending results."""
    for _ in range(50):
        await asyncio.sleep(0)


class Slow(MemoryStepStore):
    """A store in which an event ends before step `a`, as after a leader's death. Step `b` ends
    while `a` is still fetching that earlier result."""

    def __init__(self) -> None:
        super().__init__(idle="stay")
        self.is_waited, self.is_read, self.looks = (asyncio.Event() for _ in range(3))

    async def send_move(self, said: AnyMove) -> MoveAnswer:
        if said.kind == "wait":
            self.is_waited.set()
        if said.kind != "completed" or self.ended:
            return await super().send_move(said)
        listeners, self._listeners = self._listeners, []
        self.send("paid")
        answer = await super().send_move(said)
        for listener in listeners:
            listener()
        await self.is_read.wait()  # another read reports `a` before this answer does
        return answer

    async def read(self, after: int, *, news: bool = False) -> StepsAnswer:
        if news and self.is_read.is_set():
            self.looks.set()
        if news:
            self.is_read.set()
            await turns()
        return await super().read(after, news=news)


async def test_a_step_that_fetches_earlier_results_keeps_its_place() -> None:
    async def race(ctx: Context) -> str:
        paid = asyncio.create_task(ctx.event("paid", timeout="1d"))
        steps = {"a": store.is_waited.wait, "b": store.looks.wait}
        found = await first_of(**{name: ctx.run(name, call) for name, call in steps.items()})
        await paid
        return found

    store = Slow()
    assert await winners(store, race) == ["a", "a"]
    assert store.names == ["paid", "a", "b"]
