"""Opens the database of a relay from its address, with the driver that is installed."""

from __future__ import annotations

import re
from collections.abc import Callable
from importlib import import_module
from importlib.util import find_spec
from math import ceil
from typing import Any, NamedTuple
from urllib.parse import quote, unquote

from ... import extend
from ...errors import QuorateError
from ...extend import mask_urls
from . import relay_connection as limits
from .database_urls import CONNECT_SECONDS, mysql_options, postgresql_url
from .table import MYSQL, POSTGRESQL, SQLITE, Dialect

KINDS = {
    "postgresql": POSTGRESQL,
    "postgres": POSTGRESQL,
    "mysql": MYSQL,
    "mariadb": MYSQL,
    "sqlite": SQLITE,
}
EXAMPLES = "postgresql://host/shop, mysql://host/shop or sqlite:///shop.db"


class Database(NamedTuple):
    """A database that a relay can connect to. `connect` returns an autocommit connection for the
    calling thread. `shown` is the address without its password. `role` is the PostgreSQL role that
    each transaction assumes, if any."""

    dialect: Dialect
    connect: Callable[[], Any]
    shown: str
    role: str = ""


def database_at(address: str, *, creates: bool = False, read_seconds: int = 0) -> Database:
    """Returns the database for a URL or a Django alias. With `creates`, a missing SQLite file is
    created. `read_seconds` replaces the relay's short read timeout for a MySQL URL. Raises
    ValueError for an invalid address, and QuorateError if no driver is installed."""
    scheme, mark, rest = address.partition("://")
    if not mark and extend.is_django_in_use():
        found: Database = import_module(
            "quorate.contrib.django.outbox_relay_and_results"
        ).database_of(address)
        return found
    dialect = KINDS.get(scheme.partition("+")[0])  # SQLAlchemy appends +driver.
    if not mark or dialect is None:
        raise ValueError(f"{mask_urls(address)!r} is not a database address: write {EXAMPLES}")
    if dialect is SQLITE:
        return _sqlite(address, creates)
    connect = _postgresql(rest) if dialect is POSTGRESQL else _mysql(rest, read_seconds)
    return Database(dialect, connect, mask_urls(address))


def _sqlite(address: str, creates: bool) -> Database:
    """Parses a SQLite URL as SQLAlchemy does: three slashes before a relative path, four before an
    absolute one."""
    path = unquote(address.partition("://")[2].partition("?")[0])
    if not path.startswith("/") or path in ("/", "/:memory:"):
        raise ValueError(f"{address!r} names no file: write sqlite:///shop.db")
    place = f"file:{quote(path[1:])}?mode={'rwc' if creates else 'rw'}"

    def connect() -> Any:
        import sqlite3

        try:
            return of_sqlite(sqlite3.connect(place, uri=True))
        except sqlite3.OperationalError as error:
            raise QuorateError(
                f"the SQLite database {path[1:]} cannot be opened: {error}"
            ) from error

    return Database(SQLITE, connect, address)


def of_sqlite(connection: Any) -> Any:
    """Configures a SQLite connection for a relay."""
    connection.isolation_level = None
    # If a power cut undid a claim, its jobs would be submitted twice.
    connection.execute("PRAGMA synchronous = FULL")
    connection.execute("PRAGMA busy_timeout = 0")  # We retry in `execute_retrying_locks`.
    return connection


def of_postgresql(connection: Any) -> Any:
    """Enables autocommit. It sets nothing in the server's session, which a pooler may share with
    the application."""
    connection.autocommit = True
    return connection


def of_mysql(connection: Any) -> Any:
    connection.autocommit(True)
    cursor = connection.cursor()
    cursor.execute("SET SESSION time_zone = '+00:00'")
    cursor.execute("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
    return connection


def mysql_timeouts() -> dict[str, int]:
    """Returns the `connect` arguments that make both MySQL drivers time out on a silent server."""
    seconds = ceil(limits.SILENCE_SECONDS)
    return {"connect_timeout": CONNECT_SECONDS, "read_timeout": seconds, "write_timeout": seconds}


def _driver(extra: str, *names: str) -> str:
    found = next((name for name in names if find_spec(name) is not None), None)
    if found is None:
        raise QuorateError(
            f"this database needs {' or '.join(names)}: pip install 'quorate[{extra}]'"
        )
    return found


def _postgresql(rest: str) -> Callable[[], Any]:
    driver = _driver("postgresql", "psycopg", "psycopg2")
    address = postgresql_url(rest)
    _check_postgresql(address, driver)

    def connect() -> Any:
        return of_postgresql(import_module(driver).connect(address))

    return connect


def _check_postgresql(address: str, driver: str) -> None:
    """Raises ValueError for a malformed address, which a relay would otherwise retry forever."""
    try:
        if driver == "psycopg":
            import_module("psycopg.conninfo").conninfo_to_dict(address)
        else:
            import_module("psycopg2.extensions").parse_dsn(address)
    except import_module(driver).Error as error:
        # Other messages of libpq may quote the password.
        if unknown := re.search(r'invalid URI query parameter: "([\w.-]+)"', str(error)):
            raise ValueError(
                f"PostgreSQL drivers do not know the address parameter {unknown[1]!r}: correct or "
                "remove it"
            ) from None
        raise ValueError(
            "the PostgreSQL address is malformed: write postgresql://user:password@host/shop, and "
            "percent-encode special characters"
        ) from None


def _mysql(rest: str, read_seconds: int) -> Callable[[], Any]:
    driver = _driver("mysql", "pymysql", "MySQLdb")
    options, requires_tls = mysql_options(rest, driver)
    if read_seconds:
        options.setdefault("read_timeout", read_seconds)

    def connect() -> Any:
        connection = import_module(driver).connect(**{**mysql_timeouts(), **options})
        if requires_tls:  # older drivers go on without it when the server offers none
            cursor = connection.cursor()
            cursor.execute("SHOW SESSION STATUS LIKE 'Ssl_cipher'")
            if not any(cipher for _, cipher in cursor.fetchall()):
                connection.close()
                raise QuorateError(
                    "the database address requires TLS, but the MySQL server does not offer it"
                )
        return of_mysql(connection)

    return connect
