"""What becomes of the rows that a saved step has written in the transaction of a `job_scope`."""

from __future__ import annotations

import asyncio
import importlib
import sqlite3
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, sessionmaker
from sqlalchemy.pool import NullPool

from quorate import BeginAgain, Context, Handle, RetryLater, Scheduler, SyncContext, current
from quorate.clients import one_time_warnings
from tests.quorate.observed_nodes import ObservedCluster, simulation

pytestmark = pytest.mark.slow

SESSION: ContextVar[Any] = ContextVar("session")
ADVICE = "each step must commit its own rows"
ROLLED_BACK = "may have rolled back"
STEP_SECONDS = {"linger": 2, "hang": 100}
PAUSE_S = 12
TIMEOUT_S = 8  # An async function is suspended after half of it.
KINDS = [
    "async session",
    "plain atomic",
    pytest.param("session", marks=pytest.mark.extended),
    pytest.param("plain session", marks=pytest.mark.extended),
    pytest.param("async atomic", marks=pytest.mark.extended),
]


class Database:
    """A table in SQLite, and a scope of one of the `KINDS` that holds a transaction on it."""

    def __init__(self, kind: str, file: str) -> None:
        self.is_plain = kind.startswith("plain")
        self._kind = kind
        self._file = file
        self._engine = create_engine(f"sqlite:///{file}", poolclass=NullPool)
        with closing(sqlite3.connect(file)) as connection:
            connection.executescript("DROP TABLE IF EXISTS notes; CREATE TABLE notes (text)")

    @property
    def rows(self) -> list[str]:
        with closing(sqlite3.connect(self._file)) as connection:
            return [row for (row,) in connection.execute("SELECT text FROM notes")]

    @property
    def scope(self) -> Callable[[], Any]:
        scopes: dict[str, Callable[[], Any]] = {
            "async session": self._async_session,
            "plain atomic": _atomic,
            "async atomic": _async_atomic,
        }
        return scopes.get(self._kind, self._session)

    @contextmanager
    def _session(self) -> Iterator[None]:
        with sessionmaker(self._engine).begin() as session:
            SESSION.set(session)
            yield

    @asynccontextmanager
    async def _async_session(self) -> AsyncIterator[None]:
        """The driver is the blocking one, because aiosqlite's thread needs the real clock."""
        session = AsyncSession()
        session.sync_session.bind = self._engine
        async with session, session.begin():
            SESSION.set(session)
            yield

    def insert(self, row: str) -> None:
        statement = f"INSERT INTO notes VALUES ('{row}')"
        if "atomic" in self._kind:
            with importlib.import_module("django.db").connection.cursor() as cursor:
                cursor.execute(statement)
        else:
            session: Session = SESSION.get()
            session.execute(text(statement))

    async def insert_async(self, row: str) -> None:
        if self._kind == "async session":
            await SESSION.get().execute(text(f"INSERT INTO notes VALUES ('{row}')"))
        else:
            self.insert(row)


def _atomic() -> Any:
    return importlib.import_module("django.db.transaction").atomic()


@asynccontextmanager
async def _async_atomic() -> AsyncIterator[None]:
    with closing(importlib.import_module("django.db").connection), _atomic():
        yield


@pytest.fixture(params=KINDS)
def database(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Database:
    monkeypatch.setattr(one_time_warnings, "_warned", set())
    if "atomic" not in request.param:
        return Database(request.param, str(tmp_path / "notes.sqlite3"))
    pytest.importorskip("django")
    file = request.getfixturevalue("site_database")
    monkeypatch.setenv("SITE_DATABASE", file)
    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "1")  # Django's thread needs the real clock.
    monkeypatch.syspath_prepend(Path(__file__).parents[3] / "examples")
    importlib.import_module("django_site")
    return Database(request.param, file)


class Notes:
    """A function that inserts "first" in a step, does what `how` says, and inserts "last"."""

    def __init__(self, app: Scheduler, database: Database, **options: bool) -> None:
        app.hooks.job_scope(database.scope, **options)
        self._database = database
        function = self._plain if database.is_plain else self._async
        self.task: Any = app.task("notes", max_retries=1, timeout=TIMEOUT_S)(function)

    async def _async(self, ctx: Context, how: str) -> None:
        insert = self._database.insert_async
        await ctx.run(_first_name(how), insert, _first_name(how))
        if how == "fail" and ctx.attempt == 1:
            await insert("half")
            raise OSError("down")
        if how == "later" and ctx.attempt == 1:
            raise RetryLater(1)
        if how == "again":
            raise BeginAgain({"how": "restarted"})
        if how in STEP_SECONDS:
            await ctx.run(how, self._hang, STEP_SECONDS[how])
        if how == "idle":
            await self._hang(100)
        try:
            await ctx.sleep("pause", PAUSE_S)
        finally:
            await ctx.run("last", insert, "last")

    def _plain(self, ctx: SyncContext, how: str) -> None:
        insert = self._database.insert
        ctx.run(_first_name(how), insert, _first_name(how))
        if how == "fail" and ctx.attempt == 1:
            insert("half")
            raise OSError("down")
        if how == "later" and ctx.attempt == 1:
            raise RetryLater(1)
        if how == "again":
            raise BeginAgain({"how": "restarted"})
        if how in STEP_SECONDS:
            ctx.run(how, self._hang, STEP_SECONDS[how])
        try:
            ctx.sleep("pause", PAUSE_S)
        finally:
            ctx.run("last", insert, "last")

    async def _hang(self, seconds: int) -> None:
        if current().attempt == 1:
            await asyncio.sleep(seconds)


def _first_name(how: str) -> str:
    return how if how == "restarted" else "first"


async def begin(notes: Notes, how: str) -> Handle[None]:
    """Returns the job when its first step is saved."""
    job: Handle[None] = await notes.task.submit(how)
    await asyncio.sleep(0.5)
    return job


@simulation()
async def test_a_suspension_commits(cluster: ObservedCluster, database: Database) -> None:
    notes = Notes(cluster.app, database)
    await cluster.start_worker()
    job = await begin(notes, "sleep")
    assert (await job.wait()).attempt == 2
    assert database.rows == ["first", "last"]
    assert ROLLED_BACK not in await cluster.log_of(job)


@pytest.mark.parametrize("grace", [0, 5])
@simulation()
async def test_a_drain_during_a_wait_commits(
    cluster: ObservedCluster, database: Database, grace: int
) -> None:
    notes = Notes(cluster.app, database)
    worker = await cluster.start_worker(grace=grace)
    job = await begin(notes, "sleep")
    worker.stop()
    await worker.task
    await cluster.start_worker()
    await job.result()
    assert database.rows == ["first", "last"]


@pytest.mark.parametrize("how", ["idle", "later"])
@simulation()
async def test_an_interruption_outside_calls_commits(
    cluster: ObservedCluster, database: Database, how: str
) -> None:
    notes = Notes(cluster.app, database)
    worker = await cluster.start_worker(grace=0)
    job = await begin(notes, how)
    worker.stop()
    await worker.task
    await cluster.start_worker()
    await job.result()
    assert database.rows == ["first", "last"]


@simulation()
async def test_a_drain_that_lets_a_step_end_commits(
    cluster: ObservedCluster, database: Database
) -> None:
    notes = Notes(cluster.app, database)
    worker = await cluster.start_worker(grace=5)
    job = await begin(notes, "linger")
    worker.stop()
    await worker.task
    await cluster.start_worker()
    await job.result()
    assert database.rows == ["first", "last"]


@simulation()
async def test_a_cancellation_commits_the_clean_up(
    cluster: ObservedCluster, database: Database
) -> None:
    notes = Notes(cluster.app, database)
    await cluster.start_worker()
    job = await begin(notes, "sleep")
    await job.cancel()
    assert (await job.wait()).status == "cancelled"
    assert database.rows == ["first", "last"]


@simulation()
async def test_beginning_again_commits(cluster: ObservedCluster, database: Database) -> None:
    notes = Notes(cluster.app, database)
    await cluster.start_worker()
    await (await begin(notes, "again")).result()
    assert database.rows == ["first", "restarted", "last"]


@simulation()
async def test_a_stop_for_a_divergence_commits(
    cluster: ObservedCluster, database: Database
) -> None:
    """A later attempt saves an added step, and then meets a step with another name."""

    async def changed_async(ctx: Context) -> None:
        if ctx.attempt > 1:
            ctx.added("audit")
            await ctx.run("audit", database.insert_async, "audit")
        await ctx.run("old" if ctx.attempt == 1 else "new", asyncio.sleep, 0)
        await ctx.sleep("pause", PAUSE_S)

    def changed_plain(ctx: SyncContext) -> None:
        if ctx.attempt > 1:
            ctx.added("audit")
            ctx.run("audit", database.insert, "audit")
        ctx.run("old" if ctx.attempt == 1 else "new", asyncio.sleep, 0)
        ctx.sleep("pause", PAUSE_S)

    cluster.app.hooks.job_scope(database.scope)
    function = changed_plain if database.is_plain else changed_async
    task: Any = cluster.app.task("changed", timeout=TIMEOUT_S)(function)
    await cluster.start_worker()
    job = await task.submit()
    await cluster.until(lambda: cluster.job(job.id)["error_type"] == "ReplayDiverged")
    assert database.rows == ["audit"]


@simulation()
async def test_an_exception_rolls_back_and_says_so(
    cluster: ObservedCluster, database: Database, caplog: pytest.LogCaptureFixture
) -> None:
    """A commit would keep half of what the failing code has written."""
    notes = Notes(cluster.app, database)
    await cluster.start_worker()
    job = await begin(notes, "fail")
    await job.result()
    assert database.rows == ["last"]
    assert ROLLED_BACK in await cluster.log_of(job)
    assert ROLLED_BACK in caplog.text


@simulation()
async def test_a_drain_during_a_step_rolls_back_and_says_so(
    cluster: ObservedCluster, database: Database, caplog: pytest.LogCaptureFixture
) -> None:
    notes = Notes(cluster.app, database)
    worker = await cluster.start_worker(grace=0)
    await begin(notes, "hang")
    worker.stop()
    await worker.task
    assert database.rows == []
    assert ROLLED_BACK in caplog.text


@simulation(worker_ttl_seconds=3)
async def test_the_worker_warns_once_that_a_crash_loses_rows(
    cluster: ObservedCluster, database: Database, caplog: pytest.LogCaptureFixture
) -> None:
    notes = Notes(cluster.app, database)
    worker = await cluster.start_worker()
    job = await begin(notes, "sleep")
    cluster.kill_worker(worker)
    one_time_warnings._warned.clear()  # The next worker is another process.
    await cluster.start_worker()
    await job.result()
    await (await begin(notes, "sleep")).result()
    assert database.rows == ["last", "first", "last"]
    assert caplog.text.count(ADVICE) == 1


@simulation()
async def test_a_scope_whose_steps_commit_sees_every_interruption(
    cluster: ObservedCluster, database: Database, caplog: pytest.LogCaptureFixture
) -> None:
    notes = Notes(cluster.app, database, steps_commit=True)
    await cluster.start_worker()
    await (await begin(notes, "sleep")).result()
    assert database.rows == ["last"]
    assert ADVICE not in caplog.text


@simulation()
async def test_rows_from_outside_steps_are_not_committed_twice(
    cluster: ObservedCluster, database: Database
) -> None:
    """An attempt that has saved no step is rolled back, and its replay writes the row again."""

    async def later_async(ctx: Context) -> None:
        await database.insert_async("outside")
        await ctx.sleep("pause", PAUSE_S)

    def later_plain(ctx: SyncContext) -> None:
        database.insert("outside")
        ctx.sleep("pause", PAUSE_S)

    cluster.app.hooks.job_scope(database.scope)
    function = later_plain if database.is_plain else later_async
    task: Any = cluster.app.task("later", timeout=TIMEOUT_S)(function)
    await cluster.start_worker()
    await (await task.submit()).result()
    assert database.rows == ["outside"]


@simulation()
async def test_a_commit_that_fails_at_a_suspension_is_reported(
    cluster: ObservedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    @cluster.app.hooks.job_scope
    @contextmanager
    def failing_commit() -> Iterator[None]:
        yield
        if current().attempt == 1:
            raise OSError("the disk is full")

    @cluster.app.task(timeout=TIMEOUT_S)
    async def pause(ctx: Context) -> None:
        await ctx.run("first", asyncio.sleep, 0)
        await ctx.sleep("pause", PAUSE_S)

    await cluster.start_worker()
    await (await pause.submit()).result()
    assert ROLLED_BACK in caplog.text
    assert "the disk is full" in caplog.text
