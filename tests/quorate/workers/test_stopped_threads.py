"""A stopped async job keeps running, and keeps its locks, until its calls in threads have ended."""

import asyncio
import sys
import time
from asyncio.subprocess import PIPE
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
from observed_nodes import ObservedCluster, ObservedNode, StartProcess, ended, simulation

from quorate import Batch, Client, Context
from quorate.testing import local_node

pytestmark = pytest.mark.usefixtures("forked")

APART = ["a begins", "a ends", "b begins", "b ends"]
OVERLAPPING = ["a begins", "b begins", "b ends", "a ends"]


def write(ledger: list[str], name: str, seconds: float) -> None:
    ledger.append(f"{name} begins")
    time.sleep(seconds if name == "a" else 0)
    ledger.append(f"{name} ends")


@pytest.mark.parametrize("protocol", ["stream", "poll"])
@pytest.mark.parametrize("stop", ["timeout", "cancel"])
@pytest.mark.parametrize("call", ["to_thread", "own pool"])
@simulation()
async def test_the_next_holder_waits_for_the_thread(
    cluster: ObservedCluster, call: str, stop: str, protocol: str
) -> None:
    ledger: list[str] = []
    pool = ThreadPoolExecutor(2)

    @cluster.app.task(locks=["file"], max_retries=0)
    async def work(name: str) -> None:
        if call == "to_thread":
            await asyncio.to_thread(write, ledger, name, 20)
        else:
            await asyncio.get_running_loop().run_in_executor(pool, write, ledger, name, 20)

    await cluster.start_worker(protocol=protocol)
    first = await work.submit("a", timeout=1 if stop == "timeout" else 600)
    await cluster.until(lambda: ledger)
    await work.submit("b")
    if stop == "cancel":
        await first.cancel()
    await asyncio.sleep(60)
    assert ledger == APART
    assert await first.status() == ("failed" if stop == "timeout" else "cancelled")


@simulation()
async def test_a_retry_waits_for_the_thread(cluster: ObservedCluster) -> None:
    ledger: list[str] = []

    @cluster.app.task(concurrency=1, timeout=1)
    async def work(ctx: Context) -> None:
        await asyncio.to_thread(write, ledger, "a" if ctx.attempt == 1 else "b", 20)

    await cluster.start_worker()
    await (await work.submit()).result()
    assert ledger == APART


@pytest.mark.parametrize("end", ["step timeout", "own timeout", "cancelled call"])
@simulation()
async def test_the_next_try_of_a_step_waits_for_the_thread(
    cluster: ObservedCluster, end: str
) -> None:
    ledger: list[str] = []

    async def step() -> None:
        async with asyncio.timeout(1 if end == "own timeout" else None):
            await asyncio.to_thread(write, ledger, "b" if ledger else "a", 20)

    @cluster.app.task(max_retries=1)
    async def work(ctx: Context) -> None:
        if end == "cancelled call":
            with suppress(TimeoutError):
                await asyncio.wait_for(ctx.run("write", step), 1)
        await ctx.with_options(timeout=1 if end == "step timeout" else 60).run("write", step)

    await cluster.start_worker()
    await (await work.submit()).result()
    assert ledger == APART


@pytest.mark.parametrize("case", ["ends by itself", "hangs"])
@simulation()
async def test_other_attempts_do_not_wait(
    cluster: ObservedCluster, case: str, caplog: pytest.LogCaptureFixture
) -> None:
    ledger: list[str] = []

    @cluster.app.task(locks=["file"], max_retries=0, timeout=2)
    async def work(name: str) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(1 if case == "ends by itself" else None):
                await asyncio.to_thread(write, ledger, name, 50 if case == "hangs" else 20)

    await cluster.start_worker()
    await (await work.submit("a")).wait()
    await work.submit("b")
    await asyncio.sleep(60)
    assert ledger == OVERLAPPING
    assert ("job 1 (work) hangs" in caplog.text) == (case == "hangs")


@simulation()
async def test_jobs_that_are_assigned_together_keep_their_locks(cluster: ObservedCluster) -> None:
    ledger: list[str] = []

    @cluster.app.task(max_retries=0, timeout=1)
    async def work() -> None:
        await asyncio.to_thread(write, ledger, "a", 10)

    jobs = [await work.submit(locks=[f"file {number}"]) for number in range(8)]
    await cluster.start_worker()
    await asyncio.sleep(5)
    assert [await job.status() for job in jobs] == ["running"] * 8


@simulation()
async def test_all_jobs_of_a_batch_wait_for_its_threads(cluster: ObservedCluster) -> None:
    @cluster.app.task(max_retries=0, timeout=2, batch=Batch(size=2, wait=1))
    async def work(items: list[int]) -> None:
        await asyncio.to_thread(time.sleep, 10)

    await cluster.start_worker()
    jobs = [await work.submit(1), await work.submit(2)]
    await asyncio.sleep(6)
    assert [await job.status() for job in jobs] == ["running", "running"]


APP = """
import asyncio, time
from quorate import Scheduler

app = Scheduler(name="shop")

def write(name, count):
    for _ in range(count):
        with open("ledger", "a") as ledger:
            ledger.write(name)
        time.sleep(0.05)

@app.task(max_retries=0, on_shutdown="requeue", concurrency=1)
async def work(name: str, count: int) -> None:
    await asyncio.to_thread(write, name, count)
"""


@pytest.mark.real
@pytest.mark.counts_work
async def test_a_real_thread_keeps_its_place_under_a_limit_and_ends_with_the_worker(
    observed: ObservedNode, start_process: StartProcess, tmp_path: Path
) -> None:
    ledger = tmp_path / "ledger"
    ledger.touch()
    worker = await start_process(APP, "--grace-seconds", "0.1", cwd=tmp_path)
    await observed.add("work", {"name": "a", "count": 25}, timeout_seconds=0.5)
    await observed.until(ledger.read_text)
    job = await observed.add("work", {"name": "b", "count": 10_000})
    await observed.until(lambda: "b" in ledger.read_text())
    worker.terminate()
    assert "forcing the exit" not in await ended(worker)
    assert ledger.read_text().rstrip("b") == "a" * 25
    assert observed.status(job) == "pending"


@pytest.mark.real
@pytest.mark.nightly
@pytest.mark.timeout(180)
async def test_a_thread_that_never_ends_restarts_the_worker(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(APP)
    async with local_node() as url, Client(url) as client:
        command = (sys.executable, "-m", "quorate", "worker", "shop:app", "--nodes", url)
        worker = await asyncio.create_subprocess_exec(*command, cwd=tmp_path, stderr=PIPE)
        try:
            await client.submit(
                "work", {"name": "a", "count": 10_000}, locks=["file"], timeout=2, max_retries=0
            )
            second = await client.submit("work", {"name": "b", "count": 20}, locks=["file"])
            await second.result(120)
        finally:
            worker.terminate()
            _, log = await worker.communicate()
    assert b"job 1 (work) hangs" in log
    assert (tmp_path / "ledger").read_text().lstrip("a") == "b" * 20
