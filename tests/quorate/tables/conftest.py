"""The databases that the tests of table loads read and write."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from tables_rig import Postgres, Shop


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    shop = Shop(tmp_path)
    yield shop
    shop.close()


@pytest.fixture(scope="session")
def tables_database(postgresql_server: Any) -> Any:
    """The tests share one database, because a new database costs much more than a new schema."""
    return postgresql_server.new_database()


@pytest.fixture
def pg(tables_database: Any) -> Iterator[Postgres]:
    with closing(Postgres(tables_database.url)) as database:
        database.run("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        yield database
