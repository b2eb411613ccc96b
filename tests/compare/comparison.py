"""Runs the two sides of a comparison at the same time, and collects their facts."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from chaos.live.databases import PostgreSQL
from chaos.live.processes import free_ports
from tests.releases import RELEASES, ROOT, unpack

from .differences import Intention, read_intentions
from .facts import Facts
from .report import report
from .selection import selected_programs

CHECKOUT = "checkout"
LAST_RELEASE = [*RELEASES][-1]
OLDEST_RELEASE = "0.4.0"  # Earlier releases have no named applications.
SOURCES = ROOT / "build/compare/sources"
INHERITED_VARIABLES = ("PATH", "LANG", "TMPDIR")


class CannotCompare(Exception):
    """The comparison lacks something, which the message names."""


def _git(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = ["git", *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def commit_of(version: str) -> str:
    name = "HEAD" if version == CHECKOUT else RELEASES.get(version, version)
    if shutil.which("git"):
        found = _git("rev-parse", "--verify", "--end-of-options", f"{name}^{{commit}}")
        if found.returncode == 0:
            return found.stdout.strip()
    raise CannotCompare(f"the comparison needs git and a checkout that contains commit {name}")


def _contains(version: str, other: str) -> bool:
    if other == CHECKOUT:
        return version == CHECKOUT
    return _git("merge-base", "--is-ancestor", commit_of(other), commit_of(version)).returncode == 0


def intentions_between(baseline: str, candidate: str) -> list[Intention]:
    return [
        each
        for each in read_intentions()
        if _contains(each.after, baseline) and not _contains(each.after, candidate)
    ]


def _python_path(version: str) -> str:
    """Returns a path with the product of this version, and with the tests of the checkout."""
    if version == CHECKOUT:
        return str(ROOT)
    if not _contains(version, OLDEST_RELEASE):
        raise CannotCompare(f"{version} is too old: name {OLDEST_RELEASE} or a later commit")
    source = SOURCES / commit_of(version)
    if not source.exists():
        SOURCES.mkdir(parents=True, exist_ok=True)
        unfinished = Path(tempfile.mkdtemp(dir=SOURCES))
        unpack(source.name, unfinished, "quorate", "cluster").rename(source)
    return f"{source}{os.pathsep}{ROOT}"


def _start_side(
    folder: Path, patterns: list[str], variables: dict[str, str]
) -> subprocess.Popen[bytes]:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    http_port, raft_port = free_ports(2)
    environment = {name: os.environ[name] for name in INHERITED_VARIABLES if name in os.environ}
    environment |= {
        "HOME": str(folder),
        "PYTHONHASHSEED": "0",
        "PYTHONUNBUFFERED": "1",
        "QUORATE_NODES": f"http://127.0.0.1:{http_port}",
        "COMPARE_RAFT_ADDRESS": f"127.0.0.1:{raft_port}",
    }
    command = [sys.executable, "-m", "tests.compare.side", str(folder), *patterns]
    return subprocess.Popen(command, cwd=folder, env=environment | variables)


def _start_database(stack: ExitStack, patterns: list[str]) -> PostgreSQL | None:
    if not any(name.startswith("databases/") for name in selected_programs(patterns)):
        return None
    if reason := PostgreSQL.missing():
        raise CannotCompare(f"the subject `databases` cannot run: {reason}")
    return stack.enter_context(PostgreSQL())


def _facts_in(folder: Path) -> dict[str, Facts]:
    return {
        str(path.parent.relative_to(folder)): json.loads(path.read_text())
        for path in sorted(folder.rglob("facts.json"))
    }


def compare(baseline: str, candidate: str, patterns: list[str], folder: Path) -> bool:
    """Prints the differences, and returns whether all cases ran and only differ as intended."""
    paths = {"old": _python_path(baseline), "new": _python_path(candidate)}
    intentions = intentions_between(baseline, candidate)
    with ExitStack() as stack:
        database = _start_database(stack, patterns)
        sides = []
        for name, path in paths.items():
            variables = {"PYTHONPATH": path, "COMPARE_BASELINE_PATH": paths["old"]}
            if database is not None:
                variables["COMPARE_POSTGRESQL"] = database.new_database().url
            sides.append(stack.enter_context(_start_side(folder / name, patterns, variables)))
            stack.callback(sides[-1].kill)
        if any(side.wait() for side in sides):
            raise CannotCompare("one side has crashed, as the traceback above shows")
    required = []
    if patterns == ["*"] and commit_of(baseline) == commit_of(LAST_RELEASE):
        required = intentions
    return report(_facts_in(folder / "old"), _facts_in(folder / "new"), intentions, required)
