"""`step_scope` commits the rows of each step before the step is saved."""

import asyncio
import sqlite3
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, contextmanager, nullcontext
from contextvars import ContextVar
from functools import partial
from pathlib import Path

import pytest
from observed_nodes import ObservedCluster, simulation

from quorate import Context, NonRetryable, Scheduler, SyncContext, sensors
from quorate.application.attempts.checkpoints import Step
from quorate.errors import QuorateError
from quorate.extend import save_external_checkpoint
from quorate.testing import eager

DATABASE: ContextVar[sqlite3.Connection] = ContextVar("database")


@pytest.mark.parametrize("kind", ["plain function", "plain step", "async step", "lambda"])
@simulation()
async def test_the_rows_of_saved_steps_survive_a_crash(
    cluster: ObservedCluster, kind: str, tmp_path: Path
) -> None:
    tries: list[str] = []

    @cluster.app.hooks.step_scope
    @contextmanager
    def transaction() -> Iterator[None]:
        with closing(sqlite3.connect(tmp_path / "db")) as database, database:
            database.execute("CREATE TABLE IF NOT EXISTS ledger (name)")
            DATABASE.set(database)
            yield

    def insert(name: str) -> None:
        tries.append(name)
        DATABASE.get().execute("INSERT INTO ledger VALUES (?)", [name])
        if tries == ["a"]:
            raise ConnectionError

    async def insert_async(name: str) -> None:
        insert(name)

    @cluster.app.task()
    def plain(ctx: SyncContext) -> None:
        for name in "ab":
            ctx.run(name, insert, name)
        ctx.sleep("pause", 5)
        ctx.run("c", insert, "c")

    steps = {"async step": insert_async, "lambda": lambda name: insert_async(name)}  # noqa: PLW0108

    @cluster.app.task()
    async def coroutine(ctx: Context) -> None:
        for name in "ab":
            await ctx.run(name, steps.get(kind, insert), name)
        await ctx.sleep("pause", 5)
        await ctx.with_options(max_retries=0).run("c", steps.get(kind, insert), "c")

    worker = await cluster.start_worker()
    job = await (plain if kind == "plain function" else coroutine).submit()
    await cluster.until(lambda: "b" in tries)
    await asyncio.sleep(0.5)
    cluster.kill_worker(worker)
    await cluster.start_worker()
    await job.result()
    with closing(sqlite3.connect(tmp_path / "db")) as database:
        assert database.execute("SELECT name FROM ledger").fetchall() == [("a",), ("b",), ("c",)]
    assert tries == ["a", "a", "b", "c"]


async def test_scopes_surround_undos_and_no_saved_values() -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop")
    events: list[str] = []
    local = threading.local()

    @app.hooks.step_scope
    @contextmanager
    def plain() -> Iterator[None]:
        local.is_open = True
        events.append("plain")
        yield
        local.is_open = False

    @app.hooks.step_scope
    @asynccontextmanager
    async def of_loop() -> AsyncIterator[None]:
        events.append("async")
        yield

    async def refund(_: None) -> None:
        events.append("refund")

    @app.task()
    async def order(ctx: Context) -> None:
        await ctx.now()
        await ctx.with_options(undo=refund).run("pay", lambda: events.append(str(local.is_open)))
        raise NonRetryable("sold out")

    with eager(app):
        await order.submit()
    assert events == ["plain", "True", "plain", "async", "refund"]


def test_a_scope_must_be_a_context_manager() -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop")
    app.hooks.step_scope(lambda: 7)

    @app.task()
    def order(ctx: SyncContext) -> None:
        ctx.run("pay", print)

    with eager(app, raises=True), pytest.raises(NonRetryable, match="a context manager, not int"):
        order.submit_sync()


@pytest.mark.parametrize("steps_commit", [False, True])
@pytest.mark.parametrize("way", ["checkpoint", "block", "cursor", "rest"])
@pytest.mark.parametrize("kind", ["plain", "async"])
@simulation()
async def test_progress_inside_a_step_needs_a_scope_that_commits(
    cluster: ObservedCluster, kind: str, way: str, steps_commit: bool
) -> None:
    committed: list[str] = []

    @contextmanager
    def transaction() -> Iterator[None]:
        yield
        committed.append("rows")

    def save(ctx: Context, outer: Step) -> None:
        if way == "checkpoint":
            ctx.checkpoint(1)
        elif way == "block":
            ctx.step("inner")
        elif way == "cursor":
            outer.cursor = 1
        elif way == "rest":
            list(outer.rest([1, 2]))

    async def save_async(ctx: Context, outer: Step) -> None:
        save(ctx, outer)

    def plain(ctx: SyncContext) -> None:
        ctx.run("load", partial(save, ctx, ctx.step("outer")))

    async def coroutine(ctx: Context) -> None:
        await ctx.run("load", partial(save_async, ctx, ctx.step("outer")))

    cluster.app.hooks.step_scope(transaction, steps_commit=steps_commit)
    cluster.app.task("import")(plain if kind == "plain" else coroutine)
    await cluster.start_worker()
    job = await cluster.app.submit("import")
    await asyncio.sleep(3)
    assert await job.status() == ("completed" if steps_commit else "pending")
    assert bool(committed) == steps_commit
    assert ("steps_commit=True to step_scope" in str(await job.why())) != steps_commit


async def test_a_scope_refuses_only_the_checkpoints_of_its_own_step() -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop")
    app.hooks.step_scope(nullcontext)

    @app.task()
    async def beside(ctx: Context) -> None:
        has_begun = asyncio.Event()
        has_saved = asyncio.Event()

        async def load() -> None:
            save_external_checkpoint(ctx, 1)
            has_begun.set()
            await has_saved.wait()

        step = asyncio.ensure_future(ctx.run("load", load))
        await has_begun.wait()
        ctx.checkpoint(2)
        has_saved.set()
        await step
        ctx.checkpoint(3)

    @app.task()
    async def inside(ctx: Context) -> None:
        await ctx.run("load", lambda: ctx.checkpoint(1))

    with eager(app):
        await (await beside.submit()).result()
        with pytest.raises(QuorateError, match="in the step scope nullcontext"):
            await (await inside.submit()).result()


@pytest.mark.parametrize("scope", ["job", "step"])
@simulation()
async def test_a_sensor_may_wait_inside_a_scope(cluster: ObservedCluster, scope: str) -> None:
    answers = [False, True]

    async def wait() -> None:
        await sensors.Sensor("the export", lambda: answers.pop(0)).wait(timeout=60, every=1)

    async def in_step(ctx: Context) -> None:
        await ctx.run("wait", wait)

    hooks = cluster.app.hooks
    (hooks.job_scope if scope == "job" else hooks.step_scope)(nullcontext)
    cluster.app.task("import")(wait if scope == "job" else in_step)
    await cluster.start_worker()
    await (await cluster.app.submit("import")).result(30)
    assert not answers
