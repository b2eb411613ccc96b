"""One connection to a database, as loads need it: columns, rows in their order, rows in bulk.

Statements are written once, with `MARK` for a value, and names in double quotes, which all of them
know. What differs stands in a class for each: its types, its way to write many rows at once.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, ClassVar

from .kinds import Column, Kind, kind_of

MARK = "\0"
# Read as text: these may be infinite, which Python does not know.
ENDING = ("date", "timestamp", "timestamptz")
Row = Sequence[Any]


def quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


_PART = re.compile(r'"(?:[^"]|"")+"|[^."]+')


def quoted_table(name: str) -> str:
    """`sales.orders` has a schema; a name with a dot in it is written in quotes."""
    parts = _PART.findall(name)
    return ".".join(part if part.startswith('"') else quoted(part) for part in parts)


def own_name(table: str) -> str:
    """Without schema and quotes."""
    found: str = _PART.findall(table)[-1]
    return found[1:-1].replace('""', '"')


def beside(table: str, name: str) -> str:
    """Another table in its schema."""
    return ".".join([*_PART.findall(table)[:-1], quoted(name)])


def listed(names: Sequence[str]) -> str:
    return ", ".join(map(quoted, names))


class Store(ABC):
    """Belongs to one thread. Each statement commits, unless a transaction is begun."""

    mark: ClassVar[str] = "?"
    begins: ClassVar[str] = "BEGIN"
    types: ClassVar[dict[str, str]]  # how a new column is declared
    row_errors: tuple[type[Exception], ...]  # of a row that the table does not take
    conflicts: tuple[type[Exception], ...]  # with another connection: to be tried again

    def __init__(self, connection: Any) -> None:
        self.connection = connection

    def close(self) -> None:
        with suppress(Exception):  # it may be broken
            self.connection.close()

    def ask(self, statement: str, *values: Any) -> list[Row]:
        return list(self._run(statement, values).fetchall())

    def do(self, statement: str, *values: Any) -> int:
        """How many rows it has changed."""
        return int(self._run(statement, values).rowcount)

    def _run(self, statement: str, values: Sequence[Any]) -> Any:
        if values:
            return self.connection.execute(self.marked(statement), values)
        return self.connection.execute(statement)

    def marked(self, statement: str) -> str:
        return statement.replace(MARK, self.mark)

    def begin(self) -> None:
        self.do(self.begins)

    def commit(self) -> None:
        self.do("COMMIT")

    def roll_back(self) -> None:
        with suppress(Exception):  # some errors have ended the transaction already
            self.do("ROLLBACK")

    def accepts(self, statement: str) -> bool:
        """Whether it could run: one with ON CONFLICT needs an index of these columns."""
        try:
            self.do(f"EXPLAIN {statement}")
        except Exception:  # each driver has classes of its own
            return False
        return True

    def type_of(self, kind: Kind) -> str:
        """For a new column."""
        if kind.name == "decimal" and kind.digits:
            return f"DECIMAL({kind.digits}, {kind.scale})"
        return self.types[kind.name]

    @abstractmethod
    def columns(self, relation: str) -> list[Column]:
        """Of a table, or of a query in brackets."""

    @abstractmethod
    def has_table(self, table: str) -> bool:
        """Whether such a table is there."""

    @abstractmethod
    def insert(self, table: str, columns: Sequence[Column], rows: Sequence[Row]) -> None:
        """In bulk. `table` is in quotes already."""

    def readable(self, column: Column) -> str:
        """The expression by which its values arrive as its kind says."""
        return quoted(column.name)

    def mark_for(self, column: Column) -> str:
        """For a value that is compared with this column."""
        return MARK

    def has_null(self, relation: str, name: str) -> bool:
        column = quoted(name)
        return bool(self.ask(f"SELECT 1 FROM {relation} AS r WHERE {column} IS NULL LIMIT 1"))

    def count(self, relation: str) -> int:
        return int(self.ask(f"SELECT count(*) FROM {relation} AS r")[0][0])

    def is_ordered(self, statement: str, *values: Any) -> bool:
        """Whether an index has that order, and readers shall come back for each batch, as one that
        stays would keep writers out."""
        return False

    def stream(self, statement: str, values: Sequence[Any], size: int) -> Iterator[list[Row]]:
        """All rows as they were at one moment."""
        cursor = self._run(statement, values)
        while rows := cursor.fetchmany(size):
            yield rows


class SQLiteStore(Store):
    begins = "BEGIN IMMEDIATE"
    # JSON and UUID would be numeric columns: 00123 would become 123.
    types: ClassVar = {
        "integer": "INTEGER", "decimal": "TEXT", "double": "REAL", "text": "TEXT", "json": "TEXT",
        "boolean": "BOOLEAN", "bytes": "BLOB", "date": "DATE", "time": "TIME", "uuid": "TEXT",
        "timestamp": "TIMESTAMP", "timestamptz": "TIMESTAMPTZ",
    }  # fmt: skip
    EXACT_DIGITS = 15  # of numbers; those with more are text here
    AS_TEXT = frozenset({"decimal", "date", "time", "timestamp", "timestamptz", "uuid"})

    def __init__(self, connection: Any) -> None:
        import sqlite3

        super().__init__(connection)
        connection.execute("PRAGMA busy_timeout = 30000")
        self.row_errors = (
            sqlite3.IntegrityError, sqlite3.DataError, sqlite3.InterfaceError,
            sqlite3.ProgrammingError, OverflowError, UnicodeError,
        )  # fmt: skip
        self.conflicts = ()  # who begins waits for the others

    def type_of(self, kind: Kind) -> str:
        if kind.name == "decimal" and not 0 < kind.digits <= self.EXACT_DIGITS:
            return "TEXT"
        return super().type_of(kind)

    def columns(self, relation: str) -> list[Column]:
        self.do(f"CREATE TEMP VIEW quorate_columns AS SELECT * FROM {relation} AS r")
        try:
            found = self.ask("SELECT name, type FROM pragma_table_info('quorate_columns')")
        finally:
            self.do("DROP VIEW temp.quorate_columns")
        declared: dict[str, str] = {}
        if not relation.startswith("(") and self.has_table(relation):
            asked = f"SELECT name, type FROM pragma_table_xinfo({MARK})"
            declared = {row[0]: row[1] for row in self.ask(asked, own_name(relation))}
        # From 3.41 on a view says BLOB where nothing is declared, too.
        types = [declared.get(name, told if told != "BLOB" else "") for name, told in found]
        return [
            Column(name, self._kind(type_name), type_name)
            for (name, _), type_name in zip(found, types, strict=True)
        ]

    @staticmethod
    def _kind(type_name: str) -> Kind:
        """A type that nobody knows is a number or not, whatever was written."""
        kind = kind_of(type_name)
        is_text = re.search(r"char|clob|text|string", type_name.lower())
        return Kind("") if kind.name in ("text", "nested") and not is_text else kind

    def has_table(self, table: str) -> bool:
        asked = f"SELECT 1 FROM sqlite_master WHERE type = 'table' AND lower(name) = lower({MARK})"
        return bool(self.ask(asked, own_name(table)))

    def has_null(self, relation: str, name: str) -> bool:
        """NULL comes first, which an index knows."""
        column = quoted(name)
        first = self.ask(f"SELECT {column} FROM {relation} AS r ORDER BY {column} LIMIT 1")
        return bool(first) and first[0][0] is None

    def is_ordered(self, statement: str, *values: Any) -> bool:
        plan = self.ask(f"EXPLAIN QUERY PLAN {statement}", *values)
        return not any("TEMP B-TREE" in step[3] for step in plan)

    def insert(self, table: str, columns: Sequence[Column], rows: Sequence[Row]) -> None:
        marks = ", ".join("?" * len(columns))
        names = listed([column.name for column in columns])
        texts = [at for at, column in enumerate(columns) if column.kind.name in self.AS_TEXT]
        self.connection.executemany(
            f"INSERT INTO {table} ({names}) VALUES ({marks})",
            map(_with_texts(texts), rows) if texts else rows,
        )

    def stream(self, statement: str, values: Sequence[Any], size: int) -> Iterator[list[Row]]:
        """While somebody reads, others can only write if there is a WAL: else rows are set aside
        first, which is quick."""
        if self.ask("PRAGMA journal_mode")[0][0] != "wal":
            self.do("DROP TABLE IF EXISTS temp.quorate_stream")
            self.do(f"CREATE TEMP TABLE quorate_stream AS {statement}", *values)
            statement, values = "SELECT * FROM temp.quorate_stream ORDER BY rowid", ()
        yield from super().stream(statement, values, size)


def _with_texts(places: Sequence[int]) -> Any:
    def change(row: Row) -> list[Any]:
        values = list(row)
        for at in places:
            if values[at] is not None:
                values[at] = str(values[at])  # as ISO 8601 has them, where they are moments
        return values

    return change


class DuckDBStore(Store):
    types: ClassVar = {
        "integer": "BIGINT", "decimal": "DECIMAL(38, 9)", "double": "DOUBLE", "text": "VARCHAR",
        "json": "JSON", "boolean": "BOOLEAN", "bytes": "BLOB", "date": "DATE", "time": "TIME",
        "uuid": "UUID", "timestamp": "TIMESTAMP", "timestamptz": "TIMESTAMPTZ",
    }  # fmt: skip
    DIGITS_MAX = 38
    # Arrow would make loads a third faster, and need a package that is twice as large as DuckDB.
    # It converts columns faster than it does values on their way from Python.
    ARRIVES: ClassVar = {"json": "VARCHAR", "boolean": "BIGINT"}
    FLOATS = frozenset({float, int, type(None)})

    def __init__(self, connection: Any) -> None:
        import duckdb

        super().__init__(connection)
        connection.execute("SET TimeZone = 'UTC'")
        self.row_errors = (
            duckdb.DataError, duckdb.IntegrityError, duckdb.InvalidInputException, UnicodeError,
        )  # fmt: skip
        self.conflicts = (duckdb.TransactionException,)
        self._appenders: dict[Any, Any] = {}

    def do(self, statement: str, *values: Any) -> int:
        found = self._run(statement, values).fetchall()
        return found[0][0] if found and isinstance(found[0][0], int) else 0

    def type_of(self, kind: Kind) -> str:
        return "VARCHAR" if kind.digits > self.DIGITS_MAX else super().type_of(kind)

    def columns(self, relation: str) -> list[Column]:
        found = self.ask(f"DESCRIBE SELECT * FROM {relation} AS r")
        return [Column(row[0], kind_of(row[1]), row[1]) for row in found]

    def has_table(self, table: str) -> bool:
        import duckdb

        try:
            self.ask(f"SELECT 1 FROM {table} LIMIT 0")
        except duckdb.CatalogException:
            return False
        return True

    def readable(self, column: Column) -> str:
        name = quoted(column.name)
        if column.kind.name == "nested":
            return f"to_json({name})::VARCHAR"
        if column.type == "VARCHAR" or column.kind.name not in ("text", *ENDING):
            return name
        return f"{name}::VARCHAR"

    def mark_for(self, column: Column) -> str:
        return f"CAST({MARK} AS {column.type})"

    def insert(self, table: str, columns: Sequence[Column], rows: Sequence[Row]) -> None:
        types = {
            column.name: "DOUBLE"
            if column.kind.name == "decimal" and {type(row[at]) for row in rows} <= self.FLOATS
            else self.ARRIVES.get(column.kind.name, column.type)
            for at, column in enumerate(columns)
        }
        appender = self._appenders.get(place := (table, tuple(types.items())))
        if appender is None:
            names = listed([*types])
            appender = self._appenders[place] = self.connection.query_appender(
                f"INSERT INTO {table} ({names}) SELECT {names} FROM appender_data", types
            )
        try:
            appender.append_rows(rows)
            appender.flush()
        except BaseException:
            appender.clear()
            raise

    def close(self) -> None:
        self._appenders.clear()
        super().close()


class PostgreSQLStore(Store):
    mark = "%s"
    types: ClassVar = {
        "integer": "bigint", "decimal": "numeric", "double": "double precision", "text": "text",
        "json": "jsonb", "boolean": "boolean", "bytes": "bytea", "date": "date", "time": "time",
        "uuid": "uuid", "timestamp": "timestamp", "timestamptz": "timestamptz",
    }  # fmt: skip

    def __init__(self, connection: Any) -> None:
        import psycopg

        super().__init__(connection)
        connection.execute("SET TimeZone = 'UTC'")
        connection.execute("SET DateStyle = 'ISO'")
        connection.execute("SET default_transaction_isolation = 'read committed'")
        if connection.execute("SHOW synchronous_commit").fetchone()[0] == "off":
            connection.execute("SET synchronous_commit = on")
        self.row_errors = (psycopg.DataError, psycopg.IntegrityError, UnicodeError)
        self.conflicts = (
            psycopg.errors.DuplicateTable, psycopg.errors.SerializationFailure,
            psycopg.errors.DeadlockDetected,
        )  # fmt: skip

    READ_AS_TEXT = frozenset({"text", "json", *ENDING})

    def marked(self, statement: str) -> str:
        return super().marked(statement.replace("%", "%%"))

    def columns(self, relation: str) -> list[Column]:
        found = self._run(f"SELECT * FROM {relation} AS r LIMIT 0", ()).pgresult
        names = [found.fname(at).decode() for at in range(found.nfields)]
        types = self.ask(
            f"SELECT format_type(c.type, c.modifier) FROM unnest({MARK}::oid[], {MARK}::int[]) "
            "WITH ORDINALITY AS c (type, modifier, place) ORDER BY place",
            [found.ftype(at) for at in range(found.nfields)],
            [found.fmod(at) for at in range(found.nfields)],
        )
        return [
            Column(name, kind_of(type_name), type_name)
            for name, (type_name,) in zip(names, types, strict=True)
        ]

    def count(self, relation: str) -> int:
        """As the planner thinks, since counting takes minutes in large tables."""
        ((plan,),) = self.ask(f"EXPLAIN (FORMAT JSON) SELECT 1 FROM {relation} AS r")
        return int(plan[0]["Plan"]["Plan Rows"])

    def has_table(self, table: str) -> bool:
        return self.ask(f"SELECT to_regclass({MARK})", table)[0][0] is not None

    def readable(self, column: Column) -> str:
        name = quoted(column.name)
        if column.kind.name == "nested":
            return f"to_jsonb({name})::text"
        return f"{name}::text" if column.kind.name in self.READ_AS_TEXT else name

    def insert(self, table: str, columns: Sequence[Column], rows: Sequence[Row]) -> None:
        names = listed([column.name for column in columns])
        with (
            self.connection.cursor() as cursor,
            cursor.copy(f"COPY {table} ({names}) FROM STDIN") as copying,
        ):
            for row in rows:
                copying.write_row(row)

    def stream(self, statement: str, values: Sequence[Any], size: int) -> Iterator[list[Row]]:
        self.do("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")
        with self.connection.cursor(name="quorate_rows") as cursor:
            cursor.execute(self.marked(statement) if values else statement, values or None)
            while rows := cursor.fetchmany(size):
                yield rows
        self.do("COMMIT")
