"""Tests `task.after_commit()`, which submits jobs after a commit without an outbox."""

import inspect
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from chaos.live.processes import ROOT
from quorate import PayloadInvalid, QuorateError, Scheduler
from quorate.contrib.outbox.placeholder_handles import NotSubmitted
from quorate.errors import Conflict
from quorate.testing import SubmittedJobs, submitted

sqlalchemy = pytest.importorskip("sqlalchemy")
orm = pytest.importorskip("sqlalchemy.orm")
app = Scheduler("http://127.0.0.1:1", name="shop")
SELECT = sqlalchemy.text("SELECT 1")


@app.task()
def confirm(order: int) -> None: ...


@pytest.fixture
def jobs() -> Iterator[SubmittedJobs]:
    with submitted(app) as jobs:
        yield jobs


@pytest.fixture(params=["plain", "scoped"])
def session(request: pytest.FixtureRequest) -> Iterator[Any]:
    engine = sqlalchemy.create_engine("sqlite://")
    make = orm.sessionmaker(engine)
    session = make() if request.param == "plain" else orm.scoped_session(make)
    yield session
    session.close()
    engine.dispose()


def payloads(jobs: SubmittedJobs) -> list[int]:
    return [job.payload for job in jobs]


def test_only_committed_jobs_are_submitted(jobs: SubmittedJobs, session: Any) -> None:
    later = confirm.after_commit(session)
    for number, end in enumerate((session.rollback, session.close, session.commit)):
        session.execute(SELECT)
        handle = later.submit_sync(number)
        with session.begin_nested():
            later.submit_many_sync([10 + number])
        savepoint = session.begin_nested()
        with session.begin_nested():
            later.submit_sync(99)
        savepoint.rollback()
        assert jobs == []
        end()
    session.commit()
    assert payloads(jobs) == [2, 12]
    with pytest.raises(QuorateError, match="waiting for a commit"):
        handle.status()
    assert later.submit_sync(3).status() == "pending"  # No transaction is open.


def test_a_refused_job_is_raised_and_loses_no_other(jobs: SubmittedJobs, session: Any) -> None:
    confirm.submit_sync(1, key="taken")
    session.execute(SELECT)
    with pytest.raises(PayloadInvalid):
        confirm.after_commit(session).submit_sync("seven")  # type: ignore[call-overload]
    confirm.after_commit(session).submit_sync(2, key="taken", on_conflict="reject")
    confirm.after_commit(session).submit_sync(3)
    with pytest.raises(Conflict, match="had committed"):
        session.commit()
    assert payloads(jobs) == [1, 3]
    assert session.scalar(SELECT) == 1


@pytest.mark.parametrize("mode", ["rollback_only", "create_savepoint"])
@pytest.mark.parametrize("has_begun", [False, True])
def test_a_session_inside_an_outer_transaction_is_refused(
    jobs: SubmittedJobs, mode: str, has_begun: bool
) -> None:
    app.client.has_outbox = True  # The in-memory client stands for a real client here.
    engine = sqlalchemy.create_engine("sqlite://")
    with engine.connect() as connection:
        with connection.begin(), orm.Session(connection, join_transaction_mode=mode) as session:
            if has_begun:
                session.execute(SELECT)
            with pytest.raises(QuorateError, match="outer transaction"):
                confirm.after_commit(session).submit_sync(1)
        with orm.Session(connection, join_transaction_mode=mode) as session:
            session.begin()
            confirm.after_commit(session).submit_sync(2)
            with connection.begin(), pytest.raises(QuorateError, match="outer transaction"):
                session.commit()
            session.execute(SELECT)  # Now the session owns the transaction.
            confirm.after_commit(session).submit_sync(3)
            session.commit()
    engine.dispose()
    assert payloads(jobs) == [3]


def test_every_method_of_an_uncommitted_handle_is_refused(
    jobs: SubmittedJobs, session: Any
) -> None:
    session.execute(SELECT)
    handle = confirm.after_commit(session).submit_sync(1)
    methods = [name for name, each in vars(type(handle)).items() if inspect.isfunction(each)]
    for name in (name for name in methods if not name.startswith("_")):
        with pytest.raises(NotSubmitted):
            getattr(handle, name)(*["name"] * (name == "state"))


@pytest.mark.real
async def test_an_async_session_submits_inside_its_commit(jobs: SubmittedJobs) -> None:
    extension = pytest.importorskip("sqlalchemy.ext.asyncio")
    engine = extension.create_async_engine("sqlite+aiosqlite://")
    async with extension.AsyncSession(engine) as session:
        for number, end in enumerate((session.rollback, session.commit)):
            await session.execute(SELECT)
            await confirm.after_commit(session).submit(number)
            assert jobs == []
            await end()
    assert payloads(jobs) == [1]
    await engine.dispose()


def test_what_cannot_wait_for_a_commit_is_refused(jobs: SubmittedJobs) -> None:
    with pytest.raises(TypeError, match="takes a SQLAlchemy session"):
        confirm.after_commit(object()).submit_sync(1)
    with pytest.raises(TypeError, match=r"not to task\.job"):
        confirm.after_commit().job(1)
    assert jobs == []


DJANGO = """
from django.conf import settings
database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(DATABASES={"default": database})
from django.db import transaction
from pytest import raises
from quorate import QuorateError, Scheduler
from quorate.testing import eager, submitted

app, ran = Scheduler("http://127.0.0.1:1", name="shop"), []

@app.task()
def confirm(order: int) -> None:
    ran.append(order)

with eager(app):
    with transaction.atomic():
        confirm.after_commit().submit_sync(1)
        with transaction.atomic():
            confirm.after_commit("default").submit_sync(2)
            transaction.set_rollback(True)
        confirm.after_commit("default").submit_sync(3)
        assert ran == []
    assert confirm.after_commit().submit_sync(4).status() == "completed"
assert ran == [1, 3, 4], ran

with submitted(app) as jobs:
    confirm.submit_sync(1, key="taken")
    with raises(QuorateError, match="had committed"), transaction.atomic():
        confirm.after_commit().submit_sync(2, key="taken", on_conflict="reject")
        confirm.after_commit().submit_sync(3)
        with transaction.atomic():
            confirm.after_commit().submit_sync(4)
            transaction.set_rollback(True)
    transaction.set_autocommit(False)
    for alias in (None, "default"):
        with raises(QuorateError, match="autocommit"):
            confirm.after_commit(alias).submit_sync(5)
        with raises(QuorateError, match="autocommit"), transaction.atomic():
            confirm.after_commit(alias).submit_sync(6)
    assert [job.payload for job in jobs] == [1, 3], jobs
"""


@pytest.mark.real
def test_django_submits_after_its_commit() -> None:
    pytest.importorskip("django")
    subprocess.run([sys.executable, "-c", DJANGO], cwd=ROOT, check=True)


@pytest.mark.real
@pytest.mark.parametrize("vendor", ["sqlite3", "postgresql"])
def test_the_ends_of_a_django_transaction(
    vendor: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    pytest.importorskip("django")
    database = {"ENGINE": f"django.db.backends.{vendor}", "NAME": str(tmp_path / "shop.db")}
    if vendor == "postgresql":
        server = request.getfixturevalue(vendor)
        database |= {"NAME": server.name, "USER": server.user}
        database |= {"HOST": server.host, "PORT": server.port}
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    env["CASES_DATABASE"] = json.dumps(database)
    cases = Path(__file__).with_name("django_commit_cases.py")
    command = [sys.executable, "-m", "pytest", "--tb=short", cases]
    subprocess.run(command, cwd=ROOT, env=env, check=True)


def test_the_kit_follows_the_session_of_an_outbox(jobs: SubmittedJobs, session: Any) -> None:
    for end in (session.rollback, session.commit):  # The submission begins the transaction.
        confirm.submit_sync(1, outbox=session)
        confirm.submit_many_sync([2], outbox=session)
        app.submit_sync("elsewhere", 3, outbox=session)
        app.submit_many_sync([confirm.job(4)], outbox=session)
        assert jobs == []
        end()
    assert payloads(jobs) == [1, 2, 3, 4]


async def test_the_kit_follows_the_outbox_of_an_async_session(jobs: SubmittedJobs) -> None:
    extension = pytest.importorskip("sqlalchemy.ext.asyncio")
    engine = extension.create_async_engine("sqlite+aiosqlite://")
    async with extension.AsyncSession(engine) as session:
        for end in (session.rollback, session.commit):
            await confirm.submit(1, outbox=session)
            await app.submit("elsewhere", 2, outbox=session)
            await app.submit_many([confirm.job(3)], outbox=session)
            assert jobs == []
            await end()
    await engine.dispose()
    assert payloads(jobs) == [1, 2, 3]


def test_the_kit_finds_the_outbox_among_several_databases(jobs: SubmittedJobs) -> None:
    from quorate.outbox import outbox_table  # It needs SQLAlchemy, which may be missing.

    own, other = (sqlalchemy.create_engine("sqlite://") for _ in range(2))
    tables = outbox_table(sqlalchemy.MetaData()), sqlalchemy.Table("other", sqlalchemy.MetaData())
    with orm.Session(binds=dict(zip(tables, (own, other), strict=True))) as session:
        confirm.submit_sync(1, outbox=session)
        assert jobs == []
        session.commit()
    assert payloads(jobs) == [1]
