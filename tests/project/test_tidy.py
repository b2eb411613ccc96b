"""Checks the contracts of `.importlinter` and the rules of `code_rules`, without running code."""

import ast
import gc
import re
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from functools import cache
from itertools import chain
from pathlib import Path

import make_route_locations
import pytest
from code_rules import (
    DETERMINISTIC,
    ROOT,
    code_faults,
    float_faults,
    functions_that_import,
    module_name,
    nodes,
    old_level_faults,
    parsed,
    purity_faults,
    python_files,
    reached_from,
    set_walk_faults,
    under,
)

from cluster.machine.base.feature_levels import OLDEST_SERVED_LEVEL
from quorate.wire.schedule_logical_time import LogicalTime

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


def lint_imports(folder: Path) -> subprocess.CompletedProcess[str]:
    argv = [str(Path(sys.executable).with_name("lint-imports")), "--no-cache"]
    env = {"COLUMNS": "200", "PYTHONUTF8": "1"}
    return subprocess.run(argv, cwd=folder, env=env, capture_output=True, text=True, check=False)


@pytest.mark.real
def test_imports_keep_their_contracts() -> None:
    ended = lint_imports(ROOT)
    assert ended.returncode == 0, ended.stdout + ended.stderr


def test_only_the_state_machine_and_the_readers_of_files_name_an_old_level() -> None:
    faults = [
        fault
        for path in PRODUCT
        if under(name := module_name(path), "cluster", "quorate")
        for fault in old_level_faults(name, text_of(path), OLDEST_SERVED_LEVEL)
    ]
    assert faults == []


@pytest.mark.parametrize(
    "source", ["level >= LEVEL_17", "state.level < 13", "# below feature level 12", '"level 5"']
)
def test_an_old_level_is_found(source: str) -> None:
    assert old_level_faults("cluster.api.jobs", source, 17)
    assert not old_level_faults("cluster.machine.reducers.jobs", source, 17)
    assert not old_level_faults("cluster.api.jobs", source, 4)


JOB_STORAGE = ("cluster.machine.stored.jobs.storage", "cluster.machine.reducers.jobs.storage")
# Patterns of what only the job storage may do, each with an example.
STORAGE_ONLY = {
    "TakenJobs": "isinstance(jobs, TakenJobs)",
    r"(?<!stored\.)jobs\.rows\b(?!\()": "tables.jobs.rows",
    r"jobs\.(unordered|blocks|block_of|in_blocks|part_holding)": "jobs.unordered",
    r"\.(block|slices)\b": "entry.block",
    r"isinstance\(\s*.*,.*\bJob\b": "isinstance(entry, Job)",
    r"(is|is not|==|!=|<=|case) \{?Job\b": "set(map(type, entries)) == {Job}",
    r"storage\S* import (\([^)]*|.*)\b(Block(Span|Run)?|Slice)\b": "storage.table import (\n Block",
    r"waiting_job_ranges\.(BlockSpan|BlockRun)\b": "waiting_job_ranges.BlockSpan",
    r"bulk_fast_paths(?!\.\w+\.with_fallback)(\.\w| import| as)": "bulk_fast_paths.cancel.attempt",
}


def outside_the_job_storage(pattern: str) -> list[str]:
    return [
        name
        for name, path in zip(NAMES, PRODUCT, strict=True)
        if under(name, "cluster") and not under(name, *JOB_STORAGE)
        if re.search(pattern, text_of(path))
    ]


@pytest.mark.parametrize("pattern", STORAGE_ONLY)
def test_only_the_job_storage_knows_the_form_of_a_job(pattern: str) -> None:
    """The contracts for the storage see modules, but not names, attributes or type tests."""
    assert re.search(pattern, STORAGE_ONLY[pattern])
    assert outside_the_job_storage(pattern) == []


def test_only_the_account_asks_the_volume_for_its_space() -> None:
    """Other code calls `Budgets`. The file system of consensus serves the tools that have no node,
    and so no account."""
    asking = re.compile(r"statv?fs|disk_usage")
    modules = [
        name for name, path in zip(NAMES, PRODUCT, strict=True) if asking.search(text_of(path))
    ]
    assert {name for name in modules if under(name, "cluster")} == {
        "cluster.vitals.budgets",
        "cluster.consensus.log.file_system_interface",
    }


def test_the_loaded_modules_are_copied_before_they_are_walked() -> None:
    """Even `list(sys.modules.items())` fails if another thread imports: it allocates tuples, so the
    garbage collector can run a finalizer, which lets that thread continue."""
    assert [path for path in PRODUCT if "sys.modules.items()" in text_of(path)] == []


def test_the_root_script_imports_neither_raft_nor_pickle() -> None:
    """The contracts cover packages only."""
    assert not re.search(r"(import|from) (pysyncobj|pickle)", text_of(ROOT / "node.py"))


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


def test_nothing_that_apply_reaches_imports_inside_a_function() -> None:
    """Such an import reads files, so it can fail on one node and succeed on the others."""
    machine = [name for name in NAMES if under(name, *DETERMINISTIC)]
    reached = reached_from([*machine, "cluster.state_memory.spilling"])
    assert {"cluster.utils.scratch_files", "quorate.wire.parsing.size_limits"} <= reached.keys()
    importing = [functions_that_import(name, text_of(path)) for name, path in reached.items()]
    assert {*chain(*importing)} == {
        "quorate.system.fork_safety.import_module",  # A function that calls it is found too.
        "quorate.wire.schedule_logical_time.local_time",  # The next test covers its callers.
    }


@pytest.mark.real
def test_ruff_bans_lazy_imports_in_all_that_apply_reaches(tmp_path: Path) -> None:
    machine = [name for name in NAMES if under(name, *DETERMINISTIC)]
    reached = reached_from([*machine, "cluster.state_memory.spilling"]).values()
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    for path in reached:
        copy = tmp_path / path.relative_to(ROOT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_text("lazy import os\n")
    ruff = [sys.executable, "-m", "ruff", "check", "--no-cache", "--output-format=concise"]
    ended = subprocess.run(ruff, cwd=tmp_path, capture_output=True, text=True, check=False)
    banned = re.findall(r"(?m)^(\S+?):\d+:\d+: TID254", ended.stdout)
    assert {ROOT / name for name in banned} == {*reached}


def test_the_machine_stores_logical_times_without_loading_their_zones() -> None:
    methods = {name for name in vars(LogicalTime) if not name.startswith("_")}
    methods -= {*LogicalTime.__struct_fields__, "read", "texts"}  # Other rows have a field `texts`.
    call = re.compile(rf"\.({'|'.join(sorted(methods))})\b|\.texts\(|\blocal_time\b")
    assert call.search("job.logical.run_date")
    machine = [path for path in PRODUCT if under(module_name(path), *DETERMINISTIC)]
    assert [path for path in machine if call.search(text_of(path))] == []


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


def test_every_test_of_the_sdk_is_in_a_folder() -> None:
    """Put a test into the folder of its subject, or of the package that it tests."""
    assert [path.name for path in (ROOT / "tests" / "quorate").glob("test_*.py")] == []


def test_no_test_module_imports_another() -> None:
    """Shared helpers belong in a module whose name does not start with `test_`."""
    modules = [path for path in FILES if path.name.startswith("test_")]
    statement = re.compile(r"(?m)^ *(?:from|import) (?:tests[\w.]*(?:\.| import ))?test_\w+")
    assert [path.name for path in modules if statement.search(text_of(path))] == []


# Every guard of consensus and every known defect of its library has its tests.

GUARDS = ROOT / "cluster" / "consensus" / "pysyncobj_safety_guards.py"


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


FORBIDDEN_IMPORTS = {
    "cluster.machine.apply": "time",
    "cluster.machine.stored.locks.rows": "cluster.machine.reducers.locks.views",
    "cluster.machine.stored.tenants.rows": "cluster.machine.stored.shards.rows",
    "cluster.machine.reducers.tenants.quotas": "cluster.machine.reducers.shards.shard_map",
    "cluster.timerwheel": "datetime",
    "cluster.raft_state": "cluster.api",
    "cluster.history": "pysyncobj",
    "cluster.consensus": "pickle",
    "cluster.insight": "cluster.actors.proposals",
    "cluster.api.server": "quorate.errors",
    "cluster.machine.views": "cluster.machine.stored.jobs.storage.blocks",
    "cluster.services.base.errors": "cluster.machine.reducers.jobs.storage.bulk_fast_paths",
    "quorate.system": "quorate.wire",
    "quorate.wire": "quorate.clients",
    "quorate.clients": "quorate.application",
    "quorate.worker": "quorate.contrib",
    "quorate.cli": "cluster.settings",
    "quorate.contrib.mcp": "quorate.executors.base",
}


@pytest.mark.real
def test_forbidden_imports_are_found(tmp_path: Path) -> None:
    for package in ("quorate", "cluster", "chaos", "bench"):
        ignore = shutil.ignore_patterns(
            "__pycache__"
        )  # Tests that run beside this one write there.
        shutil.copytree(ROOT / package, tmp_path / package, ignore=ignore)
    shutil.copy(ROOT / ".importlinter", tmp_path)
    for module, imported in FORBIDDEN_IMPORTS.items():
        path = tmp_path / module.replace(".", "/")
        path = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
        path.write_text(f"{text_of(path)}\ndef lazy():\n    import {imported}\n", encoding="utf-8")
    (tmp_path / "quorate" / "unplaced.py").touch()
    report = " ".join(lint_imports(tmp_path).stdout.split())
    expected = [f"{module} -> {imported} " for module, imported in FORBIDDEN_IMPORTS.items()]
    assert [each for each in (*expected, "quorate.unplaced") if each not in report] == []


def test_handlers_are_found_where_they_are() -> None:
    """After a change of a path: PYTHONPATH=. python tests/api/make_route_locations.py"""
    assert make_route_locations.TARGET.read_text(encoding="utf-8") == make_route_locations.text()


def test_code_calls_are_found() -> None:
    source = "x = eval(text)\nexec(x)\nre.compile(y)\n__import__(z)"
    assert [line.split()[-1] for line in code_faults("quorate.application.app", source)] == [
        "eval()",
        "exec()",
        "__import__()",
    ]


def test_imports_inside_functions_are_found() -> None:
    source = (
        "import os\n"
        "def plain(): return os\n"
        "def late():\n  if os: from a import b\n"
        "class Row:\n  async def load(self): import a\n"
        "by_name = lambda: importlib.import_module('a')\n"
    )
    assert functions_that_import("m", source) == {"m.late", "m.load", "m.<lambda>"}


def test_impure_calls_are_found() -> None:
    source = "x = hash('a')\ny = datetime.now(UTC)\nz = 1 / 2\nfor q in {1, 2}: pass"
    assert len(purity_faults("cluster.machine.reducers.jobs.create_cancel_expire", source)) == 2
    assert len(purity_faults("cluster.policy.cron", source)) == 1
    assert purity_faults("cluster.services.jobs.single_jobs", source) == []
    assert len(float_faults("cluster.machine.reducers.jobs.create_cancel_expire", source)) == 1
    assert len(set_walk_faults("cluster.machine.reducers.jobs.create_cancel_expire", source)) == 1


def test_a_page_that_names_a_lost_test_is_found() -> None:
    page = "`test_a::test_x`, `test_a::test_y` and `test_b::test_x`"
    assert missing_tests(page, {"test_a": {"test_x"}}) == ["test_a::test_y", "test_b::test_x"]
    assert guard_names("GUARDS = {'a': 'x', 'b': 'y'}") == ["a", "b"]
