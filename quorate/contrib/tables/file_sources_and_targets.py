"""Files as sources and targets. A target file appears atomically once all rows are written."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from glob import escape
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from ...errors import QuorateError
from ...extend import sync_folder
from ...wire.disk_sync import sync_file
from ...wire.outgoing.fsspec_transfer import put_file
from ...wire.outgoing.timed_file_system import open_file_system
from ...wire.self_cleaning_temp_folders import LockedTempFolder
from .column_types import ColumnKind
from .csv_files import CSV, WantedKind, csv_query
from .database_connection import DuckDBConnection, SqlConnection, quote_identifier, quote_literal
from .errors import LoadRefused
from .source_reader import SourceReader
from .table_urls import Place, import_duckdb, open_memory_duckdb
from .target_writer import REJECTED, TargetWriter

TABLE = quote_identifier("rows")
REJECTS = ".rejected.csv"  # appended to the name of the target file


@contextmanager
def open_source_file(
    source: str | CSV, wanted: WantedKind
) -> Iterator[tuple[SqlConnection, Place]]:
    """Open a file as a DuckDB relation, and yield its `SqlConnection` and `Place`.

    `Place.shown` omits the file name, so that next month's file continues the same load.
    """
    file = source if isinstance(source, CSV) else CSV(source)
    with LockedTempFolder("quorate-load-") as folder:
        if "://" in file.path:
            file = file._replace(path=_download(file.path, folder))
        store = open_memory_duckdb()
        try:
            if file.path.lower().endswith(".parquet"):
                yield store, Place("", _parquet(store, file.path), "parquet files")
            else:
                yield store, Place("", csv_query(store, file, folder, wanted), "CSV files")
        finally:
            store.close()


def _parquet(store: SqlConnection, path: str) -> str:
    pattern = quote_literal(escape(path) if Path(path).exists() else path)
    try:
        wide = store.ask(f"SELECT name FROM parquet_schema({pattern}) WHERE precision > 38")
    except (import_duckdb().IOException, *store.row_errors) as error:
        raise LoadRefused(f"{path} cannot be read as Parquet: {error}") from error
    if wide:
        raise LoadRefused(
            f"{path}: the column {wide[0][0]!r} has more than 38 digits, which would be rounded "
            "when it is read. Export that column as text."
        )
    # Without union_by_name, all files of a pattern would be cast to the types of the first.
    return f"(SELECT * FROM read_parquet({pattern}, union_by_name = true))"


def _require_fsspec() -> None:
    if find_spec("fsspec") is None:
        raise QuorateError("Remote files need fsspec: pip install 'quorate-scheduler[stores]'")


def _open_store(address: str) -> tuple[Any, str]:
    _require_fsspec()
    return open_file_system(address)


def _download(address: str, folder: Path) -> str:
    filesystem, source_path = _open_store(address)
    path = folder / Path(address.partition("?")[0]).name
    if "*" in source_path:  # As in `fsspec.open`, a pattern stands for its first match.
        source_path = min(filesystem.glob(source_path), default=source_path)
    with filesystem.open(source_path, "rb") as source, path.open("wb") as target:
        shutil.copyfileobj(source, target)
    return str(path)


class _CSVStore(DuckDBConnection):
    """Collects the rows of a CSV file, in which a decimal can have any number of digits."""

    def kind_for_decimals(self, values: Sequence[Any]) -> ColumnKind:
        return ColumnKind("text")


class TargetFile:
    """Collects rows in a temporary DuckDB file next to the target, and then exports them."""

    def __init__(self, address: str) -> None:
        self._address = address = address.removeprefix("file://")
        self._is_remote = "://" in address
        if self._is_remote:
            _require_fsspec()  # Fail before the load, not after it.
            self._path = Path(address.partition("?")[0].rpartition("/")[2])
            self._temp_folder = LockedTempFolder("quorate-load-")
        else:
            self._path = Path(address)
            if not self._path.parent.is_dir():
                raise LoadRefused(f"Cannot write {address}, because its folder does not exist.")
            self._temp_folder = LockedTempFolder(
                f".{self._path.name}.", ".loading", self._path.parent
            )
        self._folder = self._temp_folder.path
        self.is_csv = not self._path.name.lower().removesuffix(".gz").endswith(".parquet")
        connection = import_duckdb().connect(str(self._folder / "rows.duckdb"))
        self._store = _CSVStore(connection) if self.is_csv else DuckDBConnection(connection)
        self.table = TargetWriter(self._store, TABLE, "", ())
        self.table.label = self._path.name
        self.table.rejects_label = f"the file {self._path.name}{REJECTS}"

    def fill(self, reader: SourceReader, store: SqlConnection, place: Place) -> int | None:
        """Let a DuckDB source export its rows itself, which is many times faster than Python.

        Returns the number of rows, or None if the source cannot export them.
        """
        if reader.needs_json or not isinstance(store, DuckDBConnection):
            return None
        count = self._export(store, place.relation)
        self._remove_rejects()
        return count

    def publish(self) -> None:
        """Write the file. Rejected rows go into a second file next to it."""
        if not self.table.columns:
            raise LoadRefused(
                f"The target file {self._path} was not written, because the transform returned no "
                "rows and the columns are therefore unknown."
            )
        rejected = f"SELECT reason, row_json FROM {quote_identifier(REJECTED)}"
        has_rejects = bool(self._store.ask(f"{rejected} LIMIT 1"))
        if has_rejects:
            self._write(self._store, rejected, REJECTS)
        self._export(self._store, TABLE)
        if not has_rejects:
            self._remove_rejects()

    def _remove_rejects(self) -> None:
        """Remove the rejected rows of an earlier load, which no longer describe the file."""
        name = self._path.name + REJECTS
        if not self._is_remote:
            self._path.with_name(name).unlink(missing_ok=True)
            return
        filesystem, target = _open_store(self._address)
        with suppress(FileNotFoundError, PermissionError):  # The load may only be able to write.
            filesystem.rm_file(target.rpartition("/")[0] + "/" + name)

    def _export(self, store: SqlConnection, relation: str) -> int:
        columns = ", ".join(
            f"{quote_identifier(name) if self.is_csv else _for_parquet(name, type_name)} AS "
            f"{quote_identifier(name)}"
            for name, _, type_name in store.columns(relation)
        )
        try:
            return self._write(store, f"SELECT {columns} FROM {relation} AS r")
        except store.row_errors as error:
            raise LoadRefused(f"The target file {self._path} was not written: {error}") from error

    def _write(self, store: SqlConnection, query: str, suffix: str = "") -> int:
        """Write a file durably, and return the number of rows."""
        name = self._path.name + suffix
        ending = name.lower().removesuffix(".gz")
        options = ["FORMAT csv", "HEADER true"]
        if ending.endswith(".parquet"):
            options = ["FORMAT parquet", "COMPRESSION zstd"]
        elif ending.endswith(".tsv"):
            options.append("DELIMITER '\t'")
        if name.lower().endswith(".gz"):
            options.append("COMPRESSION gzip")
        part = self._folder / "part"
        count = store.do(f"COPY ({query}) TO {quote_literal(str(part))} ({', '.join(options)})")
        if self._is_remote:
            filesystem, target = _open_store(self._address)
            put_file(filesystem, part, target.rpartition("/")[0] + "/" + name)
        else:
            with part.open("rb") as file:
                sync_file(file.fileno())
            part.replace(self._path.with_name(name))
            sync_folder(self._path.parent)
        return count

    def close(self) -> None:
        self._store.close()
        self._temp_folder.close()


def _for_parquet(name: str, type_name: str) -> str:
    """Return the SQL expression that exports a column to Parquet. DuckDB would export 128-bit
    integers as floats, and cut intervals to milliseconds."""
    column = quote_identifier(name)
    if type_name == "INTERVAL":
        problem = quote_literal(
            f"Parquet cannot hold the interval in {name}, because it is negative or finer than a "
            "millisecond. Load that column as TEXT with `types`."
        )
        is_inexact = f"microsecond({column}) % 1000 <> 0 OR contains({column}::VARCHAR, '-')"
        return f"CASE WHEN {is_inexact} THEN error({problem}) ELSE {column} END"
    exact = re.sub(r"\bU?HUGEINT\b", "DECIMAL(38, 0)", type_name)
    if "INTERVAL" in type_name:  # inside a list or struct
        exact = re.sub(r"\bINTERVAL\b", "VARCHAR", exact)
    return column if exact == type_name else f"CAST({column} AS {exact})"
