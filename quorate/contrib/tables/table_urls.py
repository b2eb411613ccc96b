"""Parses addresses such as `sqlite:///shop.db#orders`, and opens their databases."""

import time
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import unquote

from ...errors import QuorateError
from ...extend import mask_urls
from ..outbox.database_drivers import database_at
from .database_connection import (
    DuckDBConnection,
    PostgreSQLConnection,
    SqlConnection,
    SQLiteConnection,
    quote_table,
)
from .errors import LoadRefused

FILE_SUFFIXES = (".csv", ".tsv", ".txt", ".parquet")
EXAMPLES = "sqlite:///shop.db#orders, duckdb:///..., postgresql://host/shop#orders or orders.csv"
OPEN_SECONDS, PAUSE_SECONDS = 30.0, 0.1


class Query(NamedTuple):
    """A query as a source: `Query("sqlite:///shop.db", "SELECT ... FROM orders JOIN ...")`.

    The database runs the SQL as it is, so never build it from untrusted input."""

    database: str
    sql: str


class Place(NamedTuple):
    """A table or query in a database. `shown` is its address without the password."""

    database: str
    relation: str
    shown: str


def has_query(address: str) -> bool:
    """Return whether this is an HTTP URL with a query. In other addresses, `?` is a wildcard."""
    return address.startswith(("http://", "https://")) and "?" in address


def is_file(address: str) -> bool:
    names = (address, address.partition("?")[0]) if has_query(address) else (address,)
    has_suffix = any(name.lower().removesuffix(".gz").endswith(FILE_SUFFIXES) for name in names)
    return has_suffix and "#" not in address


def place_of(source: str | Query) -> Place:
    """Parse an address. Raises ValueError if it does not name a table."""
    if isinstance(source, Query):
        sql = source.sql.strip().rstrip(";")
        if not sql:
            raise ValueError("The query is empty. Pass a SELECT statement.")
        # The newline ends a trailing comment in the query.
        return Place(source.database, f"({sql}\n)", mask_urls(source.database))
    database, separator, table = source.rpartition("#")
    if not separator or not table or "://" not in database:
        raise ValueError(f"{mask_urls(source)!r} does not name a table. Write {EXAMPLES}.")
    return Place(database, quote_table(unquote(table)), mask_urls(source))


def open_store(
    address: str, *, creates: bool = False, writes: bool = False, waits: bool = True
) -> SqlConnection:
    """Connect to a database. `creates` makes a missing file and implies `writes`. Without
    `waits`, a locked DuckDB file raises DuckDB's own error at once.

    Raises ValueError for an invalid address, and QuorateError if a file cannot be opened."""
    scheme = address.partition("://")[0].partition("+")[0]
    if scheme == "duckdb":
        return open_duckdb(_path(address), creates=creates, writes=writes, waits=waits)
    if scheme not in ("sqlite", "postgresql", "postgres"):
        raise ValueError(f"{mask_urls(address)!r} is not a supported database. Write {EXAMPLES}.")
    if scheme != "sqlite" and find_spec("psycopg") is None:
        raise QuorateError(
            "PostgreSQL needs psycopg 3: pip install 'quorate-scheduler[postgresql]'"
        )
    connection = database_at(address, creates=creates).connect()
    return SQLiteConnection(connection) if scheme == "sqlite" else PostgreSQLConnection(connection)


def _path(address: str) -> str:
    path = unquote(address.partition("://")[2].partition("?")[0])
    if not path.startswith("/") or path in ("/", "/:memory:"):
        raise ValueError(f"{address!r} does not name a file. Write duckdb:///warehouse.db.")
    return path[1:]


def import_duckdb() -> Any:
    if find_spec("duckdb") is None:
        raise QuorateError(
            "DuckDB, CSV and Parquet need duckdb: pip install 'quorate-scheduler[tables]'"
        )
    module = import_module("duckdb")
    if not hasattr(module.DuckDBPyConnection, "query_appender"):
        raise QuorateError(
            f"Table loads need duckdb 2.0 or later, not {module.__version__}: "
            "pip install 'quorate-scheduler[tables]'"
        )
    return module


def open_duckdb(
    path: str, *, creates: bool = False, writes: bool = False, waits: bool = True
) -> SqlConnection:
    """Open a DuckDB file.

    A process that writes to the file locks out all others. With `waits`, this function waits up to
    OPEN_SECONDS for the lock.
    """
    library = import_duckdb()
    if not creates and not Path(path).exists():
        raise QuorateError(f"The DuckDB file {path} does not exist.")
    deadline = time.monotonic() + OPEN_SECONDS
    is_read_only = not (creates or writes)
    while True:
        try:
            return DuckDBConnection(library.connect(path, read_only=is_read_only))
        except library.ConnectionException:
            if not is_read_only:
                raise
            is_read_only = False  # This process already has the file open for writing.
        except library.IOException as error:
            if "lock" not in str(error):
                raise QuorateError(str(error)) from error
            if not waits:
                raise
            if time.monotonic() > deadline:
                raise QuorateError(
                    f"Another process still has the DuckDB file {path} open, so the load stopped "
                    f"waiting for it: {error}"
                ) from error
            time.sleep(PAUSE_SECONDS)


def open_memory_duckdb() -> SqlConnection:
    """Open a DuckDB in memory to read files. It never downloads extensions, which are code."""
    return DuckDBConnection(
        import_duckdb().connect(config={"autoinstall_known_extensions": "false"})
    )


__all__ = ["LoadRefused", "Place", "Query", "is_file", "open_store", "place_of"]
