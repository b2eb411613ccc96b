"""Tests of the outbox on PostgreSQL and MariaDB, through each supported driver."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import closing
from typing import TYPE_CHECKING, Any

import pytest
from consensus_helpers import until

from quorate import Scheduler
from quorate.contrib.outbox import relay
from quorate.contrib.outbox import row_claims as claims
from quorate.contrib.outbox.database_drivers import database_at
from quorate.contrib.outbox.table import create_table
from quorate.outbox import Relay
from quorate.testing import local_node

if TYPE_CHECKING:
    from chaos.live.databases import Database

pytestmark = pytest.mark.real
ODD = "é😀' \\ %s ? :x \0"


@pytest.fixture(params=["postgresql", "mariadb"])
def database(request: pytest.FixtureRequest) -> Database:
    found: Database = request.getfixturevalue(request.param)
    assert create_table(database_at(found.url)) and not create_table(database_at(found.url))
    return found


@pytest.fixture
async def app() -> AsyncIterator[Scheduler]:
    async with local_node() as url:
        app = Scheduler(url, name="shop")

        @app.task()
        def send(driver: str, text: str) -> None: ...

        yield app
        await app.close()


async def blocking(send: Any, driver: str, link: Any) -> None:
    send.submit_sync("lost", ODD, outbox=link)
    link.rollback()
    send.submit_sync(driver, ODD, outbox=link)
    link.commit()
    link.close()


async def awaited(send: Any, driver: str, link: Any) -> None:
    await send.submit("lost", ODD, outbox=link)
    await link.rollback()
    await send.submit(driver, ODD, outbox=link)
    await link.commit()


async def through_drivers(send: Any, database: Database) -> set[str]:
    """Commits one job through each driver, and rolls back others. Returns the driver names."""
    at = {"host": database.host, "port": database.port, "user": database.user}
    sqlalchemy = pytest.importorskip("sqlalchemy.ext.asyncio")
    if database.scheme == "postgresql":
        import asyncpg
        import psycopg

        await blocking(send, "psycopg", psycopg.connect(database.url))
        async with await psycopg.AsyncConnection.connect(database.url) as link:
            await awaited(send, "psycopg, async", link)
        link = await asyncpg.connect(database.url)
        async with link.transaction(isolation="serializable"):
            await send.submit("asyncpg", ODD, outbox=link)
        await link.close()
        names = {"psycopg", "psycopg, async", "asyncpg"}
        drivers = ["psycopg", "asyncpg"]
    else:
        import aiomysql
        import pymysql

        name = database.name
        await blocking(send, "pymysql", pymysql.connect(**at, database=name, charset="latin1"))
        link = await aiomysql.connect(**at, db=name)
        await awaited(send, "aiomysql", link)
        link.close()
        names = {"pymysql", "aiomysql"}
        drivers = ["aiomysql"]
    for driver in drivers:
        place = database.url.partition("://")[2]
        scheme = "mysql" if driver == "aiomysql" else "postgresql"
        engine = sqlalchemy.create_async_engine(f"{scheme}+{driver}://{place}")
        async with sqlalchemy.AsyncSession(engine) as session:
            await awaited(send, f"sqlalchemy, {driver}", session)
        await engine.dispose()
        names.add(f"sqlalchemy, {driver}")
    return names


@pytest.mark.counts_work
async def test_jobs_of_all_drivers_arrive_as_they_were_written(
    database: Database, app: Scheduler
) -> None:
    written = await through_drivers(app.tasks["send"], database)
    async with Relay(database.url, app):
        await emptied(database)
    jobs = [job async for job in app.client.jobs.iterate()]
    assert {job.payload["driver"] for job in jobs} == written and len(jobs) == len(written)
    assert {job.payload["text"] for job in jobs} == {ODD}


async def emptied(database: Database) -> None:
    looks = claims.RowClaimer(database_at(database.url))
    await until(lambda: not looks.listing(1))
    looks.close()


@pytest.mark.counts_work
async def test_relays_steal_each_others_batches_during_concurrent_writes(
    database: Database, app: Scheduler, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(claims, "CLAIM_SECONDS", 0)
    monkeypatch.setattr(relay, "POLL_SECONDS", 0.01)
    relays = [Relay(database.url, app) for _ in range(3)]

    def write(first: int) -> None:
        link = database_at(database.url).connect()
        for number in range(first, first + 100):
            app.submit_sync("send", {"driver": "", "text": str(number)}, outbox=link)
        link.close()

    for each in relays:
        each.rows_max = 7
    async with relays[0], relays[1], relays[2]:
        await asyncio.gather(*(asyncio.to_thread(write, first) for first in (0, 100, 200)))
        await emptied(database)
    numbers = [int(job.payload["text"]) async for job in app.client.jobs.iterate()]
    assert sorted(numbers) == [*range(300)]


def columns(address: str) -> list[Any]:
    with closing(database_at(address).connect()) as link, closing(link.cursor()) as cursor:
        cursor.execute(
            "SELECT column_name, column_default, is_nullable, data_type, collation_name, "
            "character_maximum_length, datetime_precision FROM information_schema.columns "
            "WHERE table_name = 'quorate_outbox' ORDER BY table_schema, ordinal_position"
        )
        return list(cursor.fetchall())


def test_a_model_of_sqlalchemy_makes_the_same_table(database: Database) -> None:
    sqlalchemy = pytest.importorskip("sqlalchemy")
    from quorate.outbox import outbox_table

    driver = {"postgresql": "psycopg", "mysql": "pymysql"}[database.scheme]
    engine = sqlalchemy.create_engine(database.url.replace("://", f"+{driver}://"))
    metadata = sqlalchemy.MetaData(schema="elsewhere")
    made = columns(database.url)
    outbox_table(metadata).drop(engine)
    assert columns(database.url) != made
    outbox_table(metadata).create(engine)
    engine.dispose()
    assert columns(database.url) == made
