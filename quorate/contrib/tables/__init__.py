"""Copies tables between SQLite, PostgreSQL, DuckDB, CSV and Parquet, incrementally or as a whole.

    from quorate.tables import copy

    copy("sqlite:///shop.db#orders", "duckdb:///warehouse.db#orders", by="id")

A load (`load_runner`) reads a batch in cursor order (`source_reader`), transforms it and converts
its values (`row_conversion`, `column_types`), and commits it together with the cursor
(`target_writer`). `database_connection` holds what differs between databases. DuckDB reads and
writes all files (`file_sources_and_targets`, `csv_files`).
"""

from .copy_api import copy, copy_async, start_anew
from .csv_files import CSV
from .errors import LoadRefused
from .load_runner import Loaded
from .table_urls import Query

__all__ = ["CSV", "LoadRefused", "Loaded", "Query", "copy", "copy_async", "start_anew"]
