"""The complete route table, for the OpenAPI document. Importing it loads every handler."""

from pathlib import Path

from cluster.api.endpoint_framework import all_rows

TABLE = all_rows("cluster.api", Path(__file__).parent, "cluster.cells")
