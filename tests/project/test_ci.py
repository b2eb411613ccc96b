"""Tests that CI cannot pass by skipping tests, and that its pinned versions are current."""

import os
import re
import subprocess
import sys
import tomllib
from itertools import chain
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.releases import python_of_old_releases

ROOT = Path(__file__).parents[2]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
SKIPPING = """
import pytest

@pytest.mark.skip(reason="no compiler")
def test_marked(): ...
def test_called(): pytest.skip("no database")
def test_listed(): pytest.skip("needs Landlock")
"""


@pytest.mark.real
@pytest.mark.parametrize(
    ("switch", "summary"), [("", "4 skipped in"), ("1", "1 failed, 1 skipped, 2 errors in")]
)
def test_only_listed_skips_pass_in_ci(tmp_path: Path, switch: str, summary: str) -> None:
    (tmp_path / "test_functions.py").write_text(SKIPPING)
    (tmp_path / "test_module.py").write_text("import pytest; pytest.importorskip('not_installed')")
    variables = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    options = ["-p", "tests.lanes.allowed_skips", "--continue-on-collection-errors", "--color=no"]
    ended = subprocess.run(
        [sys.executable, "-m", "pytest", *options],
        cwd=tmp_path,
        env={**os.environ, **variables, "FAIL_ON_SKIP": switch},
        capture_output=True,
        text=True,
        check=False,
    )
    assert summary in ended.stdout
    assert ended.returncode == bool(switch)


def test_the_lock_file_satisfies_every_requirement() -> None:
    """After you change a requirement, run `make lock`."""
    text = (ROOT / "requirements.lock").read_text(encoding="utf-8")
    assert "://" not in text
    pins = re.findall(r"(?m)^(\S+)==(\S+)", text)
    lines = chain(PYPROJECT["project"]["dependencies"], *PYPROJECT["dependency-groups"].values())
    for wanted in (Requirement(line) for line in lines if isinstance(line, str)):
        versions = [version for name, version in pins if name == canonicalize_name(wanted.name)]
        assert any(wanted.specifier.filter(versions)), f"{wanted} is not locked: run `make lock`"


@pytest.mark.real
@pytest.mark.parametrize("program", [["node.py"], ["-m", "quorate"], ["-c", "import quorate"]])
def test_an_older_python_gets_one_message(program: list[str]) -> None:
    command = [python_of_old_releases(), *program]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert ended.returncode == 1
    assert re.fullmatch(r"Quorate needs Python 3\.15, but this is 3\.11\..*\n", ended.stderr)


@pytest.mark.real
def test_the_file_that_users_copy_runs_on_an_older_python() -> None:
    subprocess.run([python_of_old_releases(), "-I", ROOT / "quorate/attached.py"], check=True)
