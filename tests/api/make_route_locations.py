"""Writes `cluster/api/route_locations.txt`, by which a node finds the handler of a request without
loading all others.

PYTHONPATH=. python tests/api/make_route_locations.py        # after a change of a path or of its
module
"""

from pathlib import Path

from cluster import api
from cluster.api.route_table import TABLE

TARGET = Path(api.__file__).with_name("route_locations.txt")


def text() -> str:
    """A line for each row."""
    lines = []
    for row in TABLE:
        head = "HEAD," if row.method == "GET" and not row.upgrade else ""
        lines.append(f"{head}{row.method} {row.path} {row.handler.__module__}\n")
    return "".join(lines)


if __name__ == "__main__":
    TARGET.write_text(text(), encoding="utf-8")
