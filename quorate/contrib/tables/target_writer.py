"""Writes rows into a table, and stores the load's cursor in the same transaction.

A load that was interrupted anywhere therefore resumes exactly after the rows that were committed.
The newest load holds the table. An older load that is still running finds another holder in
`quorate_loads` when it writes its next batch, and stops.
"""

import logging
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from hashlib import sha256
from typing import NamedTuple
from uuid import uuid4

from .column_types import Column
from .database_connection import (
    PARAMETER_MARK,
    DuckDBConnection,
    PostgreSQLConnection,
    Row,
    SqlConnection,
    quote_identifier,
    quote_identifiers,
    sibling_table,
    unqualified_name,
)
from .errors import LoadRefused
from .row_conversion import Batch, Reject, rejected_row_json
from .source_reader import SourceReader
from .table_urls import Place

LOADS, REJECTED = "quorate_loads", "quorate_rejected"
STAGING_PREFIX = (
    "quorate_loading_"  # followed by a hash: collects the rows of a load with replace=True
)
# In DuckDB, two loads conflict only if both change the same column to different values.
COUNTED = "writes = writes + 1"
STAGING = quote_identifier("quorate_rows")  # a temporary table for one batch of a load with a key
WHOLE = "whole"  # The cursor after a replacement. An incremental load would duplicate all rows.
THIS_LOAD = f"target = {PARAMETER_MARK} AND name = {PARAMETER_MARK}"
TRIES, PAUSE_SECONDS = 8, 0.02

logger = logging.getLogger("quorate.tables")
RowLocator = Callable[[int | None], str | None]  # from the origin of a rejected row to its locator


class Progress(NamedTuple):
    """The stored state of a load: its cursor, and the rows it has rejected since it began."""

    cursor: str = ""
    rejected: int = 0


class TargetWriter:
    """Writes the rows of one load into a table.

    With `replaces`, the rows are collected in a spare table until `publish` is called.
    """

    def __init__(
        self,
        store: SqlConnection,
        table: str,
        name: str,
        key: Sequence[str],
        *,
        replaces: bool = False,
    ) -> None:
        self.store, self._target_table, self._name, self._key = store, table, name, key
        self._loads_table, self._rejects_table = (
            sibling_table(table, LOADS),
            sibling_table(table, REJECTED),
        )
        self._target_name = unqualified_name(table)
        if self._target_name.lower() in (LOADS, REJECTED) or self._target_name.lower().startswith(
            STAGING_PREFIX
        ):
            raise LoadRefused(
                f"The table name {self._target_name} is reserved. Choose another target."
            )
        self._replaces = replaces
        spare = STAGING_PREFIX + sha256(f"{self._target_name}\0{name}".encode()).hexdigest()[:16]
        self._write_table = sibling_table(table, spare) if replaces else table
        self._holder = uuid4().hex
        self._source = ""
        self.columns: list[Column] = []  # the columns that this load writes
        self.table = self  # `TargetFile` has the same attribute.
        self.label = self._target_name
        self.rejects_label = f"the table {REJECTED}"
        self._key_indexes: list[int] = []
        self._merge_statements: list[str] = []

    # -- which load may write --------------------------------------------------------------------

    def take_over(self, source: str, by: Sequence[str]) -> Progress:
        """Become the only load of this name that can write, and return the stored progress."""
        self._source = source
        if self._replaces:
            self._check_deletion("replace=True")
        return self._retrying(lambda: self._take_over(source, ", ".join(by)), is_first=True)

    def _take_over(self, source: str, by: str) -> Progress:
        store, load_key = self.store, (self._target_name, self._name)
        self._create_state_tables()
        query = (
            f"SELECT source, ordered_by, cursor, rejected FROM {self._loads_table} WHERE "
            f"{THIS_LOAD}"
        )
        # Read the cursor first: a load creates the table before it stores a cursor for its rows.
        earlier_cursors = [row[2] for row in store.ask(query, *load_key)]
        exists = store.has_table(self._target_table)
        store.begin()
        changed = store.do(
            f"UPDATE {self._loads_table} SET holder = {PARAMETER_MARK}, {COUNTED} WHERE "
            f"{THIS_LOAD}",
            self._holder,
            *load_key,
        )
        if not changed:
            store.do(
                f"INSERT INTO {self._loads_table} VALUES ({', '.join([PARAMETER_MARK] * 9)})",
                *load_key,
                source,
                by,
                "",
                0,
                self._holder,
                _now(),
                0,
            )
        ((old_source, old_by, cursor, rejected),) = store.ask(query, *load_key)
        if self._replaces:  # The stored cursor stays valid until `publish` replaces the rows.
            store.do(f"DROP TABLE IF EXISTS {self._write_table}")
            if not old_by:  # These rejections are from an earlier replacement.
                store.do(f"DELETE FROM {self._rejects_table} WHERE {THIS_LOAD}", *load_key)
            store.commit()
            return Progress()
        if (
            cursor and not exists and cursor in earlier_cursors
        ):  # The table was dropped: start again.
            cursor, rejected = "", 0
            store.do(f"DELETE FROM {self._rejects_table} WHERE {THIS_LOAD}", *load_key)
        if cursor and (old_source, old_by) != (source, by):
            how = f"by {old_by}" if old_by else "as a whole"
            raise LoadRefused(
                f"{self._target_name} has so far been loaded from {old_source} {how}, so its "
                f"cursor does not apply to {source} by {by}. Pass another `name` to add these "
                "rows, or call start_anew(target) to empty the table."
            )
        store.do(
            f"UPDATE {self._loads_table} SET source = {PARAMETER_MARK}, ordered_by = "
            f"{PARAMETER_MARK}, cursor = {PARAMETER_MARK} WHERE {THIS_LOAD}",
            source,
            by,
            cursor,
            *load_key,
        )
        store.commit()
        return Progress(cursor, rejected)

    def _create_state_tables(self) -> None:
        store = self.store
        store.do(
            f"CREATE TABLE IF NOT EXISTS {self._loads_table} (target VARCHAR(200), name "
            "VARCHAR(200), "
            "source TEXT, ordered_by TEXT, cursor TEXT, rejected BIGINT, holder TEXT, "
            "changed_at TEXT, writes BIGINT, PRIMARY KEY (target, name))"
        )
        store.do(
            f"CREATE TABLE IF NOT EXISTS {self._rejects_table} (target TEXT, name TEXT, row_json "
            "TEXT, reason TEXT, rejected_at TEXT, locator TEXT)"
        )
        store.begin()
        if (
            _find_column(store.columns(self._rejects_table), "locator") is None
        ):  # from an earlier release
            store.do(f"ALTER TABLE {self._rejects_table} ADD COLUMN locator TEXT")
        store.commit()

    def _check_holder(self, progress: Progress | None) -> None:
        """Check that this load still holds the table, and store its progress if that is given.

        Call this first in each transaction that writes rows."""
        progress_columns = (
            f", cursor = {PARAMETER_MARK}, rejected = {PARAMETER_MARK}" if progress else ""
        )
        changed = self.store.do(
            f"UPDATE {self._loads_table} SET {COUNTED}, changed_at = "
            f"{PARAMETER_MARK}{progress_columns} WHERE {THIS_LOAD} AND holder = {PARAMETER_MARK}",
            _now(),
            *(progress or ()),
            self._target_name,
            self._name,
            self._holder,
        )
        if not changed:
            raise LoadRefused(
                f"A newer load into {self._target_name} has taken over, so this load stops. To "
                "fill one table from several loads, give each load its own `name`."
            )

    def _check_deletion(self, action: str) -> None:
        if self.store.stored_name(self._target_name) != self._target_name:
            raise LoadRefused(
                f"The name {self._target_name} is longer than the database allows, so {action} "
                "could "
                "empty another table whose name starts in the same way. Use a shorter name."
            )
        if dependents := self.store.dependents(self._target_table):
            raise LoadRefused(
                f"{action} deletes all rows of {self._target_name}, which could change other "
                f"tables: {'; '.join(dependents)}. Update the rows in place with `by` and `key` "
                "instead. No row was changed."
            )

    def _retrying[T](self, work: Callable[[], T], *, is_first: bool = False) -> T:
        """Call `work`, and retry it after a transaction conflict.

        With `is_first`, row errors are retried too, because another load may be creating the same
        table.
        """
        store, attempts = self.store, 0
        retryable = (*store.conflicts, *(store.row_errors if is_first else ()))
        while True:
            try:
                return work()
            except retryable:
                store.roll_back()
                attempts += 1
                if attempts == TRIES:
                    raise
                time.sleep(PAUSE_SECONDS * 2**attempts)
            except BaseException:
                store.roll_back()
                raise

    # -- columns ---------------------------------------------------------------------------------

    def existing_columns(self) -> list[Column]:
        """Return the columns of the target table, or none if it does not exist."""
        store = self.store
        return (
            store.target_columns(self._target_table) if store.has_table(self._target_table) else []
        )

    def matching(self, columns: Sequence[Column], name: str) -> Column | None:
        """Return the column that receives the values of a source column with this name."""
        return _find_column(columns, self.store.stored_name(name))

    def keeps_type(self, existing: Sequence[Column], column: Column) -> bool:
        """Return whether the target has, or will get, exactly the type of this source column. The
        source must be the same database product.
        """
        target_column = self.matching(existing, column.name)
        return (
            target_column.type == column.type if target_column else self.store.has_type(column.type)
        )

    def fit(self, columns: Sequence[Column]) -> list[Column]:
        """Create the table or its missing columns, and return the columns as the target has them.

        The kinds come from the catalogue, because a new column may hold less than was asked for."""
        store, existing = self.store, self.existing_columns()
        wanted = [
            self.matching(existing, column.name)
            or Column(
                store.stored_name(column.name),
                column.kind,
                column.type if column.kind.name == "verbatim" else store.type_of(column.kind),
            )
            for column in columns
        ]
        names = [column.name for column in columns]
        for name in self._key:
            if name not in names:
                raise LoadRefused(
                    f"The key column {name!r} is missing from the rows, which have "
                    f"{', '.join(names)}. Correct `key`, or keep the column in the transform."
                )
        self._key_indexes = [names.index(name) for name in self._key]
        self._check_columns(names, wanted)
        present = self.columns if self._replaces else existing
        if present:
            self._add_columns(self._write_table, wanted, present)
        else:
            self._create(wanted)
        stored = {column.name: column for column in store.target_columns(self._write_table)}
        self.columns = []
        for column, source_column in zip(wanted, columns, strict=True):
            stored_column = stored.get(column.name, column)
            uses_source_kind = (
                source_column.kind.name == "verbatim" or not stored_column.kind.name
            )  # untyped in SQLite
            self.columns.append(
                stored_column._replace(kind=source_column.kind)
                if uses_source_kind
                else stored_column
            )
        self._merge_statements = []
        return self.columns

    def _check_columns(self, names: Sequence[str], wanted: Sequence[Column]) -> None:
        generated = self.store.generated_columns(self._target_table)
        seen: dict[str, str] = {}
        for name, column in zip(names, wanted, strict=True):
            stored = (
                column.name if isinstance(self.store, PostgreSQLConnection) else column.name.lower()
            )
            if seen.setdefault(stored, name) != name:
                raise LoadRefused(
                    f"The columns {seen[stored]!r} and {name!r} would both be loaded into the "
                    f"column {column.name!r} of {self.label}. Rename one of them."
                )
            generation = generated.get(column.name)
            if generation == "computed" or (generation and self._key and name not in self._key):
                raise LoadRefused(
                    f"The database generates the column {column.name!r} of {self.label} and does "
                    "not let this load write it. Leave the column out with a Query or a transform."
                )

    def _key_names(self) -> list[str]:
        return [self.columns[index].name for index in self._key_indexes]

    def _create(self, columns: Sequence[Column]) -> None:
        parts = [f"{quote_identifier(column.name)} {column.type}" for column in columns]
        if self._key and not isinstance(self.store, DuckDBConnection):
            # DuckDB needs no index to find rows, and an index would slow down its inserts.
            parts.append(
                "PRIMARY KEY "
                f"({quote_identifiers([columns[index].name for index in self._key_indexes])})"
            )
        statement = f"CREATE TABLE IF NOT EXISTS {self._write_table} ({', '.join(parts)})"
        self._retrying(lambda: self.store.do(statement), is_first=True)

    def _add_columns(
        self, table: str, columns: Sequence[Column], present: Sequence[Column]
    ) -> None:
        for column in columns:
            if column.name not in {each.name for each in present}:
                name = quote_identifier(column.name)
                logger.info("Adding the column %s %s to %s.", name, column.type, self.label)
                self.store.do(f"ALTER TABLE {table} ADD COLUMN {name} {column.type}")

    # -- rows ------------------------------------------------------------------------------------

    def write(
        self, batch: Batch, progress: Progress, rejected_max: int, locate: RowLocator
    ) -> Progress:
        """Commit a batch with its progress. Rows that the table refuses move to `batch.rejects`."""
        while True:
            new_progress = progress._replace(rejected=progress.rejected + len(batch.rejects))
            if batch.rejects and new_progress.rejected > rejected_max:
                last_reject = batch.rejects[-1]
                raise LoadRefused(
                    f"{new_progress.rejected} rows were rejected, more than "
                    f"rejected_max={rejected_max}, so "
                    "the load stopped before its current batch. Fix the cause or raise "
                    f"rejected_max. The last reason was: {last_reject.reason}. The row: "
                    f"{last_reject.row[:500]}"
                )
            if self._attempt(batch, None if self._replaces else new_progress, locate):
                return new_progress

    def rewrite(self, batch: Batch, locator: str, locate: RowLocator) -> None:
        """Commit rejected rows that were read again, and delete their old rejections in the same
        transaction.
        """
        while not self._attempt(batch, None, locate, locator):
            pass

    def rejected_locators(self) -> list[str | None]:
        """Return the locator of each rejected row of this load."""
        query = f"SELECT locator FROM {self._rejects_table} WHERE {THIS_LOAD} ORDER BY rejected_at"
        return [row[0] for row in self.store.ask(query, self._target_name, self._name)]

    def _attempt(
        self,
        batch: Batch,
        progress: Progress | None,
        locate: RowLocator,
        retried_locator: str | None = None,
    ) -> bool:
        """Try once to commit the batch, and return whether that succeeded.

        If the table refuses a row, that row is moved to `batch.rejects`.
        """
        try:
            self._retrying(lambda: self._write(batch, progress, locate, retried_locator))
        except self.store.row_errors:
            index, reason = self._first_refused(batch.rows)
            if not reason:  # No row caused the error.
                raise
            text = rejected_row_json(
                [column.name for column in self.columns], batch.rows.pop(index)
            )
            batch.rejects.append(Reject(text, reason, batch.origins.pop(index)))
            return False
        return True

    def _write(
        self,
        batch: Batch,
        progress: Progress | None,
        locate: RowLocator,
        retried_locator: str | None,
    ) -> None:
        store, load_key = self.store, (self._target_name, self._name)
        self._prepare_merge()
        store.begin()
        self._check_holder(progress)
        if batch.rows:
            self._insert(batch.rows)
        delete_rejects = f"DELETE FROM {self._rejects_table} WHERE {THIS_LOAD}"
        if retried_locator:
            store.do(f"{delete_rejects} AND locator = {PARAMETER_MARK}", *load_key, retried_locator)
        records = [
            (_storable(reject.row), _storable(reject.reason), _now(), locate(reject.origin))
            for reject in batch.rejects
        ]
        for row, _, _, locator in records:  # A row that is read twice is recorded once.
            same_row = (
                f"row_json = {PARAMETER_MARK} AND coalesce(locator, '') IN ('', {PARAMETER_MARK})"
            )
            store.do(f"{delete_rejects} AND {same_row}", *load_key, row, locator or "")
        for record in records:
            store.do(
                f"INSERT INTO {self._rejects_table} (target, name, row_json, reason, rejected_at, "
                f"locator) VALUES ({', '.join([PARAMETER_MARK] * 6)})",
                *load_key,
                *record,
            )
        store.commit()

    def _insert(self, rows: Sequence[Row]) -> None:
        store, table = self.store, self._write_table
        if not self._key:
            store.insert(table, self.columns, rows)
            return
        newest = {tuple(row[index] for index in self._key_indexes): row for row in rows}
        # The staging table lasts for one transaction, as a pooler may give the next to another
        # session.
        names = quote_identifiers([column.name for column in self.columns])
        store.do(f"CREATE TEMP TABLE {STAGING} AS SELECT {names} FROM {table} LIMIT 0")
        store.insert(STAGING, self.columns, list(newest.values()))
        for statement in self._merge_statements:
            store.do(statement)
        store.do(f"DROP TABLE {STAGING}")

    def _prepare_merge(self) -> None:
        if self._key and self.columns and not self._merge_statements:
            self._merge_statements = self._build_merge()

    def _build_merge(self) -> list[str]:
        """Return the statements that update or add the rows of the staging table."""
        table, names, key = (
            self._write_table,
            [column.name for column in self.columns],
            self._key_names(),
        )
        value_columns = [quote_identifier(name) for name in names if name not in key]
        insert = self._insert_from(table, STAGING)
        changes = ", ".join(f"{name} = excluded.{name}" for name in value_columns)
        conflict = f" WHERE true ON CONFLICT ({quote_identifiers(key)}) DO "
        conflict += f"UPDATE SET {changes}" if changes else "NOTHING"
        if self.store.accepts(self._insert_from(table, table) + conflict):
            return [insert + conflict]
        key_match = " AND ".join(
            f"t.{quote_identifier(name)} = s.{quote_identifier(name)}" for name in key
        )
        changes = ", ".join(f"{name} = s.{name}" for name in value_columns)
        update = f"UPDATE {table} AS t SET {changes} FROM {STAGING} AS s WHERE {key_match}"
        missing = f" WHERE NOT EXISTS (SELECT 1 FROM {table} AS t WHERE {key_match})"
        return [*([update] if changes else []), insert + missing]

    def _insert_from(self, table: str, source: str) -> str:
        names = quote_identifiers([column.name for column in self.columns])
        overriding = self.store.overriding
        return f"INSERT INTO {table} ({names}) {overriding} SELECT {names} FROM {source} AS s"

    def _first_refused(self, rows: Sequence[Row]) -> tuple[int, str]:
        """Find by bisection the first row that the table refuses. Returns its index and why."""
        accepted_count, refused_count, reason = 0, len(rows), ""
        probe_count = 1  # Often every row has the same fault.
        while refused_count - accepted_count > 0:
            try:
                self.store.begin()
                self._insert(rows[:probe_count])
                accepted_count = probe_count
            except self.store.row_errors as error:
                refused_count, reason = probe_count, str(error).partition("\n")[0]
                if probe_count == accepted_count + 1:
                    break
            finally:
                self.store.roll_back()
            probe_count = max((accepted_count + refused_count) // 2, accepted_count + 1)
        return refused_count - 1, reason

    def fill(self, reader: SourceReader, store: SqlConnection, place: Place) -> int | None:
        """Load a file into DuckDB with one statement, which is many times faster than Python.

        Returns the number of rows, or None if the values have to be checked one by one."""
        if not self._replaces or not isinstance(self.store, DuckDBConnection) or place.database:
            return None
        if reader.needs_json:
            return None
        for column, source_column in zip(self.fit(reader.columns), reader.columns, strict=True):
            if column.kind != source_column.kind and (source_column.type, column.type) != (
                "FLOAT",
                "DOUBLE",
            ):
                return None
        names = quote_identifiers([column.name for column in self.columns])

        def insert() -> int:
            self.store.begin()
            self._check_holder(None)
            count = self.store.do(f"INSERT INTO {self._write_table} ({names}) {reader.select_all}")
            self.store.commit()
            return count

        try:
            count = self._retrying(insert)
        except self.store.row_errors:
            return None
        self.publish()
        return count

    def publish(self) -> None:
        """Replace the rows of the target with the collected rows, in one transaction."""
        if not self._replaces:
            return
        try:
            self._retrying(self._publish)
        except self.store.row_errors as error:
            reason = str(error).partition("\n")[0]
            raise LoadRefused(
                f"{self._target_name} keeps its old rows, because replacing them violates a "
                f"constraint: {reason}"
            ) from error

    def advance_sequences(self) -> list[str]:
        """Keep later inserts from reusing loaded ids. Returns the sequences that stay behind."""
        return self.store.advance_sequences(self._target_table)

    def _publish(self) -> None:
        store, existing = self.store, self.existing_columns()
        if existing:
            self._add_columns(self._target_table, self.columns, existing)
        store.begin()
        self._check_holder(Progress(WHOLE))
        # The rows of loads with other names disappear too, so their cursors must not be used.
        store.do(
            f"UPDATE {self._loads_table} SET cursor = {PARAMETER_MARK}, source = {PARAMETER_MARK}, "
            f"ordered_by = '' WHERE target = {PARAMETER_MARK}",
            WHOLE,
            self._source,
            self._target_name,
        )
        if existing:
            self._check_deletion("replace=True")
            store.do(f"DELETE FROM {self._target_table}")
        if existing and self.columns:
            store.do(self._insert_from(self._target_table, self._write_table))
            store.do(f"DROP TABLE {self._write_table}")
        elif self.columns:
            store.do(
                f"ALTER TABLE {self._write_table} RENAME TO {quote_identifier(self._target_name)}"
            )
        store.commit()

    def discard(self) -> None:
        """Drop the spare table after a failure, unless a newer load is using it."""
        if self._replaces:
            with suppress(Exception):  # The next load drops it otherwise.
                self.store.begin()
                self._check_holder(None)
                self.store.do(f"DROP TABLE IF EXISTS {self._write_table}")
                self.store.commit()
            self.store.roll_back()

    def empty(self) -> None:
        """Delete the table's rows, its cursors and its rejected rows."""
        store = self.store
        self._check_deletion("start_anew")
        # Ask before the transaction, which a missing table would abort in DuckDB.
        exists = store.has_table(self._target_table)
        own_tables = [
            table for table in (self._loads_table, self._rejects_table) if store.has_table(table)
        ]
        store.begin()
        for table in own_tables:  # First, so that a running load cannot add another batch.
            store.do(f"DELETE FROM {table} WHERE target = {PARAMETER_MARK}", self._target_name)
        if exists:
            store.do(f"DELETE FROM {self._target_table}")
        store.commit()


def _find_column(columns: Sequence[Column], name: str) -> Column | None:
    """Find a column by name. An exact match wins over one that differs in case."""
    same = [column for column in columns if column.name.lower() == name.lower()]
    return next((column for column in same if column.name == name), same[0] if same else None)


def _storable(text: str) -> str:
    """Escape NUL and lone surrogates, which may be the very reason for a rejection."""
    return text.encode(errors="backslashreplace").decode().replace("\0", "\\u0000")


def _now() -> str:
    return datetime.now(UTC).isoformat(timespec="seconds")
