"""Tests that every public name of a released version still exists, with all of its arguments.

`released_names.txt` lists the names of the documented modules, and the classes that their functions
return. Run this file at a release to add the names that the listed modules have gained."""

from __future__ import annotations

import dis
import inspect
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any, get_type_hints, is_typeddict

import pytest

RELEASED = Path(__file__).with_name("released_names.txt")
MODULES = sorted({line.split()[0] for line in RELEASED.read_text().splitlines()})
OPTIONAL_PACKAGES = {
    "quorate.integrations.opentelemetry": "opentelemetry",
    "quorate.integrations.sentry": "sentry_sdk",
    "quorate.outbox": "sqlalchemy",
}


def _arguments(function: Any) -> list[str]:
    """Formats parameters: `name=` has a default, `*name` is keyword-only, `name/` positional."""
    marks = {"KEYWORD_ONLY": "*{}", "POSITIONAL_ONLY": "{}/"}
    try:
        parameters = inspect.signature(function).parameters.values()
    except (ValueError, TypeError):  # an exception without a constructor, or a cached property
        return []
    return [
        marks.get(each.kind.name, "{}").format(each.name) + "=" * (each.default is not each.empty)
        for each in parameters
        if not each.kind.name.startswith("VAR")
    ]


@cache
def _instance_attributes(kind: type) -> set[str]:
    """Returns the attributes that a class declares, or that its constructor sets."""
    code = getattr(vars(kind).get("__init__"), "__code__", None)
    instructions = dis.get_instructions(code) if code else ()
    assigned = {each.argval for each in instructions if each.opname == "STORE_ATTR"}
    return assigned | inspect.get_annotations(kind).keys()


def _members(kind: type) -> list[str]:
    if is_typeddict(kind):
        return list(get_type_hints(kind))
    inherited = dir(Exception) if issubclass(kind, BaseException) else ()
    found = {*dir(kind)}.union(*map(_instance_attributes, kind.__mro__))
    return [each for each in found if not each.startswith("_") and each not in inherited]


def names(module: str) -> Iterator[str]:
    """Yields a line for each function, class, class member and set of constants."""
    found = import_module(module)
    if module == "quorate":  # Its names are described in the modules that define them.
        yield from (f"{module} {name}" for name in found.__all__)
        return
    for name, value in sorted(vars(found).items()):
        if name.startswith("_") or getattr(value, "__module__", module) != module:
            continue
        if isinstance(value, type):
            arguments = [] if is_typeddict(value) else _arguments(value)
            yield " ".join([module, name, *arguments])
            told = {each.strip("*/=") for each in arguments}
            for each in sorted({*_members(value)} - told):
                member = getattr(value, each, None)
                arguments = _arguments(member) if inspect.isroutine(member) else []
                yield " ".join([module, f"{name}.{each}", *arguments])
        elif inspect.isfunction(value):
            yield " ".join([module, name, *_arguments(value)])
        elif isinstance(value, frozenset):
            yield f"{module} {name}"


def _lost(before: list[str], now: list[str]) -> list[str]:
    """Returns the ways in which the signature `now` breaks calls written for `before`."""
    faults = []
    kept = {each.strip("*/="): each for each in now}
    for at, each in enumerate(before):
        name = each.strip("*/=")
        by_name = name in kept and not kept[name].strip("=").endswith("/")
        by_place = at < len(now) and not now[at].startswith("*")
        if not each.startswith("*") and not by_place:
            faults.append(f"{name} can no longer be given by its place")
        if "/" not in each and name != "self" and not by_name:
            faults.append(f"{name} can no longer be given by its name")
        if each.endswith("=") and name in kept and not kept[name].endswith("="):
            faults.append(f"{name} has to be given")
    known = {each.strip("*/=") for each in before}
    new = [each for each in now if not each.endswith("=") and each.strip("*/") not in known]
    return [*faults, *(f"{each} is new and has to be given" for each in new if "/" not in each)]


def _fault(line: str) -> str:
    module, path, *before = line.split()
    found = import_module(module)
    source = inspect.getsource(found)
    name, _, member = path.partition(".")
    value = getattr(found, name, None)
    if value is None:
        return "is gone"
    is_own = getattr(value, "__module__", found.__name__) == found.__name__
    is_told = "import *" in source or f"{name} as {name}" in source
    if not (is_own or is_told or name in getattr(found, "__all__", ())):
        return f"is hidden from type checkers: {module} has to name it in __all__"
    if member:
        if member not in _members(value):
            return "is gone"
        value = getattr(value, member, None)
    return "; ".join(_lost(before, _arguments(value))) if before else ""


@pytest.mark.parametrize("module", MODULES)
def test_released_names_and_arguments_still_exist(module: str) -> None:
    if module in OPTIONAL_PACKAGES:
        pytest.importorskip(OPTIONAL_PACKAGES[module])
    lines = [line for line in RELEASED.read_text().splitlines() if line.startswith(f"{module} ")]
    assert lines
    assert [f"{line}: {fault}" for line in lines if (fault := _fault(line))] == []


@pytest.mark.parametrize(
    ("before", "now", "faults"),
    [
        (["a", "b="], ["a", "b=", "c="], 0),
        (["*a="], ["a="], 0),
        (["a"], ["*a"], 1),
        (["a"], ["b/"], 1),
        (["a="], ["a"], 1),
        (["a"], ["a", "b"], 1),
        (["a", "b"], ["a"], 2),
    ],
)
def test_a_lost_argument_is_found(before: list[str], now: list[str], faults: int) -> None:
    assert len(_lost(before, now)) == faults


if __name__ == "__main__":
    lines = {*RELEASED.read_text().splitlines()}.union(*map(names, MODULES))
    RELEASED.write_text("\n".join(sorted(lines)) + "\n")
