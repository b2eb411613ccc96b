"""Writes rows into a table, and stores the load's cursor in the same transaction.

A load that was interrupted anywhere therefore resumes exactly after the rows that were committed.
The newest load holds the table. An older load that is still running finds another holder in
`quorate_loads` when it writes its next batch, and stops.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from hashlib import sha256
from typing import NamedTuple, TypeVar
from uuid import uuid4

from .column_types import Column
from .database_connection import (
    MARK,
    DuckDBStore,
    PostgreSQLStore,
    Row,
    Store,
    listed,
    own_name,
    quoted,
    sibling_table,
)
from .errors import LoadRefused
from .row_conversion import Batch, Reject, as_json
from .source_reader import Reader
from .table_urls import Place

LOADS, REJECTED = "quorate_loads", "quorate_rejected"
SPARE = "quorate_loading_"  # followed by a hash: collects the rows of a load with replace=True
# In DuckDB, two loads conflict only if both change the same column to different values.
COUNTED = "writes = writes + 1"
STAGING = quoted("quorate_rows")  # a temporary table for one batch of a load with a key
WHOLE = "whole"  # The cursor after a replacement. An incremental load would duplicate all rows.
THIS_LOAD = f"target = {MARK} AND name = {MARK}"
TRIES, PAUSE_SECONDS = 8, 0.02

logger = logging.getLogger("quorate.tables")
T = TypeVar("T")
Locate = Callable[[int | None], str | None]  # from the origin of a rejected row to its locator


class Progress(NamedTuple):
    """The stored state of a load: its cursor, and the rows it has rejected since it began."""

    cursor: str = ""
    rejected: int = 0


class Target:
    """Writes the rows of one load into a table.

    With `replaces`, the rows are collected in a spare table until `publish` is called.
    """

    def __init__(
        self, store: Store, table: str, name: str, key: Sequence[str], *, replaces: bool = False
    ) -> None:
        self.store, self._final, self._name, self._key = store, table, name, key
        self._loads, self._rejects = sibling_table(table, LOADS), sibling_table(table, REJECTED)
        self._own = own_name(table)
        if self._own.lower() in (LOADS, REJECTED) or self._own.lower().startswith(SPARE):
            raise LoadRefused(f"The table name {self._own} is reserved. Choose another target.")
        self._replaces = replaces
        spare = SPARE + sha256(f"{self._own}\0{name}".encode()).hexdigest()[:16]
        self._table = sibling_table(table, spare) if replaces else table
        self._holder = uuid4().hex
        self._source = ""
        self.columns: list[Column] = []  # the columns that this load writes
        self.table = self  # `TargetFile` has the same attribute.
        self.label = self._own
        self.rejects_label = f"the table {REJECTED}"
        self._key_places: list[int] = []
        self._merging: list[str] = []

    # -- which load may write --------------------------------------------------------------------

    def take_over(self, source: str, by: Sequence[str]) -> Progress:
        """Become the only load of this name that can write, and return the stored progress."""
        self._source = source
        if self._replaces:
            self._check_deletion("replace=True")
        return self._retrying(lambda: self._take_over(source, ", ".join(by)), is_first=True)

    def _take_over(self, source: str, by: str) -> Progress:
        store, own = self.store, (self._own, self._name)
        self._create_own_tables()
        asked = f"SELECT source, ordered_by, cursor, rejected FROM {self._loads} WHERE {THIS_LOAD}"
        # Read the cursor first: a load creates the table before it stores a cursor for its rows.
        earlier = [row[2] for row in store.ask(asked, *own)]
        exists = store.has_table(self._final)
        store.begin()
        changed = store.do(
            f"UPDATE {self._loads} SET holder = {MARK}, {COUNTED} WHERE {THIS_LOAD}",
            self._holder, *own,
        )  # fmt: skip
        if not changed:
            store.do(
                f"INSERT INTO {self._loads} VALUES ({', '.join([MARK] * 9)})",
                *own, source, by, "", 0, self._holder, _now(), 0,
            )  # fmt: skip
        ((old_source, old_by, cursor, rejected),) = store.ask(asked, *own)
        if self._replaces:  # The stored cursor stays valid until `publish` replaces the rows.
            store.do(f"DROP TABLE IF EXISTS {self._table}")
            if not old_by:  # These rejections are from an earlier replacement.
                store.do(f"DELETE FROM {self._rejects} WHERE {THIS_LOAD}", *own)
            store.commit()
            return Progress()
        if cursor and not exists and cursor in earlier:  # The table was dropped: start again.
            cursor, rejected = "", 0
            store.do(f"DELETE FROM {self._rejects} WHERE {THIS_LOAD}", *own)
        if cursor and (old_source, old_by) != (source, by):
            how = f"by {old_by}" if old_by else "as a whole"
            raise LoadRefused(
                f"{self._own} has so far been loaded from {old_source} {how}, so its cursor does "
                f"not apply to {source} by {by}. Pass another `name` to add these rows, or call "
                "start_anew(target) to empty the table. If the source has only moved, update the "
                f"columns source and ordered_by in {LOADS}."
            )
        store.do(
            f"UPDATE {self._loads} SET source = {MARK}, ordered_by = {MARK}, cursor = {MARK} "
            f"WHERE {THIS_LOAD}",
            source, by, cursor, *own,
        )  # fmt: skip
        store.commit()
        return Progress(cursor, rejected)

    def _create_own_tables(self) -> None:
        store = self.store
        store.do(
            f"CREATE TABLE IF NOT EXISTS {self._loads} (target VARCHAR(200), name VARCHAR(200), "
            "source TEXT, ordered_by TEXT, cursor TEXT, rejected BIGINT, holder TEXT, "
            "changed_at TEXT, writes BIGINT, PRIMARY KEY (target, name))"
        )
        store.do(
            f"CREATE TABLE IF NOT EXISTS {self._rejects} (target TEXT, name TEXT, row_json TEXT, "
            "reason TEXT, rejected_at TEXT, locator TEXT)"
        )
        store.begin()
        if _named(store.columns(self._rejects), "locator") is None:  # from an earlier release
            store.do(f"ALTER TABLE {self._rejects} ADD COLUMN locator TEXT")
        store.commit()

    def _hold(self, progress: Progress | None) -> None:
        """Check that this load still holds the table, and store its progress if that is given.

        Call this first in each transaction that writes rows."""
        more = f", cursor = {MARK}, rejected = {MARK}" if progress else ""
        changed = self.store.do(
            f"UPDATE {self._loads} SET {COUNTED}, changed_at = {MARK}{more} "
            f"WHERE {THIS_LOAD} AND holder = {MARK}",
            _now(), *(progress or ()), self._own, self._name, self._holder,
        )  # fmt: skip
        if not changed:
            raise LoadRefused(
                f"A newer load into {self._own} has taken over, so this load stops. To fill one "
                "table from several loads, give each load its own `name`."
            )

    def _check_deletion(self, action: str) -> None:
        if self.store.stored_name(self._own) != self._own:
            raise LoadRefused(
                f"The name {self._own} is longer than the database allows, so {action} could "
                "empty another table whose name starts in the same way. Use a shorter name."
            )
        if dependents := self.store.dependents(self._final):
            raise LoadRefused(
                f"{action} deletes all rows of {self._own}, which could change other tables: "
                f"{'; '.join(dependents)}. No row was changed. Update the rows in place with `by` "
                "and `key`, or load into another table."
            )

    def _retrying(self, work: Callable[[], T], *, is_first: bool = False) -> T:
        """Call `work`, and retry it after a transaction conflict.

        With `is_first`, row errors are retried too, because another load may be creating the same
        table.
        """
        store, count = self.store, 0
        retryable = (*store.conflicts, *(store.row_errors if is_first else ()))
        while True:
            try:
                return work()
            except retryable:
                store.roll_back()
                count += 1
                if count == TRIES:
                    raise
                time.sleep(PAUSE_SECONDS * 2**count)
            except BaseException:
                store.roll_back()
                raise

    # -- columns ---------------------------------------------------------------------------------

    def existing_columns(self) -> list[Column]:
        """Return the columns of the target table, or none if it does not exist."""
        store = self.store
        return store.target_columns(self._final) if store.has_table(self._final) else []

    def matching(self, columns: Sequence[Column], name: str) -> Column | None:
        """Return the column that receives the values of a source column with this name."""
        return _named(columns, self.store.stored_name(name))

    def keeps_type(self, existing: Sequence[Column], column: Column) -> bool:
        """Return whether the target has, or will get, exactly the type of this source column. The
        source must be the same database product.
        """
        found = self.matching(existing, column.name)
        return found.type == column.type if found else self.store.has_type(column.type)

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
        self._key_places = [names.index(name) for name in self._key]
        self._check_columns(names, wanted)
        there = self.columns if self._replaces else existing
        if there:
            self._add(self._table, wanted, there)
        else:
            self._create(wanted)
        stored = {column.name: column for column in store.target_columns(self._table)}
        self.columns = []
        for column, given in zip(wanted, columns, strict=True):
            found = stored.get(column.name, column)
            is_open = given.kind.name == "verbatim" or not found.kind.name  # untyped in SQLite
            self.columns.append(found._replace(kind=given.kind) if is_open else found)
        self._merging = []
        return self.columns

    def _check_columns(self, names: Sequence[str], wanted: Sequence[Column]) -> None:
        generated = self.store.generated_columns(self._final)
        seen: dict[str, str] = {}
        for name, column in zip(names, wanted, strict=True):
            stored = column.name if isinstance(self.store, PostgreSQLStore) else column.name.lower()
            if seen.setdefault(stored, name) != name:
                raise LoadRefused(
                    f"The columns {seen[stored]!r} and {name!r} would both be loaded into the "
                    f"column {column.name!r} of {self.label}. Rename one of them."
                )
            how = generated.get(column.name)
            if how == "computed" or (how and self._key and name not in self._key):
                raise LoadRefused(
                    f"The database generates the column {column.name!r} of {self.label} and does "
                    "not let this load write it. Leave the column out with a Query or a transform."
                )

    def _key_names(self) -> list[str]:
        return [self.columns[at].name for at in self._key_places]

    def _create(self, columns: Sequence[Column]) -> None:
        parts = [f"{quoted(column.name)} {column.type}" for column in columns]
        if self._key and not isinstance(self.store, DuckDBStore):
            # DuckDB needs no index to find rows, and an index would slow down its inserts.
            parts.append(f"PRIMARY KEY ({listed([columns[at].name for at in self._key_places])})")
        statement = f"CREATE TABLE IF NOT EXISTS {self._table} ({', '.join(parts)})"
        self._retrying(lambda: self.store.do(statement), is_first=True)

    def _add(self, table: str, columns: Sequence[Column], there: Sequence[Column]) -> None:
        for column in columns:
            if column.name not in {each.name for each in there}:
                name = quoted(column.name)
                logger.info("Adding the column %s %s to %s.", name, column.type, self.label)
                self.store.do(f"ALTER TABLE {table} ADD COLUMN {name} {column.type}")

    # -- rows ------------------------------------------------------------------------------------

    def write(
        self, batch: Batch, progress: Progress, rejected_max: int, locate: Locate
    ) -> Progress:
        """Commit a batch with its progress. Rows that the table refuses move to `batch.rejects`."""
        while True:
            now = progress._replace(rejected=progress.rejected + len(batch.rejects))
            if batch.rejects and now.rejected > rejected_max:
                last = batch.rejects[-1]
                raise LoadRefused(
                    f"{now.rejected} rows were rejected, more than rejected_max={rejected_max}, so "
                    "the load stopped before its current batch. Fix the cause or raise "
                    f"rejected_max. The last reason was: {last.reason}. The row: {last.row[:500]}"
                )
            if self._attempt(batch, None if self._replaces else now, locate):
                return now

    def rewrite(self, batch: Batch, locator: str, locate: Locate) -> None:
        """Commit rejected rows that were read again, and delete their old rejections in the same
        transaction.
        """
        while not self._attempt(batch, None, locate, locator):
            pass

    def rejected_locators(self) -> list[str | None]:
        """Return the locator of each rejected row of this load."""
        asked = f"SELECT locator FROM {self._rejects} WHERE {THIS_LOAD} ORDER BY rejected_at"
        return [row[0] for row in self.store.ask(asked, self._own, self._name)]

    def _attempt(
        self, batch: Batch, progress: Progress | None, locate: Locate, retried: str | None = None
    ) -> bool:
        """Try once to commit the batch, and return whether that succeeded.

        If the table refuses a row, that row is moved to `batch.rejects`.
        """
        try:
            self._retrying(lambda: self._write(batch, progress, locate, retried))
        except self.store.row_errors:
            at, reason = self._first_refused(batch.rows)
            if not reason:  # No row caused the error.
                raise
            text = as_json([column.name for column in self.columns], batch.rows.pop(at))
            batch.rejects.append(Reject(text, reason, batch.origins.pop(at)))
            return False
        return True

    def _write(
        self, batch: Batch, progress: Progress | None, locate: Locate, retried: str | None
    ) -> None:
        store, own = self.store, (self._own, self._name)
        self._prepare_merge()
        store.begin()
        self._hold(progress)
        if batch.rows:
            self._insert(batch.rows)
        forget = f"DELETE FROM {self._rejects} WHERE {THIS_LOAD}"
        if retried:
            store.do(f"{forget} AND locator = {MARK}", *own, retried)
        records = [
            (_storable(reject.row), _storable(reject.reason), _now(), locate(reject.origin))
            for reject in batch.rejects
        ]
        for row, _, _, locator in records:  # A row that is read twice is recorded once.
            same = f"row_json = {MARK} AND coalesce(locator, '') IN ('', {MARK})"
            store.do(f"{forget} AND {same}", *own, row, locator or "")
        for record in records:
            store.do(
                f"INSERT INTO {self._rejects} (target, name, row_json, reason, rejected_at, "
                f"locator) VALUES ({', '.join([MARK] * 6)})",
                *own, *record,
            )  # fmt: skip
        store.commit()

    def _insert(self, rows: Sequence[Row]) -> None:
        store, table = self.store, self._table
        if not self._key:
            store.insert(table, self.columns, rows)
            return
        newest = {tuple(row[at] for at in self._key_places): row for row in rows}
        # The staging table lasts for one transaction, as a pooler may give the next to another
        # session.
        names = listed([column.name for column in self.columns])
        store.do(f"CREATE TEMP TABLE {STAGING} AS SELECT {names} FROM {table} LIMIT 0")
        store.insert(STAGING, self.columns, list(newest.values()))
        for statement in self._merging:
            store.do(statement)
        store.do(f"DROP TABLE {STAGING}")

    def _prepare_merge(self) -> None:
        if self._key and self.columns and not self._merging:
            self._merging = self._merge()

    def _merge(self) -> list[str]:
        """Return the statements that update or add the rows of the staging table."""
        table, names, key = self._table, [column.name for column in self.columns], self._key_names()
        others = [quoted(name) for name in names if name not in key]
        insert = self._insert_from(table, STAGING)
        changes = ", ".join(f"{name} = excluded.{name}" for name in others)
        conflict = f" WHERE true ON CONFLICT ({listed(key)}) DO "
        conflict += f"UPDATE SET {changes}" if changes else "NOTHING"
        if self.store.accepts(self._insert_from(table, table) + conflict):
            return [insert + conflict]
        same = " AND ".join(f"t.{quoted(name)} = s.{quoted(name)}" for name in key)
        changes = ", ".join(f"{name} = s.{name}" for name in others)
        update = f"UPDATE {table} AS t SET {changes} FROM {STAGING} AS s WHERE {same}"
        missing = f" WHERE NOT EXISTS (SELECT 1 FROM {table} AS t WHERE {same})"
        return [*([update] if changes else []), insert + missing]

    def _insert_from(self, table: str, source: str) -> str:
        names = listed([column.name for column in self.columns])
        overriding = self.store.overriding
        return f"INSERT INTO {table} ({names}) {overriding} SELECT {names} FROM {source} AS s"

    def _first_refused(self, rows: Sequence[Row]) -> tuple[int, str]:
        """Find by bisection the first row that the table refuses. Returns its index and why."""
        fine, refused, reason = 0, len(rows), ""
        tried = 1  # Often every row has the same fault.
        while refused - fine > 0:
            try:
                self.store.begin()
                self._insert(rows[:tried])
                fine = tried
            except self.store.row_errors as error:
                refused, reason = tried, str(error).partition("\n")[0]
                if tried == fine + 1:
                    break
            finally:
                self.store.roll_back()
            tried = max((fine + refused) // 2, fine + 1)
        return refused - 1, reason

    def fill(self, reader: Reader, store: Store, place: Place) -> int | None:
        """Load a file into DuckDB with one statement, which is many times faster than Python.

        Returns the number of rows, or None if the values have to be checked one by one."""
        if not self._replaces or not isinstance(self.store, DuckDBStore) or place.database:
            return None
        if reader.needs_json:
            return None
        for column, given in zip(self.fit(reader.columns), reader.columns, strict=True):
            if column.kind != given.kind and (given.type, column.type) != ("FLOAT", "DOUBLE"):
                return None
        names = listed([column.name for column in self.columns])

        def insert() -> int:
            self.store.begin()
            self._hold(None)
            count = self.store.do(f"INSERT INTO {self._table} ({names}) {reader.select_all}")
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
                f"{self._own} keeps its old rows, because replacing them violates a constraint: "
                f"{reason}"
            ) from error

    def _publish(self) -> None:
        store, existing = self.store, self.existing_columns()
        if existing:
            self._add(self._final, self.columns, existing)
        store.begin()
        self._hold(Progress(WHOLE))
        # The rows of loads with other names disappear too, so their cursors must not be used.
        store.do(
            f"UPDATE {self._loads} SET cursor = {MARK}, source = {MARK}, ordered_by = '' "
            f"WHERE target = {MARK}",
            WHOLE, self._source, self._own,
        )  # fmt: skip
        if existing:
            self._check_deletion("replace=True")
            store.do(f"DELETE FROM {self._final}")
        if existing and self.columns:
            store.do(self._insert_from(self._final, self._table))
            store.do(f"DROP TABLE {self._table}")
        elif self.columns:
            store.do(f"ALTER TABLE {self._table} RENAME TO {quoted(self._own)}")
        store.commit()

    def discard(self) -> None:
        """Drop the spare table after a failure, unless a newer load is using it."""
        if self._replaces:
            with suppress(Exception):  # The next load drops it otherwise.
                self.store.begin()
                self._hold(None)
                self.store.do(f"DROP TABLE IF EXISTS {self._table}")
                self.store.commit()
            self.store.roll_back()

    def empty(self) -> None:
        """Delete the table's rows, its cursors and its rejected rows."""
        store = self.store
        self._check_deletion("start_anew")
        # Ask before the transaction, which a missing table would abort in DuckDB.
        exists = store.has_table(self._final)
        own_tables = [table for table in (self._loads, self._rejects) if store.has_table(table)]
        store.begin()
        for table in own_tables:  # First, so that a running load cannot add another batch.
            store.do(f"DELETE FROM {table} WHERE target = {MARK}", self._own)
        if exists:
            store.do(f"DELETE FROM {self._final}")
        store.commit()


def _named(columns: Sequence[Column], name: str) -> Column | None:
    """Find a column by name. An exact match wins over one that differs in case."""
    same = [column for column in columns if column.name.lower() == name.lower()]
    return next((column for column in same if column.name == name), same[0] if same else None)


def _storable(text: str) -> str:
    """Escape NUL and lone surrogates, which may be the very reason for a rejection."""
    return text.encode(errors="backslashreplace").decode().replace("\0", "\\u0000")


def _now() -> str:
    return datetime.now(UTC).isoformat(timespec="seconds")
