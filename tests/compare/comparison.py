"""Runs the two sides of a comparison at the same time, and collects their facts."""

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
from tests.releases import LAST_RELEASE, RELEASES, ROOT, unpack

from .differences import read_intentions
from .facts import Facts
from .report import report
from .selection import selected_programs

SOURCES = ROOT / "build/compare/sources"
INHERITED_VARIABLES = ("PATH", "LANG", "TMPDIR")


class CannotCompare(Exception):
    """The comparison lacks something, which the message names."""


def last_release_source() -> Path:
    """Returns a folder with the product of the last release."""
    commit = RELEASES[LAST_RELEASE]
    source = SOURCES / commit
    if not source.exists():
        command = ["git", "cat-file", "-e", commit]
        if not shutil.which("git") or subprocess.run(command, cwd=ROOT, check=False).returncode:
            raise CannotCompare(
                f"the comparison needs git and a checkout that contains commit {commit}"
            )
        SOURCES.mkdir(parents=True, exist_ok=True)
        unfinished = Path(tempfile.mkdtemp(dir=SOURCES))
        unpack(commit, unfinished, "quorate", "cluster").rename(source)
    # The release looks up its version in the metadata of its distribution.
    metadata = source / f"quorate_scheduler-{LAST_RELEASE}.dist-info/METADATA"
    if not metadata.exists():
        metadata.parent.mkdir(exist_ok=True)
        metadata.write_text(f"Name: quorate-scheduler\nVersion: {LAST_RELEASE}\n")
    return source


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


def compare(patterns: list[str], folder: Path, candidate: Path = ROOT) -> bool:
    """Prints the differences between the last release and the product in `candidate`. Returns
    whether all cases ran and only differ as intended."""
    sources = {"old": last_release_source(), "new": candidate}
    paths = {name: f"{source}{os.pathsep}{ROOT}" for name, source in sources.items()}
    intentions = read_intentions()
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
    required = intentions if patterns == ["*"] else []
    return report(_facts_in(folder / "old"), _facts_in(folder / "new"), intentions, required)
