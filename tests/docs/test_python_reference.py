"""Tests that the checked-in Python reference is current and complete."""

import re
import runpy
from pathlib import Path

import pytest

import quorate

ROOT = Path(__file__).parents[2]


def read(pattern: str) -> str:
    return "".join(page.read_text(encoding="utf-8") for page in ROOT.glob(f"docs/{pattern}"))


def test_the_reference_is_current() -> None:
    pytest.importorskip("sqlalchemy", reason="the reference of the outbox imports it")
    generator = runpy.run_path(str(ROOT / "docs/tools/python_reference.py"))
    pages = generator["pages"]()
    outdated = [path.name for path, text in pages if path.read_text(encoding="utf-8") != text]
    assert not outdated, f"run `{generator['COMMAND']}`"


def test_the_reference_describes_every_name_of_the_package() -> None:
    headings = set(re.findall(r"(?m)^## `(\w+)`", read("reference/python/*.md")))
    assert {name for name in quorate.__all__ if not name.startswith("_")} - headings == set()


def test_the_reference_has_the_members_of_context_that_the_guides_use() -> None:
    guides = read("use/*.md") + read("reference/extensions.md")
    used = set(re.findall(r"\bctx\.([a-z]\w*)", guides)) & set(dir(quorate.Context))
    entry = read("reference/python/context.md").split("\n## ")[1]
    listed = set(re.findall(r"(?m)^(?:### `Context\.|\| `)(\w+)`", entry))
    assert used - listed == {"function", "step_store"}  # The manual says not to call these.
    assert "request_stop" not in listed


def test_every_row_and_method_has_a_description() -> None:
    reference = read("reference/python/*.md")
    assert re.findall(r"(?m)^\| (`\w+`) .*\| +\|$", reference) == []
    assert re.findall(r"(?m)^### (.*)\n\n```py\n[^`]*```\n(?:\n#|\Z)", reference) == []


@pytest.mark.parametrize("name", ["sync_parts", "make_watchdog"])
def test_a_low_level_member_is_only_named_as_public(name: str) -> None:
    assert name not in read("reference/python/*.md")
    assert f"`{name}`" in read("reference/public-api.md")
