"""Tests that a worker measures the CPU time and memory of its jobs."""

import asyncio
import os
import signal
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Literal

import pytest

from quorate import Batch, Client, Scheduler, Worker
from quorate.executors import cpu_and_memory_metering as measuring
from quorate.testing import local_node
from tests.quorate.observed_nodes import ObservedNode, StartWorker

pytestmark = pytest.mark.usefixtures("forked")

app = Scheduler(name="shop")
BUSY_SECONDS = 0.02
HELD_BYTES = 64 << 20


def _burn() -> None:
    until = time.thread_time() + BUSY_SECONDS
    while time.thread_time() < until:
        pass


@app.task()
async def on_the_loop() -> None:
    _burn()


@app.task()
def in_a_thread() -> None:
    _burn()


@app.task(kind="process", max_retries=0)
def waits_to_be_killed(path: str) -> None:
    bytearray(b"x" * HELD_BYTES)
    for _ in range(10):
        _burn()
    Path(path).write_text(str(os.getpid()))
    time.sleep(120)


@app.task(kind="process")
def in_a_process(size: int) -> None:
    held = b"x" * size
    _burn()
    assert len(held) == size


@pytest.mark.parametrize("protocol", ["stream", "poll"])
async def test_jobs_without_a_slot_do_not_pay(
    tmp_path: Path, protocol: Literal["stream", "poll"]
) -> None:
    """The jobs' total cost stays close to the cost of the worker, instead of five times that."""
    async with local_node(tmp_path) as url:
        shop = Scheduler(url, name="shop", retry_seconds=10)

        @shop.task(batch=Batch(size=10, wait="1m"))
        async def together(numbers: list[int]) -> None:
            await asyncio.sleep(0.5)

        @shop.task()
        async def waits() -> None:
            await (await sleeps.submit()).result()

        @shop.task()
        async def sleeps() -> None:
            await asyncio.sleep(0.5)

        async with Worker(shop, slots=1, price="3600/h", protocol=protocol):
            began = time.monotonic()
            jobs = [*await together.submit_many(range(10)), await waits.submit()]
            for job in jobs:
                await job.result(60)
            took = time.monotonic() - began
            views = [view async for view in shop.client.jobs.iterate()]
        await shop.close()
        costs = [view.cost for view in views if view.cost is not None]
        assert len(costs) == len(views) == 12
        assert sum(cost["micros"] for cost in costs) < 2 * took * 1e6
        assert all(each["cpu_seconds"] for cost in costs for each in cost["used"])


@pytest.mark.real
@pytest.mark.parametrize(
    ("price", "protocol"), [(None, "stream"), ("0.12/h", "stream"), ("0.12/h", "poll")]
)
async def test_each_kind_of_task_reports_its_usage(
    tmp_path: Path, price: str | None, protocol: Literal["stream", "poll"]
) -> None:
    async with local_node(tmp_path) as url, Client(url) as client:
        async with Worker(
            app, nodes=url, slots=1, price=price, protocol=protocol, built_in=["command"]
        ):
            used = []
            for name, payload in (
                ("on_the_loop", None),
                ("in_a_thread", None),
                ("in_a_process", HELD_BYTES),
                ("in_a_process", 0),
                ("command", {"command": "exit 0"}),
            ):
                job = await client.submit(name, payload)
                view = await client.jobs.get(job.id, wait=60)
                assert view.status == "completed", view
                assert (view.cost is None) == (
                    price is None and name in ("on_the_loop", "in_a_thread")
                )
                used.append(view.cost["used"] if view.cost is not None else [])
        if price is None:
            assert [len(each) for each in used] == [0, 0, 1, 1, 1]
            return
        (loop,), (thread,), (large,), (small,), (command,) = used
        assert min(each["cpu_seconds"] for each in (thread, large, small)) >= BUSY_SECONDS
        assert loop["cpu_seconds"] > 0
        assert command["cpu_seconds"] > 0
        assert loop["memory_bytes"] is thread["memory_bytes"] is command["memory_bytes"] is None
        if large["memory_bytes"] is not None:  # Linux reports it.
            assert large["memory_bytes"] > small["memory_bytes"] + HELD_BYTES / 2


@pytest.mark.real
async def test_async_jobs_are_charged_only_their_own_cpu_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only these jobs advance the fake clocks. The thread is on a CPU half of the time."""
    clock = SimpleNamespace(
        ns=10**9, thread_time_ns=lambda: clock.ns, perf_counter_ns=lambda: 2 * clock.ns
    )
    clock.monotonic = time.monotonic
    monkeypatch.setattr(measuring, "time", clock)
    met = asyncio.Barrier(2)
    async with local_node(tmp_path) as url:
        shop = Scheduler(url, name="shop", retry_seconds=10)

        @shop.task(max_retries=0)
        async def works(seconds: int) -> None:
            for _ in range(2):
                clock.ns += seconds * 10**9
                await met.wait()
            assert seconds < 5

        @shop.task(batch=Batch(size=2, wait="1m"))
        async def together(numbers: list[int]) -> None:
            clock.ns += 7 * 10**9

        @shop.task()
        async def nothing(number: int) -> None: ...

        jobs = [*await works.submit_many([1, 5]), *await together.submit_many([1, 2])]
        jobs += await nothing.submit_many([1, 2])
        async with Worker(shop, price="0.12/h"):
            views = [await shop.client.jobs.get(job.id, wait=60) for job in jobs]
        await shop.close()
    told = [[each["cpu_seconds"] for each in view.cost["used"]] for view in views if view.cost]
    assert (views[1].status, told[:2], told[4:]) == ("failed", [[2], [10]], [[], []])
    assert sorted(told[2:4]) == [[], [7]]


@pytest.mark.usefixtures("no_pauses")
async def test_a_measured_function_waits_for_other_jobs_and_is_stopped_in_time(
    tmp_path: Path,
) -> None:
    """Inspection and cancellation of a coroutine pass through the wrapper that measures it."""
    async with local_node(tmp_path) as url:
        shop, cleaned = Scheduler(url, name="shop", retry_seconds=10), asyncio.Event()

        @shop.task()
        async def inner() -> int:
            return 7

        @shop.task()
        async def outer() -> int:
            return await (await inner.submit()).result()

        @shop.task(timeout=0.05, max_retries=0)
        async def endless() -> None:
            try:
                await asyncio.Event().wait()
            finally:
                cleaned.set()

        async with Worker(shop, slots=1, price="0.12/h"):
            assert await (await outer.submit()).result(60) == 7
            view = await shop.client.jobs.get((await endless.submit()).id, wait=60)
        await shop.close()
    assert (view.status, cleaned.is_set()) == ("failed", True)


@pytest.mark.real
@pytest.mark.skipif(sys.platform != "linux", reason="others count memory otherwise")
async def test_a_command_larger_than_its_worker_reports_its_peak_memory(tmp_path: Path) -> None:
    size = measuring.peak_bytes() + HELD_BYTES
    async with (
        local_node(tmp_path) as url,
        Client(url) as client,
        Worker(nodes=url, built_in=["command"]),
    ):
        job = await client.submit("command", {"command": f"{sys.executable} -c 'b\"x\" * {size}'"})
        view = await client.jobs.get(job.id, wait=60)
    assert view.cost is not None
    assert view.cost["used"][0]["memory_bytes"] >= size


@pytest.mark.real
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux records a past peak")
@pytest.mark.parametrize("protocol", ["stream", "poll"])
async def test_running_and_killed_processes_show_their_usage(
    observed: ObservedNode, start_worker: StartWorker, tmp_path: Path, protocol: str
) -> None:
    def used(job_id: int) -> dict[str, float]:
        cost = observed.job(job_id)["cost"]
        return cost["used"][0] if cost else {"cpu_seconds": 0, "memory_bytes": 0}

    await start_worker(app, protocol=protocol, built_in=["command"])
    pid_file = tmp_path / "pid"
    function = await observed.add("waits_to_be_killed", str(pid_file), max_retries=0)
    command = await observed.add("command", {"command": "sleep 120"})
    await observed.until(lambda: used(function)["cpu_seconds"] >= 0.15 and pid_file.exists())
    await observed.until(lambda: used(command)["memory_bytes"])
    assert observed.status(function) == observed.status(command) == "running"
    assert used(function)["memory_bytes"] > HELD_BYTES > used(command)["memory_bytes"]
    os.kill(int(pid_file.read_text()), signal.SIGKILL)
    assert (await observed.finished(function))["status"] == "failed"
    assert used(function)["memory_bytes"] > HELD_BYTES


@pytest.mark.real
async def test_a_resize_ends_the_idle_processes_beyond_the_slots(
    observed: ObservedNode, start_worker: StartWorker
) -> None:
    worker = await start_worker(app, processes=3)
    pool = worker._runner._executors["in_a_process"]._tools.processes()  # type: ignore[union-attr]
    await observed.until(lambda: len(pool.idle_groups) == 3)
    async with Client(observed.urls) as client:
        await client.workers.resize(str(worker.worker_id), 1)
    await observed.until(lambda: len(pool.idle_groups) == 1)
    assert (await observed.finished(await observed.add("in_a_process", 0)))["status"] == "completed"
    assert len(pool.idle_groups) == 1
