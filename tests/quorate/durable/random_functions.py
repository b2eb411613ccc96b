"""Random durable functions, the tasks that interpret them, and the rules that their runs must obey.

A program is a list of nodes, and a node is a list `[kind, name, *arguments]`. The tasks return a
value for each node. Steps write to a ledger that stands for the outside world. `faults_of` compares
the result and the ledger with those of an undisturbed run, which `expected` computes. A real race
may go either way, so `expected` follows the branch that the ledger shows, and there must be one.
"""

import asyncio
import json
import os
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from quorate import Context, NonRetryable, Scheduler, SyncContext, current

Node = list[Any]
RETRY: Any = {"max_retries": 50, "retry": {"strategy": "fixed", "base_seconds": 0.05}}
KEEPING = ("wait_and_keep", "shield")  # The racer keeps running after its timeout.
RACES = ("timeout", "wait_for", "wait", "first", "nested_timeouts", "group", *KEEPING)
LEAVES = ("step", "step", "thread", "flaky", "fails", "slow", "sleep", "until", "value", "call")
ANYWHERE = (*LEAVES, "patched")
LEDGER_FILE = "RANDOM_FUNCTIONS_LEDGER"  # For tasks that have a process of their own.

if os.environ.get(LEDGER_FILE):  # In real time, the delay of a stopped job would take too long.
    RETRY["on_error"] = "fail"


# -- programs --------------------------------------------------------------------------------------


class Generator:
    """`scale` multiplies all durations."""

    def __init__(self, seed: int, *, is_async: bool, scale: float = 1.0) -> None:
        self._rng = Random(seed)
        self._is_async = is_async
        self._scale = scale
        self._count = 0
        self._is_guarded = False  # The whole program is inside a `try` with clean-up steps.
        self.events = 0  # The number of events that must be sent to the job.

    def program(self) -> list[Node]:
        self._is_guarded = self._rng.random() < 0.3
        nodes = self._block(2, is_cut=False, most=4)
        if self._rng.random() < 0.4:
            self.events = self._rng.randint(1, 3)
            how = self._rng.choice(("first", "timeout", "own")) if self._is_async else "own"
            listen = ["listen", "listen", how, self.events, self._rng.choice((3, 8)) * self._scale]
            nodes.insert(self._rng.randint(0, len(nodes)), listen)
        return [["guarded", "all", nodes]] if self._is_guarded else nodes

    def _seconds(self, *, may_be_long: bool = False) -> float:
        """Draws from few values, so that racers often end at the same time."""
        choices = (0.0, 0.01, 0.5, 0.5, 1.0, 1.0, 1.01, 2.0, *((5.0, 100.0) if may_be_long else ()))
        return self._rng.choice(choices) * self._scale

    def _block(self, depth: int, *, is_cut: bool, most: int = 2) -> list[Node]:
        return [self._node(depth, is_cut=is_cut) for _ in range(self._rng.randint(1, most))]

    def _node(self, depth: int, *, is_cut: bool) -> Node:
        """`is_cut`: the node is inside a race, so it may be cancelled at any point."""
        rng = self._rng
        self._count += 1
        name, kinds = f"n{self._count}", [*(LEAVES if is_cut else ANYWHERE)]
        if depth:
            kinds += ["guarded"] * (0 if is_cut else 2)
            kinds += ["race"] * 10 + ["gather", "group"] if self._is_async else []
            # An exception between steps would run the `finally`, as it does in any Python code.
            kinds += ["crash"] * (depth == 2 and not self._is_guarded)
        kind = rng.choice(kinds)
        if kind == "race":
            racer = self._block(depth - 1, is_cut=True)
            return [kind, name, rng.choice(RACES), self._seconds() + 0.01 * self._scale, racer]
        if kind in ("gather", "group"):
            return [kind, name, [self._block(depth - 1, is_cut=is_cut) for _ in range(2)]]
        if kind == "guarded":
            return [kind, name, self._block(depth - 1, is_cut=is_cut)]
        if kind == "value":
            return [kind, name, rng.choice(("now", "uuid", "random"))]
        return [kind, name, self._seconds(may_be_long=kind in ("sleep", "until"))]


# -- the outside world -----------------------------------------------------------------------------


class Entry(NamedTuple):
    """`what` is began, done (the effect), ended or received. `place` is the worker or process."""

    job: int
    name: str
    what: str
    place: str
    value: Any = None


class Outside:
    def __init__(self) -> None:
        self.entries: list[Entry] = []
        self.once: set[tuple[int, str]] = set()
        self.release = 1

    def place(self) -> str:
        return str(os.getpid())

    def write(self, job: int, name: str, what: str, value: Any = None) -> None:
        entry = Entry(job, name, what, self.place(), value)
        if path := os.environ.get(LEDGER_FILE):
            with Path(path).open("a") as file:
                file.write(json.dumps(entry) + "\n")
        else:
            self.entries.append(entry)

    def is_first_time(self, job: int, name: str) -> bool:
        is_first = (job, name) not in self.once
        self.once.add((job, name))
        return is_first

    async def work(self, job: int, name: str, seconds: float, value: Any = None) -> str:
        self.write(job, name, "began")
        try:
            await asyncio.sleep(seconds)
            self.write(job, name, "done", value)
        finally:
            self.write(job, name, "ended")
        return name

    def work_plainly(self, job: int, name: str, seconds: float, value: Any = None) -> str:
        self.write(job, name, "began")
        try:
            time.sleep(seconds)
            self.write(job, name, "done", value)
        finally:
            self.write(job, name, "ended")
        return name

    def flaky(self, job: int, name: str, seconds: float) -> str:
        if self.is_first_time(job, name):
            raise ConnectionError(name)
        return self.work_plainly(job, name, seconds)

    def slow_at_first(self, job: int, name: str, seconds: float) -> str:
        """The first try times out, in a call that cannot be interrupted."""
        is_first = self.is_first_time(job, name)
        return self.work_plainly(job, name, 3 * limit_of(seconds) if is_first else 0)


def limit_of(seconds: float) -> float:
    return seconds + 0.2


def decline() -> None:
    raise NonRetryable("declined")


outside = Outside()
app = Scheduler(name="shop")  # A false alarm of the replay check stops its job.


@app.task(**RETRY)
async def child(job: int, name: str, seconds: float, ctx: Context) -> str:
    return await ctx.run("work", outside.work, job, name, seconds)


# -- async functions -------------------------------------------------------------------------------


class AsyncRun:
    def __init__(self, ctx: Context, job: int) -> None:
        self.ctx, self.job = ctx, job

    async def block(self, nodes: list[Node]) -> list[Any]:
        return [await getattr(self, kind)(*arguments) for kind, *arguments in nodes]

    def received(self, name: str) -> str:
        outside.write(self.job, name, "received")
        return name

    async def step(self, name: str, seconds: float = 0.0, value: Any = None) -> str:
        return self.received(await self.ctx.run(name, outside.work, self.job, name, seconds, value))

    async def thread(self, name: str, seconds: float) -> str:
        return self.received(
            await self.ctx.run(name, outside.work_plainly, self.job, name, seconds)
        )

    async def flaky(self, name: str, seconds: float) -> str:
        return self.received(await self.ctx.run(name, outside.flaky, self.job, name, seconds))

    async def slow(self, name: str, seconds: float) -> str:
        limited = self.ctx.with_options(timeout=limit_of(seconds))
        return self.received(
            await limited.run(name, outside.slow_at_first, self.job, name, seconds)
        )

    async def fails(self, name: str, seconds: float) -> str:
        with suppress(NonRetryable):
            await self.ctx.run((name, "decline"), decline)
        return await self.step(name, seconds)

    async def sleep(self, name: str, seconds: float) -> None:
        await self.ctx.sleep(name, seconds)

    async def until(self, name: str, seconds: float) -> None:
        with self.ctx.part(name):
            await self.ctx.sleep("nap", until=await self.ctx.now() + timedelta(seconds=seconds))

    async def value(self, name: str, kind: str) -> str:
        with self.ctx.part(name):
            value = str(await getattr(self.ctx, kind)())
        await self.step(name, 0, value)
        return value

    async def call(self, name: str, seconds: float) -> str:
        return self.received(await self.ctx.call(name, child, self.job, name, seconds))

    async def patched(self, name: str, seconds: float) -> str:
        is_new = outside.release > 1 and await self.ctx.patched(name)
        return await self.step(f"{name} new" if is_new else f"{name} old", seconds)

    async def gather(self, name: str, blocks: list[list[Node]]) -> list[Any]:
        return [*await asyncio.gather(*map(self.block, blocks))]

    async def group(self, name: str, blocks: list[list[Node]]) -> list[Any]:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self.block(block)) for block in blocks]
        return [task.result() for task in tasks]

    async def crash(self, name: str, seconds: float) -> list[str]:
        """The attempt fails once, outside of any step, while two steps run."""

        async def fail() -> None:
            if outside.is_first_time(self.job, name):
                await asyncio.sleep(seconds / 2)
                raise RuntimeError("a bug between steps")

        steps = self.step(f"{name} a", seconds), self.thread(f"{name} b", seconds)
        return [*(await asyncio.gather(*steps, fail()))[:2]]

    async def guarded(self, name: str, block: list[Node]) -> list[Any]:
        try:
            await self.step(f"{name} reserve")
            return await self.block(block)
        finally:
            with self.ctx.uninterrupted():
                await self.step(f"{name} release", 0.01)
                await self.ctx.sleep((name, "settle"), 0.01 if len(block) > 1 else 3)
                await self.thread(f"{name} refund", 0.01)

    async def race(self, name: str, how: str, seconds: float, block: list[Node]) -> Any:
        try:
            result = await getattr(self, f"race_{how}")(name, seconds, block)
        except TimeoutError:
            return await self.step(f"{name} lost")
        await self.step(f"{name} won")
        return result

    async def race_timeout(self, name: str, seconds: float, block: list[Node]) -> Any:
        async with asyncio.timeout(seconds):
            return await self.block(block)

    async def race_wait_for(self, name: str, seconds: float, block: list[Node]) -> Any:
        return await asyncio.wait_for(self.block(block), seconds)

    async def race_nested_timeouts(self, name: str, seconds: float, block: list[Node]) -> Any:
        """The outer timer expires first, unless the step before the inner one is replayed."""
        async with asyncio.timeout(2 * seconds):
            await self.step(f"{name} first", 1.5 * seconds)
            with suppress(TimeoutError):
                return await asyncio.wait_for(self.block(block), seconds)
            return await self.step(f"{name} inner")

    async def race_wait(self, name: str, seconds: float, block: list[Node]) -> Any:
        task = asyncio.create_task(self.block(block))
        try:
            if (await asyncio.wait([task], timeout=seconds))[0]:
                return task.result()
            raise TimeoutError
        finally:
            task.cancel()

    async def race_wait_and_keep(self, name: str, seconds: float, block: list[Node]) -> Any:
        task = asyncio.create_task(self.block(block))
        try:
            is_late = not (await asyncio.wait([task], timeout=seconds))[0]
            await self.step(f"{name} late" if is_late else f"{name} in time")
            return await task
        finally:
            task.cancel()

    async def race_shield(self, name: str, seconds: float, block: list[Node]) -> Any:
        task, step = asyncio.create_task(self.block(block)), f"{name} in time"
        try:
            try:
                await asyncio.wait_for(asyncio.shield(task), seconds)
            except TimeoutError:
                step = f"{name} late"
            await self.step(step)
            return await task
        finally:
            task.cancel()

    async def race_first(self, name: str, seconds: float, block: list[Node]) -> Any:
        task = asyncio.create_task(self.block(block))
        limit = asyncio.create_task(self.ctx.sleep((name, "limit"), seconds))
        try:
            done, _ = await asyncio.wait([task, limit], return_when=asyncio.FIRST_COMPLETED)
            if task in done:
                return task.result()
            raise TimeoutError
        finally:
            task.cancel()
            limit.cancel()

    async def race_group(self, name: str, seconds: float, block: list[Node]) -> Any:
        async def fail() -> None:
            await self.ctx.sleep((name, "limit"), seconds)
            await self.ctx.run((name, "decline"), decline)

        async def in_group() -> asyncio.Task[Any]:
            with suppress(ExceptionGroup):
                async with asyncio.TaskGroup() as group:
                    task = group.create_task(self.block(block))
                    group.create_task(fail())
            return task

        # Before Python 3.13, a failed group breaks the `asyncio.timeout` of the task that it is in.
        task = await asyncio.create_task(in_group())
        if task.cancelled():
            raise TimeoutError
        return task.result()

    async def listen(self, name: str, how: str, count: int, seconds: float) -> list[int]:
        """Every event must arrive once, however many waits for it are given up."""
        heard, turn, topic = list[int](), 0, f"to:{self.job}"
        while len(heard) < count:
            turn += 1
            wait = self.ctx.event((name, turn), topic, timeout=seconds if how == "own" else "1d")
            task = asyncio.create_task(wait)
            tasks: list[asyncio.Task[Any]] = [task]
            if how == "first":
                tasks.append(asyncio.create_task(self.ctx.sleep((name, turn, "limit"), seconds)))
            try:
                timeout = seconds if how == "timeout" else None
                done, _ = await asyncio.wait(tasks, timeout=timeout, return_when="FIRST_COMPLETED")
            finally:
                for each in tasks:
                    each.cancel()
            if task in done and (event := task.result()) is not None:
                heard.append(event.payload)
        return heard


@app.task(**RETRY)
async def run_async(job: int, program: list[Any], ctx: Context) -> list[Any]:
    return await AsyncRun(ctx, job).block(program)


# -- plain functions -------------------------------------------------------------------------------


class PlainRun:
    def __init__(self, ctx: SyncContext, job: int) -> None:
        self.ctx, self.job = ctx, job

    def block(self, nodes: list[Node]) -> list[Any]:
        return [getattr(self, kind)(*arguments) for kind, *arguments in nodes]

    def received(self, name: str) -> str:
        outside.write(self.job, name, "received")
        return name

    def step(self, name: str, seconds: float = 0.0, value: Any = None) -> str:
        return self.received(self.ctx.run(name, outside.work, self.job, name, seconds, value))

    def thread(self, name: str, seconds: float) -> str:
        return self.received(self.ctx.run(name, outside.work_plainly, self.job, name, seconds))

    def flaky(self, name: str, seconds: float) -> str:
        return self.received(self.ctx.run(name, outside.flaky, self.job, name, seconds))

    def slow(self, name: str, seconds: float) -> str:
        limited = self.ctx.with_options(timeout=limit_of(seconds))
        return self.received(limited.run(name, outside.slow_at_first, self.job, name, seconds))

    def fails(self, name: str, seconds: float) -> str:
        with suppress(NonRetryable):
            self.ctx.run((name, "decline"), decline)
        return self.step(name, seconds)

    def sleep(self, name: str, seconds: float) -> None:
        self.ctx.sleep(name, seconds)

    def until(self, name: str, seconds: float) -> None:
        self.ctx.sleep(name, until=self.ctx.now() + timedelta(seconds=seconds))

    def value(self, name: str, kind: str) -> str:
        value = str(getattr(self.ctx, kind)())
        self.step(name, 0, value)
        return value

    def call(self, name: str, seconds: float) -> str:
        return self.received(self.ctx.call(name, child, self.job, name, seconds))

    def patched(self, name: str, seconds: float) -> str:
        is_new = outside.release > 1 and self.ctx.patched(name)
        return self.step(f"{name} new" if is_new else f"{name} old", seconds)

    def crash(self, name: str, seconds: float) -> list[str]:
        first = self.step(f"{name} a", seconds)
        if os.environ.get(LEDGER_FILE) and current().attempt == 1:
            os._exit(1)
        if outside.is_first_time(self.job, name):
            raise RuntimeError("a bug between steps")
        return [first, self.thread(f"{name} b", seconds)]

    def guarded(self, name: str, block: list[Node]) -> list[Any]:
        try:
            self.step(f"{name} reserve")
            return self.block(block)
        finally:
            with self.ctx.uninterrupted():
                self.ctx.run(f"{name} release", outside.work, self.job, f"{name} release", 0.01)
                self.thread(f"{name} refund", 0.01)

    def listen(self, name: str, how: str, count: int, seconds: float) -> list[int]:
        heard, turn = list[int](), 0
        while len(heard) < count:
            turn += 1
            if event := self.ctx.event((name, turn), f"to:{self.job}", timeout=seconds):
                heard.append(event.payload)
        return heard


@app.task(**RETRY)
def run_plain(job: int, program: list[Any], ctx: SyncContext) -> list[Any]:
    return PlainRun(ctx, job).block(program)


@app.task(kind="process", **RETRY)
def run_in_process(job: int, program: list[Any], ctx: SyncContext) -> list[Any]:
    return PlainRun(ctx, job).block(program)


# -- the rules -------------------------------------------------------------------------------------


class Judge:
    """Checks the ledger of one job. `dead` are the places that were killed or stopped."""

    def __init__(self, program: list[Node], entries: list[Entry], dead: set[str]) -> None:
        self._program = program
        self._entries = entries
        self._dead = dead
        self._by_name = defaultdict[str, list[Entry]](list)
        for entry in entries:
            self._by_name[entry.name].append(entry)
        self.faults: list[str] = []
        nodes = [*_all_nodes(program)]
        self._calls = {node[1] for node in nodes if node[0] == "call"}
        self._raced = {
            each[1] for node in nodes if node[0] == "race" for each in _all_nodes([node])
        }

    def faults_of(self, status: str, output: Any) -> list[str]:
        program = self._program
        if status == "cancelled":
            self._check_clean_up(program)
            for node in _all_nodes(program):
                if node[0] == "race":
                    self._branch(f"{node[1]} won", f"{node[1]} lost", is_needed=False)
        elif status != "completed":
            self.faults.append(f"the job is {status}: {output}")
        elif output != (expected := self.expected(program)):
            self.faults.append(f"the result is {output}, but should be {expected}")
        return self.faults_of_steps()

    def faults_of_steps(self) -> list[str]:
        for name, entries in self._by_name.items():
            self._check_step(name, entries)
        return self.faults

    def _check_step(self, name: str, entries: list[Entry]) -> None:
        running, done, is_received = list[str](), list[str](), False
        for entry in entries:
            if entry.what == "began":
                if is_received:
                    self.faults.append(f"{name} ran again after the function had its result")
                elif {*running} - self._dead:
                    self.faults.append(f"{name} ran beside itself")
                elif {*done} - self._dead and not self._may_be_cut_off(name):
                    self.faults.append(f"{name} ran again although its worker lives")
                running.append(entry.place)
            elif entry.what == "ended" and entry.place in running:
                running.remove(entry.place)
            elif entry.what == "done":
                done.append(entry.place)
            is_received = is_received or entry.what == "received"
        if len({entry.value for entry in entries if entry.what == "done"}) > 1:
            self.faults.append(f"{name} got different values")

    def _may_be_cut_off(self, name: str) -> bool:
        """A call in a race is cancelled with its job. If the caller's worker dies before the caller
        has saved a later step, the next attempt may call again."""
        return bool(self._dead) and name in self._raced and name in self._calls

    def _is_done(self, name: str) -> bool:
        return any(entry.what == "done" for entry in self._by_name.get(name, ()))

    def _step(self, name: str) -> str:
        if not self._is_done(name):
            self.faults.append(f"{name} has had no effect")
        return name

    def _branch(self, *names: str, is_needed: bool = True) -> str:
        """Returns which of these alternative steps has started. More than one is a fault."""
        taken = [name for name in names if name in self._by_name]
        if len(taken) > 1 or (is_needed and not taken):
            self.faults.append(f"of {names}, the function took {taken}")
        return taken[0] if taken else ""

    def expected(self, nodes: list[Node]) -> list[Any]:
        return [self._expected(*node) for node in nodes]

    def _expected(self, kind: str, name: str, *arguments: Any) -> Any:
        if kind in ("sleep", "until"):
            return None
        if kind == "value":
            self._step(name)
            return next((each.value for each in self._by_name[name] if each.what == "done"), None)
        if kind == "patched":  # The old step may have begun, unsaved, when its worker was stopped.
            old = self._by_name.get(f"{name} old", [])
            is_old = f"{name} new" not in self._by_name or any(e.what == "received" for e in old)
            return self._step(f"{name} old" if is_old else f"{name} new")
        if kind in ("gather", "group"):
            return [self.expected(block) for block in arguments[0]]
        if kind == "crash":
            return [self._step(f"{name} a"), self._step(f"{name} b")]
        if kind == "guarded":
            for step in ("reserve", "release", "refund"):
                self._step(f"{name} {step}")
            self._check_order(name, arguments[0])
            return self.expected(arguments[0])
        if kind == "listen":
            return [*range(arguments[1])]
        return self._race(name, *arguments) if kind == "race" else self._step(name)

    def _race(self, name: str, how: str, seconds: float, block: list[Node]) -> Any:
        if how in KEEPING:
            self._branch(f"{name} late", f"{name} in time")
        if self._branch(f"{name} won", f"{name} lost") == f"{name} lost":
            for node in _all_nodes(block):
                self._branch(f"{node[1]} won", f"{node[1]} lost", is_needed=False)
            return f"{name} lost"
        return f"{name} inner" if self._is_done(f"{name} inner") else self.expected(block)

    def _check_clean_up(self, program: list[Node]) -> None:
        for kind, name, *arguments in _all_nodes(program):
            if kind == "guarded" and f"{name} reserve" in self._by_name:
                self._step(f"{name} release")
                self._step(f"{name} refund")
                self._check_order(name, arguments[0])

    def _check_order(self, name: str, block: list[Node]) -> None:
        """Checks that no step of the `try` block starts after the clean-up has started."""
        inside, has_released = {node[1] for node in _all_nodes(block)}, False
        for entry in self._entries:
            has_released = has_released or entry.name == f"{name} release"
            is_inside = entry.name.partition(" ")[0] in inside and entry.name not in self._calls
            is_inside = is_inside and not entry.name.endswith(("release", "refund"))
            if has_released and is_inside and entry.what == "began":
                self.faults.append(f"{entry.name} began after {name} was released")


def _all_nodes(nodes: list[Node]) -> Iterator[Node]:
    for node in nodes:
        yield node
        if node[0] in ("gather", "group"):
            for block in node[2]:
                yield from _all_nodes(block)
        elif node[0] in ("guarded", "race"):
            yield from _all_nodes(node[-1])
