"""Tests which failures CI repeats, and when it passes afterwards."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("forked")]

ROOT = Path(__file__).parents[2]
REAL = "pytest.mark.real"
SAMPLE = """
import pathlib, pytest

pytestmark = [{markers}]

def test_steady():
    pass

def test_unsteady():
    file = pathlib.Path("runs")
    file.write_text(file.read_text() + ".")
    run = len(file.read_text())
    if run in {skipped_runs}:
        pytest.skip()
    assert run not in {failing_runs}, f"the failure of run {{run}}"
"""


def run_ci(
    folder: Path, markers: str, failing_runs: list[int], skipped_runs: tuple[int, ...] = ()
) -> tuple[bool, int, str]:
    """Returns whether CI passed, how often the unsteady test ran, and the output of the repeats."""
    source = SAMPLE.format(markers=markers, failing_runs=failing_runs, skipped_runs=skipped_runs)
    (folder / "test_sample.py").write_text(source)
    (folder / "runs").touch()
    environment = os.environ | {
        "PYTHONPATH": str(ROOT),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTEST_PLUGINS": "tests.lanes.results,_hypothesis_pytestplugin",
    }
    commands = [
        ["pytest", "--results=results/part.json", "--repeat-later"],
        ["tests.lanes.repeats", "results"],
    ]
    first, repeats = [
        subprocess.run(
            [sys.executable, "-m", *command],
            cwd=folder,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )
        for command in commands
    ]
    has_passed = first.returncode == repeats.returncode == 0
    return has_passed, len((folder / "runs").read_text()), repeats.stdout


def test_a_real_test_that_passes_twice_alone_is_printed_with_its_first_failure(
    tmp_path: Path,
) -> None:
    has_passed, runs, output = run_ci(tmp_path, REAL, [1])
    assert (has_passed, runs) == (True, 3)
    ending = output.partition("UNRELIABLE: test_sample.py::test_unsteady")[2]
    assert "the failure of run 1" in ending


@pytest.mark.parametrize("run", [2, 3])
def test_a_second_failure_fails_ci(tmp_path: Path, run: int) -> None:
    assert run_ci(tmp_path, REAL, [1, run])[:2] == (False, run)


def test_a_skipped_repetition_fails_ci(tmp_path: Path) -> None:
    assert run_ci(tmp_path, REAL, [1], skipped_runs=(2,))[:2] == (False, 2)


@pytest.mark.parametrize("markers", ["", f"{REAL}, pytest.mark.counts_work"])
def test_hermetic_tests_and_tests_that_count_work_run_once(tmp_path: Path, markers: str) -> None:
    assert run_ci(tmp_path, markers, [1])[:2] == (False, 1)
