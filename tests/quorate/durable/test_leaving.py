"""Tests that a function is suspended when all of its tasks are waiting, and only then."""

import asyncio
import sysconfig
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from attempts import Attempts

from quorate import Context
from quorate.application.durable.step_store_interface import SuspendTimeouts
from quorate.testing.memory_step_store import MemoryStepStore
from quorate.wire.durable import MoveAnswer
from quorate.wire.moves import AnyMove

Function = Callable[[Context], Awaitable[Any]]
SOON = SuspendTimeouts(stay_seconds=0.001, held_seconds=0.001, away_seconds_min=0.0)


def leaving(function: Function, *, patience: SuspendTimeouts = SOON, **options: Any) -> Attempts:
    store = MemoryStepStore(idle="leave")
    store.suspend_timeouts = patience
    return Attempts(function, store, **options)


async def until(is_so: Callable[[], Any]) -> None:
    async with asyncio.timeout(10):
        while not is_so():  # noqa: ASYNC110 -- nobody tells
            await asyncio.sleep(0.001)


async def looked(job: Attempts, times: int = 3) -> None:
    """Waits until the worker has checked `times` times whether to suspend the function."""
    waits, seen = job.run.context().function().waits, 0
    consider = waits.consider

    def count(*args: Any) -> None:
        nonlocal seen
        seen += 1
        consider(*args)

    waits.consider = count  # type: ignore[method-assign]
    waits._schedule_idle_check()
    await until(lambda: seen >= times)


async def busy_beside(ctx: Context, gate: asyncio.Event) -> None:
    task = asyncio.create_task(gate.wait())
    await ctx.sleep("nap", "1d")
    await task


async def in_a_group(ctx: Context, gate: asyncio.Event) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(gate.wait())
        await ctx.sleep("nap", "1d")


async def with_a_timeout(ctx: Context, gate: asyncio.Event) -> None:
    async with asyncio.timeout(None) as patience:
        patience.reschedule(asyncio.get_running_loop().time() + 60)
        task = asyncio.create_task(ctx.sleep("nap", "1d"))
        await asyncio.wait([task, asyncio.create_task(gate.wait())], return_when="FIRST_COMPLETED")


async def with_that_of_anyio(ctx: Context, gate: asyncio.Event) -> None:
    import anyio

    with anyio.fail_after(60):
        await ctx.sleep("nap", "1d")


async def with_wait_for(ctx: Context, gate: asyncio.Event) -> None:
    await asyncio.wait_for(ctx.sleep("nap", "1d"), 60)


async def with_a_thread(ctx: Context, gate: asyncio.Event) -> None:
    loop = asyncio.get_running_loop()
    thread = loop.run_in_executor(None, lambda: asyncio.run_coroutine_threadsafe(gate.wait(), loop))
    await asyncio.gather(ctx.sleep("nap", "1d"), asyncio.wrap_future(await thread))


@pytest.mark.parametrize(
    "function",
    [busy_beside, in_a_group, with_a_timeout, with_that_of_anyio, with_wait_for, with_a_thread],
)
async def test_a_function_is_not_suspended_while_it_has_other_work(function: Any) -> None:
    if function is with_that_of_anyio:
        pytest.importorskip("anyio")
    gate = asyncio.Event()
    job = leaving(lambda ctx: function(ctx, gate))
    job.begin()
    await until(lambda: job.store.names)
    await looked(job)
    assert job.store.away_until is None and job.runner.free_slots == 1  # a wait takes no slot
    gate.set()
    job.store.jump(86_400)
    assert await job.end() == ("done", None)


async def test_a_stopping_worker_suspends_a_function_or_hands_it_on_if_it_has_timers() -> None:
    async def waits(ctx: Context) -> None:
        await ctx.sleep("nap", "1d")

    for function, away in ((waits, 86_400), (lambda ctx: with_wait_for(ctx, asyncio.Event()), 0)):
        job = leaving(function, patience=SuspendTimeouts())
        job.begin()
        await until(lambda job=job: job.store.names)
        await asyncio.sleep(0.01)
        assert job.store.away_until is None
        job.runner.stop_accepting()
        assert await job.end() is None
        assert job.store.away_until == pytest.approx(job.store.time() + away, abs=5)


async def test_a_function_is_suspended_early_if_its_timeout_nears_or_it_holds_resources() -> None:
    async def function(ctx: Context) -> None:
        await ctx.sleep("nap", "1d")

    patience = SuspendTimeouts(60.0, 0.001)
    job = leaving(function, patience=patience)
    job.begin(timeout_ms=1_000)
    assert await job.end() is None
    job = leaving(function, patience=patience)
    job.store.holds = True
    assert await job.attempt() is None


@pytest.mark.parametrize("in_step", [True, False])
async def test_the_task_of_a_pool_neither_prevents_a_suspension_nor_ends_with_it(
    in_step: bool,
) -> None:
    queues, begun = list[asyncio.Queue[None]](), list[asyncio.Task[None]]()

    async def open_pool() -> None:
        queues.append(asyncio.Queue())
        begun.append(asyncio.create_task(queues[0].get()))

    async def function(ctx: Context) -> None:
        await (ctx.run("open", open_pool) if in_step else open_pool())
        await ctx.sleep("nap", "1d")

    job = leaving(function)
    assert await job.attempt() is None
    assert not begun[0].done()
    queues[0].put_nowait(None)
    await begun[0]


POOL = """
import asyncio

async def ping():
    while True:
        await asyncio.sleep(1)

async def read(gate):
    await gate.wait()

class Pool:
    def __init__(self, work):
        self.task = asyncio.create_task(work)
"""


def installed_pool() -> dict[str, Any]:
    library: dict[str, Any] = {}
    exec(compile(POOL, f"{sysconfig.get_paths()['purelib']}/pool.py", "exec"), library)
    return library


@pytest.mark.parametrize("work", ["ping", "read"])
async def test_a_busy_task_of_a_library_prevents_a_suspension(work: str) -> None:
    library, gate, pools = installed_pool(), asyncio.Event(), list[Any]()

    async def function(ctx: Context) -> None:
        pools.append(
            library["Pool"](library["ping"]() if work == "ping" else library["read"](gate))
        )
        await ctx.sleep("nap", "1d")

    job = leaving(function)
    job.begin()
    await until(lambda: job.store.names)
    await asyncio.sleep(5)
    assert job.store.away_until is None
    assert not pools[0].task.done()
    pools[0].task.cancel()
    job.store.jump(86_400)
    await job.end()


@pytest.mark.parametrize("how", ["variable", "list", "gather", "shield", "wait_for"])
async def test_a_task_of_a_library_that_the_function_needs_prevents_a_suspension(how: str) -> None:
    read, gate = installed_pool()["read"], asyncio.Event()

    async def function(ctx: Context) -> None:
        if how == "gather":
            await asyncio.gather(ctx.sleep("nap", "1d"), asyncio.gather(read(gate)))
        elif how == "shield":
            await asyncio.gather(ctx.sleep("nap", "1d"), asyncio.shield(read(gate)))
        elif how == "wait_for":
            await asyncio.gather(ctx.sleep("nap", "1d"), asyncio.wait_for(read(gate), 600))
        else:
            held: Any = asyncio.create_task(read(gate))
            held = [held] if how == "list" else held
            await ctx.sleep("nap", "1d")

    job = leaving(function)
    job.begin()
    await until(lambda: job.store.names)
    await looked(job)
    assert job.store.away_until is None
    gate.set()
    job.store.jump(86_400)
    assert await job.end() == ("done", None)


async def test_catching_the_suspension_has_no_effect() -> None:
    said: list[str] = []

    async def function(ctx: Context) -> str:
        try:
            await ctx.sleep("nap", "1d")
        except BaseException:
            said.append(str(ctx.stop_reason))
            for _ in range(2):  # no new step starts
                try:
                    await ctx.run("refund", said.append, "refund")
                except BaseException as error:
                    said.append(type(error).__name__)
            return "swallowed"
        return "slept"

    job = leaving(function)
    assert [await job.attempt() for _ in range(2)] == [None, ("done", "slept")]
    assert said == ["waiting", "CancelledError", "CancelledError"]


class Slow(MemoryStepStore):
    """A store that delays its answer to a suspension until `gate` is set."""

    def __init__(self) -> None:
        super().__init__(idle="leave")
        self.gate = asyncio.Event()
        self.is_asked = asyncio.Event()
        self.code = ""

    async def send_move(self, said: AnyMove) -> MoveAnswer:
        if said.kind != "leave":
            return await super().send_move(said)
        self.is_asked.set()
        await self.gate.wait()
        return MoveAnswer(self.code) if self.code else await super().send_move(said)


@pytest.mark.parametrize("code", ["news", "not_allowed"])
async def test_a_refused_suspension_changes_nothing(code: str) -> None:
    async def function(ctx: Context) -> str:
        found = await ctx.event("paid", timeout="1d")
        return "" if found is None else found.payload

    job = Attempts(function, Slow())
    store = job.store
    assert isinstance(store, Slow)
    store.code = code
    job.begin()
    await store.is_asked.wait()
    store.send("paid", "much")
    await asyncio.sleep(0.01)
    assert job.runner.running  # without the answer, the function might continue on two workers
    store.gate.set()
    assert await job.end() == ("done", "much")


@pytest.mark.parametrize("how", ["cancel", "stop", "drop", "release_all", "timeout"])
@pytest.mark.parametrize("where", ["step", "sleep", "event", "pause", "leaving"])
async def test_a_function_can_be_stopped_at_any_point(how: str, where: str) -> None:
    async def fail() -> None:
        raise ConnectionError

    async def function(ctx: Context) -> None:
        if where == "step":
            await ctx.run("step", asyncio.sleep, 60)
        elif where == "event":
            await ctx.event("paid", timeout="1d")
        elif where == "pause":
            await ctx.run("pause", fail)
        else:
            await ctx.sleep("nap", "1d")

    job = Attempts(function, Slow() if where == "leaving" else MemoryStepStore(idle="stay"))
    job.begin(timeout_ms=100 if how == "timeout" else 0)
    if isinstance(job.store, Slow):
        await job.store.is_asked.wait()
    elif where == "step":
        await asyncio.sleep(0.01)
    else:
        await until(lambda: job.store.moves)
        await asyncio.sleep(0.01)
    if how == "release_all":
        job.runner.release_all()
    elif how != "timeout":
        getattr(job.runner, how)([job.run.key])
    said = await job.end()
    expected = {"stop": "dead", "timeout": "failed", "release_all": "released"}.get(how)
    assert (None if said is None else said[0]) == expected
    assert job.runner.free_slots == 1
