"""A worker without a grace period waits for its jobs, and work that can resume leaves early."""

import asyncio
import signal
import sys
import time
from asyncio.subprocess import Process
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from observed_nodes import ObservedCluster, ObservedNode, StartProcess, ended, simulation

from quorate import Client, Context, Handle, SyncContext, ThreadStopped
from quorate.testing import local_node
from quorate.worker import ResultsUndelivered
from quorate.worker.link_interface import LinkLost
from quorate.worker.websocket_link import WebSocketLink

pytestmark = pytest.mark.usefixtures("forked")

MAILS = [*range(40)]
KINDS = ("", "process_")


async def deploy(cluster: ObservedCluster, job: Handle[Any], sent: list[Any]) -> tuple[int, int]:
    """Replaces the worker after the first effect. Returns the number of effects on the old worker,
    and the number of attempts with which the job has completed."""
    worker = await cluster.start_worker(grace=None)
    await cluster.until(lambda: sent)
    worker.stop()
    await worker.task
    count = len(sent)
    await cluster.start_worker()
    view = await job.wait()
    assert (view.status, view.failures) == ("completed", 0)
    return count, view.attempt


async def send(sent: list[Any], mail: Any, seconds: float = 1) -> None:
    sent.append(mail)
    await asyncio.sleep(seconds)


@simulation()
async def test_a_job_runs_to_its_end(cluster: ObservedCluster) -> None:
    sent: list[int] = []

    @cluster.app.task()
    async def newsletter() -> None:
        for mail in MAILS:
            await send(sent, mail)

    assert await deploy(cluster, await newsletter.submit(), sent) == (40, 1)
    assert sent == MAILS


@simulation()
async def test_the_timeout_of_a_job_limits_the_wait(cluster: ObservedCluster) -> None:
    @cluster.app.task(timeout=60, max_retries=0)
    async def hang() -> None:
        await asyncio.Event().wait()

    worker = await cluster.start_worker(grace=None)
    job = await hang.submit()
    await cluster.until_running(job)
    await cluster.until(lambda: worker.running)
    worker.stop()
    await worker.task
    assert (await job.wait()).error_type == "timeout"


OPTIONS: dict[str, dict[str, Any]] = {
    "may leave": {},
    "has no retry": {"max_retries": 0},
    "fails on a shutdown": {"on_shutdown": "fail"},
    "has a lock": {"locks": ["list"]},
}


@pytest.mark.parametrize("case", OPTIONS)
@simulation()
async def test_a_job_with_a_checkpoint_leaves_after_five_seconds(
    cluster: ObservedCluster, case: str
) -> None:
    sent: list[int] = []

    @cluster.app.task(**OPTIONS[case])
    def newsletter(ctx: Context) -> None:
        for mail in MAILS[ctx.last_checkpoint or 0 :]:
            if ctx.cancelled:
                raise ThreadStopped
            sent.append(mail)
            time.sleep(0.9)
            ctx.checkpoint(mail + 1)

    leaves = case in ("may leave", "has no retry")
    assert await deploy(cluster, await newsletter.submit(), sent) == ((6, 2) if leaves else (40, 1))
    assert sent == MAILS


@contextmanager
def transaction(table: list[int]) -> Iterator[list[int]]:
    """Yields a list of new rows, which an exception rolls back."""
    rows: list[int] = []
    yield rows
    table += rows


def remaining_mails(ctx: Context, progress: str) -> Iterator[int]:
    if progress == "checkpoint":
        for mail in MAILS[ctx.last_checkpoint or 0 :]:
            yield mail
            ctx.checkpoint(mail + 1)
        return
    with ctx.step("send") as step:
        if progress == "item":
            yield from step.rest(MAILS)
            return
        for mail in MAILS[step.cursor or 0 :]:
            yield mail
            step.cursor = mail + 1


@pytest.mark.parametrize("progress", ["checkpoint", "item", "cursor"])
@pytest.mark.parametrize("kind", ["plain", "async", "listening"])
@simulation()
async def test_a_job_that_checks_for_its_stop_ends_its_item_and_commits(
    cluster: ObservedCluster, kind: str, progress: str
) -> None:
    sent: list[int] = []
    table: list[int] = []

    @cluster.app.task("plain")
    def plain(ctx: Context) -> None:
        with transaction(table) as rows:
            for mail in remaining_mails(ctx, progress):
                if ctx.cancelled:
                    time.sleep(3)
                    return
                sent.append(mail)
                time.sleep(40 if mail == 1 else 1)
                rows.append(mail)

    @cluster.app.task("async")
    async def coroutine(ctx: Context) -> None:
        with transaction(table) as rows:
            for mail in remaining_mails(ctx, progress):
                if ctx.stop_reason:
                    await asyncio.sleep(3)
                    return
                await send(sent, mail, 40 if mail == 1 else 1)
                rows.append(mail)

    @cluster.app.task("listening")
    async def listening(ctx: Context) -> None:
        stop = asyncio.create_task(ctx.wait_cancelled())
        with transaction(table) as rows:
            for mail in remaining_mails(ctx, progress):
                await asyncio.wait([stop], timeout=1.5)
                if stop.done():
                    return
                await send(sent, mail, 40 if mail == 1 else 1)
                rows.append(mail)
        stop.cancel()

    assert await deploy(cluster, await cluster.app.submit(kind), sent) == (2, 2)
    assert table == sent == MAILS


@pytest.mark.parametrize("kind", ["plain", "async"])
@simulation()
async def test_a_job_that_never_checks_for_its_stop_commits_all_its_rows(
    cluster: ObservedCluster, kind: str
) -> None:
    sent: list[int] = []
    table: list[int] = []

    @cluster.app.task("plain")
    def plain(ctx: Context) -> None:
        with transaction(table) as rows:
            for mail in remaining_mails(ctx, "checkpoint"):
                sent.append(mail)
                time.sleep(0.9)
                rows.append(mail)

    @cluster.app.task("async")
    async def coroutine(ctx: Context) -> None:
        with transaction(table) as rows:
            for mail in remaining_mails(ctx, "checkpoint"):
                await send(sent, mail, 0.9)
                rows.append(mail)

    assert await deploy(cluster, await cluster.app.submit(kind), sent) == (40, 1)
    assert table == MAILS


@simulation()
async def test_a_job_that_checks_for_its_stop_no_more_completes(cluster: ObservedCluster) -> None:
    sent: list[int] = []

    @cluster.app.task()
    async def newsletter(ctx: Context) -> None:
        if ctx.cancelled:
            return
        for mail in remaining_mails(ctx, "checkpoint"):
            await send(sent, mail)

    assert await deploy(cluster, await newsletter.submit(), sent) == (40, 1)


@pytest.mark.parametrize("limit", ["grace period", "timeout", "stranded wait"])
@simulation()
async def test_a_job_that_sees_its_stop_and_does_not_end_is_interrupted_later(
    cluster: ObservedCluster, limit: str
) -> None:
    sent: list[int] = []
    ends: list[int] = []

    @cluster.app.task()
    async def report() -> None: ...

    @cluster.app.task(timeout=30 if limit == "timeout" else 600)
    async def newsletter(ctx: Context) -> None:
        ctx.checkpoint(0)
        while not ctx.cancelled:
            await send(sent, 0)
        try:
            if limit == "stranded wait":
                await asyncio.sleep(22)
                await (await report.submit()).result()
            await asyncio.Event().wait()
        finally:
            ends.append(round(time.monotonic() - began))

    worker = await cluster.start_worker(grace=30 if limit == "grace period" else None)
    began = time.monotonic()
    job = await newsletter.submit()
    await cluster.until(lambda: sent)
    worker.stop()
    await worker.task
    assert 28 <= ends[0] <= 35
    assert await job.status() == "pending"


@pytest.mark.parametrize("case", OPTIONS)
@pytest.mark.parametrize("boundary", ["item", "cursor", "block"])
@pytest.mark.parametrize("kind", ["plain", "async"])
@simulation()
async def test_a_job_with_step_blocks_leaves_at_its_next_boundary(
    cluster: ObservedCluster, kind: str, boundary: str, case: str
) -> None:
    sent: list[int] = []

    def mails(ctx: Context) -> Iterator[int]:
        if boundary == "block":
            for mail in MAILS:
                with ctx.step(f"send {mail}") as step:
                    if not step.is_done:
                        yield mail
            return
        with ctx.step("send") as step:
            if boundary == "item":
                yield from step.rest(MAILS)
                return
            for mail in MAILS[step.cursor or 0 :]:
                yield mail
                step.cursor = mail + 1

    @cluster.app.task("plain", **OPTIONS[case])
    def plain(ctx: Context) -> None:
        for mail in mails(ctx):
            sent.append(mail)
            time.sleep(4.5)

    @cluster.app.task("async", **OPTIONS[case])
    async def coroutine(ctx: Context) -> None:
        try:
            for mail in mails(ctx):
                await send(sent, mail, 4.5)
        finally:
            await asyncio.sleep(0.5)
            closed.append(ctx.attempt)

    closed: list[int] = []
    leaves = case in ("may leave", "has no retry")
    job = await cluster.app.submit(kind)
    assert await deploy(cluster, job, sent) == ((2, 2) if leaves else (40, 1))
    assert sent == MAILS
    assert kind == "plain" or closed[0] == 1


@pytest.mark.parametrize(
    "case", ["earlier block", "earlier checkpoint", "nested", "parallel", "durable", "handler"]
)
@simulation()
async def test_saved_progress_does_not_interrupt_other_work(
    cluster: ObservedCluster, case: str
) -> None:
    sent: list[int] = []

    async def send_all(ctx: Context) -> None:
        with ctx.step("send"):
            for mail in MAILS:
                await send(sent, mail)
                if case == "nested":
                    await count(ctx, f"count {mail}", 2)

    async def count(ctx: Context, name: str, items: int) -> None:
        with ctx.step(name) as step:
            for _ in step.rest(range(items)):
                await asyncio.sleep(0.5)

    @cluster.app.task()
    async def newsletter(ctx: Context) -> None:
        if case == "durable":
            await ctx.run("import", ctx.checkpoint, 3)
            for mail in MAILS:
                await send(sent, mail)
        elif case == "parallel":
            await asyncio.gather(send_all(ctx), count(ctx, "count", 30))
        elif case == "handler":
            try:
                raise ConnectionError
            except ConnectionError:
                with ctx.step("apologise") as step:
                    for mail in step.rest(MAILS):
                        await send(sent, mail)
        else:
            ctx.checkpoint(1) if case == "earlier checkpoint" else await count(ctx, "render", 1)
            await send_all(ctx)

    assert await deploy(cluster, await newsletter.submit(), sent) == (40, 1)


@pytest.mark.parametrize("case", OPTIONS)
@pytest.mark.parametrize("kind", ["plain", "async"])
@simulation()
async def test_a_function_leaves_at_its_next_step(
    cluster: ObservedCluster, kind: str, case: str
) -> None:
    sent: list[str] = []

    @cluster.app.task("plain", **OPTIONS[case])
    def plain(ctx: SyncContext) -> None:
        try:
            ctx.run("charge", send, sent, "charge", 20)
            ctx.run("ship", send, sent, "ship")
        finally:
            ctx.run("close", send, sent, "close")

    @cluster.app.task("async", **OPTIONS[case])
    async def coroutine(ctx: Context) -> None:
        try:
            await ctx.run("charge", send, sent, "charge", 20)
            await ctx.run("ship", send, sent, "ship")
        finally:
            await ctx.run("close", send, sent, "close")

    leaves = case != "fails on a shutdown"
    job = await cluster.app.submit(kind)
    assert await deploy(cluster, job, sent) == ((1, 2) if leaves else (3, 1))
    assert sent == ["charge", "ship", "close"]


@simulation()
async def test_parallel_steps_end_before_their_function_leaves(cluster: ObservedCluster) -> None:
    sent: list[int] = []

    @cluster.app.task()
    async def newsletter(ctx: Context) -> None:
        places = asyncio.Semaphore(3)

        async def send_one(mail: int) -> None:
            async with places:
                await ctx.run(("send", mail), send, sent, mail, 10 * (1 + mail % 3))

        await asyncio.gather(*map(send_one, MAILS))

    assert await deploy(cluster, await newsletter.submit(), sent) == (3, 2)
    assert sorted(sent) == MAILS


@simulation()
async def test_a_step_is_not_held_back_until_its_timer_expires(cluster: ObservedCluster) -> None:
    sent: list[str] = []

    @cluster.app.task()
    async def order(ctx: Context) -> None:
        async def notify() -> None:
            await ctx.run("first", send, sent, "first")
            async with asyncio.timeout(10):
                await ctx.run("second", send, sent, "second")

        await asyncio.gather(ctx.run("slow", send, sent, "slow", 60), notify())

    assert await deploy(cluster, await order.submit(), sent) == (3, 1)


@simulation()
async def test_a_function_does_not_leave_in_a_handler_or_repeat_a_step_that_it_has_cut_off(
    cluster: ObservedCluster,
) -> None:
    sent: list[str] = []

    @cluster.app.task()
    async def order(ctx: Context) -> None:
        await ctx.run("charge", send, sent, "charge")
        try:
            raise ConnectionError
        except ConnectionError:
            with suppress(TimeoutError):
                await asyncio.wait_for(ctx.run("refund", send, sent, "refund", 60), 5)
        await ctx.run("close", send, sent, "close")

    assert await deploy(cluster, await order.submit(), sent) == (2, 2)
    assert sent == ["charge", "refund", "close"]


@simulation()
async def test_the_worker_waits_for_a_cluster_that_is_down_to_take_its_result(
    cluster: ObservedCluster,
) -> None:
    sent: list[int] = []

    @cluster.app.task()
    async def mail() -> None:
        await send(sent, 0, 5)

    worker = await cluster.start_worker(grace=None)
    job = await mail.submit()
    await cluster.until(lambda: sent)
    worker.stop()
    cluster.kill(0)
    await asyncio.sleep(30)
    cluster.restart(0)
    await worker.task
    assert ((await job.wait()).status, sent) == ("completed", [0])


@pytest.mark.parametrize("activity", ["sleep", "step", "long step"])
@simulation()
async def test_a_function_that_cannot_reach_the_cluster_keeps_its_worker_for_a_minute(
    cluster: ObservedCluster, activity: str
) -> None:
    sent: list[int] = []
    step_seconds = {"sleep": 0, "step": 3, "long step": 90}[activity]

    @cluster.app.task()
    async def reminder(ctx: Context) -> None:
        await ctx.run("send", send, sent, 0, step_seconds)
        await ctx.sleep("rest", "1h")

    worker = await cluster.start_worker(grace=None)
    await reminder.submit()
    await cluster.until(lambda: sent)
    await asyncio.sleep(1)
    cluster.kill(0)
    worker.stop()
    await asyncio.sleep(step_seconds + 45)
    assert not worker.task.done()
    with pytest.raises(ResultsUndelivered):
        await asyncio.wait_for(worker.task, 15)


@simulation()
async def test_a_worker_backs_off_from_a_node_that_closes_each_connection(
    cluster: ObservedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "quorate.worker")
    with patch.object(WebSocketLink, "_exchange_frames", side_effect=LinkLost("disk full")):
        await cluster.start_worker()
        await asyncio.sleep(20)
    assert 5 < caplog.text.count("is connected") < 30


APP = """
import asyncio, time
from quorate import Context, Scheduler, SyncContext, ThreadStopped

app = Scheduler(name="shop")

def send(name, mail, seconds=1):
    with open("ledger", "a") as ledger:
        ledger.write(f"{name}:{mail}\\n")
    time.sleep(seconds)

@app.task()
def mails() -> None:
    for mail in range(12):
        send("mails", mail)

@app.task()
def checkpoints(ctx: Context) -> None:
    for mail in range(ctx.last_checkpoint or 0, 40):
        if ctx.cancelled:
            raise ThreadStopped
        send(ctx.name, mail, 1 if ctx.attempt == 1 else 0)
        ctx.checkpoint(mail + 1)

app.task("process_checkpoints", kind="process")(checkpoints.function)

def at_once(ctx: Context) -> None:
    rows = []
    for mail in range(ctx.last_checkpoint or 0, 40):
        if ctx.cancelled:
            break
        if mail == 0:
            send(ctx.name, "begins", 0)
        if mail == 1:
            time.sleep(12)
        rows.append(mail)
        ctx.checkpoint(mail + 1)
    time.sleep(3 if ctx.attempt == 1 else 0)
    for mail in rows:
        send(ctx.name, mail, 0)

app.task("at_once")(at_once)
app.task("process_at_once", kind="process")(at_once)

def items(ctx: Context) -> None:
    with ctx.step("send") as step:
        for mail in step.rest(range(40)):
            send(ctx.name, mail, 4.5 if ctx.attempt == 1 else 0)

app.task("items")(items)
app.task("process_items", kind="process")(items)

@app.task()
def child(mail: int, ctx: Context) -> None:
    send("child", mail, 0)

def parent(ctx: Context) -> None:
    send(ctx.name, "begins", 0)
    while not (ctx.shutdown_requested or ctx.attempt > 1):
        time.sleep(0.1)
    time.sleep(1)
    child.submit_sync(len(ctx.name), key=f"{ctx.job_id}/child").result()

app.task("parent")(parent)
app.task("process_parent", kind="process")(parent)

def steps(ctx: SyncContext) -> None:
    for mail in range(40):
        ctx.run(("send", mail), send, ctx.name, mail, 1 if ctx.attempt == 1 else 0)

app.task("steps")(steps)
app.task("process_steps", kind="process")(steps)

def endless(ctx: Context) -> None:
    send(ctx.name, "begins", 0)
    while ctx.attempt == 1:
        time.sleep(0.1)

app.task("endless")(endless)
app.task("once", max_retries=0)(endless)

@app.task()
def report() -> None: ...

def count(ctx):
    for mail in range(40):
        if ctx.cancelled:
            return mail
        send(ctx.name, mail, 1 if ctx.attempt == 1 else 0)
    return 40

@app.task()
def reports(ctx: Context) -> int:
    sent = count(ctx)
    report.submit_sync()
    return sent

@app.task()
def counts(ctx: SyncContext) -> int:
    return ctx.run("count", count, ctx)

@app.task()
async def catches(ctx: Context) -> int:
    sent = 0
    try:
        while sent < 40:
            send("catches", sent, 0)
            await asyncio.sleep(1 if ctx.attempt == 1 else 0)
            sent += 1
    except asyncio.CancelledError:
        pass
    return sent
"""


def effects(folder: Path) -> Counter[str]:
    ledger = folder / "ledger"
    return Counter(ledger.read_text().split() if ledger.exists() else ())


def have_begun(folder: Path, tasks: Iterable[str]) -> bool:
    return {each.partition(":")[0] for each in effects(folder)} == {*tasks}


@asynccontextmanager
async def default_worker(url: str, folder: Path) -> AsyncIterator[Process]:
    command = (sys.executable, "-m", "quorate", "worker", "shop:app", "--nodes", url)
    worker = await asyncio.create_subprocess_exec(*command, cwd=folder)
    try:
        yield worker
    finally:
        if worker.returncode is None:
            worker.kill()
        await worker.wait()


@pytest.mark.real
@pytest.mark.counts_work
async def test_a_platform_kills_a_default_worker_30_seconds_after_sigterm(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(APP)
    imports = [f"{kind}at_once" for kind in KINDS]
    resuming = [kind + task for kind in KINDS for task in ("checkpoints", "steps", "items")]
    resuming += imports
    parents = [f"{kind}parent" for kind in KINDS]
    async with local_node() as url, Client(url) as client:
        tasks = ("mails", *resuming, *parents, "endless", "once")
        jobs = {task: await client.submit(task) for task in tasks}
        async with default_worker(url, tmp_path) as worker:
            while not have_begun(tmp_path, tasks):  # noqa: ASYNC110 - a file has no event
                await asyncio.sleep(0.05)
            worker.terminate()
            await asyncio.gather(asyncio.sleep(30), jobs["mails"].result())
            assert {await jobs[task].status() for task in (*resuming, *parents)} == {"pending"}
            assert (worker.returncode, await jobs["endless"].status()) == (None, "running")
        async with default_worker(url, tmp_path):
            ends = {task: await job.wait() for task, job in jobs.items()}

    assert ends.pop("once").error_type == "worker_lost"
    assert {each.status for each in ends.values()} == {"completed"}
    expected = [f"mails:{mail}" for mail in range(12)]
    expected += [f"{task}:{mail}" for task in resuming for mail in MAILS]
    expected += [f"{task}:begins" for task in imports]
    expected += [f"{task}:begins" for task in parents] * 2
    expected += [f"child:{len(task)}" for task in parents]
    assert effects(tmp_path) == Counter([*expected, "once:begins", *["endless:begins"] * 2])


@pytest.mark.real
@pytest.mark.counts_work
async def test_a_second_signal_interrupts_the_jobs_and_no_partial_result_counts(
    observed: ObservedNode, start_process: StartProcess, tmp_path: Path
) -> None:
    worker = await start_process(APP, cwd=tmp_path)
    jobs = {task: await observed.add(task) for task in ("reports", "counts", "catches")}
    await observed.until(lambda: have_begun(tmp_path, jobs))
    worker.terminate()
    assert worker.stderr is not None
    await worker.stderr.readuntil(b"a second signal interrupts them")
    await asyncio.sleep(0.5)  # Closer signals count as one.
    worker.send_signal(signal.SIGINT)
    assert "catches (1), counts (1), reports (1)" in await ended(worker)
    assert worker.returncode == 0
    await start_process(APP, cwd=tmp_path)

    for task, job_id in jobs.items():
        job = await observed.finished(job_id)
        assert (job["output"], job["failures"]) == (40, 0)
        assert effects(tmp_path)[f"{task}:39"] == 1
