"""Reduces the SDK and API tests of the last release to those that use only public names.

The unit is a top-level statement of a module. A statement is internal if it

* imports a name of Quorate that `released_names.txt` lacks, or a test helper from outside `HARNESS`
  and the release's own folders;
* uses a private attribute, patches something by its path, or looks into a node;
* starts a node at a feature level that today's nodes no longer serve; or
* refers to an internal statement, asks for an internal fixture, or names a program with either.

Internal statements are blanked, so a module still imports after the internals have changed.
"""

import ast
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from tests.releases import ROOT

FOLDERS = ("tests/api", "tests/quorate", "tests/services")  # A release may lack some of them.
# These files provide nodes, so they must know the internals. Today's versions replace the old ones.
HARNESS = (
    "tests/api/conftest.py",
    "tests/api/acceptor_rig.py",
    "tests/api/api_fakes.py",
    "tests/api/openapi_document.py",
    "tests/api/tenants_rig.py",
    "tests/quorate/canned_node.py",
    "tests/quorate/conftest.py",
    "tests/quorate/observed_nodes.py",
    "tests/services/conftest.py",
)
NEUTRAL_HELPERS = ("tests.nightly", "tests.own_process", "tests.databases", "tests.stopped_clock")
INTERNAL_PACKAGES = ("quorate", "cluster", "tests", "chaos", "bench", "playwright")
PUBLIC = {
    f"{module}.{path.partition('.')[0]}"
    for line in (ROOT / "tests/quorate/public_api/released_names.txt").read_text().splitlines()
    for module, path, *_ in [line.split()]
}
PUBLIC_MODULES = {name.rpartition(".")[0] for name in PUBLIC}
# Of a node of the harness, a test may only move the clock.
INTERNAL_ATTRIBUTE = re.compile(
    r".*\.(_(?!_)\w+|raft|services|acceptor)|(.*\.)?node\.(?!wall$)\w+", re.S
)
PATCHED_PATH = re.compile(r"(quorate|cluster)\..*|_(?!_)\w+")
PROGRAM = re.compile(r"\b(?!test_|conftest)(?:\w+_\w+|\w+(?=\.py))")
EVERYTHING = "*"  # All tests of a module depend on a statement that defines this name.


@dataclass
class Module:
    path: Path
    statements: list[ast.stmt]
    internal_names: set[str] = field(default_factory=set)
    internal_lines: set[int] = field(default_factory=set)

    @property
    def name(self) -> str:
        return self.path.parent.name if self.path.stem == "__init__" else self.path.stem


def _is_internal_path(path: str) -> bool:
    is_public = path in PUBLIC or path in PUBLIC_MODULES or path.startswith(NEUTRAL_HELPERS)
    return path.partition(".")[0] in INTERNAL_PACKAGES and not is_public


def _needs_deleted_behaviour(node: ast.AST) -> bool:
    return isinstance(node, ast.keyword) and node.arg == "feature_level_max"


def _imports(statement: ast.AST) -> Iterator[tuple[str, str]]:
    """Yields each name that an import binds, with the path that it imports."""
    if isinstance(statement, ast.Import | ast.ImportFrom):
        prefix = f"{statement.module}." if isinstance(statement, ast.ImportFrom) else ""
        for each in statement.names:
            yield each.asname or each.name.partition(".")[0], prefix + each.name


def imported_paths(file: Path) -> set[str]:
    return {path for node in ast.walk(ast.parse(file.read_bytes())) for _, path in _imports(node)}


def _defined(statement: ast.stmt) -> set[str]:
    """Returns the names that a statement defines or changes. `@app.task` changes `app`."""
    if not isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        names = {
            each.id
            for each in ast.walk(statement)
            if isinstance(each, ast.Name) and isinstance(each.ctx, ast.Store)
        }
        return {EVERYTHING} if not names or "pytestmark" in names else names
    decorators = " ".join(map(ast.unparse, statement.decorator_list))
    changed = re.findall(r"(\w+)\.(?:task|workflow|on_\w+)\b", decorators)
    return {statement.name, *changed, *[EVERYTHING] * ("autouse=True" in decorators)}


def _evaluated(statement: ast.stmt) -> Iterator[ast.AST]:
    """Yields the parts of a statement, except the annotations of a test, which nobody reads."""
    arguments = []
    if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef):
        arguments = statement.args.args if statement.name.startswith("test_") else []
    unread = {part for each in arguments if each.annotation for part in ast.walk(each.annotation)}
    return (each for each in ast.walk(statement) if each not in unread)


class Suite:
    """The test modules of a release below `folder`, and which of their statements are internal."""

    def __init__(self, folder: Path) -> None:
        files = sorted(file for name in FOLDERS for file in (folder / name).rglob("*.py"))
        self.modules = [
            Module(file, ast.parse(file.read_bytes()).body)
            for file in files
            if file.relative_to(folder).as_posix() not in HARNESS
        ]
        self._by_name = {module.name: module for module in self.modules}
        while sum(map(self._spread, self.modules)):
            pass

    def _is_internal_import(self, path: str) -> bool:
        source, _, name = path.partition(".")
        if source in self._by_name and source not in INTERNAL_PACKAGES:
            internal = self._by_name[source].internal_names
            return bool(internal & {name, EVERYTHING} if name else internal)
        return _is_internal_path(path)

    def _spread(self, module: Module) -> int:
        """Marks more statements and names of the module as internal, and returns how many."""
        before = len(module.internal_names) + len(module.internal_lines)
        aliases = dict(pair for each in module.statements for pair in _imports(each))
        names = module.internal_names
        names.update(name for name, path in aliases.items() if self._is_internal_import(path))
        for other in self.modules:
            if other.path.name == "conftest.py" and other.path.parent in module.path.parents:
                names.update(other.internal_names - {*aliases})
        for statement in module.statements:
            if statement.lineno in module.internal_lines or any(_imports(statement)):
                continue
            if EVERYTHING in names or any(
                _needs_deleted_behaviour(each) or self._is_internal(each, names, aliases)
                for each in _evaluated(statement)
            ):
                module.internal_lines.add(statement.lineno)
                names.update(_defined(statement))
        return len(names) + len(module.internal_lines) - before

    def _is_internal(self, node: ast.AST, names: set[str], aliases: dict[str, str]) -> bool:
        match node:
            case ast.Name(id=name, ctx=ast.Load()) | ast.arg(arg=name):
                return name in names
            case ast.Constant(value=str(text)):  # It may name a helper that runs as a program.
                named = map(self._by_name.get, PROGRAM.findall(text))
                return any(each and each.internal_lines for each in named)
            case ast.Attribute(value=ast.Name(id="self" | "cls")):
                return False
            case ast.Attribute(value=ast.Name(id=name)) if aliases.get(name) in PUBLIC_MODULES:
                return _is_internal_path(f"{aliases[name]}.{node.attr}")
            case ast.Attribute():
                owner = getattr(node.value, "attr", None) or getattr(node.value, "id", "")
                return bool(INTERNAL_ATTRIBUTE.fullmatch(f"{owner}.{node.attr}"))
            case ast.Call(func=ast.Name(id=called) | ast.Attribute(attr=called)):
                texts = [each.value for each in node.args if isinstance(each, ast.Constant)]
                if called == "usefixtures":
                    return not names.isdisjoint(texts)
                is_patch = called in ("setattr", "delattr", "patch", "object")
                return is_patch and any(PATCHED_PATH.fullmatch(str(each)) for each in texts)
        return any(self._is_internal_import(path) for _, path in _imports(node))

    def count(self) -> tuple[int, int]:
        """Returns the number of public test functions, and of all."""
        is_public = [
            each.lineno not in module.internal_lines
            for module in self.modules
            for each in module.statements
            if module.path.name.startswith("test_") and getattr(each, "name", "")[:5] == "test_"
        ]
        return sum(is_public), len(is_public)

    def remove_internals(self) -> None:
        """Rewrites the files. The remaining statements keep their line numbers."""
        for module in self.modules:
            lines = module.path.read_text(encoding="utf-8").split("\n")
            for each in module.statements:
                replacement = ""
                if isinstance(each, ast.Import | ast.ImportFrom):
                    bound = zip(each.names, [*_imports(each)], strict=True)
                    each.names = [
                        one for one, (name, _) in bound if name not in module.internal_names
                    ]
                    replacement = ast.unparse(each) if each.names else ""
                elif each.lineno not in module.internal_lines:
                    continue
                first = min(one.lineno for one in [each, *getattr(each, "decorator_list", ())])
                lines[first - 1 : each.end_lineno] = [replacement] + [""] * (
                    (each.end_lineno or first) - first
                )
            module.path.write_text("\n".join(lines), encoding="utf-8")
