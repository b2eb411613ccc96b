"""Writes `cluster/api/http/route_locations.txt`, so that a node imports only the handlers it needs.

Run it after you change a route's path or move its handler to another module:

    PYTHONPATH=. python tests/api/make_route_locations.py
"""

from pathlib import Path

from cluster import api
from cluster.api.http.route_table import TABLE

TARGET = Path(api.__file__).parent / "http" / "route_locations.txt"


def text() -> str:
    """Returns the file's content, with one line for each route."""
    lines = []
    for row in TABLE:
        head = "HEAD," if row.method == "GET" and not row.upgrade else ""
        lines.append(f"{head}{row.method} {row.path} {row.handler.__module__}\n")
    return "".join(lines)


if __name__ == "__main__":
    TARGET.write_text(text(), encoding="utf-8")
