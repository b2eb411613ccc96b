"""A session with several databases writes a job to the database of the outbox."""

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from quorate import Scheduler
from quorate.outbox import table_sql

sqlalchemy = pytest.importorskip("sqlalchemy")
orm = pytest.importorskip("sqlalchemy.orm")

app = Scheduler("http://127.0.0.1:1", name="shop")


class Two:
    """Two databases. Both have the table, so a row in the wrong one would raise no error."""

    def __init__(self, folder: Path) -> None:
        from quorate.outbox import outbox_table

        self.paths = [folder / "shop.db", folder / "other.db"]
        for path in self.paths:
            with closing(sqlite3.connect(path)) as link:
                link.executescript(table_sql("sqlite"))
        self.shop, self.other = (
            sqlalchemy.create_engine(f"sqlite:///{path}", poolclass=sqlalchemy.NullPool)
            for path in self.paths
        )
        self.base, self.other_base = orm.declarative_base(), orm.declarative_base()
        self.table = outbox_table(self.base.metadata)
        key = sqlalchemy.Column(sqlalchemy.Integer, primary_key=True)
        self.order = type("Order", (self.base,), {"__tablename__": "orders", "id": key})

    def counts(self) -> list[int]:
        found = []
        for path in self.paths:
            with closing(sqlite3.connect(path)) as link:
                found += link.execute("SELECT count(*) FROM quorate_outbox").fetchone()
        return found


@pytest.fixture
def two(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Two:
    found = Two(tmp_path)
    # The models of other tests are not part of this application.
    monkeypatch.setattr(
        "quorate.contrib.outbox.find_sqlalchemy_bind.declared_tables", {found.table}
    )
    return found


def routing(two: Two, is_write: Any) -> Any:
    def get_bind(self: Any, mapper: Any = None, clause: Any = None) -> Any:
        return two.shop if is_write(self, clause) else two.other

    return type("Routing", (orm.Session,), {"get_bind": get_bind})()


def by_model(two: Two, *models: type) -> Any:
    def get_bind(self: Any, mapper: Any = None, clause: Any = None) -> Any:
        return two.shop if mapper is not None and issubclass(mapper.class_, models) else two.other

    return type("Routing", (orm.Session,), {"get_bind": get_bind})()


def sharded(two: Two) -> Any:
    return pytest.importorskip("sqlalchemy.ext.horizontal_shard").ShardedSession(
        shards={"shop": two.shop, "other": two.other},
        shard_chooser=lambda *_, **__: "other",
        identity_chooser=lambda *_, **__: ["other"],
        execute_chooser=lambda _: ["shop"],
    )


SESSIONS = {
    "sharded": sharded,
    "base": lambda two: orm.Session(binds={two.base: two.shop}),
    "base and default": lambda two: orm.Session(two.other, binds={two.base: two.shop}),
    "two bases": lambda two: orm.Session(binds={two.other_base: two.other, two.base: two.shop}),
    "model": lambda two: orm.Session(two.other, binds={two.order: two.shop}),
    "table": lambda two: orm.Session(binds={two.base: two.other, two.table: two.shop}),
    "undeclared": lambda two: orm.Session(binds={two.other_base: two.shop}),
    "default": lambda two: orm.Session(two.shop, binds={two.other_base: two.other}),
    "scoped": lambda two: orm.scoped_session(orm.sessionmaker(binds={two.base: two.shop})),
    "by base": lambda two: by_model(two, two.base),
    "by model": lambda two: by_model(two, two.order),
    "by flushing": lambda two: routing(two, lambda session, _: session._flushing),
    "by clause": lambda two: routing(two, lambda _, clause: isinstance(clause, sqlalchemy.Insert)),
}


@pytest.mark.parametrize("kind", SESSIONS)
def test_the_job_is_in_the_transaction_of_the_right_database(two: Two, kind: str) -> None:
    session = SESSIONS[kind](two)
    for end in (session.rollback, session.commit):
        app.submit_sync("send", 1, outbox=session)
        end()
    session.close()
    assert two.counts() == [1, 0]


@pytest.mark.counts_work
@pytest.mark.real
async def test_an_async_session_chooses_the_same(two: Two) -> None:
    pytest.importorskip("aiosqlite")
    aio = pytest.importorskip("sqlalchemy.ext.asyncio")
    shop, other = (aio.create_async_engine(f"sqlite+aiosqlite:///{path}") for path in two.paths)
    make = aio.async_sessionmaker(other, binds={two.base: shop})
    for session in (make(), aio.async_scoped_session(make, lambda: 0)):
        await app.submit("send", 1, outbox=session)
        await session.commit()
        await session.close()
    for engine in (shop, other):
        await engine.dispose()
    assert two.counts() == [2, 0]


def test_a_session_whose_outbox_database_is_ambiguous_is_refused(two: Two) -> None:
    session = orm.Session(binds={two.other_base: two.other, orm.declarative_base(): two.shop})
    with pytest.raises(TypeError, match=r"several databases.*outbox_table"):
        app.submit_sync("send", 1, outbox=session)
    session.commit()
    assert two.counts() == [0, 0]


def test_a_session_that_routes_the_models_to_several_databases_is_refused(two: Two) -> None:
    key = sqlalchemy.Column(sqlalchemy.Integer, primary_key=True)
    visit = type("Visit", (two.base,), {"__tablename__": "visits", "id": key})
    session = by_model(two, two.order)
    with pytest.raises(TypeError, match=f"Order and {visit.__name__} to different databases"):
        app.submit_sync("send", 1, outbox=session)
    app.submit_sync("send", 1, outbox=session.connection({"mapper": two.order.__mapper__}))
    session.commit()
    assert two.counts() == [1, 0]
