"""Asks a database driver about its transaction, where Django and SQLAlchemy do not know the state.

`link` is the driver's own connection, such as one of psycopg or aiosqlite.
"""

from contextlib import closing
from typing import Any

from .insert_in_transaction import IS_OPEN

POSTGRESQL_IN_ERROR = 3
# After these errors SQLite may have rolled back: NOMEM, INTERRUPT, IOERR, FULL and CONSTRAINT.
SQLITE_ROLLBACKS = (7, 9, 10, 13, 19)
# After these errors InnoDB has rolled back: a changed record, too many locks, and a deadlock.
MYSQL_ROLLBACKS = (1020, 1206, 1213)


def is_open(link: Any) -> bool:
    """Whether the driver knows of an open transaction."""
    packages = (each.__module__.partition(".")[0] for each in type(link).__mro__)
    checks = IS_OPEN | {"psycopg2": IS_OPEN["psycopg"], "aiomysql": IS_OPEN["pymysql"]}
    return any(checks[package](link) for package in packages if package in checks)


def has_autocommit(vendor: str, link: Any) -> bool:
    if vendor == "sqlite" and getattr(link, "isolation_level", "") is None:
        return True
    if hasattr(link, "get_autocommit"):
        return bool(link.get_autocommit())
    return getattr(link, "autocommit", None) is True


def has_rolled_back(vendor: str, link: Any, error: BaseException) -> bool:
    """Whether the database has answered this error of the driver by rolling the transaction back.
    Later statements then run in a new transaction, whose commit succeeds."""
    if vendor == "sqlite":
        # SQLAlchemy wraps the errors of an async driver.
        code = getattr(error.__cause__ or error, "sqlite_errorcode", 0)
        return code & 0xFF in SQLITE_ROLLBACKS and not link.in_transaction
    return vendor in ("mysql", "mariadb") and next(iter(error.args), None) in MYSQL_ROLLBACKS


def is_aborted(vendor: str, link: Any, dbapi_connection: Any) -> bool:
    """Whether PostgreSQL will answer the commit with a rollback, which raises no error."""
    if vendor != "postgresql":
        return False
    if hasattr(link, "info"):
        return bool(link.info.transaction_status == POSTGRESQL_IN_ERROR)
    try:  # asyncpg does not publish the status.
        with closing(dbapi_connection.cursor()) as cursor:
            cursor.execute("SELECT 1")
    except Exception:
        return True
    return False
