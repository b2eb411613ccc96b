"""One database connection with the operations that a load needs: describe, read and bulk insert.

Statements are written once for all databases, with `PARAMETER_MARK` for a parameter and names in
double quotes. Each subclass of `SqlConnection` holds what differs: its types and its way to insert
many rows.
"""

import json
import math
import re
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from decimal import Decimal
from typing import Any, ClassVar

from .column_types import (
    DATE_KINDS,
    FLOAT_DIGITS,
    INTEGER_MAX,
    NANOSECONDS,
    Column,
    ColumnKind,
    as_text,
    decimal_size,
    kind_of,
)
from .errors import LoadRefused

PARAMETER_MARK = "\0"
READER_NAME = "quorate reader"  # PostgreSQL's `application_name` while a load streams rows
Row = Sequence[Any]


def quote_identifier(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def quote_literal(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


_PART = re.compile(r'"(?:[^"]|"")+"|[^."]+')


def quote_table(name: str) -> str:
    """Quote `orders` or `sales.orders`. A name that contains a dot must already be in quotes."""
    parts = _PART.findall(name)
    return ".".join(part if part.startswith('"') else quote_identifier(part) for part in parts)


def unqualified_name(table: str) -> str:
    """Return the table's name without schema and quotes."""
    last_part: str = _PART.findall(table)[-1]
    return last_part[1:-1].replace('""', '"')


def sibling_table(table: str, name: str) -> str:
    """Return the quoted name of another table in the same schema."""
    return ".".join([*_PART.findall(table)[:-1], quote_identifier(name)])


def quote_identifiers(names: Sequence[str]) -> str:
    return ", ".join(map(quote_identifier, names))


class SqlConnection(ABC):
    """A connection that belongs to one thread. Outside a transaction, each statement commits."""

    mark: ClassVar[str] = "?"
    begins: ClassVar[str] = "BEGIN"
    types: ClassVar[dict[str, str]]  # the type of a new column, by the name of its kind
    overriding: ClassVar[str] = ""  # lets INSERT ... SELECT write into identity columns
    row_errors: tuple[type[Exception], ...]  # raised when the table refuses a row
    conflicts: tuple[type[Exception], ...]  # caused by another connection, and worth a retry

    def __init__(self, connection: Any) -> None:
        self.connection = connection

    def close(self) -> None:
        with suppress(Exception):  # The connection may be broken.
            self.connection.close()

    def ask(self, statement: str, *values: Any) -> list[Row]:
        return list(self._run(statement, values).fetchall())

    def do(self, statement: str, *values: Any) -> int:
        """Run a statement and return the number of changed rows."""
        return int(self._run(statement, values).rowcount)

    def _run(self, statement: str, values: Sequence[Any]) -> Any:
        if values:
            return self.connection.execute(self.marked(statement), values)
        return self.connection.execute(statement)

    def marked(self, statement: str) -> str:
        return statement.replace(PARAMETER_MARK, self.mark)

    def begin(self) -> None:
        self.do(self.begins)

    def commit(self) -> None:
        self.do("COMMIT")

    def roll_back(self) -> None:
        with suppress(Exception):  # Some errors have already ended the transaction.
            self.do("ROLLBACK")

    def accepts(self, statement: str) -> bool:
        """Return whether the statement could run. ON CONFLICT, for example, needs an index."""
        try:
            self.do(f"EXPLAIN {statement}")
        except Exception:  # Each driver has its own exception classes.
            return False
        return True

    def type_of(self, kind: ColumnKind) -> str:
        """Return the type for a new column."""
        if kind.name == "decimal" and kind.digits:
            scale = max(kind.scale, 0)  # Only PostgreSQL allows a scale outside 0..digits.
            return f"DECIMAL({max(kind.digits - kind.scale, 0) + scale}, {scale})"
        return self.types["double" if kind.name == "single" else kind.name]

    def kind_for_decimals(self, values: Sequence[Any]) -> ColumnKind:
        """Return the kind of a new column for decimals that have no declared precision."""
        return ColumnKind("decimal")

    def has_type(self, type_name: str) -> bool:
        """Return whether a new column can reuse this type name from a source of the same database
        product.
        """
        return False

    def stored_name(self, name: str) -> str:
        """Return the name as the database stores it, which may be shorter."""
        return name

    @abstractmethod
    def columns(self, relation: str) -> list[Column]:
        """Return the columns of a table, or of a query in parentheses."""

    def target_columns(self, table: str) -> list[Column]:
        """Return the columns of a table, with kinds that say what each column can store."""
        return self.columns(table)

    def generated_columns(self, table: str) -> dict[str, str]:
        """Map the columns that the database fills itself to "identity" or "computed"."""
        return {}

    def advance_sequences(self, table: str) -> list[str]:
        """Move the table's own sequences past its values. Returns those that the role may not."""
        return []

    def dependents(self, table: str) -> list[str]:
        """Describe each way in which deleting the table's rows could change another table."""
        return []

    def refusals(self, column: Column, values: Sequence[Any]) -> dict[int, str]:
        """Return the index of each converted value that this database would not store exactly,
        mapped to the reason.
        """
        return {}

    @abstractmethod
    def has_table(self, table: str) -> bool:
        """Return whether the table exists."""

    @abstractmethod
    def insert(self, table: str, columns: Sequence[Column], rows: Sequence[Row]) -> None:
        """Insert rows in bulk. `table` is already quoted."""

    def readable(self, column: Column) -> str:
        """Return the expression that reads the column into Python without loss."""
        return quote_identifier(column.name)

    def mark_for(self, column: Column) -> str:
        """Return the placeholder for a parameter that is compared with this column."""
        return PARAMETER_MARK

    def has_null(self, relation: str, name: str) -> bool:
        column = quote_identifier(name)
        return bool(self.ask(f"SELECT 1 FROM {relation} AS r WHERE {column} IS NULL LIMIT 1"))

    def count(self, relation: str) -> int:
        return int(self.ask(f"SELECT count(*) FROM {relation} AS r")[0][0])

    def is_ordered(self, statement: str, *values: Any) -> bool:
        """Return whether the statement should be read page by page, with one query for each batch.

        Paging needs an index in the statement's order. It is useful where a long-running reader
        would block writers.
        """
        return False

    def stream(self, statement: str, values: Sequence[Any], size: int) -> Iterator[list[Row]]:
        """Yield all rows of one consistent snapshot, in batches."""
        cursor = self._run(statement, values)
        while rows := cursor.fetchmany(size):
            yield rows


class SQLiteConnection(SqlConnection):
    begins = "BEGIN IMMEDIATE"
    # Columns declared as JSON or UUID would have numeric affinity and turn 00123 into 123.
    types: ClassVar = {
        "integer": "INTEGER", "decimal": "TEXT", "double": "REAL", "text": "TEXT", "json": "TEXT",
        "boolean": "BOOLEAN", "bytes": "BLOB", "date": "DATE", "time": "TIME", "uuid": "TEXT",
        "timestamp": "TIMESTAMP", "timestamptz": "TIMESTAMPTZ",
    }  # fmt: skip
    NUMBER = re.compile(r"\s*[-+]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][-+]?[0-9]+)?\s*")
    AS_TEXT = frozenset({"decimal", "date", "time", "timestamp", "timestamptz", "uuid"})

    def __init__(self, connection: Any) -> None:
        import sqlite3

        super().__init__(connection)
        connection.execute("PRAGMA busy_timeout = 30000")
        self.row_errors = (
            sqlite3.IntegrityError,
            sqlite3.DataError,
            sqlite3.InterfaceError,
            sqlite3.ProgrammingError,
            OverflowError,
            UnicodeError,
        )
        self.conflicts = ()  # BEGIN IMMEDIATE waits for other writers.

    def type_of(self, kind: ColumnKind) -> str:
        if kind.name == "decimal" and not 0 < kind.digits <= FLOAT_DIGITS:
            return "TEXT"
        return super().type_of(kind)

    def columns(self, relation: str) -> list[Column]:
        self.do(f"CREATE TEMP VIEW quorate_columns AS SELECT * FROM {relation} AS r")
        try:
            view_columns = self.ask("SELECT name, type FROM pragma_table_info('quorate_columns')")
        finally:
            self.do("DROP VIEW temp.quorate_columns")
        declared: dict[str, str] = {}
        if not relation.startswith("(") and self.has_table(relation):
            query = f"SELECT name, type FROM pragma_table_xinfo({PARAMETER_MARK})"
            declared = {row[0]: row[1] for row in self.ask(query, unqualified_name(relation))}
        # Since SQLite 3.41, a view also reports BLOB for a column without a declared type.
        types = [
            declared.get(name, reported if reported != "BLOB" else "")
            for name, reported in view_columns
        ]
        return [
            Column(name, self._kind(type_name), type_name)
            for (name, _), type_name in zip(view_columns, types, strict=True)
        ]

    @staticmethod
    def _kind(type_name: str) -> ColumnKind:
        """Return the kind of a declared type. SQLite accepts any type name. For an unknown name,
        the values decide."""
        kind = kind_of(type_name)
        if kind.name != "other":
            return kind
        return ColumnKind("text" if SQLiteConnection._affinity(type_name) == "text" else "")

    @staticmethod
    def _affinity(type_name: str) -> str:
        """Apply SQLite's rules for the conversion that a column performs on what it stores."""
        rules = (
            ("int", "numeric"),
            ("char|clob|text", "text"),
            ("blob|^$", "none"),
            ("real|floa|doub", "real"),
            ("", "numeric"),
        )
        return next(name for pattern, name in rules if re.search(pattern, type_name.lower()))

    def target_columns(self, table: str) -> list[Column]:
        """Return the columns of a target table. Times are stored as text, which also holds
        nanoseconds."""
        return [
            column._replace(kind=column.kind._replace(fraction=NANOSECONDS))
            for column in self.columns(table)
        ]

    def dependents(self, table: str) -> list[str]:
        """Describe the triggers that run when rows are deleted. Foreign keys have no effect,
        because this connection does not enable them."""
        query = (
            "SELECT name, sql FROM sqlite_master "
            f"WHERE type = 'trigger' AND lower(tbl_name) = lower({PARAMETER_MARK})"
        )
        return [
            f"the trigger {name} runs for each deleted row"
            for name, sql in self.ask(query, unqualified_name(table))
            if re.search(r"\bDELETE\s+ON\b", sql, re.IGNORECASE)
        ]

    def refusals(self, column: Column, values: Sequence[Any]) -> dict[int, str]:
        if column.kind.name in ("double", "single"):
            reason = "SQLite would store NaN as NULL"
            return {
                index: reason for index, value in enumerate(values) if value and math.isnan(value)
            }
        if column.kind.name == "decimal" and 0 < column.kind.digits <= FLOAT_DIGITS:
            return {}
        is_numeric = self._affinity(column.type) in ("numeric", "real")
        if not is_numeric or column.kind.name not in ("decimal", "text", "json"):
            return {}
        return {
            index: f"SQLite would change {value!r:.200} in a column of type {column.type}"
            for index, value in enumerate(values)
            if isinstance(value, str | Decimal) and not self._survives_as_number(value)
        }

    def _survives_as_number(self, value: str | Decimal) -> bool:
        text = as_text(value)
        if not self.NUMBER.fullmatch(text):
            return True
        if re.fullmatch(r"0|-?[1-9][0-9]{0,18}", text) and abs(int(text)) <= INTEGER_MAX:
            return True
        if isinstance(value, str):
            return repr(float(text)) == text and not float(text).is_integer()
        is_short = len(text.replace(".", "").strip("-0")) <= FLOAT_DIGITS
        # SQLite stores a large whole float as the integer that the float is exactly equal to.
        return is_short and abs(value) < 2**53 and Decimal(repr(float(value))) == value

    def has_table(self, table: str) -> bool:
        query = (
            "SELECT 1 FROM sqlite_master WHERE type = 'table' "
            f"AND lower(name) = lower({PARAMETER_MARK})"
        )
        return bool(self.ask(query, unqualified_name(table)))

    def has_null(self, relation: str, name: str) -> bool:
        """Return whether the column contains NULL. NULL sorts first, so an index answers this
        without a scan."""
        column = quote_identifier(name)
        first = self.ask(f"SELECT {column} FROM {relation} AS r ORDER BY {column} LIMIT 1")
        return bool(first) and first[0][0] is None

    def is_ordered(self, statement: str, *values: Any) -> bool:
        plan = self.ask(f"EXPLAIN QUERY PLAN {statement}", *values)
        return not any("TEMP B-TREE" in step[3] for step in plan)

    def insert(self, table: str, columns: Sequence[Column], rows: Sequence[Row]) -> None:
        placeholders = ", ".join("?" * len(columns))
        names = quote_identifiers([column.name for column in columns])
        text_indexes = [
            index for index, column in enumerate(columns) if column.kind.name in self.AS_TEXT
        ]
        self.connection.executemany(
            f"INSERT INTO {table} ({names}) VALUES ({placeholders})",
            map(_text_converter(text_indexes), rows) if text_indexes else rows,
        )

    def stream(self, statement: str, values: Sequence[Any], size: int) -> Iterator[list[Row]]:
        """Yield the query's rows in batches. Without a write-ahead log, a reader blocks writers. In
        that case the rows are first copied into a temporary table, which is quick."""
        if self.ask("PRAGMA journal_mode")[0][0] != "wal":
            self.do("DROP TABLE IF EXISTS temp.quorate_stream")
            self.do(f"CREATE TEMP TABLE quorate_stream AS {statement}", *values)
            statement, values = "SELECT * FROM temp.quorate_stream ORDER BY rowid", ()
        yield from super().stream(statement, values, size)


def _text_converter(indexes: Sequence[int]) -> Any:
    def change(row: Row) -> list[Any]:
        values = list(row)
        for index in indexes:
            if values[index] is not None:
                values[index] = as_text(values[index])  # ISO 8601 for dates and times
        return values

    return change


class DuckDBConnection(SqlConnection):
    types: ClassVar = {
        "integer": "BIGINT", "decimal": "DECIMAL(38, 9)", "double": "DOUBLE", "text": "VARCHAR",
        "json": "JSON", "boolean": "BOOLEAN", "bytes": "BLOB", "date": "DATE", "time": "TIME",
        "uuid": "UUID", "timestamp": "TIMESTAMP", "timestamptz": "TIMESTAMPTZ",
    }  # fmt: skip
    DIGITS_MAX, DEFAULT_SCALE = 38, 9
    # Arrow would make loads a third faster, but needs a package twice as large as DuckDB.
    # These kinds are sent as another type, because DuckDB casts whole columns faster than values.
    SENT_AS: ClassVar = {
        "json": "VARCHAR",
        "boolean": "BIGINT",
        "other": "VARCHAR",
        "verbatim": "VARCHAR",
        "nested": "VARCHAR",
    }
    # The types for which `kind_of` is too generous.
    KINDS: ClassVar = {
        "FLOAT": ColumnKind("single"),
        "BIGNUM": ColumnKind("decimal", 1000),
        "TIMESTAMP_S": ColumnKind("timestamp", fraction=0),
        "TIMESTAMP_MS": ColumnKind("timestamp", fraction=3),
    }
    NESTED = re.compile(r".*\]|(STRUCT|MAP|UNION|TUPLE)\(.*|VARIANT", re.DOTALL)

    def __init__(self, connection: Any) -> None:
        import duckdb

        super().__init__(connection)
        connection.execute("SET TimeZone = 'UTC'")
        # Otherwise a Python variable could be mistaken for a missing table of the same name.
        connection.execute("SET python_enable_replacements = false")
        self.row_errors = (
            duckdb.DataError,
            duckdb.IntegrityError,
            duckdb.InvalidInputException,
            UnicodeError,
        )
        self.conflicts = (duckdb.TransactionException,)
        self._appenders: dict[Any, Any] = {}

    def do(self, statement: str, *values: Any) -> int:
        rows = self._run(statement, values).fetchall()
        return rows[0][0] if rows and isinstance(rows[0][0], int) else 0

    def type_of(self, kind: ColumnKind) -> str:
        if kind.name == "decimal":
            digits = max(kind.digits, kind.scale, kind.digits - kind.scale)
            return "VARCHAR" if digits > self.DIGITS_MAX else super().type_of(kind)
        if kind.fraction == NANOSECONDS and kind.name in ("time", "timestamp"):
            return f"{kind.name.upper()}_NS"
        return super().type_of(kind)

    def kind_for_decimals(self, values: Sequence[Any]) -> ColumnKind:
        """Choose a scale that fits the values, or text if no DECIMAL can hold them all."""
        before, after = decimal_size(values)
        if before + after > self.DIGITS_MAX:
            return ColumnKind("text")
        scale = max(after, min(self.DEFAULT_SCALE, self.DIGITS_MAX - before))
        return ColumnKind("decimal", self.DIGITS_MAX, scale)

    def has_type(self, type_name: str) -> bool:
        """Return whether a target column can use this type. A copy of an enum would refuse labels
        that the source adds later."""
        return not type_name.startswith("ENUM(")

    def columns(self, relation: str) -> list[Column]:
        """Return the table's columns. DESCRIBE gives canonical names, also for types that the user
        has defined."""
        rows = self.ask(f"DESCRIBE SELECT * FROM {relation} AS r")
        return [Column(row[0], self._kind(row[1]), row[1]) for row in rows]

    def _kind(self, type_name: str) -> ColumnKind:
        if self.NESTED.fullmatch(type_name):
            return ColumnKind("nested")
        return self.KINDS.get(type_name) or kind_of(type_name)

    def refusals(self, column: Column, values: Sequence[Any]) -> dict[int, str]:
        if column.kind.name == "decimal":
            return {
                index: f"{column.type} cannot hold {value}"
                for index, value in enumerate(values)
                if isinstance(value, Decimal) and not value.is_finite()
            }
        if column.kind.name != "nested":
            return {}
        # A cast rounds the numbers inside a list or struct, so compare its result with the input.
        stored = self.ask(
            f"SELECT to_json(TRY_CAST(unnest({PARAMETER_MARK}::VARCHAR[])::JSON AS "
            f"{column.type}))::VARCHAR",
            list(values),
        )
        return {
            index: f"{column.type} cannot hold {value:.200} exactly"
            for index, (value, (result,)) in enumerate(zip(values, stored, strict=True))
            if _comparable(value) != _comparable(result)
        }

    def has_table(self, table: str) -> bool:
        import duckdb

        try:
            self.ask(f"SELECT 1 FROM {table} LIMIT 0")
        except duckdb.CatalogException:
            return False
        return True

    def readable(self, column: Column) -> str:
        name = quote_identifier(column.name)
        if column.kind.name == "nested":
            return f"to_json({name})::VARCHAR"
        is_text = column.kind.name in ("other", "verbatim", *DATE_KINDS) or column.type == "TIME_NS"
        return f"{name}::VARCHAR" if is_text else name

    def mark_for(self, column: Column) -> str:
        return f"CAST({PARAMETER_MARK} AS {column.type})"

    def insert(self, table: str, columns: Sequence[Column], rows: Sequence[Row]) -> None:
        types = {
            column.name: self._sent_as(column, (row[index] for row in rows))
            for index, column in enumerate(columns)
        }
        names = quote_identifiers([*types])
        values = ", ".join(
            quote_identifier(column.name) + ("::JSON" if column.kind.name == "nested" else "")
            for column in columns
        )
        statement = f"INSERT INTO {table} ({names}) SELECT {values} FROM appender_data"
        appender = self._appenders.get(cache_key := (statement, *types.values()))
        if appender is None:
            appender = self._appenders[cache_key] = self.connection.query_appender(statement, types)
        try:
            appender.append_rows(rows)
            appender.flush()
        except BaseException:
            appender.clear()
            raise

    def _sent_as(self, column: Column, values: Iterator[Any]) -> str:
        kind = column.kind
        if kind.name == "decimal" and kind.digits <= FLOAT_DIGITS:
            # `convert_column` has checked that such numbers survive as floats.
            return column.type if Decimal in set(map(type, values)) else "DOUBLE"
        return self.SENT_AS.get(kind.name, column.type)

    def close(self) -> None:
        self._appenders.clear()
        super().close()


def _comparable(text: str | None) -> Any:
    """Parse JSON so that a missing field equals a null field, and ISO timestamps have one form."""
    return json.loads(
        re.sub(r'("\d{4}-\d\d-\d\d)T(?=\d\d:)', r"\1 ", text or "null"),
        parse_float=Decimal,
        parse_constant=str,
        object_hook=lambda row: {name: value for name, value in row.items() if value is not None},
    )


class PostgreSQLConnection(SqlConnection):
    """A connection to PostgreSQL.

    It keeps no state in the server's session, which a pooler may hand to other clients. Every
    statement runs in a transaction with local settings, and no statement is prepared.
    """

    mark = "%s"
    overriding = "OVERRIDING SYSTEM VALUE"
    SETTINGS = (
        "SET LOCAL TimeZone = 'UTC'; SET LOCAL DateStyle = 'ISO'; "
        "SET LOCAL IntervalStyle = 'postgres'; SET LOCAL extra_float_digits = 3; "
        "SELECT set_config('synchronous_commit', 'on', true) "
        "WHERE current_setting('synchronous_commit') = 'off'"
    )
    begins = f"BEGIN ISOLATION LEVEL READ COMMITTED; {SETTINGS}"
    NAME_BYTES = 63
    WIDER = (
        ("money", "numeric"),
        ('name|"char"', "text"),
        (r"interval[ (].*", "interval"),
        (r"time\(\d\) with time zone", "timetz"),
    )
    # The built-in types that Python handles, by their name in pg_type.
    KINDS: ClassVar = {
        "int2": "integer", "int4": "integer", "int8": "integer", "numeric": "decimal",
        "float4": "single", "float8": "double", "bool": "boolean", "bytea": "bytes",
        "text": "text", "varchar": "text", "bpchar": "text", "json": "json", "jsonb": "json",
        "uuid": "uuid", "date": "date", "time": "time", "timestamp": "timestamp",
        "timestamptz": "timestamptz",
    }  # fmt: skip
    types: ClassVar = {
        "integer": "bigint", "decimal": "numeric", "double": "double precision", "text": "text",
        "json": "jsonb", "boolean": "boolean", "bytes": "bytea", "date": "date", "time": "time",
        "uuid": "uuid", "timestamp": "timestamp", "timestamptz": "timestamptz",
    }  # fmt: skip

    def __init__(self, connection: Any) -> None:
        import psycopg

        super().__init__(connection)
        connection.prepare_threshold = None
        self._idle = psycopg.pq.TransactionStatus.IDLE
        self.row_errors = (psycopg.DataError, psycopg.IntegrityError, UnicodeError)
        self.conflicts = (
            psycopg.errors.DuplicateTable,
            psycopg.errors.DuplicateColumn,
            psycopg.errors.SerializationFailure,
            psycopg.errors.DeadlockDetected,
        )

    def _run(self, statement: str, values: Sequence[Any]) -> Any:
        if self.connection.info.transaction_status != self._idle:
            return super()._run(statement, values)
        self.begin()
        try:
            result = super()._run(statement, values)
        except BaseException:
            self.roll_back()
            raise
        self.commit()
        return result

    def ask(self, statement: str, *values: Any) -> list[Row]:
        cursor = self._run(statement, values)
        with self._decoding():
            return list(cursor.fetchall())

    @contextmanager
    def _decoding(self) -> Iterator[None]:
        """Explain the driver's error for a value that Python cannot represent."""
        import psycopg

        try:
            yield
        except psycopg.DataError as error:
            if error.sqlstate is not None:  # The server has raised it.
                raise
            raise LoadRefused(
                f"The source has a value that Python cannot represent ({error}). Read its column "
                "as text with a query, such as SELECT ends::text FROM shifts, or correct the value."
            ) from error

    def begin(self) -> None:
        self.connection.execute(self.begins)

    def roll_back(self) -> None:
        with suppress(Exception):  # The connection may be broken.
            self.connection.rollback()

    def marked(self, statement: str) -> str:
        return super().marked(statement.replace("%", "%%"))

    def columns(self, relation: str) -> list[Column]:
        result = self._run(f"SELECT * FROM {relation} AS r LIMIT 0", ()).pgresult
        names = [result.fname(index).decode() for index in range(result.nfields)]
        # The server reports the base type for a domain. For an array, `e` is the element's type.
        types = self.ask(
            "SELECT format_type(c.type, c.modifier), t.oid <> e.oid, "
            "CASE WHEN e.typnamespace = 'pg_catalog'::regnamespace THEN e.typname::text END, "
            f"format_type(e.oid, c.modifier) FROM unnest({PARAMETER_MARK}::oid[], "
            f"{PARAMETER_MARK}::int[]) "
            "WITH ORDINALITY AS c (type, modifier, place) JOIN pg_type t ON t.oid = c.type "
            "JOIN pg_type e ON e.oid = "
            "coalesce((SELECT oid FROM pg_type WHERE oid = t.typelem AND typarray = t.oid), t.oid) "
            "ORDER BY place",
            [result.ftype(index) for index in range(result.nfields)],
            [result.fmod(index) for index in range(result.nfields)],
        )
        columns = []
        for name, (type_name, is_array, built_in, declared) in zip(names, types, strict=True):
            kind = self._kind(built_in, declared)
            columns.append(
                Column(name, ColumnKind("nested", element=kind) if is_array else kind, type_name)
            )
        return columns

    def _kind(self, built_in: str | None, declared: str) -> ColumnKind:
        name = self.KINDS.get(built_in or "", "other")
        if name == "decimal":
            return kind_of(declared)
        modifier = re.search(r"\((\d+)\)", declared)
        if modifier is None or name == "other":
            return ColumnKind(name)
        size = int(modifier[1])
        return ColumnKind(name, size) if name == "text" else ColumnKind(name, fraction=size)

    def has_type(self, type_name: str) -> bool:
        return self.ask(f"SELECT to_regtype({PARAMETER_MARK})", type_name)[0][0] is not None

    def refusals(self, column: Column, values: Sequence[Any]) -> dict[int, str]:
        """Ask the server which values the column would round or truncate, as the type money
        does.
        """
        wider = next((to for like, to in self.WIDER if re.fullmatch(like, column.type)), "")
        if column.kind.name != "other" or not wider:
            return {}
        query = (
            f"SELECT v::{column.type}::{wider} <> v::{wider} "
            f"FROM unnest({PARAMETER_MARK}::text[]) AS v"
        )
        try:
            changed = self.ask(query, list(values))
        except self.row_errors:  # The insert will judge a value that cannot be compared.
            if len(values) == 1:
                return {}
            changed = [[self.refusals(column, [value])] for value in values]
        reason = f"would be changed by a column of type {column.type}"
        return {
            index: f"{values[index]!r:.200} {reason}" for index, row in enumerate(changed) if row[0]
        }

    def stored_name(self, name: str) -> str:
        return name.encode()[: self.NAME_BYTES].decode(errors="ignore")

    def generated_columns(self, table: str) -> dict[str, str]:
        rows = self.ask(
            "SELECT attname, CASE attidentity WHEN 'a' THEN 'identity' ELSE 'computed' END "
            f"FROM pg_attribute WHERE attrelid = to_regclass({PARAMETER_MARK}) AND NOT "
            "attisdropped AND (attidentity = 'a' OR attgenerated <> '')",
            table,
        )
        return {row[0]: row[1] for row in rows}

    def advance_sequences(self, table: str) -> list[str]:
        sequences = self.ask(
            f"""
            SELECT attname, seqrelid::regclass::text, seqmax,
                has_sequence_privilege(seqrelid, 'SELECT')
                AND has_sequence_privilege(seqrelid, 'UPDATE')
                AND has_column_privilege(attrelid, attnum, 'SELECT')
            FROM pg_attribute JOIN pg_depend ON (refobjid, refobjsubid) = (attrelid, attnum)
                JOIN pg_sequence ON seqrelid = objid
            WHERE attrelid = to_regclass({PARAMETER_MARK}) AND seqincrement > 0
                AND (classid, refclassid) = ('pg_class'::regclass, 'pg_class'::regclass)
                AND atttypid = ANY ('{{int2, int4, int8}}'::regtype[])
            """,
            table,
        )
        denied = []
        for name, sequence, maximum, is_allowed in sequences:
            if not is_allowed:
                denied.append(sequence)
                continue
            column = quote_identifier(name)
            self.do(
                f"SELECT setval({PARAMETER_MARK}, highest) FROM {sequence}, (SELECT max({column}) "
                f"AS highest FROM {table} WHERE {column} <= {maximum}) AS loaded "
                "WHERE highest >= last_value",
                sequence,
            )
        return denied

    def dependents(self, table: str) -> list[str]:
        """Describe what else is affected when the table's rows are deleted. The partitions of a
        table count as part of it."""
        rows = self.ask(
            f"""
            WITH target AS (SELECT to_regclass({PARAMETER_MARK})::oid AS id),
            own AS (SELECT id FROM target UNION SELECT relid FROM target, pg_partition_tree(id))
            SELECT 'a foreign key of ' || conrelid::regclass || ' has ON DELETE '
                || CASE confdeltype WHEN 'c' THEN 'CASCADE' WHEN 'n' THEN 'SET NULL'
                    ELSE 'SET DEFAULT' END
            FROM pg_constraint WHERE contype = 'f' AND confdeltype IN ('c', 'n', 'd')
                AND confrelid IN (TABLE own) AND conrelid NOT IN (TABLE own)
            UNION SELECT inhrelid::regclass || ' inherits from it' FROM pg_inherits
            WHERE inhparent IN (TABLE own) AND inhrelid NOT IN (TABLE own)
            UNION SELECT 'the trigger ' || tgname || ' runs when rows are deleted' FROM pg_trigger
            WHERE tgrelid IN (TABLE own) AND NOT tgisinternal AND tgtype & 8 > 0
                AND tgenabled <> 'D'
            UNION SELECT 'the rule ' || rulename || ' runs when rows are deleted' FROM pg_rewrite
            WHERE ev_class IN (TABLE own) AND ev_type = '4'
            UNION SELECT 'it is a view of other tables' FROM pg_class
            WHERE oid IN (TABLE own) AND relkind = 'v'
            ORDER BY 1
            """,
            table,
        )
        return [row[0] for row in rows]

    def count(self, relation: str) -> int:
        """Return the planner's estimate, because counting a large table takes minutes."""
        ((plan,),) = self.ask(f"EXPLAIN (FORMAT JSON) SELECT 1 FROM {relation} AS r")
        return int(plan[0]["Plan"]["Plan Rows"])

    def has_table(self, table: str) -> bool:
        return self.ask(f"SELECT to_regclass({PARAMETER_MARK})", table)[0][0] is not None

    def readable(self, column: Column) -> str:
        name = quote_identifier(column.name)
        if column.kind.name == "nested":
            return f"to_jsonb({name})::text"
        # Dates are read as text because they can be infinite, which Python cannot represent.
        is_text = column.kind.name in ("text", "json", "other", "verbatim", *DATE_KINDS)
        return f"{name}::text" if is_text else name

    def mark_for(self, column: Column) -> str:
        return f"{PARAMETER_MARK}::real" if column.kind.name == "single" else PARAMETER_MARK

    def insert(self, table: str, columns: Sequence[Column], rows: Sequence[Row]) -> None:
        names = quote_identifiers([column.name for column in columns])
        with (
            self.connection.cursor() as cursor,
            cursor.copy(f"COPY {table} ({names}) FROM STDIN") as copying,
        ):
            for row in rows:
                copying.write_row(row)

    def stream(self, statement: str, values: Sequence[Any], size: int) -> Iterator[list[Row]]:
        self.connection.execute(
            "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; "
            f"SET LOCAL application_name = '{READER_NAME}'; {self.SETTINGS}"
        )
        with self.connection.cursor(name="quorate_rows") as cursor, self._decoding():
            cursor.execute(self.marked(statement) if values else statement, values or None)
            while rows := cursor.fetchmany(size):
                yield rows
        self.do("COMMIT")
