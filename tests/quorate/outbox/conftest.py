"""Fixtures for the outbox tests: an application with a database, and a real node."""

import sqlite3
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from consensus_helpers import until

from quorate import Scheduler
from quorate.contrib.outbox.database_drivers import database_at
from quorate.contrib.outbox.table import create_table
from quorate.outbox import table_sql
from quorate.testing import local_node


class Shop:
    """An application that writes its jobs to the outbox in `database`."""

    def __init__(self, address: str, database: Any) -> None:
        self.address, self.database = address, database
        self.app = Scheduler("http://127.0.0.1:1", name="shop")

        @self.app.task()
        def send(number: int) -> None: ...

        self.send = send

    def write(self, numbers: range, **options: Any) -> None:
        """Writes one job for each number, in one transaction."""
        for number in numbers:
            self.send.submit_sync(number, outbox=self.database, **options)
        self.database.commit()

    def ask(self, columns: str) -> list[Any]:
        return self.run(f"SELECT {columns} FROM quorate_outbox ORDER BY id")

    def run(self, statement: str) -> list[Any]:
        """Runs a statement and commits."""
        with closing(self.database.cursor()) as cursor:
            cursor.execute(statement)
            rows = list(cursor.fetchall()) if cursor.description else []
        self.database.commit()
        return rows

    async def emptied(self, left: int = 0) -> None:
        await until(lambda: len(self.ask("id")) == left)

    async def submitted(self) -> list[int]:
        """Returns the sorted payloads of the jobs in the cluster."""
        return sorted([job.payload async for job in self.app.client.jobs.iterate()])

    async def arrived(self) -> list[int]:
        """The payloads in the order in which the cluster got their jobs."""
        jobs = [job async for job in self.app.client.jobs.iterate(limit=500)]
        return [job.payload for job in sorted(jobs, key=lambda job: int(job.id))]

    def connect(self) -> Any:
        """Opens another connection to the database, without autocommit."""
        return connect(self.address)


def connect(address: str) -> Any:
    if address.startswith("sqlite"):
        return sqlite3.connect(address.removeprefix("sqlite:///"), timeout=30)
    link = database_at(address).connect()
    if address.startswith("mysql"):
        link.autocommit(False)
    else:
        link.autocommit, link.prepare_threshold = False, None
    return link


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    address = f"sqlite:///{tmp_path / 'shop.db'}"
    shop = Shop(address, connect(address))
    shop.database.executescript(table_sql("sqlite"))
    yield shop
    shop.database.close()


@pytest.fixture
async def served(shop: Shop) -> AsyncIterator[Shop]:
    async with local_node() as url:
        shop.app.use_nodes(url)
        yield shop
        await shop.app.close()


@pytest.fixture(scope="session")
def pgbouncer_server(postgresql_server: Any) -> Iterator[Any]:
    from chaos.live.databases import PgBouncer
    from tests.databases import skip_without

    skip_without(PgBouncer)
    with PgBouncer(postgresql_server) as server:
        yield server


# Tests share these databases and recreate the table, because a new database costs much more.


@pytest.fixture(scope="session")
def postgresql_address(postgresql_server: Any) -> str:
    return str(postgresql_server.new_database().url)


@pytest.fixture(scope="session")
def mariadb_address(mariadb_server: Any) -> str:
    return str(mariadb_server.new_database().url)


@pytest.fixture(scope="session")
def pgbouncer_address(postgresql_server: Any, pgbouncer_server: Any) -> str:
    return str(replace(postgresql_server.new_database(), port=pgbouncer_server.port).url)


@pytest.fixture(
    params=[
        "sqlite",
        *(
            pytest.param(kind, marks=pytest.mark.real)
            for kind in ("postgresql", "pgbouncer", "mariadb")
        ),
    ]
)
def address(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """The URL of each kind of database, with an empty outbox."""
    if request.param == "sqlite":
        found = f"sqlite:///{tmp_path / 'any.db'}"
    else:
        found = request.getfixturevalue(f"{request.param}_address")
        with closing(database_at(found).connect()) as link:
            link.cursor().execute("DROP TABLE IF EXISTS quorate_outbox")
    create_table(database_at(found, creates=True))
    return found


@pytest.fixture
async def any_shop(address: str) -> AsyncIterator[Shop]:
    """As `served`, on each kind of database."""
    with closing(connect(address)) as database:
        shop = Shop(address, database)
        async with local_node() as url:
            shop.app.use_nodes(url)
            yield shop
            await shop.app.close()
