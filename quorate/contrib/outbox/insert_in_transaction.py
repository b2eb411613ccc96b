"""Inserts jobs into the outbox through the user's connection, inside its open transaction.
Nothing is committed here.

The driver is recognised by the package of the connection's class, so that none has to be
imported.
"""

import inspect
import logging
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from ...extend import mask_urls
from .table import TABLE, OutboxMissing, is_missing_table_error

ROWS_AT_ONCE = 100  # Per statement: old SQLite releases allow only 999 parameters.
logger = logging.getLogger("quorate.outbox")
_NOT_ASCII = re.compile(r"[^\0-\x7f]")
_ESCAPE = re.compile(
    r"\\(?:u(d[89ab][0-9a-f]{2})\\u(d[c-f][0-9a-f]{2})|u([0-9a-f]{4})|.)", re.IGNORECASE
)

Parameters = list[Any]
# Maps each driver's package to its parameter placeholder.
DRIVERS = {
    "sqlite3": "?",
    "aiosqlite": "?",
    "psycopg": "%s",
    "psycopg2": "%s",
    "pymysql": "%s",
    "MySQLdb": "%s",
    "aiomysql": "%s",
    "asyncpg": "$",
    "sqlalchemy": ":",
    "django": "%s",
}
TAKES = (
    "a connection of sqlite3, psycopg, psycopg2, asyncpg, PyMySQL, mysqlclient, aiosqlite, "
    "aiomysql or Django, a connection or session of SQLAlchemy, or the alias of a Django database"
)


def insert_jobs_sync(connection: Any, jobs: Sequence[bytes]) -> None:
    """Inserts jobs through a blocking connection. Raises TypeError for any other object, and lets
    driver errors pass through."""
    connection, driver = _resolve_connection(connection)
    if _is_async(connection, driver):
        raise TypeError(
            f"the outbox connection of {driver} is async, so submit_sync cannot use it: write "
            "`await task.submit(...)`"
        )
    with _translating_errors():
        for statement, values in _statements(driver, jobs):
            _execute(connection, driver, statement, values)
    _warn_if_no_transaction(connection, driver)


async def insert_jobs(connection: Any, jobs: Sequence[bytes]) -> None:
    """Inserts jobs through an async or a blocking connection."""
    connection, driver = _resolve_connection(connection)
    if not _is_async(connection, driver):
        insert_jobs_sync(connection, jobs)
        return
    with _translating_errors():
        for statement, values in _statements(driver, jobs):
            await _execute_async(connection, driver, statement, values)
    _warn_if_no_transaction(connection, driver)


# Whether a transaction is open. SQLAlchemy begins one by itself.
IS_OPEN: dict[str, Callable[[Any], bool]] = {
    "sqlite3": lambda link: link.in_transaction,
    "aiosqlite": lambda link: link.in_transaction,
    "psycopg": lambda link: link.info.transaction_status != 0,
    "pymysql": lambda link: link.server_status & 1,
    "asyncpg": lambda link: link.is_in_transaction(),
    "django": lambda link: link.in_atomic_block or not link.get_autocommit(),
}


def _warn_if_no_transaction(connection: Any, driver: str) -> None:
    if driver in IS_OPEN and not IS_OPEN[driver](connection):
        _warn_once(driver)


@cache
def _warn_once(driver: str) -> None:
    logger.warning(
        "a job was written to the outbox without an open transaction of %s, so it was committed by "
        "itself: begin a transaction, and change your data in it, too",
        driver,
    )


def _resolve_connection(connection: Any) -> tuple[Any, str]:
    """Returns the connection, with a Django alias resolved, and the package name of its driver."""
    if isinstance(connection, str):
        if "://" in connection or find_spec("django") is None:
            raise TypeError(f"outbox takes {TAKES}, not {mask_urls(connection)!r}")
        return import_module("django.db").connections[connection], "django"
    packages = [each.__module__.partition(".")[0] for each in type(connection).__mro__]
    driver = next((each for each in packages if each in DRIVERS), "")
    can_execute = any(hasattr(connection, name) for name in ("cursor", "execute"))
    if not driver or not can_execute or hasattr(connection, "fetchone"):
        raise TypeError(f"outbox takes {TAKES}, not {connection!r:.100}")
    return connection, driver


def _is_async(connection: Any, driver: str) -> bool:
    if driver in ("asyncpg", "aiosqlite", "aiomysql"):
        return True
    return driver in ("psycopg", "sqlalchemy") and inspect.iscoroutinefunction(connection.execute)


def _statements(driver: str, jobs: Sequence[bytes]) -> Iterator[tuple[str, Parameters]]:
    placeholder = DRIVERS[driver]
    for start in range(0, len(jobs), ROWS_AT_ONCE):
        values: Parameters = []
        rows = []
        for job in jobs[start : start + ROWS_AT_ONCE]:
            text = as_ascii(job)
            offset = len(values)
            values += (text, len(text))
            placeholders = (placeholder, placeholder)
            if placeholder in ("$", ":"):  # numbered from 1, or named
                prefix = placeholder if placeholder == "$" else ":v"
                placeholders = (f"{prefix}{offset + 1}", f"{prefix}{offset + 2}")
            rows.append(f"({placeholders[0]}, {placeholders[1]})")
        yield f"INSERT INTO {TABLE} (job, size) VALUES {', '.join(rows)}", values


def as_ascii(job: bytes) -> str:
    """Escapes non-ASCII characters in JSON, so that a database of any encoding can store it."""
    text = job.decode()
    return text if text.isascii() else _NOT_ASCII.sub(_escaped, text)


def undo_ascii_escapes(job: str) -> str:
    """Reverses `as_ascii`, so that the escapes do not count against the cluster's size limits."""
    return _ESCAPE.sub(_unescaped, job) if "\\u" in job else job


def _unescaped(match: re.Match[str]) -> str:
    high, low, single = match.groups()
    if high:
        return chr(0x10000 + ((int(high, 16) & 0x3FF) << 10 | int(low, 16) & 0x3FF))
    code = int(single, 16) if single else 0
    return match[0] if code < 0x80 or 0xD800 <= code < 0xE000 else chr(code)


def _escaped(match: re.Match[str]) -> str:
    code = ord(match[0])
    if code < 0x10000:
        return f"\\u{code:04x}"
    code -= 0x10000
    return f"\\u{0xD800 | code >> 10:04x}\\u{0xDC00 | code & 0x3FF:04x}"


def _execute(connection: Any, driver: str, statement: str, values: Parameters) -> None:
    if driver == "sqlalchemy":
        from .find_sqlalchemy_bind import executor_of

        executor_of(connection).execute(*_sqlalchemy_arguments(statement, values))
        return
    cursor = connection.cursor()
    try:
        cursor.execute(statement, values)
    finally:
        cursor.close()


async def _execute_async(connection: Any, driver: str, statement: str, values: Parameters) -> None:
    if driver == "sqlalchemy":
        # An async_scoped_session has no `run_sync`, and returns its session when it is called.
        target = connection if hasattr(connection, "run_sync") else connection()
        await target.run_sync(_execute, driver, statement, values)
    elif driver == "asyncpg":
        await connection.execute(statement, *values)
    elif driver == "aiomysql":
        async with connection.cursor() as cursor:
            await cursor.execute(statement, values)
    else:
        await connection.execute(statement, values)


def _sqlalchemy_arguments(statement: str, values: Parameters) -> tuple[Any, dict[str, Any]]:
    from sqlalchemy import text

    make: Callable[[str], Any] = text
    return make(statement), {f"v{index}": value for index, value in enumerate(values, 1)}


@contextmanager
def _translating_errors() -> Iterator[None]:
    try:
        yield
    except Exception as error:  # each driver has classes of its own
        if is_missing_table_error(error):
            raise OutboxMissing from error
        raise
