"""Tests `quorate.testing.simulated` with threads, locks, clocks imported by name, other event
loops, and code that waits forever."""

import asyncio
import queue
import random
import sys
import threading
import time
import unittest
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import contextmanager
from datetime import UTC, datetime
from time import sleep
from typing import Any

import aiohttp
import pytest

from quorate import Context, Scheduler
from quorate.testing import Stuck, simulated
from quorate.testing.simulation import stall_detection as stalls
from tests.nightly import size

HOUR_S = 3600
POOL = ThreadPoolExecutor(2)  # as applications have one, from before the simulation
LOCK = threading.Lock()


async def outcome(function: Callable[..., Any], seed: int = 0) -> tuple[Any, float]:
    """Runs `function` as a task, and returns its result and the simulated hours it took."""
    app = Scheduler(name="shop")
    task = app.task(max_retries=0, timeout="9d")(function)
    async with simulated(app, seed=seed, nodes=1, workers=1) as world:
        begun = world.now
        value = await (await task.submit()).result()
        return value, round((world.now - begun).total_seconds() / HOUR_S, 1)


@pytest.mark.parametrize("clock", ["time", "time_ns", "monotonic", "perf_counter", "ctime"])
async def test_a_clock_function_can_be_a_step(clock: str) -> None:
    async def work(ctx: Context) -> bool:
        before = await ctx.run("before", getattr(time, clock))
        await ctx.run("pause", time.sleep, 5)
        return bool(await ctx.run("after", getattr(time, clock)) > before)

    assert (await outcome(work))[0] is True


@contextmanager
def reporter() -> Iterator[list[float]]:
    """A library's thread that wakes up now and then, for as long as the process lives."""
    slept: list[float] = []
    is_over = threading.Event()

    def report() -> None:
        while not is_over.is_set():
            begun = time.time()
            time.sleep(0.01)
            slept.append(time.time() - begun)

    thread = threading.Thread(target=report)
    thread.start()
    try:
        yield slept
    finally:
        is_over.set()
        thread.join()


@pytest.mark.real
async def test_threads_from_before_neither_move_time_nor_see_it() -> None:
    with reporter() as slept:
        async with simulated(Scheduler(name="shop"), nodes=1, workers=1) as world:
            begun, known = world.now, len(slept)
            while len(slept) < known + 9:
                threading.Event().wait(0.001)
                await asyncio.sleep(0)
            assert world.now == begun
            await world.run("100d")
        assert max(slept) < 86_400


async def test_threads_that_a_library_traces_take_turns_as_well(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    start = threading.Thread.start

    def traced_start(self: threading.Thread) -> None:
        """Wraps the thread's `run` method as Sentry does."""
        run = getattr(self.run, "__func__", self.run)
        monkeypatch.setattr(self, "run", lambda *_: run(threading.current_thread()))
        start(self)

    def work() -> bool:
        rung = threading.Event()
        thread = threading.Thread(target=rung.set)
        thread.start()
        thread.join()
        return rung.is_set()

    monkeypatch.setattr(threading.Thread, "start", traced_start)
    assert await outcome(work) == (True, 0.0)


@pytest.mark.real
async def test_threads_of_a_function_live_in_virtual_time() -> None:
    def work() -> list[object]:
        def wait(number: int) -> int:
            sleep(HOUR_S)
            return number

        def serve() -> None:
            while (number := calls.get()) is not None:
                time.sleep(HOUR_S)
                hours.append(datetime.now(UTC).hour + number)

        with ThreadPoolExecutor(2) as pool:
            numbers = [*pool.map(wait, range(4))]
        numbers += sorted(each.result() for each in as_completed([POOL.submit(wait, 9)]))
        calls: queue.Queue[int | None] = queue.Queue()
        hours: list[int] = []
        thread = threading.Thread(target=serve)
        thread.start()
        for each in (100, 200, None):
            calls.put(each)
        thread.join()
        with pytest.raises(queue.Empty):
            calls.get(timeout=HOUR_S)
        rung = threading.Event()
        threading.Timer(HOUR_S, rung.set).start()
        return [numbers, hours, rung.wait(9 * HOUR_S), threading.Event().wait(HOUR_S)]

    assert await outcome(work) == ([[0, 1, 2, 3, 9], [104, 205], True, False], 8.0)


@pytest.mark.real
async def test_async_code_may_use_threads_and_threads_event_loops() -> None:
    async def sleep_apart() -> int:
        begun = datetime.now()
        await asyncio.gather(*(asyncio.to_thread(time.sleep, HOUR_S) for _ in range(3)))
        return (datetime.now() - begun).seconds // 60

    def run_loop() -> int:
        asyncio.run(asyncio.sleep(HOUR_S))
        return datetime.now(UTC).hour

    assert await outcome(sleep_apart) == (60, 1.0)
    assert await outcome(run_loop) == (1, 1.0)


async def test_formatted_times_follow_the_simulated_clock() -> None:
    def tell() -> list[bool]:
        now = datetime.now()
        texts = time.strftime("%a %b %d %H"), time.ctime(), time.asctime()
        return [
            text.startswith(f"{now:%a %b} {now.day:{pad}} {now:%H}")
            for text, pad in zip(texts, ("02", "2", "2"), strict=True)
        ]

    assert await outcome(tell) == ([True] * 3, 0.0)


async def test_random_values_come_from_the_seed() -> None:
    def draw() -> list[object]:
        return [str(uuid.uuid4()), random.random()]

    first, again, other = [(await outcome(draw, seed))[0] for seed in (3, 3, 4)]
    assert first == again != other
    assert uuid.uuid4() != uuid.uuid4()


async def test_mocks_of_aiohttp_do_not_cut_the_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    """The test patches aiohttp as aioresponses does."""

    async def refuse(session: object, method: str, url: str, **options: object) -> None:
        raise aiohttp.ClientConnectionError(f"mocked {method} {url}")

    async def call() -> str:
        async with aiohttp.ClientSession() as session:
            with pytest.raises(aiohttp.ClientConnectionError) as caught:
                await session.get("http://bank.example.org/")
        return str(caught.value)

    monkeypatch.setattr(aiohttp.ClientSession, "_request", refuse)
    assert await outcome(call) == ("mocked GET http://bank.example.org/", 0.0)


async def test_a_wait_for_a_lock_can_take_simulated_hours() -> None:
    app = Scheduler(name="shop")

    @app.task(max_retries=0, timeout="9h")
    async def hold() -> int:
        async with app.lock("db:42", ttl=size(600, 30), wait="9h"):
            await asyncio.sleep(HOUR_S)
        return datetime.now(UTC).hour

    async with simulated(app, nodes=1, workers=1):
        jobs = [await hold.submit() for _ in range(3)]
        assert sorted([await job.result() for job in jobs]) == [1, 2, 3]


async def test_a_killed_worker_lets_go_of_its_locks() -> None:
    app = Scheduler(name="shop")

    @app.task(max_retries=9)
    def hold() -> str:
        with LOCK:
            time.sleep(HOUR_S)
        return "held"

    async with simulated(app, nodes=1, workers=1) as world:
        job = await hold.submit()
        await world.run("1m")
        world.kill_worker()
        assert await job.result() == "held"
    assert not LOCK.locked()


class TestUnittest(unittest.IsolatedAsyncioTestCase):
    async def test_its_event_loop_debugs(self) -> None:
        def plain() -> int:
            time.sleep(HOUR_S)
            return 1

        assert await outcome(plain) == (1, 1.0)


async def test_endless_waits_raise_stuck_with_the_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stalls, "WAIT_S", 2.0)
    monkeypatch.setattr(stalls, "YEARS_S", 86_400.0 * 9)
    app = Scheduler(name="shop")

    @app.cron("0 0 * * *")
    @app.task()
    async def nightly() -> None:
        """Time never ends."""

    @app.task()
    def lock_twice() -> None:
        lock = threading.Lock()
        with lock:
            lock.acquire(timeout=60)  # The timeout only lets the test process exit.

    @app.task()
    async def turn_on() -> None:
        while True:  # noqa: ASYNC110
            await asyncio.sleep(0)

    async def submit_turning() -> None:
        await (await turn_on.submit()).result()

    async def wait() -> None:
        await asyncio.Event().wait()

    async def submit() -> None:
        await (await lock_twice.submit()).result()

    async def block() -> None:
        lock = threading.Lock()
        lock.acquire()
        lock.acquire()

    async def turn() -> None:
        while True:  # noqa: ASYNC110
            await asyncio.sleep(0)

    for work, why in (
        (wait, r"two years of simulated time for the same thing.*\n.*asyncio.Event\(\).wait\(\)"),
        (submit, r"a synchronous function is blocked.*lock.acquire\(timeout=60\)"),
        (block, r"async code blocks the event loop: .*lock.acquire\(\)"),
        (turn, r"without time passing.*\n.*asyncio.sleep\(0\)"),
        (submit_turning, r"without time passing.*in turn_on: await asyncio.sleep\(0\)"),
    ):
        with pytest.raises(Stuck, match=why):
            async with simulated(app, nodes=1, workers=1):
                await work()


async def test_a_sleeping_function_is_interrupted_under_coverage_or_a_debugger() -> None:
    app, previous = Scheduler(name="shop"), sys.gettrace()

    @app.task(timeout=1, max_retries=0)
    def endless() -> None:
        while True:
            time.sleep(1)

    async with simulated(app, nodes=1, workers=1):
        job = await endless.submit()
        sys.settrace(lambda *event: None)
        try:
            assert (await job.wait()).error_type == "timeout"
        finally:
            sys.settrace(previous)
