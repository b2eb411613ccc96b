"""Which module may import what, and what else is banned where: tables, and functions that find
what breaks them.

A new package has to be placed in `RANKS`. Nothing is executed or imported, so a broken module
cannot hide here.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parent.parent

# A module imports its own package and whatever has a lower rank; nothing of its own rank.
RANKS = {
    "node": 9,
    "cluster": 8,  # only the package's front door, cluster/__init__.py
    "cluster.node": 8,
    "cluster.main": 8,
    "cluster.serving": 7,
    "cluster.api": 5,
    "cluster.actors": 4,
    "cluster.raft_state": 3,
    "cluster.level_file": 2,
    "cluster.step_store": 2,
    "cluster.consensus_settings": 2,
    "cluster.projections": 2,
    "cluster.backup": 3,
    "cluster.past": 4,
    "cluster.preflight": 4,
    "cluster.machine": 1,
    "cluster.consensus": 1,
    "cluster.policy": 1,
    "cluster.history": 2,
    "cluster.encryption": 1,
    "cluster.plan": 0,
    "cluster.timerwheel": 0,
    "cluster.scratch": 0,
    "cluster.fast_zlib": -1,
    "cluster.settings": 0,
    "cluster.clock": 0,
    "cluster.vitals": 0,
}
EMBEDDING = {"cluster", "cluster.node", "cluster.main"}  # one layer in three files

PURE = [
    *("asyncio", "logging", "os", "pathlib", "random", "secrets", "selectors", "signal", "socket"),
    *("subprocess", "sys", "threading", "time", "uuid"),
]
# What turns bytes into code.
UNSAFE = ["pickle", "_pickle", "dill", "cloudpickle", "shelve", "marshal"]
CODE_CALLS = {"eval", "exec", "compile", "__import__"}
# What the modules below a name may never import, whatever the ranks say.
FORBIDDEN = {
    "cluster": ["quorate", "chaos", "bench", "node", "tests", *UNSAFE],
    "quorate": ["cluster", "chaos", "bench", "node", "tests", "pysyncobj", *UNSAFE],
    "chaos": ["tests", "pysyncobj", *UNSAFE],
    "bench": ["tests", *UNSAFE],
    "node": ["pysyncobj", "pickle"],
    "cluster.api": ["pysyncobj", "cluster.machine.tables", "quorate"],
    "cluster.actors": ["aiohttp", "pysyncobj", "cluster.api"],
    "cluster.raft_state": ["aiohttp", "pysyncobj", "cluster.actors"],
    "cluster.projections": ["aiohttp", "pysyncobj"],
    "cluster.history": ["aiohttp", "pysyncobj"],
    "cluster.backup": ["aiohttp", "pysyncobj"],
    "cluster.past": ["aiohttp", "pysyncobj"],
    "cluster.settings": ["aiohttp", "asyncio", "pysyncobj"],
    "cluster.vitals": ["aiohttp", "pysyncobj", "cluster.machine"],
    "cluster.policy": [*PURE, "aiohttp", "pysyncobj", "cluster.clock", "cluster.history"],
    "cluster.machine": [*PURE, "aiohttp", "pysyncobj", "croniter", "datetime", "cluster.clock"],
    "cluster.plan": [*PURE, "aiohttp", "pysyncobj", "datetime", "croniter", "cluster"],
    "cluster.timerwheel": [*PURE, "aiohttp", "pysyncobj", "datetime", "cluster"],
}
ONLY_CONSENSUS_IMPORTS = "pysyncobj"
SHARED = ("quorate.wire",)  # stands below both worlds, and imports neither
# Join both worlds: for the tests of users, and for nodes inside their programs.
EXEMPT = {("quorate.testing", "cluster"), ("quorate.node", "cluster")}
DETERMINISTIC = ("cluster.machine", "cluster.timerwheel")
CLOCKLESS = (*DETERMINISTIC, "cluster.policy")
CLOCK_CALLS = {"now", "utcnow", "today"}


def python_files() -> list[Path]:
    folders = ["cluster", "quorate", "chaos", "bench", "tests"]
    found = [path for folder in folders for path in (ROOT / folder).rglob("*.py")]
    return sorted([*found, *ROOT.glob("*.py")])


@cache
def parsed(source: str) -> ast.Module:
    """Several rules look at each file."""
    return ast.parse(source)


@cache
def nodes(source: str) -> list[ast.AST]:
    return list(ast.walk(parsed(source)))


def module_name(path: Path) -> str:
    parts = list(path.relative_to(ROOT).with_suffix("").parts)
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


def under(name: str, *packages: str) -> bool:
    return any(name == package or name.startswith(package + ".") for package in packages)


def imports(source: str, module: str, is_package: bool) -> Iterator[str]:
    """Absolute names; `from a import b` counts as `a.b`, which may be a module or not."""
    for node in nodes(source):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = node.module or ""
            if node.level:
                parts = module.split(".")
                kept = parts[: len(parts) - node.level + is_package]
                base = ".".join([*kept, base] if base else kept)
            yield from (f"{base}.{alias.name}" for alias in node.names)


@cache
def layer(name: str) -> str | None:
    """The entry of RANKS that a module belongs to; None for what is not ours or not placed."""
    if name in EMBEDDING:
        return name
    places = [place for place in RANKS if place != "cluster" and under(name, place)]
    return max(places, key=len, default=None)


def import_faults(module: str, source: str, is_package: bool = False) -> list[str]:
    """What a module imports against the rules, one sentence each."""
    faults = []
    home = layer(module)
    if home is None and under(module, "cluster"):
        faults.append(f"{module} has no place in RANKS: decide which layer it belongs to")
    rules = [
        (package, other)
        for package, banned in FORBIDDEN.items()
        if under(module, package)
        for other in banned
        if not any(under(module, who) and other == what for who, what in EXEMPT)
    ]
    for name in imports(source, module, is_package):
        itself = under(module, "cluster.timerwheel") and under(name, "cluster.timerwheel")
        faults += [
            f"{module} imports {name}: {package} may not import {other}"
            for package, other in rules
            if under(name, other) and not itself and not under(name, *SHARED)
        ]
        if (
            under(module, *SHARED)
            and under(name, "quorate", "cluster")
            and not under(name, *SHARED)
        ):
            faults.append(
                f"{module} imports {name}: what both worlds share may import nothing of ours"
            )
        if (
            under(name, ONLY_CONSENSUS_IMPORTS)
            and under(module, "cluster")
            and not under(module, "cluster.consensus")
        ):
            faults.append(f"{module} imports {name}: only cluster.consensus may")
        target = layer(name) if under(name, "cluster", "node") else None
        if home is None or target is None or home == target or {home, target} <= EMBEDDING:
            continue
        if RANKS[target] >= RANKS[home]:
            faults.append(f"{module} imports {name}: {home} stands below or beside {target}")
    return faults


def purity_faults(module: str, source: str) -> list[str]:
    """Calls whose answer differs between runs or machines, in modules that must not have any."""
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


def float_faults(module: str, source: str) -> list[str]:
    """Float constants and true division: rounding must not decide what is in the state."""
    return [
        f"{module}:{node.lineno} computes with floats"
        for node in nodes(source)
        if (isinstance(node, ast.Constant) and isinstance(node.value, float))
        or (isinstance(node, ast.BinOp | ast.AugAssign) and isinstance(node.op, ast.Div))
    ]


def set_walk_faults(module: str, source: str) -> list[str]:
    """Loops over a set that is written in place: its order differs between processes."""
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
    """Calls that run text as code: nothing that came from outside may ever get near one."""
    return [
        f"{module}:{node.lineno} calls {node.func.id}()"
        for node in nodes(source)
        if isinstance(node, ast.Call)
        and isinstance(node.func, ast.Name)
        and node.func.id in CODE_CALLS
    ]
