"""Tests of synchronous durable functions, which run in threads or in their own processes."""

import asyncio
import sys
import threading
import time
from collections.abc import AsyncIterator, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from quorate import Context, Scheduler, SyncContext, Worker, current
from quorate.application.durable.step_store_interface import SuspendTimeouts
from quorate.application.durable.waits_and_suspension import OpenWaits
from quorate.executors import JobLimits
from quorate.executors.command import require_limits
from quorate.testing import local_node

pytestmark = pytest.mark.usefixtures("forked")

IN_PROCESS = """
import os, time
from quorate import BeginAgain, Context, Scheduler, SyncContext, current

app = Scheduler(name=NAME)
AGAIN = {"strategy": "fixed", "base_seconds": 0.01, "jitter": False}

def note(name: str) -> str:
    current().log("ran", name)
    return name

async def on_loop(name: str) -> str:
    return note(name)

def declines() -> None:
    raise ValueError("declined")

@app.task(kind="process")
def submits(ctx: SyncContext) -> str:
    child = submits.submit_sync(key="child", queue="idle")
    ctx.event("go", timeout="1h")
    return child.id

@app.task(kind="process", max_retries=1, retry=AGAIN)
def order(number: int, ctx: SyncContext) -> list[str]:
    plan = ctx.run("plan", note, "a") + ctx.run("more", on_loop, "b")
    if ctx.attempt == 1:
        raise RuntimeError("again")
    said = ctx.event("paid", timeout="1h")
    if number < 10:
        raise BeginAgain(number + 10)
    return [plan, said.payload, ctx.run("last", note, str(number))]

@app.task(kind="process", max_retries=3)
def refused(ctx: Context) -> None:
    ctx.with_options(max_retries=0).run("pay", declines)

@app.task(kind="process")
def sleeps(ctx: Context) -> None:
    ctx.progress(0.5)
    ctx.sleep("long", "1h")

@app.task(kind="process")
def guards(ctx: Context) -> None:
    ctx.run("charge", note, "charge")
    guarded_sleep(ctx)

def guarded_sleep(ctx: Context) -> None:
    try:
        ctx.sleep("long", "1h")
    finally:
        ctx.run("refund", note, "refund")

@app.task(kind="process")
def spins(ctx: Context) -> None:
    ctx.with_options(undo=note).run("charge", note, "a")
    ctx.publish("charged", True)
    while True:
        time.sleep(0.01)

@app.task()
def spins_in_thread(ctx: Context) -> None:
    spins.function(ctx)

@app.task(kind="process")
def process_id() -> int:
    return os.getpid()
"""
MINE: ContextVar[str] = ContextVar("mine", default="")


def has_sandbox() -> bool:
    try:
        require_limits(JobLimits(), sandbox=True)
    except ValueError:
        return False
    return True


@pytest.fixture
async def app() -> AsyncIterator[Scheduler]:
    async with local_node() as url:
        scheduler = Scheduler(url, name="shop", retry_seconds=10)
        yield scheduler
        await scheduler.close()


@pytest.mark.counts_work
@pytest.mark.real
async def test_steps_run_once_in_the_thread_of_their_job(app: Scheduler) -> None:
    """Steps see the job's context variables. Async steps run on the worker's event loop."""
    ran: list[tuple[str, threading.Thread, str]] = []

    def note(name: str) -> str:
        assert current().run("within", str.upper, name) == name.upper()
        ran.append((name, threading.current_thread(), MINE.get()))
        return name

    async def on_loop(name: str) -> str:
        ran.append((name, threading.current_thread(), MINE.get()))
        return name

    @app.task(max_retries=1, retry={"strategy": "fixed", "base_seconds": 0.01, "jitter": False})
    def order(number: int, ctx: SyncContext) -> list[str]:
        assert isinstance(current(), SyncContext)
        MINE.set(f"job {number}")
        ran.append(("", threading.current_thread(), ""))
        plan = ctx.run("plan", note, "a")
        with ctx.part("of", number):
            plan += ctx.with_options(max_retries=0).run("plan", on_loop, "b")
        ctx.sleep("a moment", 0.01)
        if ctx.attempt == 1:
            raise RuntimeError("again")
        return [plan, ctx.run("last", note, "c")]

    async with Worker(app, slots=2):
        assert await (await order.submit(7)).result(60) == ["ab", "c"]
    assert [name for name, _, _ in ran] == ["", "a", "b", "", "c"]
    assert {own for name, _, own in ran if name} == {"job 7"}
    thread = ran[0][1]
    assert [each is thread for _, each, _ in ran[:3]] == [True, True, False]


@pytest.mark.real
async def test_a_stop_reaches_a_thread_that_waits_at_once(app: Scheduler) -> None:
    heard, waits = asyncio.Queue[str](), asyncio.Queue[None]()
    loop = asyncio.get_running_loop()

    @app.task()
    def sleeps(ctx: Context) -> None:
        loop.call_soon_threadsafe(waits.put_nowait, None)
        try:
            ctx.sleep("long", 1.9)  # too short for a suspension
        except BaseException as error:
            told = f"{type(error).__name__} {ctx.stop_reason}"
            loop.call_soon_threadsafe(heard.put_nowait, told)
            raise

    async with Worker(app, slots=2):
        handle = await sleeps.submit()
        await waits.get()
        await handle.cancel()
        async with asyncio.timeout(60):
            assert await heard.get() == "ThreadStopped cancelled"


@pytest.mark.counts_work
@pytest.mark.real
@pytest.mark.usefixtures("no_pauses")
async def test_steps_end_in_their_thread_when_time_is_up(app: Scheduler) -> None:
    """A step's own timeout interrupts it. A step that sees the job's timeout runs again."""
    ended = list[int]()

    @app.task(max_retries=1, retry={"strategy": "fixed", "base_seconds": 0.01, "jitter": False})
    def order(ctx: SyncContext) -> list[object]:
        def hangs() -> None:
            while True:
                time.sleep(0.001)

        def looks() -> int:
            while ctx.attempt == 1 and not ctx.cancelled:
                time.sleep(0.001)
            ended.append(ctx.attempt)
            return ctx.attempt

        try:
            ctx.with_options(timeout=0.05, max_retries=0).run("hangs", hangs)
        except Exception as error:
            return [type(error).__name__, ctx.run("looks", looks), ctx.attempt]
        return []

    async with Worker(app, slots=1):
        assert await (await order.submit(timeout=1)).result(60) == ["TimeoutError", 2, 2]
    assert ended == [1, 2]


async def test_tasks_can_be_called_where_a_loop_runs() -> None:
    """Tests call tasks directly. A `def` that returns a coroutine gets the async context."""
    app = Scheduler("http://127.0.0.1:1", name="shop")

    async def double(number: int) -> int:
        return number * await current().run("two", int, 2)

    def more(number: int) -> int:
        context = current()
        assert isinstance(context, SyncContext)
        return number + context.run("one", int, 1)

    @app.task()
    def plain(number: int, ctx: SyncContext) -> int:
        return ctx.run("more", more, ctx.run("double", double, number))

    async def hidden(number: int, ctx: Context) -> int:
        return await ctx.run("double", int.__mul__, number, 2)

    @app.task()
    def decorated(number: int, ctx: Context) -> Coroutine[Any, Any, int]:
        return hidden(number, ctx)

    assert plain(3) == 7
    assert await decorated(3) == 6


@pytest.fixture
def module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, app: Scheduler) -> Iterator[ModuleType]:
    (tmp_path / "steps_in_process.py").write_text(f"NAME = {app.name or None!r}{IN_PROCESS}")
    monkeypatch.syspath_prepend(tmp_path)
    import steps_in_process  # type: ignore[import-not-found]

    steps_in_process.app.use_nodes(app.nodes)
    yield steps_in_process
    del sys.modules["steps_in_process"]


@pytest.mark.counts_work
@pytest.mark.real
async def test_functions_in_a_process_save_steps_through_their_worker(
    app: Scheduler, module: ModuleType
) -> None:
    """This also works in the sandbox, where the process has no network."""
    async with Worker(module.app, slots=1, sandbox=has_sandbox()):
        handle = await app.submit("order", 7)
        declined = await (await app.submit("refused")).wait(60)
        assert (declined.error_type, declined.attempt) == ("ValueError", 1)
        # There is only one process, so this job can run only after the function is suspended.
        await (await app.submit("process_id")).result(60)
        await app.client.events.send("paid", "today")
        await app.client.events.send("paid", "tomorrow")
        assert await handle.result(60) == ["ab", "tomorrow", "17"]
        logs = [entry.text for entry in await app.client.jobs.logs(handle.id)]
        assert [line for text in logs for line in text.splitlines() if "ran" in line] == [
            "ran a", "ran b", "ran a", "ran b", "ran 17",
        ]  # fmt: skip


@pytest.mark.real
async def test_a_replay_in_a_process_gets_its_cancelled_child(
    app: Scheduler, module: ModuleType
) -> None:
    async with Worker(module.app, slots=1, queues=["default"]):
        handle = await app.submit("submits")
        # There is only one process, so this job can run only after the function is suspended.
        await (await app.submit("process_id")).result(60)
        (child,) = (await app.client.jobs.list(queue="idle")).items
        await app.client.jobs.cancel(child.id)
        await app.client.events.send("go")
        assert await handle.result(60) == child.id
        assert (await app.client.jobs.get(handle.id)).attempt == 2


@pytest.mark.counts_work
@pytest.mark.real
async def test_a_cancellation_stops_a_function_that_makes_no_further_call(
    app: Scheduler, module: ModuleType
) -> None:
    async def cancel(task: str) -> None:
        handle = await app.submit(task)
        await handle.state("charged", wait=60)
        while len(await app.client.jobs.steps(handle.id)) < 2:
            pass
        await handle.cancel()
        assert (await handle.wait(60)).status == "cancelled"
        assert (await app.client.jobs.steps(handle.id))[-1].name == ["charge", "(undo)"]

    async with Worker(module.app, slots=2):
        await asyncio.gather(cancel("spins"), cancel("spins_in_thread"))


@pytest.mark.real
async def test_a_suspended_function_frees_its_thread(
    app: Scheduler, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Catching the suspension has no effect: the function is resumed when its wait ends."""
    monkeypatch.setattr("quorate.worker.job_context_backend.IN_THREAD", SuspendTimeouts(0.05))
    left, loop = asyncio.Queue[str](), asyncio.get_running_loop()

    @app.task()
    def waits(ctx: SyncContext) -> str:
        try:
            said = ctx.event("paid", timeout="1d")
        except BaseException as error:
            told = f"{type(error).__name__} {ctx.stop_reason}"
            loop.call_soon_threadsafe(left.put_nowait, told)
            return "ignored"
        return f"{said and said.payload} {ctx.attempt}"

    async with Worker(app, slots=1) as worker:
        handle = await waits.submit()
        async with asyncio.timeout(60):
            assert await left.get() == "ThreadStopped waiting"
        await app.client.events.send("paid", "today")
        assert await handle.result(60) == "today 2"
        assert worker.finished_count == 2


@pytest.mark.in_ci
@pytest.mark.real
@pytest.mark.parametrize("waits_itself", [False, True])
async def test_a_function_is_not_suspended_while_one_of_its_threads_is_busy(
    app: Scheduler, monkeypatch: pytest.MonkeyPatch, waits_itself: bool
) -> None:
    monkeypatch.setattr("quorate.worker.job_context_backend.IN_THREAD", SuspendTimeouts(0.01, 0.01))
    looks, consider, may_end = asyncio.Queue[None](), OpenWaits.consider, threading.Event()

    def looked(waits: OpenWaits, *args: float) -> None:
        consider(waits, *args)
        looks.put_nowait(None)

    monkeypatch.setattr(OpenWaits, "consider", looked)

    @app.task()
    def helped(ctx: SyncContext) -> str:
        def wait() -> object:
            said = ctx.event("paid", timeout="1d")
            may_end.set()
            return said and said.payload

        def work() -> str:
            assert may_end.wait(60)
            return current().job_id

        with ThreadPoolExecutor() as pool:
            if not waits_itself:
                return f"{pool.submit(wait).result()} {ctx.attempt}"
            busy = pool.submit(ctx.run, "work", work)
            said = wait()
            assert busy.result(60) == ctx.job_id
            return f"{said} {ctx.attempt}"

    async with Worker(app, slots=1):
        handle = await helped.submit()
        async with asyncio.timeout(60):
            for _ in range(5):
                await looks.get()
        await app.client.events.send("paid", "today")
        assert await handle.result(60) == "today 1"


@pytest.mark.usefixtures("no_pauses")
async def test_polling_workers_hear_of_ended_waits() -> None:
    async with local_node(worker_ttl_seconds=1) as url:
        app, waits = Scheduler(url, name="shop", retry_seconds=10), asyncio.Event()

        @app.task()
        async def waiting(ctx: Context) -> str:
            waits.set()
            said = await ctx.event("paid", timeout="1d")
            return f"{said and said.payload} {ctx.attempt}"

        async with Worker(app, protocol="poll"):
            handle = await waiting.submit()
            async with asyncio.timeout(60):
                await waits.wait()
            await app.client.events.send("paid", "today")
            assert await handle.result(60) == "today 1"
        await app.close()


@pytest.mark.real
async def test_a_function_in_a_process_is_resumed_for_its_cancellation(
    app: Scheduler, module: ModuleType
) -> None:
    async with Worker(module.app, slots=2):
        jobs = [await app.submit(name) for name in ("sleeps", "guards")]
        for job in jobs:
            while "long" not in [step.name for step in await app.client.jobs.steps(job.id)]:
                await app.client.jobs.get(job.id, wait=0.05)
        for job in jobs:
            assert (await job.cancel()).status != "cancelled"
            assert (await job.wait(60)).status == "cancelled"
    assert "refund" in [step.name for step in await app.client.jobs.steps(jobs[1].id)]
