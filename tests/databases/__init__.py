"""Databases for tests: ask for the fixture `postgresql` or `mariadb`, and get an empty one.

    def test_it(postgresql: Database) -> None:
        with psycopg.connect(postgresql.url) as link: ...

All tests of a process share a server. A test that kills or restarts one starts its own:
`with PostgreSQL() as server:` of `chaos.live.databases`, after `skip_without(PostgreSQL)`.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from chaos.live.databases import Database, DatabaseServer


def skip_without(kind: type[DatabaseServer]) -> None:
    if (reason := kind.missing()) is not None:
        pytest.skip(reason)


def _shared(kind: type[DatabaseServer]) -> Iterator[DatabaseServer]:
    skip_without(kind)
    with kind() as server:
        yield server


@pytest.fixture(scope="session")
def postgresql_server() -> Iterator[DatabaseServer]:
    from chaos.live.databases import PostgreSQL  # most tests need no database, nor this import

    yield from _shared(PostgreSQL)


@pytest.fixture(scope="session")
def mariadb_server() -> Iterator[DatabaseServer]:
    from chaos.live.databases import MariaDB

    yield from _shared(MariaDB)


@pytest.fixture
def postgresql(postgresql_server: DatabaseServer) -> Database:
    return postgresql_server.new_database()


@pytest.fixture
def mariadb(mariadb_server: DatabaseServer) -> Database:
    return mariadb_server.new_database()
