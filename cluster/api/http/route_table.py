"""The complete route table, for the OpenAPI document. Importing it loads every handler."""

from pathlib import Path

from cluster.api.http.endpoint_framework import all_endpoints

TABLE = all_endpoints("cluster.api", Path(__file__).parents[1], "cluster.cells")
