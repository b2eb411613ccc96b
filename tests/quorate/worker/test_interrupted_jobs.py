"""Tests what becomes of a job whose function returns while its worker shuts down."""

from __future__ import annotations

import asyncio
import re
import sqlite3
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from pathlib import Path
from typing import Any

import pytest
from observed_nodes import ObservedCluster, ObservedNode, StartProcess, ended, simulation

import quorate
from quorate import Batch, Context, Handle, SyncContext, ThreadStopped, current
from quorate.outbox import table_sql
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


@pytest.mark.parametrize("look", ["wait_cancelled", "after the interruption", "never"])
@simulation()
async def test_an_async_job_returns_to_its_queue_only_if_it_has_looked(
    cluster: ObservedCluster, look: str
) -> None:
    starts: list[int] = []

    @cluster.app.task()
    async def listen(ctx: Context) -> None:
        starts.append(ctx.attempt)
        if ctx.attempt > 1:
            return
        try:
            await (ctx.wait_cancelled() if look == "wait_cancelled" else asyncio.sleep(60))
        except asyncio.CancelledError:
            assert look == "never" or ctx.cancelled

    job = await restart(cluster, await listen.submit(), starts)
    assert outcome(job) == ("completed", 1 if look == "never" else 2, 0)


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


@pytest.mark.parametrize(
    ("submits", "attempts"), [("itself", 1), ("its own key", 2), ("another task", 1)]
)
@simulation()
async def test_a_job_that_submits_its_continuation_completes(
    cluster: ObservedCluster, submits: str, attempts: int
) -> None:
    sent: list[int] = []

    @cluster.app.task()
    def finish() -> None:
        send_rest(sent, lambda: False)

    @cluster.app.task()
    def newsletter(ctx: Context) -> None:
        if send_rest(sent, lambda: ctx.cancelled) == len(MAILS):
            return
        if submits == "another task":
            finish.submit_sync()
        else:
            newsletter.submit_sync(key="may" if submits == "its own key" else "rest")

    job = await restart(cluster, await newsletter.submit(key="may"), sent)
    assert (outcome(job), sent) == (("completed", attempts, 0), MAILS)
    assert ("ctx.is_cut_short" in (job["log"] or "")) == (submits == "another task")
    assert ("warnings" in job) == (attempts == 1)


@pytest.mark.parametrize("kind", ["chain", "event"])
@simulation()
async def test_a_workflow_or_an_event_may_continue(cluster: ObservedCluster, kind: str) -> None:
    sent: list[int] = []

    @cluster.app.task()
    async def finish() -> None: ...

    @cluster.app.task()
    def newsletter(ctx: Context) -> None:
        send_rest(sent, lambda: ctx.cancelled)
        if kind == "chain":
            cluster.app.chain(finish).submit_sync()
        else:
            client, thread = cluster.app.sync_parts()
            thread.call(client.events.send("interrupted"))

    assert outcome(await restart(cluster, await newsletter.submit(), sent)) == ("completed", 1, 0)


@simulation()
async def test_a_hook_that_submits_another_task_is_no_continuation(
    cluster: ObservedCluster,
) -> None:
    sent: list[int] = []

    @cluster.app.task()
    async def notify() -> None: ...

    @cluster.app.hooks.after_job
    def report(ctx: Context, error: BaseException | None) -> None:
        if ctx.name == "newsletter":
            notify.submit_sync()

    @cluster.app.task()
    def newsletter(ctx: Context) -> None:
        send_rest(sent, lambda: ctx.cancelled)

    job = await restart(cluster, await newsletter.submit(), sent)
    assert (outcome(job), sent) == (("completed", 2, 0), MAILS)


@simulation()
async def test_a_continuation_may_go_through_an_outbox(cluster: ObservedCluster) -> None:
    sent: list[int] = []

    @cluster.app.task()
    def newsletter(ctx: Context) -> None:
        send_rest(sent, lambda: ctx.cancelled)
        with closing(sqlite3.connect(":memory:")) as database, database:
            database.executescript(table_sql("sqlite"))
            database.execute("BEGIN")
            newsletter.submit_sync(outbox=database)

    assert outcome(await restart(cluster, await newsletter.submit(), sent)) == ("completed", 1, 0)


@pytest.mark.slow
@pytest.mark.parametrize(("end", "attempts"), [("commit", 1), ("rollback", 2)])
@simulation()
async def test_a_continuation_after_a_commit_needs_the_commit(
    cluster: ObservedCluster, end: str, attempts: int
) -> None:
    from sqlalchemy.orm import Session

    sent: list[int] = []

    @cluster.app.task()
    def newsletter(ctx: Context) -> None:
        if send_rest(sent, lambda: ctx.cancelled) < len(MAILS):
            session = Session()
            session.begin()
            newsletter.after_commit(session).submit_sync()
            getattr(session, end)()

    job = await restart(cluster, await newsletter.submit(), sent)
    assert (outcome(job), sent) == (("completed", attempts, 0), MAILS)


@pytest.mark.slow
@pytest.mark.parametrize("commits", ["the function", "a job scope"])
@pytest.mark.parametrize("task", ["notify", "newsletter"])
@simulation()
async def test_a_request_from_before_the_stop_is_no_continuation(
    cluster: ObservedCluster, task: str, commits: str
) -> None:
    from sqlalchemy.orm import Session

    sent: list[int] = []
    notified: list[int] = []
    session = Session()

    @cluster.app.task()
    def notify(mail: int) -> None:
        notified.append(mail)

    @cluster.app.task()
    def newsletter(mail: int, ctx: Context) -> None:
        if mail >= 0:
            notified.append(mail)
            return
        with session.begin() if commits == "the function" else nullcontext():
            for each in MAILS[len(sent) :]:
                if ctx.cancelled:
                    return
                sent.append(each)
                cluster.app.tasks[task].after_commit(session).submit_sync(each)
                time.sleep(0.1)

    if commits == "a job scope":
        cluster.app.hooks.job_scope(
            lambda: session.begin() if current().job_id == "1" else nullcontext()
        )
    job = await restart(cluster, await newsletter.submit(-1), sent)
    assert (outcome(job), sent, sorted(notified)) == (("completed", 2, 0), MAILS, MAILS)


@pytest.mark.parametrize("protocol", ["stream", "poll"])
@simulation()
async def test_a_completion_after_the_stop_gets_a_warning(
    cluster: ObservedCluster, protocol: str, caplog: pytest.LogCaptureFixture
) -> None:
    sent: list[int] = []

    @cluster.app.task()
    async def report() -> None: ...

    @cluster.app.task()
    def newsletter(ctx: Context) -> None:
        try:
            send_rest(sent, lambda: ctx.cancelled)
        finally:
            report.submit_sync()

    job = await restart(cluster, await newsletter.submit(), sent, protocol=protocol)
    assert (outcome(job), job["cost"]) == (("completed", 1, 0), None)
    assert job["warnings"] == [RETURNED_AFTER_STOP]
    assert caplog.messages.count(f"job 1 (newsletter): {RETURNED_AFTER_STOP}") == 1


@pytest.mark.parametrize("where", ["plain", "async", "task group", "async step"])
@simulation()
async def test_thread_stopped_hands_a_job_back_whatever_it_has_submitted(
    cluster: ObservedCluster, where: str
) -> None:
    starts: list[int] = []

    @cluster.app.task()
    async def report() -> None: ...

    @cluster.app.task("plain", max_retries=0)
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

    cluster.app.task("async", max_retries=0)(listen)

    @cluster.app.task("task group", max_retries=0)
    async def in_group(ctx: Context) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(listen(ctx))

    @cluster.app.task("async step", max_retries=0)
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
async def test_a_step_without_a_result_runs_again_after_a_timeout(
    cluster: ObservedCluster, kind: str
) -> None:
    sent: list[int] = []

    def send(ctx: Context) -> None:
        send_rest(sent, lambda: ctx.cancelled)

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
async def test_a_submission_before_the_stop_is_no_continuation(cluster: ObservedCluster) -> None:
    sent: list[int] = []

    @cluster.app.task()
    def crawl(depth: int, ctx: Context) -> None:
        if depth == 0:
            crawl.submit_sync(1)
            send_rest(sent, lambda: ctx.cancelled)

    job = await restart(cluster, await crawl.submit(0), sent)
    assert (outcome(job), sent) == (("completed", 2, 0), MAILS)


@simulation()
async def test_a_return_after_shutdown_requested_completes(cluster: ObservedCluster) -> None:
    sent: list[int] = []

    @cluster.app.task()
    def newsletter(ctx: Context) -> None:
        send_rest(sent, lambda: ctx.shutdown_requested)

    job = await restart(cluster, await newsletter.submit(), sent)
    assert outcome(job) == ("completed", 1, 0)
    assert "returned after it saw ctx.shutdown_requested" in job["log"]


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
async def test_a_step_without_a_result_runs_again_if_it_has_seen_the_stop(
    cluster: ObservedCluster, kind: str, look: str
) -> None:
    sent: list[int] = []
    tries: list[int] = []

    def send(ctx: Context) -> None:
        tries.append(ctx.attempt)
        if look == "in its own thread":
            with ThreadPoolExecutor() as pool:
                pool.submit(send_rest, sent, lambda: ctx.cancelled).result()
        else:
            send_rest(sent, lambda: look != "never" and ctx.cancelled)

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


@pytest.mark.parametrize("gives_up", [False, True])
@pytest.mark.parametrize("kind", ["plain", "async"])
@simulation()
async def test_the_result_of_a_step_is_saved_after_the_stop(
    cluster: ObservedCluster, kind: str, gives_up: bool
) -> None:
    sent: list[int] = []

    def send(ctx: Context, first: int) -> int:
        for mail in MAILS[first:]:
            if ctx.cancelled:
                if gives_up:
                    raise ThreadStopped
                return mail
            sent.append(mail)
            time.sleep(0.1)
        return len(MAILS)

    @cluster.app.task("plain", max_retries=0)
    def plain(ctx: SyncContext) -> None:
        cursor = ctx.run("send", send, ctx, 0)
        ctx.run("rest", send, ctx, cursor)

    @cluster.app.task("async", max_retries=0)
    async def coroutine(ctx: Context) -> None:
        cursor = await ctx.run("send", send, ctx, 0)
        await ctx.run("rest", send, ctx, cursor)

    handle = await cluster.app.submit(kind)
    assert outcome(await restart(cluster, handle, sent)) == ("completed", 2, 0)
    assert sent[-len(MAILS) :] == MAILS
    assert sent.count(0) == (2 if gives_up else 1)
    log = "".join(each.text for each in await cluster.app.client.jobs.logs(handle.id))
    assert log.count("step send was saved after the stop") == (0 if gives_up else 1)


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
    expected = dict.fromkeys(("looks", "step", "cursor"), "pending")
    expected |= dict.fromkeys(("never", "requested", "continues"), "completed")
    worker = await start_process(PROCESS_APP, "--grace-seconds", "0.1")
    jobs = {
        how: await observed.add("work", {"how": how, "path": str(tmp_path / how)})
        for how in expected
    }
    await observed.until(lambda: all((tmp_path / how).exists() for how in jobs))
    worker.terminate()
    await ended(worker)
    assert {how: observed.status(job) for how, job in jobs.items()} == expected
    assert [how for how, job in jobs.items() if "warnings" in observed.job(job)] == ["continues"]
    assert "ctx.shutdown_requested" in observed.job(jobs["requested"])["log"]
    assert "'completed'" not in str(await observed.api.get(f"/v1/jobs/{jobs['step']}/steps"))
    assert "saved after the stop" in str(await observed.api.get(f"/v1/jobs/{jobs['cursor']}/logs"))


POOL_APP = """
import asyncio, time
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.pool import ThreadPool
from pathlib import Path
from quorate import Context, Scheduler

app = Scheduler(name="shop")
shared = ThreadPoolExecutor(8)

def hand_over(ctx, how):
    Path(how).touch()
    while not ctx.cancelled:
        time.sleep(0.01)
    if how != "returns":
        app.submit_sync(ctx.name, how, key=how if how == "own key" else None)

@app.task()
def plain(how: str, ctx: Context) -> None:
    if how == "multiprocessing":
        with ThreadPool(1) as pool:
            pool.apply(hand_over, (ctx, how))
    elif how == "nested":
        shared.submit(shared.submit, hand_over, ctx, how).result().result()
    else:
        shared.submit(hand_over, ctx, how).result()

@app.task()
async def coroutine(how: str, ctx: Context) -> None:
    work = asyncio.get_running_loop().run_in_executor(None, hand_over, ctx, how)
    try:
        await asyncio.shield(work)
    except asyncio.CancelledError:
        await work
"""


@pytest.mark.real
@pytest.mark.counts_work
async def test_a_thread_pool_may_submit_the_continuation(
    observed: ObservedNode, start_process: StartProcess, tmp_path: Path
) -> None:
    expected = dict.fromkeys(("returns", "own key"), "pending")
    expected |= dict.fromkeys(("shared", "nested", "multiprocessing", "loop"), "completed")
    worker = await start_process(POOL_APP, "--grace-seconds", "0.1", "--slots", "8", cwd=tmp_path)
    jobs = {
        how: await observed.add("coroutine" if how == "loop" else "plain", how, unique_key=how)
        for how in expected
    }
    await observed.until(lambda: all((tmp_path / how).exists() for how in jobs))
    worker.terminate()
    await ended(worker)
    assert {how: observed.status(job) for how, job in jobs.items()} == expected


DJANGO_APP = """
import time
from pathlib import Path
import django
from django.conf import settings
from django.db import connection, transaction
from quorate import Context, Scheduler

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}})
django.setup()
app = Scheduler(name="shop")

@app.task()
def loop(how: str, ctx: Context) -> None:
    with transaction.atomic():
        if how == "on_commit":
            transaction.on_commit(lambda: notify.submit_sync())
        else:
            notify.after_commit().submit_sync()
        Path(how).touch()
        while not ctx.cancelled:
            time.sleep(0.01)
        if how == "continues":
            notify.after_commit().submit_sync()

@app.task()
def notify() -> None: ...
"""


@pytest.mark.real
@pytest.mark.counts_work
async def test_a_commit_of_django_continues_a_job_only_with_later_requests(
    observed: ObservedNode, start_process: StartProcess, tmp_path: Path
) -> None:
    pytest.importorskip("django")
    expected = {"after_commit": "pending", "continues": "completed", "on_commit": "completed"}
    worker = await start_process(DJANGO_APP, "--grace-seconds", "0.1", cwd=tmp_path)
    jobs = {how: await observed.add("loop", how) for how in expected}
    await observed.until(lambda: all((tmp_path / how).exists() for how in jobs))
    worker.terminate()
    await ended(worker)
    assert {how: observed.status(job) for how, job in jobs.items()} == expected
    assert observed.job(jobs["on_commit"])["warnings"] == [RETURNED_AFTER_STOP]


def test_quorate_reads_the_stop_without_seeing_it() -> None:
    look = re.compile(r"context(\(\))?\.(cancelled|stop_reason|shutdown_requested|wait_cancelled)")
    root = Path(quorate.__file__).parent
    packages = ("application", "clients", "executors", "worker")
    files = [path for name in packages for path in (root / name).rglob("*.py")]
    assert [path.name for path in files if look.search(path.read_text())] == []
