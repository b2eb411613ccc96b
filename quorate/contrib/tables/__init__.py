"""Copies tables between SQLite, PostgreSQL, DuckDB, CSV and Parquet, incrementally or as a whole.

    from quorate.tables import copy

    copy("sqlite:///shop.db#orders", "duckdb:///warehouse.db#orders", by="id")

A `TableLoad` is one call of `copy`. Its `SourceReader` reads a batch in cursor order, its
`RowConverter` transforms and converts the values, and its `TargetWriter` commits the rows. The
subclasses of `SqlConnection` hold what differs between databases. DuckDB reads and writes all files
(`file_sources_and_targets`, `csv_files`, `parquet_files`).

Invariants:

* Rows and cursor are committed in one transaction, so an interrupted incremental load resumes
  exactly after the committed rows.
* The newest load holds the target table. An older load stops when it writes its next batch.
* A row is rejected if a column would lose part of a value, other than floating-point noise.
"""

from .copy_api import copy, copy_async, start_anew
from .csv_files import CSV
from .errors import LoadRefused
from .load_runner import Loaded
from .table_urls import Query

__all__ = ["CSV", "LoadRefused", "Loaded", "Query", "copy", "copy_async", "start_anew"]
