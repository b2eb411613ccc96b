"""Tests that pyright and mypy accept the code that the manual teaches, and flag mistakes in it."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.nightly import first

pytestmark = [pytest.mark.real, pytest.mark.timeout(400)]

ROOT = Path(__file__).parents[2]
PYRIGHT = Path(__file__).parent / "pyright/node_modules/.bin/pyright"
MISTAKES = """
from quorate import Schedular  # wrong
from quorate.outbox import Rely  # wrong
from quorate.django import TaskBakend  # wrong
from quorate.sensors import sensr  # wrong
from readme import app, send_receipt
from shop import send_receipt as with_context

app.task(max_retrys=5)  # wrong
send_receipt.submit_sync("7")  # wrong
send_receipt.submit_sync(7, kee="a")  # wrong
with_context.submit_sync(7, kee="a")  # wrong
number: int = send_receipt.submit_sync(7).result()  # wrong
"""
MYPY_CONFIG = """
[mypy]
follow_imports = {libraries}
cache_dir = /dev/null

[mypy-quorate.*,cluster.*]
follow_imports = normal
"""


def examples(page: Path) -> list[str]:
    return re.findall(r"(?ms)^```python\n(.*?)^```$", page.read_text(encoding="utf-8"))


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """A user's project with the README's code, the tutorial's files and the manual's imports."""
    files = {"readme.py": "".join(examples(ROOT / "README.md")), "mistakes.py": MISTAKES}
    for code in examples(ROOT / "docs/start/tutorial.md"):
        name = code.splitlines()[0].split()[-1]
        files[name] = files.get(name, "") + code
    manual = "".join(code for page in ROOT.glob("docs/**/*.md") for code in examples(page))
    imports = {*re.findall(r"(?m)^(?:from|import) quorate\b[\w., ]*(?=#|$)", manual)}
    files["imports.py"] = "".join(
        f"def case_{number}() -> None:\n    {line}\n" for number, line in enumerate(sorted(imports))
    )
    for name, code in files.items():
        (tmp_path / name).write_text(code, encoding="utf-8")
    return tmp_path


def wrong_lines(project: Path) -> set[tuple[str, int]]:
    return {
        (path.name, number)
        for path in project.glob("*.py")
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1)
        if line.endswith("# wrong")
    }


def output_of(project: Path, *command: str | Path) -> str:
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    return subprocess.run(
        command, cwd=project, env=environment, stdout=subprocess.PIPE, text=True, check=False
    ).stdout


@pytest.mark.skipif(
    not (shutil.which("node") and PYRIGHT.exists()),
    reason="needs Node, and npm ci in tests/docs/pyright",
)
def test_pyright_flags_exactly_the_mistakes(project: Path) -> None:
    calls = (ROOT / "tests/quorate/tasks/typed_calls.py").read_text(encoding="utf-8")
    calls = re.sub(r"# type: ignore\[(?!empty-body).*", "# wrong", calls)
    (project / "calls.py").write_text(calls, encoding="utf-8")
    report = output_of(project, PYRIGHT, "--outputjson", "--pythonpath", sys.executable)
    flagged = {
        (Path(each["file"]).name, each["range"]["start"]["line"] + 1)
        for each in json.loads(report)["generalDiagnostics"]
    }
    assert flagged == wrong_lines(project)


@pytest.mark.parametrize("libraries", first(1, ["skip", "normal"]))
def test_mypy_flags_exactly_the_mistakes(project: Path, libraries: str) -> None:
    """Most of mypy's time goes into the source of the libraries that Quorate imports."""
    (project / "mypy.ini").write_text(MYPY_CONFIG.format(libraries=libraries), encoding="utf-8")
    report = output_of(project, sys.executable, "-m", "mypy", "--strict", ".")
    flagged = {(name, int(line)) for name, line in re.findall(r"(?m)^(\S+):(\d+): error", report)}
    assert flagged == wrong_lines(project), report
