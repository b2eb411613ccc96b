"""Pins the packages that each kind of process loads at its start.

Reading an annotation runs the lazy imports that it names, and a dataclass or struct reads its
annotations when it is defined. So one new field can load a heavy package without an eager import.
To record a package that is needed, run this file.
"""

import json
import subprocess
import sys
from pathlib import Path

import pytest

RECORDED = Path(__file__).with_name("loaded_modules.json")
PROGRAMS = {
    "import quorate": "import quorate",
    "sender": """
from quorate import Scheduler

@Scheduler(name="shop").task()
def add(a: int, b: int) -> int: ...

add.job(1, 2)
""",
    "worker": "import quorate.cli.processes.worker, quorate.worker",
    "node": "import cluster.main, cluster.node",
}


def packages_of(program: str) -> set[str]:
    """Returns the public top-level packages that a program loads, and Quorate's subpackages."""
    argv = [sys.executable, "-c", f"import sys\n{program}\nprint(*sys.modules)"]
    packages = set()
    for module in subprocess.check_output(argv, text=True).split():
        parts = module.split(".")
        packages.add(".".join(parts[: 2 if parts[0] in ("cluster", "quorate") else 1]))
    return {name for name in packages if not name.startswith("_")}


@pytest.mark.in_ci
@pytest.mark.real
@pytest.mark.parametrize("process", PROGRAMS)
def test_a_process_loads_only_its_recorded_packages(process: str) -> None:
    recorded = json.loads(RECORDED.read_text())[process].split()
    assert packages_of(PROGRAMS[process]) - packages_of("") - {*recorded} == set()


@pytest.mark.real
def test_a_client_loads_only_the_resources_that_it_uses() -> None:
    program = "import sys, quorate; quorate.Client('http://127.0.0.1:1').locks; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert "quorate.clients.resources.locks" in modules
    assert "quorate.clients.resources.backups" not in modules


if __name__ == "__main__":
    loaded = {name: " ".join(sorted(packages_of(program))) for name, program in PROGRAMS.items()}
    RECORDED.write_text(json.dumps(loaded, indent=2) + "\n")
