"""Holds the rules of `import_rules` and the bounds of the code, by reading each syntax tree."""

import ast
import gc
import re
from collections import Counter
from collections.abc import Iterator
from functools import cache
from itertools import chain
from pathlib import Path

import make_places
import pytest
from import_rules import (
    DETERMINISTIC,
    ROOT,
    code_faults,
    float_faults,
    import_faults,
    imports,
    module_name,
    nodes,
    parsed,
    purity_faults,
    python_files,
    set_walk_faults,
    under,
)

FILES = python_files()
PRODUCT = [path for path in FILES if not under(module_name(path), "tests")]
NAMES = [module_name(path) for path in PRODUCT]


@pytest.fixture(autouse=True, scope="module")
def no_collector() -> Iterator[None]:
    """It would look for garbage among millions of nodes, and there is none."""
    gc.disable()
    yield
    gc.enable()


def text_of(path: Path) -> str:
    return path.read_text(encoding="utf-8")


def test_imports_point_down() -> None:
    faults = [
        import_faults(module_name(path), text_of(path), path.name == "__init__.py")
        for path in PRODUCT
    ]
    assert [*chain(*faults)] == []


def test_no_module_runs_text_as_code() -> None:
    faults = [code_faults(module_name(path), text_of(path)) for path in PRODUCT]
    assert [*chain(*faults)] == []


def test_pure_modules_are_pure() -> None:
    faults = []
    for path in PRODUCT:
        module, source = module_name(path), text_of(path)
        faults += purity_faults(module, source)
        if under(module, *DETERMINISTIC):
            faults += float_faults(module, source) + set_walk_faults(module, source)
    assert faults == []


def test_every_module_says_why_it_exists() -> None:
    silent = [
        module_name(path)
        for path in PRODUCT
        if (source := text_of(path)).strip() and not ast.get_docstring(parsed(source))
    ]
    assert silent == []


def test_files_of_tests_have_names_of_their_own() -> None:
    """Or pytest finds only one of them, unless they lie in packages."""
    names = Counter(
        path.name
        for path in FILES
        if path.name.startswith("test_") and not path.with_name("__init__.py").exists()
    )
    assert [name for name, count in names.items() if count > 1] == []


# Every guard of consensus and every known defect of its library has its tests.

GUARDS = ROOT / "cluster" / "consensus" / "guards.py"


def guard_names(source: str) -> list[str]:
    """The keys of GUARDS."""
    for node in parsed(source).body:
        target = node.targets[0] if isinstance(node, ast.Assign) else None
        if isinstance(target, ast.Name) and target.id == "GUARDS":
            return list(ast.literal_eval(node.value))  # type: ignore[attr-defined]
    return []


def missing_tests(page: str, tests: dict[str, set[str]]) -> list[str]:
    """What a page names as `file::test` and no such file has."""
    named = re.findall(r"`(test_\w+)::(test_\w+)`", page)
    return [f"{file}::{name}" for file, name in named if name not in tests.get(file, set())]


@cache
def known_tests() -> dict[str, set[str]]:
    found: dict[str, set[str]] = {}
    for path in FILES:
        if path.name.startswith("test_"):
            names = re.findall(r"^\s*(?:async )?def (test_\w+)", text_of(path), re.MULTILINE)
            found.setdefault(path.stem, set()).update(names)
    return found


def test_every_guard_is_switched_off_in_some_test() -> None:
    names = guard_names(GUARDS.read_text(encoding="utf-8"))
    tests = "".join(p.read_text(encoding="utf-8") for p in (ROOT / "tests/consensus").rglob("*.py"))
    assert len(names) > 30
    assert [name for name in names if f'"{name}"' not in tests] == []


def test_every_test_that_shows_a_promise_exists() -> None:
    page = (ROOT / "docs" / "judge" / "reliability.md").read_text(encoding="utf-8")
    assert page.count("::test_") > 4
    assert missing_tests(page, known_tests()) == []


@pytest.mark.parametrize(
    "items",
    [
        ("A", [*range(1, 12)]),
        ("B", [*range(1, 14)]),
        ("C", [*range(1, 13)]),
        ("D", [*range(1, 5)]),
    ],
    ids=lambda items: items[0],
)
def test_every_known_defect_is_told_and_has_a_test(items: tuple[str, list[int]]) -> None:
    told = GUARDS.read_text(encoding="utf-8")
    tests = {name for file, names in known_tests().items() if "consensus" in file for name in names}
    letter, numbers = items
    assert [n for n in numbers if f"\n    # {letter}{n}: " not in told] == []
    named = [f"test_{letter.lower()}{n}_" for n in numbers]
    assert [start for start in named if not any(test.startswith(start) for test in tests)] == []


def effects_not_asked_for(source: str) -> set[str]:
    """Kinds of effects that a subscriber looks at and is never called for."""
    found: set[str] = set()
    for kind in (node for node in nodes(source) if isinstance(node, ast.ClassDef)):
        asked = {
            text.value
            for node in ast.walk(kind)
            if (isinstance(node, ast.Call) and ast.unparse(node.func).endswith(".on_effects"))
            or (isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "feeds_on")
            for text in ast.walk(node)
            if isinstance(text, ast.Constant)
        }
        for method in kind.body if asked else ():
            if isinstance(method, ast.FunctionDef) and method.name in ("feed", "_on_effects"):
                read = {n.attr for n in ast.walk(method) if isinstance(n, ast.Attribute)
                        and ast.unparse(n.value) == "effects"}  # fmt: skip
                found |= read - asked
    return found


def test_who_looks_at_effects_asks_for_them() -> None:
    paths = [path for path in FILES if under(module_name(path), "cluster")]
    assert {
        path.name: missed for path in paths if (missed := effects_not_asked_for(text_of(path)))
    } == {}
    source = "class A:\n feeds_on = ('a',)\n def feed(self, effects): effects.a, effects.b"
    assert effects_not_asked_for(source) == {"b"}


def test_the_tree_was_found() -> None:
    assert {"cluster.timerwheel", "cluster.machine", "cluster.consensus"} <= set(NAMES)


# The rules themselves, on sources that break them.


@pytest.mark.parametrize(
    ("module", "source", "fault"),
    [
        ("cluster.machine.jobs.moves", "import time", "may not import time"),
        ("cluster.machine.jobs.moves", "from os import path", "may not import os"),
        ("cluster.machine.jobs.moves", "def f():\n    import random", "may not import random"),
        (
            "cluster.machine.jobs.moves",
            "from cluster.clock import Clock",
            "may not import cluster.clock",
        ),
        ("cluster.machine.jobs.moves", "from cluster.policy import cron", "beside cluster.policy"),
        ("cluster.timerwheel", "import uuid", "may not import uuid"),
        ("cluster.timerwheel", "import cluster.clock", "may not import cluster"),
        ("cluster.policy.cron", "import asyncio", "may not import asyncio"),
        ("cluster.policy.cron", "from random import Random", "may not import random"),
        ("cluster.policy.cron", "from cluster import raft_state", "below or beside"),
        ("cluster.actors.workers.registry", "from aiohttp import web", "may not import aiohttp"),
        ("cluster.actors.workers.registry", "from ...api import app", "may not import cluster.api"),
        (
            "cluster.raft_state",
            "import cluster.actors.workers.registry",
            "may not import cluster.actors",
        ),
        ("cluster.projections.metrics", "import cluster.raft_state", "below or beside"),
        ("cluster.api.jobs.single", "import pysyncobj.config", "may not import pysyncobj"),
        ("cluster.api.jobs.single", "from cluster.machine import tables", "cluster.machine.tables"),
        ("cluster.history.store", "import pysyncobj", "only cluster.consensus may"),
        ("cluster.consensus.engine", "import pickle", "may not import pickle"),
        ("cluster.consensus.engine", "from cluster.machine import apply", "below or beside"),
        ("cluster.consensus.engine", "import quorate", "may not import quorate"),
        ("quorate.client", "from cluster.settings import Settings", "may not import cluster"),
        ("quorate.wire.parsing.text", "from quorate.client import Client", "nothing of ours"),
        ("cluster.novelty", "", "no place in RANKS"),
    ],
)
def test_a_forbidden_import_is_found(module: str, source: str, fault: str) -> None:
    assert any(fault in line for line in import_faults(module, source))


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("cluster.machine.jobs.moves", "from cluster.timerwheel import TimerWheel"),
        ("cluster.machine.jobs.moves", "from . import tables\nfrom .tables import Job"),
        ("cluster.consensus.engine", "import time, os, pysyncobj"),
        ("cluster.api.jobs.single", "from aiohttp import web\nfrom cluster.machine import views"),
        ("cluster.main", "from cluster.node import Node"),
        ("cluster", "from cluster.node import Node"),
        ("quorate.testing", "from cluster import Node"),
        ("cluster.settings.layers", "from quorate.wire.parsing.switches import parse_switch"),
        ("quorate.node", "from cluster.node import Node"),
        ("quorate.testing.cluster", "from cluster import Node"),
    ],
)
def test_an_allowed_import_is_not(module: str, source: str) -> None:
    assert import_faults(module, source) == []


def test_handlers_are_found_where_they_are() -> None:
    """After a change of a path: PYTHONPATH=. python tests/api/make_places.py"""
    assert make_places.TARGET.read_text(encoding="utf-8") == make_places.text()


def test_relative_imports_are_resolved() -> None:
    source = "from . import a\nfrom ..b import c\nfrom .d import e"
    assert list(imports(source, "x.y.z", is_package=False)) == ["x.y.a", "x.b.c", "x.y.d.e"]
    assert list(imports(source, "x.y", is_package=True)) == ["x.y.a", "x.b.c", "x.y.d.e"]


def test_code_calls_are_found() -> None:
    source = "x = eval(text)\nexec(x)\nre.compile(y)\n__import__(z)"
    assert [line.split()[-1] for line in code_faults("quorate.app", source)] == [
        "eval()",
        "exec()",
        "__import__()",
    ]


def test_impure_calls_are_found() -> None:
    source = "x = hash('a')\ny = datetime.now(UTC)\nz = 1 / 2\nfor q in {1, 2}: pass"
    assert len(purity_faults("cluster.machine.jobs.moves", source)) == 2
    assert len(purity_faults("cluster.policy.cron", source)) == 1
    assert purity_faults("cluster.api.jobs.single", source) == []
    assert len(float_faults("cluster.machine.jobs.moves", source)) == 1
    assert len(set_walk_faults("cluster.machine.jobs.moves", source)) == 1


def test_a_page_that_names_a_lost_test_is_found() -> None:
    page = "`test_a::test_x`, `test_a::test_y` and `test_b::test_x`"
    assert missing_tests(page, {"test_a": {"test_x"}}) == ["test_a::test_y", "test_b::test_x"]
    assert guard_names("GUARDS = {'a': 'x', 'b': 'y'}") == ["a", "b"]
