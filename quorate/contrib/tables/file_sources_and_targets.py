"""Files as sources and targets. A target file appears atomically once all rows are written."""

from __future__ import annotations

import glob
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from ...application.context import CURRENT
from ...errors import QuorateError, RetryLater
from ...extend import strip_credentials, sync_folder
from ...wire.disk_sync import sync_file
from ...wire.outgoing.fsspec_transfer import get_file, put_file
from ...wire.outgoing.known_hosts import HostKeyRefused
from ...wire.outgoing.timed_file_system import LISTING_BYTES, connected, sized
from ...wire.self_cleaning_temp_folders import LockedTempFolder
from .column_types import ColumnKind
from .csv_files import CSV, SourceFile, WantedKind, csv_query
from .database_connection import DuckDBConnection, SqlConnection, quote_identifier, quote_literal
from .errors import LoadRefused
from .source_reader import SourceReader
from .table_urls import Place, import_duckdb, open_memory_duckdb
from .target_writer import REJECTED, TargetWriter

TABLE = quote_identifier("rows")
REJECTS = ".rejected.csv"  # appended to the name of the target file
WILDCARD = re.compile(r"[*?[]")


@contextmanager
def open_source_file(
    source: str | CSV, wanted: WantedKind
) -> Iterator[tuple[SqlConnection, Place]]:
    """Open a file, or all matches of a pattern, as a DuckDB relation, and yield its
    `SqlConnection` and `Place`.

    `Place.shown` omits the file name, so that next month's file continues the same load.
    """
    file = source if isinstance(source, CSV) else CSV(source)
    with LockedTempFolder("quorate-load-") as folder:
        files = _download(file.path, folder) if "://" in file.path else _local_files(file.path)
        if not files:
            raise LoadRefused(f"No file matches {strip_credentials(file.path)}.")
        store = open_memory_duckdb()
        try:
            if all(each.path.suffix.lower() == ".parquet" for each in files):
                yield store, Place("", _parquet(store, file.path, files), "parquet files")
            else:
                yield store, Place("", csv_query(store, file, files, folder, wanted), "CSV files")
        finally:
            store.close()


def _parquet(store: SqlConnection, address: str, files: Sequence[SourceFile]) -> str:
    paths = ", ".join(quote_literal(glob.escape(str(each.path))) for each in files)
    shown = strip_credentials(address)
    try:
        wide = store.ask(f"SELECT name FROM parquet_schema([{paths}]) WHERE precision > 38")
    except (import_duckdb().IOException, *store.row_errors) as error:
        raise LoadRefused(f"{shown} cannot be read as Parquet: {error}") from error
    if wide:
        raise LoadRefused(
            f"{shown}: the column {wide[0][0]!r} has more than 38 digits, which would be rounded "
            "when it is read. Export that column as text."
        )
    # Without union_by_name, all files of a pattern would be cast to the types of the first.
    return f"(SELECT * FROM read_parquet([{paths}], union_by_name = true))"


@contextmanager
def _connected(address: str) -> Iterator[tuple[Any, str]]:
    """Connect to a store. A refused host key defers a job that may run more than once."""
    if find_spec("fsspec") is None:
        raise QuorateError("Remote files need fsspec: pip install 'quorate-scheduler[stores]'")
    try:
        with connected(address) as connection:
            yield connection
    except HostKeyRefused as error:
        get_context = CURRENT.get(None)
        if get_context is None or get_context().max_retries == 0:
            raise
        raise RetryLater(reason=str(error)) from error


def _local_files(pattern: str) -> list[SourceFile]:
    """Return the file of that name, or else the pattern's matches in the order of their names."""
    path = Path(pattern).expanduser()
    if not WILDCARD.search(pattern) or path.exists():
        return [SourceFile(pattern, path)]
    names = glob.glob(str(path), recursive=True, include_hidden=True)  # noqa: PTH207
    return [SourceFile(name, Path(name)) for name in sorted(set(names)) if Path(name).is_file()]


def _download(address: str, folder: Path) -> list[SourceFile]:
    """Download the files that `_local_files` would find."""
    with _connected(address) as (filesystem, pattern):
        is_http = "http" in filesystem.protocol  # There, a `?` starts the query.
        without_query = pattern.partition("?")[0] if is_http else pattern
        if not WILDCARD.search(without_query) or filesystem.isfile(pattern):
            path = folder / "0" / Path(without_query).name
            _get(filesystem, pattern, path)
            return [SourceFile(strip_credentials(address), path)]
        matches = sized(filesystem, "glob", LISTING_BYTES)(pattern, detail=True)
        files = []
        for number, name in enumerate(sorted(matches)):
            # An object store lists the marker of a folder as a file.
            if matches[name]["type"] != "directory" and not name.endswith("/"):
                # DuckDB reads a folder such as `day=2027-01-05` as a column.
                partitions = [part for part in name.split("/")[:-1] if "=" in part]
                path = folder.joinpath(str(number), *partitions, Path(name).name)
                _get(filesystem, name, path)
                files.append(SourceFile(strip_credentials(filesystem.unstrip_protocol(name)), path))
        return files


def _get(filesystem: Any, remote_path: str, path: Path) -> None:
    path.parent.mkdir(parents=True)
    get_file(filesystem, remote_path, path)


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
            with _connected(address):  # Fail before the load, not after it.
                pass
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
        with (
            _connected(self._address) as (filesystem, target),
            suppress(FileNotFoundError, PermissionError),  # The load may only be able to write.
        ):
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
            with _connected(self._address) as (filesystem, target):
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
