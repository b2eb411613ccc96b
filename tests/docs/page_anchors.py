"""Finds the anchors of a Markdown page."""

import re
from functools import cache
from pathlib import Path

FENCED = re.compile(r"^```.*?^```", re.MULTILINE | re.DOTALL)
HEADING = re.compile(r"^#{1,6} (.+)$", re.MULTILINE)


def anchor(heading: str) -> str:
    """Returns GitHub's anchor: link texts only, lower case, hyphens for spaces, no punctuation."""
    text = re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", heading).strip().lower()
    return re.sub(r"[^\w\- ]", "", text).replace(" ", "-")


@cache
def anchors(page: Path) -> set[str]:
    """Returns the page's anchors. A repeated heading gets a numeric suffix."""
    found: set[str] = set()
    for heading in HEADING.findall(FENCED.sub("", page.read_text(encoding="utf-8"))):
        name, times = anchor(heading), 0
        while (numbered := f"{name}-{times}" if times else name) in found:
            times += 1
        found.add(numbered)
    return found
