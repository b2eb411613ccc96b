"""Tests that a test which fails during a clock jump is rerun, and that other failures stand."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests import clock_jumps

ROOT = Path(clock_jumps.__file__).parent.parent

CONFTEST = """
from tests import clock_jumps
from tests.clock_jumps import pytest_runtest_protocol
jumped_s = 0.0
clock_jumps.offset_s = lambda: jumped_s
"""
TESTS = """
import conftest
import pytest

@pytest.fixture
def made():
    return []

def test_jumps(made):
    made.append(1)
    assert made == [1]
    was_s, conftest.jumped_s = conftest.jumped_s, 21.6
    assert was_s == 21.6

def test_is_wrong_all_the_same():
    conftest.jumped_s += 1
    assert False

def test_is_wrong_on_a_steady_clock():
    raise ValueError("once")
"""


def test_only_a_failure_beside_a_jump_gets_another_run(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_it.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "--tb=short"]
    ran = subprocess.run(
        command, cwd=tmp_path, env={"PYTHONPATH": f"{ROOT}:{tmp_path}"}, capture_output=True,
        text=True, check=False,
    )  # fmt: skip
    assert "2 failed, 1 passed" in ran.stdout, ran.stdout + ran.stderr
    assert "FAILED test_it.py::test_is_wrong_all_the_same" in ran.stdout
    assert ran.stdout.count("ValueError: once") == 2  # where it was raised, and in the summary
