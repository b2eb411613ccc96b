"""Durable functions with common asyncio patterns, and the result that each must always return.

Their only side effect is to call `step`, which returns the number that it is given.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

from quorate import Context

Function = Callable[[Context, "Steps"], Coroutine[Any, Any, Any]]


class Declined(Exception):
    pass


class Steps:
    """A step function that counts its calls for each number."""

    def __init__(self) -> None:
        self.done: dict[int, int] = {}

    async def __call__(self, number: int) -> int:
        self.done[number] = self.done.get(number, 0) + 1
        await asyncio.sleep(0)
        return number

    async def decline(self, number: int) -> int:
        await self(number)
        raise Declined(f"number {number}")


async def gathered(ctx: Context, step: Steps) -> Any:
    found = await asyncio.gather(*(ctx.run(("n", n), step, n) for n in range(5)))
    return [*found, await ctx.run("last", step, 5)]


async def gathered_with_exceptions(ctx: Context, step: Steps) -> Any:
    once = ctx.with_options(max_retries=0)
    found = await asyncio.gather(
        ctx.run("a", step, 1),
        once.run("b", step.decline, 2),
        ctx.sleep("c", "1d"),
        ctx.event("d", timeout="2d"),
        return_exceptions=True,
    )
    return [str(each) for each in found]


async def grouped(ctx: Context, step: Steps) -> Any:
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(ctx.run(("n", n), step, n)) for n in range(3)]
        tasks.append(group.create_task(slow(ctx, step)))
    return [task.result() for task in tasks]


async def slow(ctx: Context, step: Steps) -> int:
    await ctx.sleep("nap", "3d")
    return await ctx.run("after the nap", step, 7)


async def group_that_fails(ctx: Context, step: Steps) -> Any:
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(ctx.sleep("for long", "30d"))
            group.create_task(ctx.with_options(max_retries=0).run("no", step.decline, 1))
    except* Declined as errors:
        told = [str(error) for error in errors.exceptions]
    return [*told, await ctx.run("refund", step, 2)]


async def first_of_several(ctx: Context, step: Steps) -> Any:
    async def late() -> int:
        await ctx.sleep("late", "2d")
        return await ctx.run("late step", step, 1)

    async def early() -> int:
        await ctx.sleep("early", "1d")
        return await ctx.run("early step", step, 2)

    tasks = {asyncio.create_task(late()), asyncio.create_task(early())}
    done, others = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in others:
        task.cancel()
    return [done.pop().result(), await ctx.run("last", step, 3)]


async def as_they_come(ctx: Context, step: Steps) -> Any:
    async def after(days: int) -> int:
        await ctx.sleep(("nap", days), f"{days}d")
        return await ctx.run(("n", days), step, days)

    found = []
    for each in asyncio.as_completed([after(3), after(1), after(2)]):
        found.append(await each)
        await ctx.run(("seen", len(found)), step, 10 + len(found))
    return found


async def shielded(ctx: Context, step: Steps) -> Any:
    task = asyncio.create_task(slow(ctx, step))
    return [await asyncio.shield(task), await ctx.run("last", step, 1)]


async def with_patience(ctx: Context, step: Steps) -> Any:
    async with asyncio.timeout(30):
        first = await ctx.run("a", step, 1)
    second = await asyncio.wait_for(ctx.run("b", step, 2), 30)
    async with asyncio.timeout(None):
        await ctx.sleep("nap", "1d")
    return [first, second, await asyncio.wait_for(ctx.run("c", step, 3), None)]


async def in_the_background(ctx: Context, step: Steps) -> Any:
    task = asyncio.create_task(slow(ctx, step))
    await ctx.sleep("shorter", "1d")
    first = await ctx.run("meanwhile", step, 1)
    return [first, await task]


async def with_a_queue(ctx: Context, step: Steps) -> Any:
    queue: asyncio.Queue[int | None] = asyncio.Queue(2)
    found: list[int] = []

    async def consume() -> None:
        while (number := await queue.get()) is not None:
            found.append(await ctx.run(("n", number), step, number))

    async with asyncio.TaskGroup() as group:
        group.create_task(consume())
        for number in range(5):
            await queue.put(number)
        await queue.put(None)
    return found


async def in_parts(ctx: Context, step: Steps) -> Any:
    async def pay(number: int) -> list[int]:
        with ctx.part("invoice", number):
            with ctx.part("card"):
                first = await ctx.run("charge", step, number)
            return [first, await ctx.run("charge", step, number + 10)]

    return await asyncio.gather(pay(1), pay(2))


async def steps_in_steps(ctx: Context, step: Steps) -> Any:
    async def both() -> list[int]:
        return [await ctx.run("inner", step, 1), await ctx.run("inner", step, 2)]

    return [await ctx.run("outer", both), await ctx.run("last", step, 3)]


async def with_managers(ctx: Context, step: Steps) -> Any:
    @asynccontextmanager
    async def account() -> AsyncIterator[int]:
        opened = await ctx.run("open", step, 1)
        yield opened
        await ctx.run("close", step, 2)

    async def numbers() -> AsyncIterator[int]:
        for number in range(3, 6):
            await ctx.sleep(("nap", number), "1d")
            yield await ctx.run(("n", number), step, number)

    async with account() as opened:
        return [opened, *[number async for number in numbers()]]


async def catches_what_is_raised(ctx: Context, step: Steps) -> Any:
    try:
        await ctx.with_options(max_retries=2).run("charge", step.decline, 1)
    except Declined as error:
        return [str(error), await ctx.run("cancel", step, 2)]


async def waits_for_answers(ctx: Context, step: Steps) -> Any:
    first = await ctx.event("first", "a", "b", timeout="1d")
    second = await ctx.event("second", "a", "b", timeout="1d")
    third = await ctx.event("a", timeout="1d")
    await ctx.run("n", step, 1)
    return [each and [each.name, each.payload] for each in (first, second, third)]


RETURNS: list[tuple[Function, Any]] = [
    (gathered, [0, 1, 2, 3, 4, 5]),
    (gathered_with_exceptions, ["1", "number 2", "None", "None"]),
    (grouped, [0, 1, 2, 7]),
    (group_that_fails, ["number 1", 2]),
    (first_of_several, [2, 3]),
    (as_they_come, [1, 2, 3]),
    (shielded, [7, 1]),
    (with_patience, [1, 2, 3]),
    (in_the_background, [1, 7]),
    (with_a_queue, [0, 1, 2, 3, 4]),
    (in_parts, [[1, 11], [2, 12]]),
    (steps_in_steps, [[1, 2], 3]),
    (with_managers, [1, 3, 4, 5]),
    (catches_what_is_raised, ["number 1", 2]),
    (waits_for_answers, [["b", 1], ["a", 2], ["a", 3]]),
]
MAY_REPEAT: dict[Function, dict[int, int]] = {catches_what_is_raised: {1: 3}}
