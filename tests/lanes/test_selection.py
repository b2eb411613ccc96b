"""Tests the recording of costs, and the cases that each run chooses by them."""

import os
import re
import subprocess
import sys
import zlib
from collections import Counter
from pathlib import Path

import pytest

from tests.lanes.costs import COSTS, format_costs
from tests.lanes.selection import CI_BUDGET_MS, QUICK_BUDGET_MS

pytestmark = [pytest.mark.real, pytest.mark.in_ci]

ROOT = Path(__file__).parents[2]
CASE_COUNT = 10
TOO_COSTLY_MS = 10 * CI_BUDGET_MS
# Each function's marker, and the recorded cost of each of its cases.
FUNCTIONS = {
    "cheap": ("", 1),
    "half_of_quick": ("", QUICK_BUDGET_MS // 2),
    "third_of_ci": ("", CI_BUDGET_MS // 3),
    "costly": ("", TOO_COSTLY_MS),
    "oracle": ("oracle", TOO_COSTLY_MS),
    "counting": ("counts_work", TOO_COSTLY_MS),
    "regressions": ("in_ci", TOO_COSTLY_MS),
    "real": ("real", 1),
    "browser": ("real needs_program counts_work", 1),
    "browser_core": ("real needs_program in_ci", TOO_COSTLY_MS),
    "unrecorded": ("", None),
    "extended_table": ("", TOO_COSTLY_MS),  # Its last case has no record.
}
MARIADB = """
@pytest.fixture
def mariadb(): ...

def test_by_argument(mariadb): ...

@pytest.mark.parametrize("server", ["postgresql", "mariadb"])
def test_by_value(server): ...
"""
MEASURED = """
import subprocess, sys, time
import pytest

BURN = "import time\\nwhile time.process_time() < 0.3: pass"

@pytest.fixture(scope="module")
def shared():
    until = time.process_time() + 0.3
    while time.process_time() < until: pass

@pytest.mark.parametrize("number", range(3))
def test_shares(shared, number): ...

@pytest.mark.real
def test_child(): subprocess.run([sys.executable, "-c", BURN])

def test_fails(): assert False
def test_skips(): pytest.skip()
"""


def checksum(parameters: object) -> str:
    return f"{zlib.crc32(str(parameters).encode()):x}"


def write_project(folder: Path, source: str, costs: dict[str, dict[str, int]]) -> None:
    (folder / "test_sample.py").write_text(source)
    (folder / COSTS).parent.mkdir(parents=True)
    (folder / COSTS).write_text(format_costs(costs))


def run_pytest(folder: Path, *options: str) -> subprocess.CompletedProcess[str]:
    plugins = [f"-ptests.lanes.{name}" for name in ("costs", "plugin", "selection")]
    return subprocess.run(
        [sys.executable, "-P", "-m", "pytest", "-q", *plugins, *options],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.fixture(scope="module")
def chosen(tmp_path_factory: pytest.TempPathFactory) -> dict[str, set[str]]:
    """Returns the cases that each choice collects."""
    lines = ["import pytest", MARIADB]
    costs = {}
    for name, (markers, cost_ms) in FUNCTIONS.items():
        lines += [f"@pytest.mark.{marker}" for marker in markers.split()]
        lines += [f"@pytest.mark.parametrize('n', range({CASE_COUNT}))", f"def test_{name}(n): ..."]
        if cost_ms:
            costs[f"test_sample.py::test_{name}"] = {
                checksum(n): cost_ms for n in range(CASE_COUNT)
            }
    del costs["test_sample.py::test_extended_table"][checksum(CASE_COUNT - 1)]
    costs["test_sample.py::test_costly"][checksum(4)] -= 1
    folder = tmp_path_factory.mktemp("selection")
    write_project(folder, "\n".join(lines), costs)

    def collect(choice: str) -> set[str]:
        output = run_pytest(folder, "--collect-only", *f"--cases={choice}".split()).stdout
        return set(re.findall(r"(?m)^test_sample.py::test_(\S+)$", output))

    return {choice: collect(choice) for choice in ("quick", "ci", "ci --without-quick", "new")}


def counts(cases: set[str]) -> dict[str, int]:
    names = (case.partition("[")[0] for case in cases)
    return Counter(name for name in names if name in FUNCTIONS)


def test_make_test_runs_what_fits_and_a_sample_of_each_oracle(chosen: dict[str, set[str]]) -> None:
    assert counts(chosen["quick"]) == {
        "cheap": CASE_COUNT,
        "half_of_quick": 2,
        "oracle": 1,
        "unrecorded": CASE_COUNT,
        "extended_table": 1,
    }


def test_ci_runs_a_case_of_every_function_that_needs_no_program(
    chosen: dict[str, set[str]],
) -> None:
    whole = ["cheap", "counting", "regressions", "real", "browser_core"]
    assert counts(chosen["ci"]) == {
        **dict.fromkeys([*whole, "unrecorded"], CASE_COUNT),
        "half_of_quick": min(CI_BUDGET_MS // (QUICK_BUDGET_MS // 2), CASE_COUNT),
        "third_of_ci": 3,
        "costly": 1,
        "oracle": 1,
        "extended_table": 2,
    }
    assert "costly[4]" in chosen["ci"]


def test_ci_leaves_out_the_cases_that_ask_for_mariadb(chosen: dict[str, set[str]]) -> None:
    assert {case for case in chosen["ci"] if case.startswith("by_")} == {"by_value[postgresql]"}


def test_ci_does_not_repeat_the_cases_of_make_test(chosen: dict[str, set[str]]) -> None:
    assert chosen["ci --without-quick"] == chosen["ci"] - chosen["quick"]


def test_a_case_without_a_record_is_new(chosen: dict[str, set[str]]) -> None:
    assert counts(chosen["new"]) == {"unrecorded": CASE_COUNT, "extended_table": 1}
    assert f"extended_table[{CASE_COUNT - 1}]" in chosen["quick"] & chosen["ci"]


def test_records_include_children_and_shares_and_lose_what_was_deleted(tmp_path: Path) -> None:
    earlier = {
        "test_sample.py::test_deleted": {"0": 5},
        "test_deleted.py::test_shares": {"0": 5},
        "test_sample.py::test_shares": {checksum("deleted"): 5},
    }
    write_project(tmp_path, MEASURED, earlier)
    assert "1 failed, 4 passed, 1 skipped" in run_pytest(tmp_path, "--record-costs").stdout
    child, shares = (tmp_path / COSTS).read_text().splitlines()
    assert child.startswith("test_sample.py::test_child 0=")
    assert int(child.partition("=")[2]) >= 250
    recorded = dict(each.split("=") for each in shares.split()[1:])
    assert recorded.keys() == {checksum(number) for number in range(3)}
    assert min(map(int, recorded.values())) >= 100


def test_recording_succeeds_if_no_case_is_new(tmp_path: Path) -> None:
    write_project(tmp_path, "def test_known(): ...", {"test_sample.py::test_known": {"0": 5}})
    assert run_pytest(tmp_path, "--cases=new", "--record-costs").returncode == 0
