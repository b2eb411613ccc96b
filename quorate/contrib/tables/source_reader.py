"""Reads the rows of a source in cursor order, starting where the previous load stopped."""

import json
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from . import incremental_cursors
from .column_types import Column, ColumnKind
from .database_connection import (
    PARAMETER_MARK,
    PostgreSQLConnection,
    Row,
    SqlConnection,
    SQLiteConnection,
    quote_identifier,
)
from .errors import LoadRefused
from .open_transactions import wait_for_open_transactions

# The kinds that have values which Python cannot represent.
_VERBATIM = ("nested", "other", "json", "date", "time", "timestamp", "timestamptz")
_PORTABLE = {"nested": ColumnKind("json"), "other": ColumnKind("text")}


class Order(NamedTuple):
    """The arguments `by`, `key` and `late` of `copy`."""

    by: Sequence[str] = ()
    key: Sequence[str] = ()
    late: Any = None


class SourceReader:
    """Reads one relation. `columns` describes the values in the rows that it yields.

    `keeps_type` says whether the target has, or will get, exactly the type of a source column."""

    def __init__(
        self,
        store: SqlConnection,
        relation: str,
        order: Order,
        keeps_type: Callable[[Column], bool],
    ) -> None:
        declared = store.columns(relation)
        self._store, self._relation, self._order = store, relation, order
        self._declared = {column.name: column for column in declared}
        self.is_loosely_typed = isinstance(store, SQLiteConnection)
        self._end: Row | None = None  # the cursor value up to which `batches` reads, if any
        self._names = names = [column.name for column in declared]
        for name in order.by:
            if name not in names:
                raise LoadRefused(
                    f"The source has no column {name!r}. Its columns are {', '.join(names)}."
                )
        duplicates = sorted({name for name in names if names.count(name) > 1})
        if duplicates:
            raise LoadRefused(
                f"The source has two columns named {duplicates[0]!r}. Rename one of them with AS."
            )
        # The key may include columns that only the transform creates.
        self._key = [name for name in order.key if name in names] if order.by else []
        self._sort_columns = list(dict.fromkeys([*order.by, *self._key]))
        self._sort_indexes = [names.index(name) for name in self._sort_columns]
        read_columns = [
            column._replace(kind=ColumnKind("verbatim"))
            if column.kind.name in _VERBATIM and keeps_type(column)
            else column
            for column in declared
        ]
        expressions = ", ".join(
            f"{store.readable(column)} AS {quote_identifier(column.name)}"
            for column in read_columns
        )
        # Conditions and ORDER BY name the columns of `r`, not the expressions that read them.
        self.select = f"SELECT {expressions} FROM {relation} AS r"
        # For DuckDB to copy rows by itself, without converting them to Python values.
        self.select_all = f"SELECT * FROM {relation} AS r"
        self.needs_json = any(column.kind.name == "nested" for column in read_columns)
        self.columns = [
            column._replace(kind=_PORTABLE.get(column.kind.name, column.kind))
            for column in read_columns
        ]

    def kind(self, name: str) -> str:
        """Return the name of the kind that the source declares for a column."""
        return self._declared[name].kind.name

    def has_null(self, name: str) -> bool:
        return self._store.has_null(self._relation, name)

    def extreme(self, name: str, direction: str) -> Any:
        """Return the first value of a column in "ASC" or "DESC" order, or None without rows."""
        rows = self._store.ask(
            f"SELECT {self._store.readable(self._declared[name])} FROM {self._relation} AS r "
            f"ORDER BY r.{quote_identifier(name)} {direction} LIMIT 1"
        )
        return rows[0][0] if rows else None

    def format_examples(self, name: str, since: str) -> list[str]:
        """Return one example of each timestamp format in a text column, from the value
        `since` on.
        """
        column = quote_identifier(name)
        rows = self._store.ask(
            f"SELECT min({column}) FROM {self._relation} AS r WHERE {column} >= {PARAMETER_MARK} "
            f"GROUP BY substr({column}, 11, 1), ltrim(substr({column}, 12), '0123456789:.,'), "
            f"length({column}) ORDER BY 1 LIMIT 100",
            since,
        )
        return [row[0] for row in rows]

    def count(self) -> int:
        """Return the number of rows, or an estimate."""
        return self._store.count(self._relation)

    def place_of(self, row: Row) -> tuple[Any, ...]:
        return tuple(row[index] for index in self._sort_indexes[: len(self._order.by)])

    def locator(self, rows: Sequence[Row]) -> str | None:
        """Return a string with which `located` can read these consecutive rows again, or None if
        their position cannot be encoded.

        A single row is identified by its key, if there is one, because correcting the row changes
        its `by` columns.
        """
        for names in (self._key if len(rows) == 1 else (), self._sort_columns, self._order.by):
            low, high = ([row[self._names.index(n)] for n in names] for row in (rows[0], rows[-1]))
            if names and incremental_cursors.can_encode([*low, *high]):
                return json.dumps(
                    [names, incremental_cursors.encode(low), incremental_cursors.encode(high)]
                )
        return None

    def located(self, locator: str) -> list[Row]:
        """Read the current version of the rows that a locator describes."""
        names, low, high = json.loads(locator)
        if not set(names) <= set(self._names):
            return []
        condition = f"{self._comparison(names, '>=')} AND {self._comparison(names, '<=')}"
        return self._store.ask(
            f"{self.select} WHERE {condition} {self._order_by()}",
            *incremental_cursors.decode(low),
            *incremental_cursors.decode(high),
        )

    def await_late_commits(self, stop_if_asked: Callable[[], None]) -> list[str]:
        """Make `batches` end at a cursor value behind which no row can appear later. Return the
        transactions that have not ended in time, for which this does not hold."""
        if not isinstance(self._store, PostgreSQLConnection):
            return []  # SQLite has one writer at a time, and a DuckDB file has no other writer.
        by = self._order.by
        values = ", ".join(self._store.readable(self._declared[name]) for name in by)
        descending = ", ".join(f"r.{quote_identifier(name)} DESC" for name in by)
        greatest = self._store.ask(
            f"SELECT {values} FROM {self._relation} AS r ORDER BY {descending} LIMIT 1"
        )
        self._end = greatest[0] if greatest else ()
        if not greatest:
            return []
        are_ids = all(
            incremental_cursors.is_number(value) and not incremental_cursors.epoch_unit(value)
            for value in self._end
        )
        return wait_for_open_transactions(self._store, stop_if_asked, only_writers=are_ids)

    def batches(self, start: Sequence[Any], size: int) -> Iterator[list[Row]]:
        """Yield each row after `start` once. With a key, rows equal to `start` are included."""
        if not self._order.by:
            yield from self._store.stream(self.select, (), size)
            return
        if self._end == ():
            return  # The source was empty.
        includes_start = bool(self._order.key)
        statement = self._query_after(self._order.by[: len(start)], ">=" if includes_start else ">")
        row_batches = (
            self._pages(statement, start, size)
            if self._store.is_ordered(statement, *start)
            else self._store.stream(statement, (*start, *(self._end or ())), size)
        )
        yield from self._require_unique_cursors(row_batches)

    def _query_after(self, names: Sequence[str], operator: str) -> str:
        """Return the query for the rows after a cursor position, with one parameter for
        each name, and then one for each value of `_end`.
        """
        conditions = [self._comparison(names, operator)] if names else []
        if self._end:
            conditions.append(self._comparison(self._order.by, "<="))
        condition = f" WHERE {' AND '.join(conditions)}" if conditions else ""
        return f"{self.select}{condition} {self._order_by()}"

    def _comparison(self, names: Sequence[str], operator: str) -> str:
        placeholders = ", ".join(self._store.mark_for(self._declared[name]) for name in names)
        columns = ", ".join(f"r.{quote_identifier(name)}" for name in names)
        return f"({columns}) {operator} ({placeholders})"

    def _order_by(self) -> str:
        return "ORDER BY " + ", ".join(f"r.{quote_identifier(name)}" for name in self._sort_columns)

    def _pages(self, statement: str, start: Sequence[Any], size: int) -> Iterator[list[Row]]:
        """Yield the rows page by page, with one query for each page.

        Each query starts at the last row of the previous page. If it started after that row, a
        second row with the same values would be skipped unnoticed.
        """
        rows = list(self._store.ask(f"{statement} LIMIT {size}", *start))
        next_page_query = self._query_after(self._sort_columns, ">=") + f" LIMIT {size + 1}"
        while rows:
            yield rows
            last_position = self._full_position(rows[-1])
            rows = list(self._store.ask(next_page_query, *last_position))
            if rows and self._full_position(rows[0]) == last_position:
                del rows[0]

    def _full_position(self, row: Row) -> tuple[Any, ...]:
        return tuple(row[index] for index in self._sort_indexes)

    def _require_unique_cursors(self, batches: Iterator[list[Row]]) -> Iterator[list[Row]]:
        """Refuse rows with equal cursor values, because a load that resumes could miss one."""
        last_position: Any = None
        for rows in batches:
            if len(self._sort_indexes) == 1:
                (index,) = self._sort_indexes
                positions = [row[index] for row in rows]
            else:
                positions = [self._full_position(row) for row in rows]
            if len(set(positions)) < len(positions) or positions[0] == last_position:
                names = " and ".join(self._sort_columns)
                fix = (
                    "Name a `key` that is unique."
                    if self._order.key
                    else f"Add a key, as in by={self._order.by[0]!r}, key='id'."
                )
                raise LoadRefused(
                    f"Several rows have the same {names}, so a load could miss some. {fix}"
                )
            last_position = positions[-1]
            yield rows
