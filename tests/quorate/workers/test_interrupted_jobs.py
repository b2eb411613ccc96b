"""Tests what becomes of a job whose function returns while its worker shuts down."""

import asyncio
import re
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from observed_nodes import ObservedCluster, ObservedNode, StartProcess, ended, simulation

import quorate
from quorate import Batch, Context, Handle, SyncContext, ThreadStopped, current
from quorate.wire.jobs import RETURNED_AFTER_STOP

MAILS = [*range(20)]
LOOKS: dict[str, Callable[[Context], object]] = {
    "cancelled": lambda ctx: ctx.cancelled,
    "stop_reason": lambda ctx: ctx.stop_reason,
}


async def restart(
    cluster: ObservedCluster, job: Handle[Any], sent: list[int], **options: Any
) -> dict[str, Any]:
    """Replaces the worker after the first effect, and returns the job once all work has ended."""
    worker = await cluster.start_worker(grace=0.25, **options)
    await cluster.until(lambda: sent)
    worker.stop()
    await worker.task
    await cluster.start_worker()
    await cluster.until(lambda: not cluster.leader.raft.state.tables.jobs)
    return cluster.job(job.id)


def outcome(job: dict[str, Any]) -> tuple[str, int, int]:
    return job["status"], job["attempt"], job["failures"]


def send_rest(sent: list[int], must_stop: Callable[[], object]) -> int:
    for mail in MAILS[len(sent) :]:
        if must_stop():
            break
        sent.append(mail)
        time.sleep(0.1)
    return len(sent)


@pytest.mark.parametrize(("look", "protocol"), [("cancelled", "stream"), ("stop_reason", "poll")])
@simulation()
async def test_a_job_that_sees_the_stop_continues_from_its_checkpoint(
    cluster: ObservedCluster, look: str, protocol: str
) -> None:
    sent: list[int] = []

    @cluster.app.task(max_retries=0)
    def newsletter(ctx: Context) -> None:
        for mail in MAILS[ctx.last_checkpoint or 0 :]:
            if LOOKS[look](ctx):
                return
            sent.append(mail)
            time.sleep(0.1)
            ctx.checkpoint(mail + 1)

    job = await restart(cluster, await newsletter.submit(), sent, protocol=protocol)
    assert (outcome(job), sent) == (("completed", 2, 0), MAILS)


@pytest.mark.parametrize("look", ["wait_cancelled", "catches the interruption"])
@simulation()
async def test_an_async_job_that_sees_the_stop_returns_to_its_queue(
    cluster: ObservedCluster, look: str
) -> None:
    starts: list[int] = []

    @cluster.app.task()
    async def listen(ctx: Context) -> None:
        starts.append(ctx.attempt)
        if ctx.attempt > 1:
            return
        with suppress(asyncio.CancelledError):
            await (ctx.wait_cancelled() if look == "wait_cancelled" else asyncio.sleep(60))

    job = await restart(cluster, await listen.submit(), starts)
    assert outcome(job) == ("completed", 2, 0)


@simulation()
async def test_an_early_look_and_the_looks_of_hooks_do_not_count(cluster: ObservedCluster) -> None:
    sent: list[int] = []
    reasons: list[str | None] = []

    @cluster.app.hooks.after_job
    def record(ctx: Context, error: BaseException | None) -> None:
        reasons.append(ctx.stop_reason)

    @cluster.app.task()
    def newsletter(ctx: Context) -> None:
        assert not ctx.cancelled
        send_rest(sent, lambda: ctx.send("sent") and False)

    job = await restart(cluster, await newsletter.submit(), sent)
    assert (outcome(job), sent, reasons) == (("completed", 1, 0), MAILS, ["shutdown"])
    assert not job["log"]
    assert "warnings" not in job


@pytest.mark.parametrize("submits", ["a report", "itself"])
@simulation()
async def test_a_submission_after_the_stop_does_not_complete_the_job(
    cluster: ObservedCluster, submits: str
) -> None:
    sent: list[int] = []

    @cluster.app.task()
    async def report() -> None: ...

    @cluster.app.task()
    def newsletter(ctx: Context) -> None:
        if send_rest(sent, lambda: ctx.cancelled) < len(MAILS):
            (report if submits == "a report" else newsletter).submit_sync()

    job = await restart(cluster, await newsletter.submit(), sent)
    assert outcome(job) == ("completed", 2, 0)


@pytest.mark.parametrize("kind", ["plain", "async", "plain step", "async step"])
@simulation()
async def test_hooks_and_scopes_get_thread_stopped_for_a_return(
    cluster: ObservedCluster, kind: str
) -> None:
    sent: list[int] = []
    ends: list[str] = []
    errors: list[BaseException | None] = []

    @contextmanager
    def transaction() -> Iterator[None]:
        try:
            yield
        except ThreadStopped:
            ends.append("rollback")
            raise
        ends.append("commit")

    def send(ctx: Context) -> int:
        return send_rest(sent, lambda: ctx.cancelled)

    async def send_async(ctx: Context) -> int:
        with suppress(asyncio.CancelledError):
            for mail in MAILS[len(sent) :]:
                sent.append(mail)
                await asyncio.sleep(0.1)
        return len(sent)

    cluster.app.task("plain")(send)
    cluster.app.task("async")(send_async)

    @cluster.app.task("plain step")
    def plain_step(ctx: SyncContext) -> int:
        return ctx.run("send", send, ctx)

    @cluster.app.task("async step")
    async def async_step(ctx: Context) -> int:
        return await ctx.run("send", send_async, ctx)

    hooks = cluster.app.hooks
    (hooks.step_scope if "step" in kind else hooks.job_scope)(transaction)
    hooks.after_job(lambda ctx, error: errors.append(error))
    job = await restart(cluster, await cluster.app.submit(kind), sent)
    assert (outcome(job), job["output"], sent) == (("completed", 2, 0), len(MAILS), MAILS)
    assert ends == ["rollback", "commit"]
    assert [error is None for error in errors] == [False, True]


@pytest.mark.parametrize("kind", ["plain", "async"])
@simulation()
async def test_a_plain_step_that_catches_its_interruption_runs_again(
    cluster: ObservedCluster, kind: str
) -> None:
    sent: list[int] = []

    def send() -> int:
        with suppress(BaseException):
            while len(sent) < 100:
                sent.append(len(sent))
                time.sleep(0.1)
        return len(sent)

    @cluster.app.task("plain")
    def plain(ctx: SyncContext) -> int:
        return ctx.run("send", send)

    @cluster.app.task("async")
    async def coroutine(ctx: Context) -> int:
        return await ctx.run("send", send)

    job = await restart(cluster, await cluster.app.submit(kind), sent)
    assert (outcome(job), job["output"]) == (("completed", 2, 0), 100)


@pytest.mark.parametrize("then", ["no attempt follows", "the job is cancelled"])
@pytest.mark.parametrize("kind", ["plain", "async"])
@simulation()
async def test_a_step_that_sees_the_stop_keeps_its_undo(
    cluster: ObservedCluster, kind: str, then: str
) -> None:
    sent: list[int] = []
    undone: list[int] = []
    went_on: list[int] = []
    on_shutdown: Any = "fail" if then == "no attempt follows" else "requeue"

    def send(ctx: Context) -> int:
        return send_rest(sent, lambda: ctx.stop_reason == "shutdown")

    async def send_async(ctx: Context) -> int:
        sent.append(0)
        if ctx.attempt == 1:
            await ctx.wait_cancelled()
        return len(sent)

    def undo(count: int) -> None:
        assert current().cancelled
        undone.append(count)

    @cluster.app.task("plain", on_shutdown=on_shutdown)
    def plain(ctx: SyncContext) -> None:
        went_on.append(ctx.with_options(undo=undo).run("send", send, ctx))
        ctx.sleep("pause", 60)

    @cluster.app.task("async", on_shutdown=on_shutdown)
    async def coroutine(ctx: Context) -> None:
        went_on.append(await ctx.with_options(undo=undo).run("send", send_async, ctx))
        await ctx.sleep("pause", 60)

    handle = await cluster.app.submit(kind)
    worker = await cluster.start_worker(grace=0.25)
    await cluster.until(lambda: sent)
    worker.stop()
    await worker.task
    assert not went_on
    if then == "the job is cancelled":
        await handle.cancel()
        await cluster.start_worker()
    job = await handle.wait()
    assert job.status == ("cancelled" if then == "the job is cancelled" else "failed")
    assert undone == [len(sent)]


@simulation()
async def test_a_cancelled_job_that_completes_after_its_stop_gets_a_warning(
    cluster: ObservedCluster,
) -> None:
    sent: list[int] = []

    @cluster.app.task()
    def newsletter(ctx: Context) -> None:
        send_rest(sent, lambda: ctx.cancelled)

    worker = await cluster.start_worker()
    handle = await newsletter.submit()
    await cluster.until(lambda: sent)
    worker._runner.stop([*worker._runner.running])
    await handle.wait()
    assert cluster.job(handle.id)["warnings"] == [RETURNED_AFTER_STOP]


@pytest.mark.parametrize("where", ["plain", "async", "task group", "async step"])
@simulation()
async def test_thread_stopped_hands_a_job_back_whatever_it_has_submitted(
    cluster: ObservedCluster, where: str
) -> None:
    starts: list[int] = []

    @cluster.app.task()
    async def report() -> None: ...

    @cluster.app.task("plain")
    def plain(ctx: Context) -> None:
        starts.append(ctx.attempt)
        try:
            while ctx.attempt == 1:
                if ctx.cancelled:
                    raise ThreadStopped
                time.sleep(0.1)
        finally:
            report.submit_sync()

    async def listen(ctx: Context) -> None:
        starts.append(ctx.attempt)
        if ctx.attempt == 1:
            await ctx.wait_cancelled()
            await report.submit()
            raise ThreadStopped

    cluster.app.task("async")(listen)

    @cluster.app.task("task group")
    async def in_group(ctx: Context) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(listen(ctx))

    @cluster.app.task("async step")
    async def in_step(ctx: Context) -> None:
        await ctx.run("listen", listen, ctx)

    job = await restart(cluster, await cluster.app.submit(where), starts)
    assert (outcome(job), starts) == (("completed", 2, 0), [1, 2])


@pytest.mark.parametrize("stop", ["timeout", "cancelled", "none"])
@simulation()
async def test_thread_stopped_keeps_the_meaning_of_other_stops(
    cluster: ObservedCluster, stop: str
) -> None:
    @cluster.app.task(max_retries=0, timeout=5)
    async def listen(ctx: Context) -> None:
        if stop != "none":
            await ctx.wait_cancelled()
        raise ThreadStopped

    await cluster.start_worker()
    handle = await listen.submit()
    if stop == "cancelled":
        await cluster.until_running(handle)
        await handle.cancel()
    job = await handle.wait()
    expected = {"timeout": "timeout", "none": "ThreadStopped"}
    assert job.status == "cancelled" if stop == "cancelled" else job.error_type == expected[stop]


@pytest.mark.parametrize("seconds", [0.1, 60])
@simulation()
async def test_a_worker_that_interrupts_jobs_names_their_tasks(
    cluster: ObservedCluster, seconds: float, caplog: pytest.LogCaptureFixture
) -> None:
    async def send() -> None:
        await asyncio.sleep(seconds)

    for name in ("mail", "export"):
        cluster.app.task(name)(send)
    worker = await cluster.start_worker(grace=5)
    await cluster.app.submit_many([("mail", None), ("mail", None), ("export", None)])
    await cluster.until(lambda: len(worker._runner.running) == 3)
    worker.stop()
    await worker.task
    warnings = [each for each in caplog.messages if "--grace-seconds" in each]
    assert ["export (1), mail (2)" in each for each in warnings] == [True] * (seconds > 5)


@pytest.mark.parametrize("kind", ["plain", "async"])
@simulation()
async def test_a_step_that_sees_the_timeout_runs_again(cluster: ObservedCluster, kind: str) -> None:
    sent: list[int] = []

    def send(ctx: Context) -> int:
        return send_rest(sent, lambda: ctx.cancelled)

    @cluster.app.task("plain", timeout=1.5)
    def plain(ctx: SyncContext) -> None:
        ctx.run("send", send, ctx)

    @cluster.app.task("async", timeout=1.5)
    async def coroutine(ctx: Context) -> None:
        await ctx.run("send", send, ctx)

    await cluster.start_worker()
    job = await (await cluster.app.submit(kind)).wait()
    assert (job.status, job.attempt, sent) == ("completed", 2, MAILS)


@simulation()
async def test_a_step_that_sees_the_last_timeout_is_undone_once(cluster: ObservedCluster) -> None:
    undone: list[str | None] = []

    @cluster.app.task(timeout=1, max_retries=0)
    def newsletter(ctx: SyncContext) -> None:
        def send() -> None:
            send_rest([], lambda: ctx.cancelled)

        ctx.with_options(undo=lambda _: undone.append(ctx.stop_reason)).run("send", send)

    await cluster.start_worker()
    job = await (await newsletter.submit()).wait()
    assert (job.error_type, undone) == ("timeout", ["timeout"])


@simulation()
async def test_a_return_after_shutdown_requested_completes(cluster: ObservedCluster) -> None:
    sent: list[int] = []

    @cluster.app.task()
    def newsletter(ctx: Context) -> None:
        send_rest(sent, lambda: ctx.shutdown_requested)

    job = await restart(cluster, await newsletter.submit(), sent)
    assert outcome(job) == ("completed", 1, 0)


@pytest.mark.parametrize("timeout", [1.05, 60])
@simulation()
async def test_a_block_that_sees_the_stop_is_not_done(
    cluster: ObservedCluster, timeout: float
) -> None:
    sent: list[int] = []

    @cluster.app.task(timeout=timeout)
    def newsletter(ctx: Context) -> None:
        with ctx.step("send") as step:
            for mail in step.rest(MAILS):
                if ctx.cancelled:
                    return
                sent.append(mail)
                time.sleep(0.1)

    job = await restart(cluster, await newsletter.submit(), sent)
    assert (job["status"], sent) == ("completed", MAILS)


@pytest.mark.parametrize("look", ["in the step", "in its own thread", "never"])
@pytest.mark.parametrize("kind", ["plain", "async"])
@simulation()
async def test_a_step_runs_again_if_it_has_seen_the_stop(
    cluster: ObservedCluster, kind: str, look: str
) -> None:
    sent: list[int] = []
    tries: list[int] = []

    def send(ctx: Context) -> int:
        tries.append(ctx.attempt)
        if look == "in its own thread":
            with ThreadPoolExecutor() as pool:
                pool.submit(send_rest, sent, lambda: ctx.cancelled).result()
        else:
            send_rest(sent, lambda: look != "never" and ctx.cancelled)
        return len(sent)

    @cluster.app.task("plain")
    def plain(ctx: SyncContext) -> None:
        ctx.run("send", send, ctx)

    @cluster.app.task("async")
    async def coroutine(ctx: Context) -> None:
        try:
            await ctx.run("send", send, ctx)
        finally:
            ctx.log(ctx.stop_reason)  # This look is not the step's.

    job = await restart(cluster, await cluster.app.submit(kind), sent)
    assert (job["status"], job["failures"], sent) == ("completed", 0, MAILS)
    assert tries == ([1] if look == "never" else [1, 2])


@pytest.mark.parametrize("kind", ["plain", "async"])
@simulation()
async def test_all_jobs_of_a_batch_return_to_their_queue(
    cluster: ObservedCluster, kind: str
) -> None:
    sent: list[int] = []

    @cluster.app.task("plain", batch=Batch(size=3, wait=1))
    def plain(items: list[int]) -> None:
        send_rest(sent, lambda: current().cancelled)

    @cluster.app.task("async", batch=Batch(size=3, wait=1))
    async def coroutine(items: list[int]) -> None:
        sent.extend(items)
        if current().attempt == 1:
            await current().wait_cancelled()

    jobs = await cluster.app.tasks[kind].submit_many([1, 2, 3])
    await restart(cluster, jobs[0], sent)
    assert [outcome(cluster.job(job.id)) for job in jobs] == [("completed", 2, 0)] * 3


PROCESS_APP = """
import time
from pathlib import Path
from quorate import Scheduler, SyncContext

app = Scheduler(name="shop")

def until(condition, path):
    Path(path).touch()
    while not condition():
        time.sleep(0.01)

@app.task(kind="process")
def work(ctx: SyncContext, how: str, path: str) -> None:
    if how == "step":
        ctx.run("wait", until, lambda: ctx.cancelled, path)
    elif how == "cursor":
        ctx.run("wait", lambda: until(lambda: ctx.cancelled, path) or 0)
    elif how == "never":
        until(lambda: ctx._cancelled, path)
    else:
        until(lambda: ctx.shutdown_requested if how == "requested" else ctx.cancelled, path)
    if how == "continues":
        work.submit_sync(how, path)
"""


@pytest.mark.real
@pytest.mark.counts_work
@pytest.mark.usefixtures("forked")
async def test_the_same_holds_in_a_process(
    observed: ObservedNode, start_process: StartProcess, tmp_path: Path
) -> None:
    expected = dict.fromkeys(("looks", "step", "cursor", "continues"), "pending")
    expected |= dict.fromkeys(("never", "requested"), "completed")
    worker = await start_process(PROCESS_APP, "--grace-seconds", "0.1")
    jobs = {
        how: await observed.add("work", {"how": how, "path": str(tmp_path / how)})
        for how in expected
    }
    await observed.until(lambda: all((tmp_path / how).exists() for how in jobs))
    worker.terminate()
    await ended(worker)
    assert {how: observed.status(job) for how, job in jobs.items()} == expected
    for how in ("step", "cursor"):
        assert "'completed'" not in str(await observed.api.get(f"/v1/jobs/{jobs[how]}/steps"))


def test_quorate_reads_the_stop_without_seeing_it() -> None:
    look = re.compile(r"context(\(\))?\.(cancelled|stop_reason|shutdown_requested|wait_cancelled)")
    root = Path(quorate.__file__).parent
    packages = ("application", "clients", "executors", "worker")
    files = [path for name in packages for path in (root / name).rglob("*.py")]
    assert [path.name for path in files if look.search(path.read_text())] == []
