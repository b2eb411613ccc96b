"""The manual shows the table of behaviours, and the code decides by nothing but that table."""

from __future__ import annotations

import re
import runpy
from functools import cache
from pathlib import Path

import pytest

from quorate.wire import compatibility

ROOT = Path(__file__).parents[2]


@cache
def sdk_sources() -> dict[str, str]:
    paths = {*ROOT.glob("quorate/**/*.py")} - {ROOT / "quorate/wire/compatibility.py"}
    return {path.relative_to(ROOT).as_posix(): path.read_text(encoding="utf-8") for path in paths}


def test_the_page_equals_the_table() -> None:
    """After you change the table, run `python docs/tools/compatibility_page.py`."""
    generator = runpy.run_path(str(ROOT / "docs/tools/compatibility_page.py"))
    assert generator["PAGE"].read_text(encoding="utf-8") == generator["text"]()


@pytest.mark.slow
def test_the_code_asks_every_row() -> None:
    rows = {
        name for name, row in vars(compatibility).items() if type(row) is compatibility.Behaviour
    }
    nodes = (path.read_text(encoding="utf-8") for path in ROOT.glob("cluster/**/*.py"))
    sources = "".join([*sdk_sources().values(), *nodes])  # `ruff` reports an unused import.
    assert rows - set(re.findall(r"\b[A-Z_]{8,}\b", sources)) == set()


def test_no_code_decides_by_the_mode_itself() -> None:
    reads_mode = re.compile(r"\.(strict|named)\b(?!\()")  # A method of that name is no mode.
    readers = {path for path, text in sdk_sources().items() if reads_mode.search(text)}
    assert readers == {
        "quorate/application/app.py",  # It builds the mode.
        "quorate/application/context.py",  # It has the public `Context.strict`.
    }
