"""Guards the public API with a snapshot, `released_names.txt`.

The public API consists of the names in the Python reference and in `__all__` of its
`PUBLIC_MODULES`. The snapshot has these names, and those that earlier releases offered. Every line
must keep working, with all of its arguments. `make api` adds lines, and never removes one."""

from __future__ import annotations

import dis
import inspect
import pkgutil
import runpy
import sys
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any, get_type_hints, is_typeddict

import pytest

ROOT = Path(__file__).parents[3]
NEEDS_A_PROJECT = "quorate.django"  # Its names can be loaded only after Django is configured.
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


def _describe(module: str, name: str, value: Any, omitted: list[str]) -> Iterator[str]:
    """Yields the lines of a function, or of a class and its members."""
    arguments = [] if is_typeddict(value) else _arguments(value)
    yield " ".join([module, name, *arguments])
    if isinstance(value, type):
        for each in {*_members(value)} - {each.strip("*/=") for each in arguments} - {*omitted}:
            member = getattr(value, each, None)
            signature = _arguments(member) if inspect.isroutine(member) else []
            yield " ".join([module, f"{name}.{each}", *signature])


def unrecorded_lines() -> list[str]:
    """Returns the lines of today's public API that the snapshot lacks. An object with several names
    is described once, under the name by which the snapshot knows it."""
    recorded = RELEASED.read_text().splitlines()
    known = {(module, path.partition(".")[0]) for module, path, *_ in map(str.split, recorded)}
    reference = runpy.run_path(str(ROOT / "docs/tools/python_reference.py"))
    modules = reference["PUBLIC_MODULES"]
    exported = [(module, name) for module in modules for name in import_module(module).__all__]
    public = exported + [(each.__module__, each.__name__) for each in reference["documented"]()]

    def load(place: tuple[str, str]) -> Any:
        return None if place[0] == NEEDS_A_PROJECT else pkgutil.resolve_name(":".join(place))

    described = {
        (module, path.partition(".")[0])
        for module, path, *arguments in map(str.split, recorded)
        if arguments or "." in path
    }
    places = {id(load(place)): place for place in reversed([*sorted(described), *public])}
    lines = {" ".join(place) for place in exported if place not in known}
    for value in map(load, public):
        is_own = getattr(value, "__module__", "").startswith(("quorate", "cluster"))
        if is_own and (inspect.isfunction(value) or inspect.isclass(value)):
            omitted = reference["internal_members"](value)
            for base in getattr(value, "__mro__", ())[1:]:
                if id(base) in places or base.__module__ == "builtins":
                    omitted += {*_members(base)} - vars(value).keys()
            lines.update(_describe(*places[id(value)], value, omitted))
    return sorted(lines - {*recorded})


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
    if module == NEEDS_A_PROJECT:
        return "" if path in found.__all__ else "is gone"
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


@pytest.mark.matrix(25)
@pytest.mark.parametrize("module", MODULES)
def test_released_names_and_arguments_still_exist(module: str) -> None:
    if module in OPTIONAL_PACKAGES:
        pytest.importorskip(OPTIONAL_PACKAGES[module])
    lines = [line for line in RELEASED.read_text().splitlines() if line.startswith(f"{module} ")]
    assert lines
    assert [f"{line}: {fault}" for line in lines if (fault := _fault(line))] == []


@pytest.mark.skipif(sys.version_info[:2] != (3, 11), reason="the snapshot is that of Python 3.11")
@pytest.mark.slow
def test_the_snapshot_has_the_whole_public_api() -> None:
    """If these names are meant to be public and to stay, run `make api`."""
    for package in OPTIONAL_PACKAGES.values():
        pytest.importorskip(package)
    assert unrecorded_lines() == []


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
    lines = [*RELEASED.read_text().splitlines(), *unrecorded_lines()]
    RELEASED.write_text("\n".join(sorted(lines)) + "\n")
