"""Tests which tests a selection leaves out, and which files are then not even imported."""

import os
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.lanes import plugin

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize(
    ("markers", "selection", "is_ignored"),
    [
        ("pytest.mark.slow", "not real and not slow", True),
        ("[\n    pytest.mark.timeout(9),\n    pytest.mark.real,\n]", "not real and slow", True),
        ("pytest.mark.slow", "not real and slow", False),
        ("pytest.mark.slow", "", False),
        ("pytest.mark.slow", "real or not slow", False),
        ("pytest.mark.slow", "not nightly and not (real and not slow)", False),
        ("pytest.mark.counts_work\n\n@pytest.mark.real", "not real", False),
    ],
)
def test_a_file_is_ignored_only_if_all_its_tests_are_excluded(
    tmp_path: Path, markers: str, selection: str, is_ignored: bool
) -> None:
    file = tmp_path / "test_sample.py"
    file.write_text(f"import pytest\n\npytestmark = {markers}\n")
    config: Any = SimpleNamespace(option=SimpleNamespace(markexpr=selection))
    assert bool(plugin.pytest_ignore_collect(file, config)) == is_ignored


SUITE = """
import pytest

@pytest.fixture
def mariadb(): ...

def test_plain(): ...
def test_by_argument(mariadb): ...

@pytest.mark.parametrize("server", ["postgresql", "mariadb"])
def test_by_value(server): ...

@pytest.mark.extended
def test_costly(): ...
"""


def collect_for_ci(folder: Path, source: str) -> subprocess.CompletedProcess[str]:
    (folder / "test_sample.py").write_text(source)
    options = ["-p", "tests.lanes.plugin", "-m", "not extended and not needs_program"]
    return subprocess.run(
        [sys.executable, "-m", "pytest", "--collect-only", "-q", *options],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.extended
@pytest.mark.real
def test_ci_leaves_out_costly_tests_and_those_that_ask_for_mariadb(tmp_path: Path) -> None:
    collected = re.findall(r"::(\S+)", collect_for_ci(tmp_path, SUITE).stdout)
    assert collected == ["test_plain", "test_by_value[postgresql]"]


@pytest.mark.extended
@pytest.mark.real
def test_a_test_that_counts_work_cannot_leave_ci_for_its_cost(tmp_path: Path) -> None:
    source = SUITE.replace("def test_costly", "@pytest.mark.counts_work\ndef test_costly")
    ended = collect_for_ci(tmp_path, source)
    assert ended.returncode == pytest.ExitCode.USAGE_ERROR
    assert "test_costly counts lost or repeated work" in ended.stderr
