"""Writes the table of `quorate.wire.compatibility` into two sections of docs/run/compatibility.md.

After you change that table, run `python docs/tools/compatibility_page.py`.
"""

from __future__ import annotations

import importlib
import sys
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs" / "run" / "compatibility.md"

SECTIONS = {
    "strict": (
        "What `strict` changes",
        ("without `strict`", "with `strict`", "with `QUORATE_BEHAVE_AS=0.3.0`"),
    ),
    "named": ("What a name changes", ("without a name", "with a name")),
}


def cells(row: Any) -> list[str]:
    if row.needs == "named":
        return [row.subject, row.old, row.new]
    whole = "As with `strict`." if row.in_0_3 else "As without `strict`."
    return [row.subject, row.old, row.new, row.part_in_0_3 or whole]


def text() -> str:
    """Returns the page with both sections written anew. The rest of the page stays as it is."""
    rows = importlib.import_module("quorate.wire.compatibility").BEHAVIOURS
    page = PAGE.read_text(encoding="utf-8")
    for needs, (heading, columns) in SECTIONS.items():
        lines = [f"| subject | {' | '.join(columns)} |", "|---" * (len(columns) + 1) + "|"]
        lines += [f"| {' | '.join(cells(row))} |" for row in rows if row.needs == needs]
        start = page.index("\n", page.index(f"## {heading}\n"))
        end = page.index("\n## ", start)
        page = "\n".join([page[:start], "", *lines, page[end:]])
    return page


if __name__ == "__main__":
    sys.path.insert(0, str(ROOT))
    PAGE.write_text(text(), encoding="utf-8")
