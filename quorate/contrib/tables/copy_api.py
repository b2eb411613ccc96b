"""The public functions: they check the arguments, open source and target, and run a load."""

import asyncio
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from typing import Any

from ...application.context import Context, current
from ...clients.durations import to_seconds
from . import incremental_cursors
from .column_types import Column, requested_kind
from .csv_files import CSV, WantedKind
from .database_connection import SqlConnection, SQLiteConnection
from .file_sources_and_targets import TargetFile, open_source_file
from .load_runner import STOP, Loaded, TableLoad
from .row_conversion import Made, RowConverter, RowDict
from .source_reader import Order, SourceReader
from .table_urls import Place, Query, is_file, open_store, place_of
from .target_writer import TargetWriter

BATCH_ROWS = 10_000
REJECTED_MAX = 100


def copy(
    source: str | Query | CSV,
    target: str,
    *,
    by: str | Sequence[str] = (),
    key: str | Sequence[str] = (),
    late: Any = None,
    replace: bool = False,
    transform: Callable[[RowDict], Made] | None = None,
    transform_batch: Callable[[list[RowDict]], Iterable[Mapping[str, Any]]] | None = None,
    types: Mapping[str, str] | None = None,
    name: str = "",
    batch: int = BATCH_ROWS,
    rejected_max: int = REJECTED_MAX,
    retry_rejected: bool = False,
) -> Loaded:
    """Copy rows from a table, query or file into a table or file.

        copy("sqlite:///shop.db#orders", "duckdb:///warehouse.db#orders", by="id")

    An interrupted load resumes without missing or duplicating rows. A value arrives exactly, or its
    row is rejected with a warning. Inside a job, the load reports progress and can be cancelled.

    `by`: the cursor columns. Their values must grow, because a load only reads greater values.
    `key`: the columns that identify a row. A row that is already in the target is updated.
    `late`: how far before the cursor to read again, as a duration or a number. It needs `key`.
    `replace`: replace all rows of the target in one transaction. Files are always replaced.
    `transform`: gets a row as a dict and returns a row, several rows or None. To reject the row,
    raise ValueError.
    `transform_batch`: gets a list of rows and returns rows. It runs before `transform`.
    `types`: the SQL types of new columns, such as {"price": "DECIMAL(12, 2)"}.
    `name`: distinguishes loads that fill the same table, each with its own cursor.
    `batch`: the number of rows in one transaction.
    `rejected_max`: the load fails if it rejects more rows than this.
    `retry_rejected`: first read the rows that earlier loads rejected from the source again.

    Raises ValueError for invalid arguments, and LoadRefused if the load would lose data."""
    order = Order(_names(by), _names(key), late)
    _check(order, target, replace, batch)
    if retry_rejected and not order.by:
        raise ValueError(
            "retry_rejected needs `by`, because a load without `by` reads all rows each time "
            "anyway."
        )
    kinds = {column: requested_kind(text) for column, text in (types or {}).items()}
    is_transformed = bool(transform or transform_batch)
    with ExitStack() as stack:
        destination = _open_target(target, name, order, replace, stack)
        table, existing = destination.table, destination.table.existing_columns()
        is_csv = isinstance(destination, TargetFile) and destination.is_csv

        def wanted_kind(column: str) -> str:
            if is_transformed or column in order.by:
                return ""
            target_column = table.matching(existing, column)
            kind = target_column.kind if target_column else kinds.get(column)
            return kind.name if kind else "csv" if is_csv else ""

        store, location = _open_source(source, wanted_kind, stack)
        is_same_product = type(store) is type(table.store) and not isinstance(
            store, SQLiteConnection
        )

        def keeps_type(column: Column) -> bool:
            if not is_same_product or is_transformed or column.name in kinds:
                return False
            is_json = is_csv and column.kind.name == "nested"
            return not is_json and table.keeps_type(existing, column)

        reader = SourceReader(store, location.relation, order, keeps_type)
        load = TableLoad(reader, table, order, _current_job())
        progress = load.begin(location.shown)
        try:
            is_plain = not (order.by or is_transformed or types)
            count = destination.fill(reader, store, location) if is_plain else None
            if count is not None:
                load.count(count)
                return load.loaded()
            rows = RowConverter(
                source=reader.columns,
                store=table.store,
                fit=table.fit,
                transform=transform,
                transform_batch=transform_batch,
                kinds=kinds,
                key=order.key,
            )
            if retry_rejected and progress.cursor:
                load.retry_rejected(rows)
            load.run(rows, progress, batch, rejected_max)
            destination.publish()
            load.advance_sequences()
        except Exception:
            table.discard()
            raise
        return load.loaded()


async def copy_async(*arguments: Any, **options: Any) -> Loaded:
    """Run `copy` in a thread. If the call is cancelled, the load stops after its current batch."""
    stop = threading.Event()
    token = STOP.set(stop)
    try:
        return await asyncio.to_thread(copy, *arguments, **options)
    except asyncio.CancelledError:
        stop.set()
        raise
    finally:
        STOP.reset(token)


def start_anew(target: str) -> None:
    """Empty the table and delete its cursors, so that the next `copy` loads all rows."""
    location = place_of(target)
    store = open_store(location.database, writes=True)
    try:
        TargetWriter(store, location.relation, "", ()).empty()
    finally:
        store.close()


def _open_target(
    address: str, name: str, order: Order, replace: bool, stack: ExitStack
) -> TargetWriter | TargetFile:
    if is_file(address):
        file = TargetFile(address)
        stack.callback(file.close)
        return file
    location = place_of(address)
    store = open_store(location.database, creates=True)
    stack.callback(store.close)
    return TargetWriter(store, location.relation, name, order.key, replaces=replace)


def _open_source(
    source: str | Query | CSV, wanted_kind: WantedKind, stack: ExitStack
) -> tuple[SqlConnection, Place]:
    if isinstance(source, CSV) or (isinstance(source, str) and is_file(source)):
        return stack.enter_context(open_source_file(source, wanted_kind))
    location = place_of(source)
    store = open_store(location.database)
    stack.callback(store.close)
    return store, location


def _names(columns: str | Sequence[str]) -> tuple[str, ...]:
    return (columns,) if isinstance(columns, str) else tuple(columns)


def _check(order: Order, target: str, replace: bool, batch: int) -> None:
    if batch < 1:
        raise ValueError(f"`batch` must be at least 1, not {batch}.")
    if is_file(target):
        if order.by or order.key or replace:
            raise ValueError("A target file is always rewritten. Remove `by`, `key` and `replace`.")
    elif replace == bool(order.by):
        raise ValueError(
            "Pass either `by` or `replace`: by='id' adds new rows, and replace=True replaces all "
            "rows."
        )
    if order.late is None:
        return
    # This raises for a negative or unreadable value, which would otherwise fail the second load.
    to_seconds(float(order.late) if incremental_cursors.is_number(order.late) else order.late)
    if not order.key:
        raise ValueError("`late` reads some rows again, so it needs `key` to avoid duplicates.")


def _current_job() -> Context | None:
    try:
        return current()
    except LookupError:
        return None
