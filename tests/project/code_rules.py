"""Finds calls that are banned in some packages. `.importlinter` has the import rules.

Nothing is executed or imported, so a broken module cannot hide here.
"""

import ast
import re
from collections.abc import Iterator
from functools import cache
from importlib.util import resolve_name
from pathlib import Path

ROOT = Path(__file__).parents[2]

CODE_CALLS = {"eval", "exec", "compile", "__import__"}
DETERMINISTIC = ("cluster.machine", "cluster.timerwheel")
CLOCKLESS = (*DETERMINISTIC, "cluster.policy", "cluster.insight.forecast.discrete_time_model")
CLOCK_CALLS = {"now", "utcnow", "today"}
IMPORT_CALLS = ("import_module", "__import__")
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)

# The packages and modules that may name a feature level that no node serves.
READERS_OF_OLD_DATA = ("cluster.machine", "cluster.history.schema", "cluster.recovery")
LEVEL_NAME = re.compile(r"\b(?:LEVEL_|[Ll]evels? )(\d+)\b|\blevel\w* ?[<>]=? ?(\d\d+)\b")


def python_files() -> list[Path]:
    folders = ["cluster", "quorate", "chaos", "bench", "tests"]
    found = [path for folder in folders for path in (ROOT / folder).rglob("*.py")]
    return sorted([*found, *ROOT.glob("*.py")])


@cache
def parsed(source: str) -> ast.Module:
    """Parses `source`. The result is cached, because several rules check each file."""
    return ast.parse(source)


@cache
def nodes(source: str) -> list[ast.AST]:
    return list(ast.walk(parsed(source)))


def module_name(path: Path) -> str:
    parts = list(path.relative_to(ROOT).with_suffix("").parts)
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


def under(name: str, *packages: str) -> bool:
    return any(name == package or name.startswith(package + ".") for package in packages)


def purity_faults(module: str, source: str) -> list[str]:
    """Finds calls of `hash()` and of clocks in modules that must be deterministic."""
    faults = []
    for node in nodes(source):
        if not isinstance(node, ast.Call):
            continue
        function = node.func
        if isinstance(function, ast.Name) and function.id == "hash":
            if under(module, *DETERMINISTIC):
                faults.append(f"{module}:{node.lineno} calls hash(): it differs per process")
        elif (
            isinstance(function, ast.Attribute)
            and function.attr in CLOCK_CALLS
            and under(module, *CLOCKLESS)
        ):
            faults.append(f"{module}:{node.lineno} reads a clock: take the time as an argument")
    return faults


def old_level_faults(module: str, source: str, oldest_served: int) -> list[str]:
    """Finds the names of feature levels up to `oldest_served`, in code, comments and messages. A
    comparison with that level itself is always true in live code."""
    if under(module, *READERS_OF_OLD_DATA):
        return []
    return [
        f"{module}:{number} names {match[0]}: fold the branch, or move it to a reader of old data"
        for number, line in enumerate(source.splitlines(), 1)
        for match in LEVEL_NAME.finditer(line)
        if 2 < int(match[1] or match[2]) <= oldest_served
    ]


def source_file(module: str) -> Path | None:
    """Returns the file of one of the project's modules, or None for any other name."""
    stem = ROOT.joinpath(*module.split("."))
    return next(filter(Path.is_file, (stem / "__init__.py", stem.with_suffix(".py"))), None)


def _imports_at_start(path: Path) -> Iterator[str]:
    """Yields the modules from which a file takes names outside its functions."""
    package = ".".join(path.parent.relative_to(ROOT).parts)
    waiting: list[ast.AST] = [parsed(path.read_text(encoding="utf-8"))]
    while waiting:
        node = waiting.pop()
        if isinstance(node, ast.Import):
            yield from (each.name for each in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = resolve_name("." * node.level + (node.module or ""), package)
            for each in node.names:
                yield f"{base}.{each.name}" if source_file(f"{base}.{each.name}") else base
        elif isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING":
            waiting += node.orelse
        elif not isinstance(node, FUNCTIONS):
            waiting += ast.iter_child_nodes(node)


def reached_from(modules: list[str]) -> dict[str, Path]:
    """Returns these modules, and each of the project's modules that they import, however
    indirectly."""
    reached: dict[str, Path] = {}
    waiting = [*modules]
    while waiting:
        module = waiting.pop()
        if module not in reached and (path := source_file(module)):
            reached[module] = path
            waiting += _imports_at_start(path)
    return reached


def functions_that_import(module: str, source: str) -> set[str]:
    """Finds the functions that import a module when they are called."""
    return {
        f"{module}.{getattr(function, 'name', '<lambda>')}"
        for function in nodes(source)
        if isinstance(function, FUNCTIONS)
        for node in ast.walk(function)
        if isinstance(node, ast.Import | ast.ImportFrom)
        or (isinstance(node, ast.Call) and ast.unparse(node.func).endswith(IMPORT_CALLS))
    }


def float_faults(module: str, source: str) -> list[str]:
    """Finds float constants and true division, because rounding must not affect the state."""
    return [
        f"{module}:{node.lineno} computes with floats"
        for node in nodes(source)
        if (isinstance(node, ast.Constant) and isinstance(node.value, float))
        or (isinstance(node, ast.BinOp | ast.AugAssign) and isinstance(node.op, ast.Div))
    ]


def set_walk_faults(module: str, source: str) -> list[str]:
    """Finds loops over a set literal or `set()` call, whose order differs between processes."""
    iterables = [
        node.iter for node in nodes(source) if isinstance(node, ast.For | ast.comprehension)
    ]
    return [
        f"{module}:{walked.lineno} walks over a set: sort it or use a dict"
        for walked in iterables
        if isinstance(walked, ast.Set | ast.SetComp)
        or (
            isinstance(walked, ast.Call)
            and isinstance(walked.func, ast.Name)
            and walked.func.id in ("set", "frozenset")
        )
    ]


def code_faults(module: str, source: str) -> list[str]:
    """Finds calls that run text as code, which external input must never be able to reach."""
    return [
        f"{module}:{node.lineno} calls {node.func.id}()"
        for node in nodes(source)
        if isinstance(node, ast.Call)
        and isinstance(node.func, ast.Name)
        and node.func.id in CODE_CALLS
    ]
