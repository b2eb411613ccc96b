"""Files as sources and targets. A target file appears atomically once all rows are written."""

import os
import re
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from ...application.context import current
from ...errors import QuorateError, RetryLater
from ...extend import strip_credentials, sync_folder
from ...system.disk_sync import sync_file
from ...system.file_stores.fsspec_transfer import get_file, put_whole_file
from ...system.file_stores.known_hosts import HostKeyRefused
from ...system.file_stores.timed_file_system import connected
from ...system.self_cleaning_temp_folders import LockedTempFolder
from ..file_patterns import (
    WILDCARD,
    AmbiguousPattern,
    has_wildcard,
    is_http,
    local_matches,
    remote_matches,
)
from .column_types import ColumnKind
from .csv_files import CSV, SourceFile, WantedKind, csv_query
from .database_connection import DuckDBConnection, SqlConnection, quote_identifier, quote_literal
from .errors import LoadRefused
from .parquet_files import parquet_query
from .source_reader import SourceReader
from .table_urls import Place, has_query, import_duckdb, open_memory_duckdb
from .target_writer import REJECTED, TargetWriter

TABLE = quote_identifier("rows")
REJECTS = ".rejected.csv"  # appended to the name of the target file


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
        try:
            files = _download(file.path, folder) if "://" in file.path else _local_files(file.path)
        except AmbiguousPattern as error:
            raise LoadRefused(str(error)) from None
        if not files:
            raise LoadRefused(f"No file matches {strip_credentials(file.path)}.")
        store = open_memory_duckdb()
        try:
            if all(each.path.suffix.lower() == ".parquet" for each in files):
                yield store, Place("", parquet_query(store, file.path, files), "parquet files")
            else:
                yield store, Place("", csv_query(store, file, files, folder, wanted), "CSV files")
        finally:
            store.close()


@contextmanager
def _connected(address: str) -> Iterator[tuple[Any, str]]:
    """Connect to a store. A refused host key defers a job that may run more than once."""
    if find_spec("fsspec") is None:
        raise QuorateError("Remote files need fsspec: pip install 'quorate-scheduler[stores]'")
    try:
        with connected(address) as connection:
            yield connection
    except HostKeyRefused as error:
        if not _is_in_job_with_retries():
            raise
        raise RetryLater(reason=str(error)) from error


def _is_in_job_with_retries() -> bool:
    try:
        return current().max_retries != 0
    except LookupError:
        return False


def _local_files(pattern: str) -> list[SourceFile]:
    if not WILDCARD.search(pattern):
        return [SourceFile(pattern, Path(pattern).expanduser())]
    matches = local_matches(pattern)
    return [SourceFile(each.address, Path(each.path)) for each in matches if not each.is_folder]


def _download(address: str, folder: Path) -> list[SourceFile]:
    with _connected(address) as (filesystem, pattern):
        if not has_wildcard(filesystem, pattern):
            return [_get(filesystem, pattern, address, folder / "0")]
        return [
            _get(filesystem, match.path, match.address, folder / str(number))
            for number, match in enumerate(remote_matches(filesystem, pattern, address))
            if not match.is_folder
        ]


def _get(filesystem: Any, remote_path: str, address: str, folder: Path) -> SourceFile:
    """Download a file. The copy keeps its name and its partition folders, such as `day=1`."""
    plain_path = unquote(urlsplit(remote_path).path) if is_http(filesystem) else remote_path
    *parents, name = plain_path.split("/")
    path = folder.joinpath(*(parent for parent in parents if "=" in parent), name or "index")
    path.parent.mkdir(parents=True)
    shown = strip_credentials(address)
    try:
        get_file(filesystem, remote_path, path)
    except Exception as error:  # Each storage library has its own exceptions.
        if not has_query(remote_path):
            raise
        reason = strip_credentials(str(error.__cause__ or error))  # The query may be a signature.
        raise OSError(f"{shown} cannot be downloaded: {reason}") from None
    return SourceFile(shown, path)


class _CSVStore(DuckDBConnection):
    """Collects the rows of a CSV file, in which a decimal can have any number of digits."""

    def kind_for_decimals(self, values: Sequence[Any]) -> ColumnKind:
        return ColumnKind("text")


class TargetFile:
    """Collects rows in a temporary DuckDB file next to the target, and then exports them."""

    def __init__(self, address: str) -> None:
        self._address = address = address.removeprefix("file://")
        self._is_remote = "://" in address
        if has_query(address):
            raise LoadRefused(
                f"Cannot write {strip_credentials(address)}: its URL has a query. Leave the query "
                "out."
            )
        if self._is_remote:
            with _connected(address):  # Fail before the load, not after it.
                pass
            self._path = Path(address.partition("?")[0].rpartition("/")[2])
            self._temp_folder = LockedTempFolder("quorate-load-")
        else:
            self._path = Path(address)
            if not self._path.parent.is_dir():
                raise LoadRefused(
                    f"Cannot write {address}, because its folder does not exist. Create the "
                    "folder first."
                )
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
                put_whole_file(filesystem, part, target.rpartition("/")[0] + "/" + name)
        else:
            _replace_local_file(part, self._path.with_name(name))
        return count

    def close(self) -> None:
        self._store.close()
        self._temp_folder.close()


def _replace_local_file(part: Path, target: Path) -> None:
    """Keep the target's mode, and follow a link, which may lead to another file system."""
    target = Path(os.path.realpath(target))
    with LockedTempFolder(f".{target.name}.", ".loading", target.parent) as folder:
        moved = folder / part.name
        shutil.move(part, moved)
        with moved.open("rb") as file:
            with suppress(FileNotFoundError, PermissionError):  # Some file systems have no modes.
                shutil.copymode(target, moved)
            sync_file(file.fileno())
        moved.replace(target)
    sync_folder(target.parent)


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
