"""Guards the public API with a snapshot, `released_names.txt`.

The public API consists of the names in the Python reference, and in `__all__` of its
`PUBLIC_MODULES`. A line starts with the module from which users import the name. A class that users
reach only through an attribute, such as `client.jobs`, has `client` or `app` there instead.

Every line must keep working, with all of its arguments. `make api` adds lines, and never removes
one. For a deliberate break, remove the line and give the upgrade step in the changelog."""

import dis
import inspect
import re
import runpy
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
IMPORT = re.compile(r"(?m)^\s*from (quorate[\w.]*) import (\([^)]*\)|[\w, ]+)")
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
    except ValueError, TypeError:  # an exception without a constructor, or a cached property
        return []
    return [
        marks.get(each.kind.name, "{}").format(each.name) + "=" * (each.default is not each.empty)
        for each in parameters
        if not (each.kind.name.startswith("VAR") or each.name.startswith("_"))
    ]


@cache
def _instance_attributes(kind: type) -> set[str]:
    """Returns the attributes that a class declares, or that its constructor sets."""
    code = getattr(inspect.unwrap(vars(kind).get("__init__")), "__code__", None)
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
    is_called = module not in ("app", "client") and not is_typeddict(value)
    arguments = _arguments(value) if is_called else []
    yield " ".join([module, name, *arguments])
    if isinstance(value, type):
        for each in {*_members(value)} - {each.strip("*/=") for each in arguments} - {*omitted}:
            member = getattr(value, each, None)
            signature = _arguments(member) if inspect.isroutine(member) else []
            yield " ".join([module, f"{name}.{each}", *signature])


@cache
def _reference() -> dict[str, Any]:
    return runpy.run_path(str(ROOT / "docs/tools/python_reference.py"))


def public_names(module: str) -> dict[str, Any]:
    """Returns the public objects of a module, or the classes of `client` or `app`, by name."""
    if module in ("app", "client"):
        classes = _reference()["attributes_of"](f"{module}.")
        return {re.split(r"[.(]", heading)[1]: kind for heading, kind in classes.items()}
    found = import_module(module)
    if module == NEEDS_A_PROJECT:
        return dict.fromkeys(found.__all__)
    return {name: getattr(found, name) for name in found.__all__}


def unrecorded_lines() -> list[str]:
    """Returns the lines of today's public API that the snapshot lacks. An object with several names
    is described under the first one."""
    public = [
        (module, name, value)
        for module in (*_reference()["PUBLIC_MODULES"], "app", "client")
        for name, value in public_names(module).items()
    ]
    places = {id(value): (module, name) for module, name, value in reversed(public)}
    lines = set()
    for module, name, value in public:
        is_own = getattr(value, "__module__", "").startswith(("quorate", "cluster"))
        is_described = is_own and (inspect.isfunction(value) or inspect.isclass(value))
        if not is_described or places[id(value)] != (module, name):
            lines.add(f"{module} {name}")
            continue
        omitted = _reference()["internal_members"](value)
        for base in getattr(value, "__mro__", ())[1:]:
            if id(base) in places or base.__module__ == "builtins":
                omitted += {*_members(base)} - vars(value).keys()
        lines.update(_describe(module, name, value, omitted))
    return sorted(lines - {*RELEASED.read_text().splitlines()})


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


def _fault(line: str, names: dict[str, Any]) -> str:
    _, path, *before = line.split()
    name, _, member = path.partition(".")
    if name not in names:
        return "is gone"
    value = names[name]
    if member:
        if member not in _members(value):
            return "is gone"
        value = getattr(value, member, None)
    return "; ".join(_lost(before, _arguments(value))) if before else ""


@pytest.mark.in_ci
@pytest.mark.parametrize("module", MODULES)
def test_released_names_and_arguments_still_exist(module: str) -> None:
    if module in OPTIONAL_PACKAGES:
        pytest.importorskip(OPTIONAL_PACKAGES[module])
    lines = [line for line in RELEASED.read_text().splitlines() if line.startswith(f"{module} ")]
    names = public_names(module)
    assert [f"{line}: {fault}" for line in lines if (fault := _fault(line, names))] == []


def test_the_manual_and_the_examples_import_only_released_names() -> None:
    released = {tuple(line.split()[:2]) for line in RELEASED.read_text().splitlines()}
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md"), *(ROOT / "examples").rglob("*.py")]
    internal = [
        f"{page.relative_to(ROOT)}: {module}.{name}"
        for page in pages
        if page.parent.name != "understand"  # These pages are about Quorate's own code.
        for module, names in IMPORT.findall(page.read_text(encoding="utf-8"))
        for name in re.findall(r"\w+", re.sub(r" as \w+", "", names))
        if (module, name) not in released and f"{module}.{name}" not in MODULES
    ]
    assert internal == []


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
