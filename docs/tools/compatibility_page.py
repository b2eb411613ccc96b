"""Writes the table of `quorate.wire.compatibility` into two sections of docs/run/compatibility.md.

After you change that table, run `python docs/tools/compatibility_page.py`.
"""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs" / "run" / "compatibility.md"

SECTIONS = {
    "strict": ("What `strict` changes", "without `strict`", "with `strict`"),
    "named": ("What a name changes", "without a name", "with a name"),
}


def text() -> str:
    """Returns the page with both sections written anew. The rest of the page stays as it is."""
    rows = importlib.import_module("quorate.wire.compatibility").BEHAVIOURS
    page = PAGE.read_text(encoding="utf-8")
    for needs, (heading, old, new) in SECTIONS.items():
        lines = [f"| subject | {old} | {new} |", "|---|---|---|"]
        lines += [
            f"| {row.subject} | {row.old} | {row.new} |" for row in rows if row.needs == needs
        ]
        start = page.index("\n", page.index(f"## {heading}\n"))
        end = page.index("\n## ", start)
        page = "\n".join([page[:start], "", *lines, page[end:]])
    return page


if __name__ == "__main__":
    sys.path.insert(0, str(ROOT))
    PAGE.write_text(text(), encoding="utf-8")
