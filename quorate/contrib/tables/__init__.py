"""Copies tables between SQLite, PostgreSQL, DuckDB, CSV and Parquet, incrementally or as a whole.

    from quorate.tables import copy

    copy("sqlite:///shop.db#orders", "duckdb:///warehouse.db#orders", by="id")

A load (`loads`) reads a batch in cursor order (`reading`), transforms it and converts its values
(`row_conversion`, `column_types`), and commits it together with the cursor (`writing`).
`database_connection` holds what differs between databases. DuckDB reads and writes all files
(`files`, `csv_files`).
"""

from .copying import copy, copy_async, start_anew
from .csv_files import CSV
from .errors import LoadRefused
from .loads import Loaded
from .table_addresses import Query

__all__ = ["CSV", "LoadRefused", "Loaded", "Query", "copy", "copy_async", "start_anew"]
