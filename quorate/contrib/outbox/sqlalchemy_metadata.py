"""Declares the outbox table in the metadata of a SQLAlchemy application.

Without it, Alembic would drop the table as unknown, together with its waiting jobs.
"""

from typing import Any
from weakref import WeakSet

from sqlalchemy import (
    TIMESTAMP,
    BigInteger,
    Column,
    Identity,
    Index,
    Integer,
    MetaData,
    String,
    Table,
    Text,
)
from sqlalchemy.dialects import mysql
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.schema import BLANK_SCHEMA
from sqlalchemy.sql.functions import FunctionElement

from .table import MYSQL, POSTGRESQL, SQLITE, TABLE

_NOW = {"postgresql": POSTGRESQL.now, "sqlite": f"({SQLITE.now})"}
declared_tables: WeakSet[Table] = WeakSet()


class _Now(FunctionElement[Any]):
    """The clock of the database, to fractions of a second."""

    inherit_cache = True


@compiles(_Now)
def _now(element: _Now, compiler: Any, **options: Any) -> str:
    return _NOW.get(compiler.dialect.name, MYSQL.now)


def outbox_table(metadata: MetaData) -> Table:
    """Adds the outbox table to SQLAlchemy metadata, with the same schema as `table_sql`.

    Args:
        metadata: The metadata of the models in the outbox's database.

    Returns:
        The table. If the metadata already has it, that table is returned.
    """
    if (found := metadata.tables.get(TABLE)) is not None:
        return found
    timestamp_type = TIMESTAMP(timezone=True).with_variant(
        mysql.TIMESTAMP(fsp=6), "mysql", "mariadb"
    )
    timestamp_type = timestamp_type.with_variant(Text(), "sqlite")
    name = String(60, collation="C").with_variant(Text(), "sqlite")
    ascii_name = mysql.VARCHAR(60, charset="ascii", collation="ascii_bin")
    table = Table(
        TABLE,
        metadata,
        Column("id", BigInteger().with_variant(Integer(), "sqlite"), Identity(), primary_key=True),
        Column("job", Text().with_variant(mysql.LONGTEXT(), "mysql", "mariadb"), nullable=False),
        Column("size", Integer, nullable=False),
        Column("written_at", timestamp_type, server_default=_Now(), nullable=False),
        Column(
            "batch",
            name.with_variant(ascii_name, "mysql", "mariadb"),
            server_default="",
            nullable=False,
        ),
        Column("claimed_at", timestamp_type),
        Column("error", Text),
        Index(f"{TABLE}_batch", "batch", "id"),
        schema=BLANK_SCHEMA,
        mysql_engine="InnoDB",
        mysql_charset="utf8mb4",
        mariadb_engine="InnoDB",
        mariadb_charset="utf8mb4",
    )
    declared_tables.add(table)
    return table
