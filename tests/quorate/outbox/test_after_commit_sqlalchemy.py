"""However a SQLAlchemy transaction ends, its jobs are submitted, rolled back or reported."""

import gc
import inspect
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("sqlalchemy")

from sqlalchemy import Column, Engine, Integer, create_engine, event, func, make_url, select, text
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Session, sessionmaker

from quorate import Scheduler
from quorate.errors import AccessDenied, BatchRefused, QuorateError, Unavailable
from quorate.testing import SubmittedJobs, eager, submitted

app = Scheduler("http://127.0.0.1:1", name="shop")
INSERT = text("INSERT INTO orders VALUES (1)")
BLOCKING = [
    "sqlite",
    pytest.param("postgresql+psycopg", marks=pytest.mark.real),
    pytest.param("postgresql+psycopg2", marks=pytest.mark.real),
    pytest.param("mysql+pymysql", marks=[pytest.mark.real, pytest.mark.needs_program("mariadb")]),
]
ASYNC = [
    pytest.param("sqlite+aiosqlite", marks=pytest.mark.real),
    pytest.param("postgresql+psycopg", marks=pytest.mark.real),
    pytest.param("postgresql+asyncpg", marks=pytest.mark.real),
]


@app.task()
def confirm(order: int) -> None: ...


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id = Column(Integer, primary_key=True, autoincrement=False)


@pytest.fixture
def jobs() -> Iterator[SubmittedJobs]:
    with submitted(app) as jobs:
        yield jobs


@pytest.fixture
def driver() -> str:
    return "sqlite"


@pytest.fixture
def url(driver: str, request: pytest.FixtureRequest, tmp_path: Path) -> Any:
    """The address of a database with an empty table of orders."""
    dialect = driver.partition("+")[0]
    if dialect == "sqlite":
        address = make_url(f"sqlite:///{tmp_path}/shop.db")
    else:
        database = request.getfixturevalue("mariadb" if dialect == "mysql" else dialect)
        blocking = "mysql+pymysql" if dialect == "mysql" else "postgresql+psycopg"
        address = make_url(database.url).set(drivername=blocking)
    engine = create_engine(address)
    Base.metadata.create_all(engine)
    engine.dispose()
    return address.set(drivername=driver)


@pytest.fixture
def engine(url: Any) -> Iterator[Engine]:
    engine = create_engine(url)
    yield engine
    engine.dispose()


@pytest.fixture
def session(engine: Engine) -> Iterator[Session]:
    with Session(engine) as session:
        yield session


@pytest.fixture
def batches(jobs: SubmittedJobs, monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """The body of each request that submits jobs."""
    bodies = []
    send = app.client.transport.request

    async def record(method: str, path: str, body: Any = None, **options: Any) -> Any:
        if path == "/v1/jobs/batch":
            bodies.append(body)
        return await send(method, path, body, **options)

    monkeypatch.setattr(app.client.transport, "request", record)
    return bodies


def payloads(jobs: SubmittedJobs) -> list[int]:
    return [job.payload for job in jobs]


def errors(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if each.levelname == "ERROR"]


def count_orders(session: Session) -> int:
    return session.scalar(select(func.count(Order.id)))


@pytest.mark.parametrize("driver", BLOCKING)
def test_a_job_after_the_last_commit_is_reported(
    jobs: SubmittedJobs, session: Session, caplog: pytest.LogCaptureFixture
) -> None:
    session.add(order := Order(id=1))
    session.commit()
    line = inspect.currentframe().f_lineno + 1
    confirm.after_commit(session).submit_sync(order.id)
    session.close()
    (error,) = errors(caplog)
    assert "task confirm" in error
    assert f"{__file__}:{line}" in error
    assert "session.commit()" in error
    assert jobs == []


@pytest.mark.parametrize("end", ["close", "reset", "invalidate", "forget"])
@pytest.mark.parametrize("is_nested", [False, True])
def test_a_session_that_ends_without_a_rollback_reports_each_job(
    jobs: SubmittedJobs, engine: Engine, caplog: pytest.LogCaptureFixture, end: str, is_nested: bool
) -> None:
    session = Session(engine)
    count_orders(session)
    confirm.after_commit(session).submit_sync(1)
    if is_nested:
        session.begin_nested()
    confirm.after_commit(session).submit_many_sync([2, 3])
    if end == "forget":
        del session
        gc.collect()
    else:
        getattr(session, end)()
        session.commit()
    assert sorted(error.partition(" of task")[0] for error in errors(caplog)) == ["2 jobs", "a job"]
    assert jobs == []


def test_an_explicit_rollback_reports_nothing(
    jobs: SubmittedJobs, session: Session, caplog: pytest.LogCaptureFixture
) -> None:
    later = confirm.after_commit(session)
    with suppress(KeyError), session.begin():
        later.submit_sync(1)
        raise KeyError
    transaction = session.begin()
    session.begin_nested()
    later.submit_sync(2)
    transaction.rollback()
    session.execute(INSERT)
    with suppress(IntegrityError), session.begin_nested():
        later.submit_sync(3)
        session.add(Order(id=1))
        session.flush()
    later.submit_sync(4)
    session.add(Order(id=1))
    with pytest.raises(IntegrityError):
        session.commit()
    session.rollback()
    session.commit()
    gc.collect(1)
    assert (jobs, errors(caplog)) == ([], [])


@pytest.mark.parametrize("name", ["before_flush", "before_commit", "after_commit"])
def test_a_listener_of_the_session_can_submit(
    jobs: SubmittedJobs, engine: Engine, name: str
) -> None:
    make = sessionmaker(engine)
    event.listen(make, name, lambda session, *_: confirm.after_commit(session).submit_sync(1))
    with make.begin() as session:
        session.add(Order(id=1))
    assert payloads(jobs) == [1]


def test_a_failed_flush_that_the_program_ignores_is_reported(
    jobs: SubmittedJobs, session: Session, caplog: pytest.LogCaptureFixture
) -> None:
    with session.begin():
        session.execute(INSERT)
        confirm.after_commit(session).submit_sync(1)
        session.add(Order(id=1))
        with suppress(IntegrityError):
            session.flush()
    assert (jobs, len(errors(caplog))) == ([], 1)


@pytest.mark.parametrize("driver", BLOCKING)
@pytest.mark.parametrize("level", ["engine", "option", "driver"])
def test_with_autocommit_a_job_is_submitted_at_once(
    jobs: SubmittedJobs, url: Any, level: str, caplog: pytest.LogCaptureFixture
) -> None:
    setting = ("isolation_level", None) if url.drivername == "sqlite" else ("autocommit", True)
    options = {
        "engine": {"isolation_level": "AUTOCOMMIT"},
        "option": {"execution_options": {"isolation_level": "AUTOCOMMIT"}},
    }
    engine = create_engine(url, **options.get(level, {}))
    if level == "driver" and url.drivername == "mysql+pymysql":
        event.listen(engine, "connect", lambda link, _: link.autocommit(True))
    elif level == "driver":
        event.listen(engine, "connect", lambda link, _: setattr(link, *setting))
    with Session(engine) as session:
        session.execute(INSERT)
        assert confirm.after_commit(session).submit_sync(1).status() == "pending"
    engine.dispose()
    assert (payloads(jobs), errors(caplog)) == ([1], [])


@pytest.mark.parametrize(
    ("steps", "expected"),
    [("commit", [1]), ("flush close", [1]), ("flush rollback", [1]), ("close", [])],
)
def test_with_autocommit_a_job_waits_for_unflushed_changes(
    jobs: SubmittedJobs, engine: Engine, steps: str, expected: list[int]
) -> None:
    with Session(engine.execution_options(isolation_level="AUTOCOMMIT")) as session:
        count_orders(session)
        session.add(Order(id=1))
        confirm.after_commit(session).submit_sync(1)
        assert jobs == []
        for step in steps.split():
            getattr(session, step)()
        assert count_orders(session) == len(expected)
    assert payloads(jobs) == expected


def test_a_transaction_that_the_program_begins_itself_is_no_autocommit(
    jobs: SubmittedJobs, url: Any
) -> None:
    engine = create_engine(url, connect_args={"isolation_level": None})
    event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
    with Session(engine) as session:
        session.execute(INSERT)
        confirm.after_commit(session).submit_sync(1)
        session.rollback()
    engine.dispose()
    assert jobs == []


@pytest.mark.parametrize("driver", BLOCKING)
@pytest.mark.parametrize("has_savepoint", [False, True])
@pytest.mark.parametrize("fails_first", [False, True])
def test_after_a_caught_error_the_job_follows_its_row(
    jobs: SubmittedJobs,
    session: Session,
    caplog: pytest.LogCaptureFixture,
    has_savepoint: bool,
    fails_first: bool,
) -> None:
    session.execute(INSERT)
    if not fails_first:
        confirm.after_commit(session).submit_sync(1)
    with suppress(IntegrityError), session.begin_nested() if has_savepoint else nullcontext():
        session.execute(INSERT)
    if fails_first:
        confirm.after_commit(session).submit_sync(1)
    session.commit()
    assert len(jobs) == count_orders(session) == 1 - len(errors(caplog))


def test_a_rollback_by_sqlite_discards_only_the_earlier_jobs(
    jobs: SubmittedJobs, session: Session, caplog: pytest.LogCaptureFixture
) -> None:
    session.execute(INSERT)
    confirm.after_commit(session).submit_sync(1)
    with suppress(IntegrityError):
        session.execute(text("INSERT OR ROLLBACK INTO orders VALUES (1)"))
    session.add(Order(id=2))
    confirm.after_commit(session).submit_sync(2)
    with suppress(DBAPIError):
        session.connection().execute(text("SELECT misspelt FROM orders"))
    session.commit()
    assert payloads(jobs) == session.scalars(select(Order.id)).all() == [2]
    (error,) = errors(caplog)
    assert "the database rolled" in error


@pytest.mark.parametrize("driver", [BLOCKING[1], BLOCKING[3]])
def test_the_loser_of_a_deadlock_submits_no_job(jobs: SubmittedJobs, engine: Engine) -> None:
    def insert_other(session: Session, number: int) -> None:
        with suppress(DBAPIError):
            session.execute(text(f"INSERT INTO orders VALUES ({number})"))
            session.execute(text(f"DELETE FROM orders WHERE id = {number}"))
        session.commit()

    with Session(engine) as first, Session(engine) as second, ThreadPoolExecutor(2) as threads:
        for number, session in enumerate((first, second)):
            session.execute(text(f"INSERT INTO orders VALUES ({number})"))
            confirm.after_commit(session).submit_sync(number)
        list(threads.map(insert_other, (first, second), (1, 0)))
        assert payloads(jobs) == first.scalars(select(Order.id)).all()
    assert len(jobs) == 1


@pytest.mark.parametrize("driver", ASYNC)
async def test_the_ends_of_an_async_session(
    jobs: SubmittedJobs, url: Any, batches: list[bytes], caplog: pytest.LogCaptureFixture
) -> None:
    engine = create_async_engine(url)
    async with AsyncSession(engine) as session:
        later = confirm.after_commit(session)
        with suppress(KeyError):
            async with session.begin():
                await later.submit(0)
                raise KeyError
        assert errors(caplog) == []

        await session.execute(INSERT)
        await later.submit(0)
        with suppress(IntegrityError):
            again = "INSERT OR ROLLBACK" if engine.name == "sqlite" else "INSERT"
            await session.execute(text(f"{again} INTO orders VALUES (1)"))
        await session.commit()

        await session.execute(INSERT)
        await later.submit(1)
        await later.submit(2)
        await session.commit()
        assert len(batches) == 1

        await session.get(Order, 1)
        await later.submit(0)
    async with AsyncSession(engine.execution_options(isolation_level="AUTOCOMMIT")) as session:
        await session.get(Order, 1)
        await confirm.after_commit(session).submit(3)
        assert payloads(jobs) == [1, 2, 3]
    await engine.dispose()
    rolled_back, closed = errors(caplog)
    assert "the database rolled" in rolled_back
    assert __file__ in closed


def test_a_flask_view_that_only_reads_reports_its_job(
    jobs: SubmittedJobs, url: Any, caplog: pytest.LogCaptureFixture
) -> None:
    site = pytest.importorskip("flask").Flask(__name__)
    site.config["SQLALCHEMY_DATABASE_URI"] = url
    db = pytest.importorskip("flask_sqlalchemy").SQLAlchemy(site)

    @site.post("/<int:commits>")
    def remind(commits: int) -> str:
        count_orders(db.session)
        confirm.after_commit(db.session).submit_sync(commits)
        if commits:
            db.session.commit()
        return ""

    assert [site.test_client().post(path).status_code for path in ("/0", "/1")] == [200, 200]
    assert (payloads(jobs), len(errors(caplog))) == ([1], 1)


@pytest.mark.real
async def test_a_fastapi_route_that_only_reads_reports_its_job(
    jobs: SubmittedJobs, engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    fastapi = pytest.importorskip("fastapi")
    httpx = pytest.importorskip("httpx")
    site = fastapi.FastAPI()

    def open_session() -> Iterator[Session]:
        with Session(engine) as session:
            yield session

    opened = fastapi.Depends(open_session)

    @site.post("/{commits}")
    def remind(commits: int, session: Any = opened) -> None:
        count_orders(session)
        confirm.after_commit(session).submit_sync(commits)
        if commits:
            session.commit()

    async with httpx.AsyncClient(transport=httpx.ASGITransport(site)) as client:
        for commits in (0, 1):
            (await client.post(f"http://site/{commits}")).raise_for_status()
    assert (payloads(jobs), len(errors(caplog))) == ([1], 1)


def test_the_jobs_of_a_transaction_go_in_one_request(
    jobs: SubmittedJobs, session: Session, batches: list[bytes]
) -> None:
    later = confirm.after_commit(session)
    with session.begin():
        later.submit_sync(1, key="once")
        with session.begin_nested():
            later.submit_many_sync([2, 3], queue="mail")
        later.submit_sync(4, key="once")
        later.submit_sync(5, run_at=datetime.now(UTC) - timedelta(seconds=5))
        later.submit_sync(6, run_at=datetime.now(UTC) + timedelta(hours=1))
    assert (payloads(jobs), len(batches)) == ([1, 2, 3, 5, 6], 1)
    assert ["run_at" in job.options for job in jobs] == [False] * 3 + [True] * 2


def test_an_outage_is_awaited_once_and_reported_for_each_job(
    jobs: SubmittedJobs,
    session: Session,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    waits = []

    async def fail(*args: Any, **options: Any) -> None:
        waits.append(args)
        raise Unavailable("no node answers")

    monkeypatch.setattr(app.client.transport, "request", fail)
    with pytest.raises(Unavailable, match="10 of 10"), session.begin():
        for number in range(10):
            confirm.after_commit(session).submit_sync(number)
    assert (len(waits), len(errors(caplog))) == (1, 10)


def test_a_job_that_makes_the_node_refuse_the_request_loses_no_other(
    jobs: SubmittedJobs, session: Session, monkeypatch: pytest.MonkeyPatch
) -> None:
    send = app.client.transport.request

    async def guard(method: str, path: str, body: Any = None, **options: Any) -> Any:
        if b"payroll" in (body or b""):
            raise AccessDenied("this key may not use the queue payroll", status=403)
        return await send(method, path, body, **options)

    monkeypatch.setattr(app.client.transport, "request", guard)
    with pytest.raises(AccessDenied, match="1 of 3"), session.begin():
        for number, queue in enumerate(("mail", "payroll", "mail")):
            confirm.after_commit(session).submit_sync(number, queue=queue)
    assert payloads(jobs) == [0, 2]


def test_each_refusal_is_that_of_its_own_submission(
    jobs: SubmittedJobs, session: Session, caplog: pytest.LogCaptureFixture
) -> None:
    later = confirm.after_commit(session)
    with pytest.raises(BatchRefused, match="2 of 4 submissions") as raised, session.begin():
        later.submit_sync(1)
        later.submit_many_sync([2, 2], key="once", on_conflict="reject")
        later.submit_sync(3, depends_on="999")
        later.submit_sync(4)
    assert (raised.value.ids, [*raised.value.errors]) == (["2", None], [1])
    assert (payloads(jobs), len(errors(caplog))) == ([1, 2, 4], 2)


@pytest.mark.parametrize("driver", BLOCKING)
def test_a_savepoint_of_the_connection_discards_the_jobs_since_its_creation(
    jobs: SubmittedJobs, session: Session, caplog: pytest.LogCaptureFixture
) -> None:
    later = confirm.after_commit(session)
    session.execute(INSERT)
    outer = session.connection().begin_nested()
    with session.begin_nested():
        later.submit_sync(0)
    with session.connection().begin_nested():
        later.submit_sync(0)
    outer.rollback()
    later.submit_sync(1)
    with session.connection().begin_nested():
        later.submit_sync(2)
    with suppress(KeyError), session.connection().begin_nested():
        later.submit_sync(0)
        raise KeyError
    session.commit()
    assert (payloads(jobs), errors(caplog)) == ([1, 2], [])


def test_sessions_with_the_same_info_keep_their_jobs_apart(
    jobs: SubmittedJobs, session: Session, engine: Engine
) -> None:
    count_orders(session)
    confirm.after_commit(session).submit_sync(2)
    with Session(engine, info=session.info) as other, other.begin():
        confirm.after_commit(other).submit_sync(1)
    session.commit()
    assert payloads(jobs) == [1, 2]


def test_an_exception_that_closes_the_session_is_named_as_the_cause(
    jobs: SubmittedJobs, engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    with suppress(KeyError), Session(engine) as session:
        count_orders(session)
        confirm.after_commit(session).submit_sync(1)
        raise KeyError
    (error,) = errors(caplog)
    assert "an exception" in error
    assert "session.commit()" not in error


def test_a_commit_that_raises_is_named_as_the_cause(
    jobs: SubmittedJobs, session: Session, caplog: pytest.LogCaptureFixture
) -> None:
    session.execute(text("PRAGMA foreign_keys = ON"))
    session.execute(text("CREATE TABLE items (id REFERENCES orders DEFERRABLE INITIALLY DEFERRED)"))
    session.execute(text("INSERT INTO items VALUES (1)"))
    confirm.after_commit(session).submit_sync(1)
    with pytest.raises(IntegrityError):
        session.commit()
    session.close()
    count_orders(session)
    confirm.after_commit(session).submit_sync(2)
    session.close()
    failed, forgotten = errors(caplog)
    assert "the commit failed" in failed
    assert "session.commit()" in forgotten
    assert jobs == []


@pytest.mark.parametrize("driver", BLOCKING[:2])
@pytest.mark.parametrize(
    "name", ["after_begin", "after_flush_postexec", "before_commit", "after_commit"]
)
def test_a_listener_of_one_session_can_submit(
    jobs: SubmittedJobs, session: Session, name: str
) -> None:
    def submit(*_: object) -> None:
        confirm.after_commit(session).submit_sync(1)

    event.listen(session, name, submit)
    for number in range(3):
        session.add(Order(id=number))
        session.commit()
        if number == 1:
            event.remove(session, name, submit)
    assert payloads(jobs) == [1, 1]


@pytest.mark.parametrize("driver", [BLOCKING[1]])
def test_a_listener_submits_no_job_for_a_failed_transaction(
    jobs: SubmittedJobs, session: Session, caplog: pytest.LogCaptureFixture
) -> None:
    event.listen(session, "before_commit", lambda _: confirm.after_commit(session).submit_sync(1))
    session.execute(INSERT)
    with suppress(IntegrityError):
        session.execute(INSERT)
    session.commit()
    assert (jobs, count_orders(session), len(errors(caplog))) == ([], 0, 1)


@pytest.mark.parametrize("driver", BLOCKING[:2])
@pytest.mark.parametrize("name", ["after_commit", "after_transaction_end"])
@pytest.mark.parametrize("is_of_class", [False, True])
def test_a_listener_that_raises_after_the_commit_loses_no_job(
    jobs: SubmittedJobs,
    engine: Engine,
    caplog: pytest.LogCaptureFixture,
    name: str,
    is_of_class: bool,
) -> None:
    make = sessionmaker(engine)
    with make() as session:
        event.listen(make if is_of_class else session, name, lambda *_: 1 / 0)
        session.execute(INSERT)
        confirm.after_commit(session).submit_sync(1)
        with pytest.raises(ZeroDivisionError):
            session.commit()
        assert payloads(jobs) == [1]
    with Session(engine) as session:
        assert (count_orders(session), payloads(jobs), errors(caplog)) == (1, [1], [])


@pytest.mark.parametrize("is_named", [False, True])
def test_a_rollback_by_a_later_database_discards_only_the_jobs_that_name_none(
    jobs: SubmittedJobs, session: Session, is_named: bool
) -> None:
    other = create_engine("sqlite://")
    Base.metadata.create_all(other)
    session.execute(INSERT)
    confirm.after_commit(session, using=Order if is_named else None).submit_sync(1)
    connection = session.connection(bind_arguments={"bind": other})
    connection.execute(INSERT)
    connection.connection.set_progress_handler(lambda: True, 1)
    with pytest.raises(DBAPIError, match="interrupted"):
        connection.execute(text("DELETE FROM orders"))
    connection.connection.set_progress_handler(None, 1)
    session.commit()
    other.dispose()
    assert payloads(jobs) == ([1] if is_named else [])


@pytest.mark.parametrize("driver", BLOCKING[:2])
@pytest.mark.parametrize("mode", ["conditional_savepoint", "create_savepoint"])
def test_in_the_test_kit_a_session_inside_an_outer_transaction_submits_at_its_commit(
    jobs: SubmittedJobs, engine: Engine, mode: str, caplog: pytest.LogCaptureFixture
) -> None:
    with engine.connect() as connection:
        connection.begin()
        with Session(connection, join_transaction_mode=mode) as session:
            later = confirm.after_commit(session)
            session.add(Order(id=1))
            later.submit_sync(1)
            assert jobs == []
            session.commit()
            later.submit_sync(2)
            assert payloads(jobs) == [1, 2]
            session.add(Order(id=3))
            session.flush()
            later.submit_sync(3)
            session.rollback()
    assert (payloads(jobs), errors(caplog)) == ([1, 2], [])


@pytest.mark.parametrize("driver", [BLOCKING[1]])
def test_in_the_test_kit_a_failed_outer_transaction_submits_no_job(
    jobs: SubmittedJobs, engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    with engine.begin() as connection, Session(connection) as session:
        session.execute(INSERT)
        confirm.after_commit(session).submit_sync(1)
        with suppress(IntegrityError):
            session.execute(INSERT)
        session.commit()
    assert (jobs, len(errors(caplog))) == ([], 1)


def test_eager_jobs_of_a_flask_factory_see_the_committed_rows_of_each_site(tmp_path: Path) -> None:
    flask = pytest.importorskip("flask")
    db = pytest.importorskip("flask_sqlalchemy").SQLAlchemy()
    scheduler = Scheduler("http://127.0.0.1:1", name="site")
    scheduler.hooks.job_scope(lambda: site.app_context())  # noqa: PLW0108 - `site` changes

    @scheduler.task()
    def count() -> int:
        return count_orders(db.session)

    for name in ("first", "second"):
        site = flask.Flask(name)
        site.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{tmp_path}/{name}.db"
        db.init_app(site)
        with eager(scheduler, raises=True) as jobs, site.app_context():
            Base.metadata.create_all(db.engine)
            db.session.add(Order(id=1))
            db.session.flush()
            count.submit_sync()
            count.after_commit(db.session).submit_sync()
            db.session.commit()
            db.engine.dispose()
        assert [job.output for job in jobs] == [0, 1]


@pytest.mark.parametrize("routing", ["binds", "get_bind"])
@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ("write commit", [1]),
        ("write rollback", []),
        ("write close", []),
        ("add rollback", []),
        ("commit", [1]),
    ],
)
def test_a_read_with_autocommit_may_precede_a_write_to_another_database(
    jobs: SubmittedJobs, engine: Engine, routing: str, steps: str, expected: list[int]
) -> None:
    class Routing(Session):
        def get_bind(self, mapper: Any = None, **options: Any) -> Engine:
            return replica if mapper is None else engine

    replica = create_engine("sqlite://", isolation_level="AUTOCOMMIT")
    session = Session(replica, binds={Order: engine}) if routing == "binds" else Routing()
    actions = {
        "add": lambda: session.add(Order(id=1)),
        "write": lambda: (session.add(Order(id=1)), session.flush()),
    }
    with session:
        session.execute(text("SELECT 1"))
        with pytest.raises(QuorateError, match="using=Order"):
            confirm.after_commit(session).submit_sync(0)
        confirm.after_commit(session, using=Order).submit_sync(1)
        for step in steps.split():
            (actions.get(step) or getattr(session, step))()
    replica.dispose()
    assert payloads(jobs) == expected


def test_a_named_database_in_autocommit_mode_needs_no_commit(
    jobs: SubmittedJobs, session: Session
) -> None:
    other = create_engine("sqlite://", isolation_level="AUTOCOMMIT")
    session.execute(INSERT)
    session.execute(text("SELECT 1"), bind_arguments={"bind": other})
    confirm.after_commit(session, using=other).submit_sync(1)
    assert payloads(jobs) == [1]
    session.close()
    other.dispose()


def test_an_invalid_database_is_refused(jobs: SubmittedJobs, session: Session) -> None:
    with pytest.raises(TypeError, match="takes an engine, a mapped class or a table"):
        confirm.after_commit(session, using="orders").submit_sync(1)
    with pytest.raises(TypeError, match="For Django, write"):
        confirm.after_commit(using="orders").submit_sync(1)
    assert payloads(jobs) == []
