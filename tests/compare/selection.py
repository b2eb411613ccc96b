"""Selects cases by their names, which have the form `subject/program/scenario/option,option`.

A pattern may have wildcards in each of these parts, and may leave out the last parts.
"""

from collections.abc import Iterable
from fnmatch import fnmatchcase
from pathlib import Path

PROGRAMS = Path(__file__).with_name("programs")


def is_selected(name: str, patterns: Iterable[str]) -> bool:
    return any(all(map(fnmatchcase, name.split("/"), each.split("/"))) for each in patterns)


def selected_programs(patterns: list[str]) -> list[str]:
    names = [f"{path.parent.name}/{path.stem}" for path in sorted(PROGRAMS.glob("*/[!_]*.py"))]
    return [name for name in names if is_selected(name, patterns)]
