"""Tests that every relative link in the manual points to an existing file and heading."""

import re
from pathlib import Path

import pytest

from tests.docs.page_anchors import FENCED, anchors

ROOT = Path(__file__).parents[2]
PAGES = [
    ROOT / "README.md",
    ROOT / "CHANGELOG.md",
    *sorted((ROOT / "docs").rglob("*.md")),
]
LINK = re.compile(r"\]\(([^)\s]+)\)")


def dead_links(page: Path) -> list[str]:
    dead = []
    for link in LINK.findall(FENCED.sub("", page.read_text(encoding="utf-8"))):
        if "://" in link:
            continue
        path, _, heading = link.partition("#")
        target = (page.parent / path).resolve() if path else page
        is_line = target.suffix == ".py" and re.fullmatch(r"L\d+", heading)
        is_there = target.exists() and (not heading or is_line or heading in anchors(target))
        if not is_there:
            dead.append(link)
    return dead


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_link_leads_somewhere(page: Path) -> None:
    assert dead_links(page) == []


def test_the_index_links_every_guide() -> None:
    docs = ROOT / "docs"
    linked = {docs / link for link in LINK.findall((docs / "index.md").read_text(encoding="utf-8"))}
    assert {*docs.glob("use/*.md"), *docs.glob("run/*.md")} - linked == set()


def test_a_dead_link_is_found(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(
        "# A `b`, c\n[1](#a-b-c) [2](#a-b) [3](page.md) [4](gone.md) [5](https://x.example/y.md)\n"
    )
    assert dead_links(page) == ["#a-b", "gone.md"]
