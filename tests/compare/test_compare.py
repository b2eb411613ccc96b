"""Tests the comparison itself, and runs a sample of its cases."""

from pathlib import Path
from uuid import uuid4

import pytest

from tests.nightly import size
from tests.releases import ROOT
from tests.releases.public_tests import PUBLIC, PUBLIC_MODULES, imported_paths

from .comparison import CannotCompare, compare, last_release_source
from .differences import Intention, read_intentions
from .facts import UNFINISHED, facts_of
from .report import report
from .selection import PROGRAMS, selected_programs

CASE = "mail/newsletter/restart/default"
MERGES = ["public_tasks/*/*/dlq_merge", "*/*/*/dlq_merge"]  # The second imports every program.
SAMPLE = [
    *MERGES[: size(1, 2)],
    "arguments/invoices/*/plan",
    "functions/payment_model/history/1",
    "limits/backlogs/fair_queue/default",
    "workflows/nightly_sales/*/rerun_failed",
    "workers/rq_samples/*/decimal_prices,threads",
]
SUBMITS_TWICE = """
from quorate import Task

submit = Task.submit

async def submit_twice(*arguments, **options):
    await submit(*arguments, **options)
    return await submit(*arguments, **options)

Task.submit = submit_twice
"""


def test_a_reused_key_differs_from_a_new_one_but_random_keys_are_equal() -> None:
    first, second, third = (str(uuid4()) for _ in range(3))
    new_key = facts_of({"charge": [first, second]}, [])
    assert new_key == facts_of({"charge": [third, first]}, [])
    assert new_key != facts_of({"charge": [first, first]}, [])


@pytest.mark.parametrize(
    ("old", "new", "passes"),
    [("100", "99", False), (100, 85, True), (100, 75, False), (3, 1, True), (1, 0, False)],
)
def test_only_measures_have_a_tolerance(old: str | int, new: str | int, passes: bool) -> None:
    assert report({CASE: {"starts": old}}, {CASE: {"starts": new}}, []) is passes


def test_an_entry_excuses_only_its_cases_facts_and_values() -> None:
    listed = [Intention(["mail/*/restart"], {"sent": "[all]", "starts": "more"}, "why")]
    old = {"sent": "[some]", "starts": 10}
    assert report({CASE: old}, {CASE: {"sent": "[all]", "starts": 20}}, listed)
    for change in ({"sent": "[]"}, {"starts": 5}, {"refund": "[all]"}):
        assert not report({CASE: old}, {CASE: old | change}, listed)
    other = CASE.replace("restart", "retry")
    assert not report({other: old}, {other: old | {"starts": 20}}, listed)
    assert not report({CASE: old}, {CASE: old}, listed, required=listed)


@pytest.mark.parametrize("cases", [{}, {CASE: {}}, {CASE: {UNFINISHED: "TypeError"}}])
def test_equal_sides_that_have_compared_nothing_fail(cases: dict[str, dict[str, str]]) -> None:
    assert not report(cases, cases, [])


def test_each_intended_difference_names_programs_and_a_reason() -> None:
    for each in read_intentions():
        assert each.reason.strip()
        assert [pattern for pattern in each.cases if not selected_programs([pattern])] == []


def test_programs_import_only_the_public_api() -> None:
    paths = {path for file in PROGRAMS.rglob("*.py") for path in imported_paths(file)}
    of_quorate = {path for path in paths if path.partition(".")[0] in ("quorate", "cluster")}
    assert of_quorate - PUBLIC - PUBLIC_MODULES == set()


@pytest.fixture
def releases() -> None:
    pytest.importorskip("pydantic")
    pytest.importorskip("sqlalchemy")
    try:
        last_release_source()
    except CannotCompare as error:
        pytest.skip(str(error))


@pytest.mark.real
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("releases")
def test_a_sample_differs_from_the_last_release_only_as_intended(tmp_path: Path) -> None:
    assert compare(SAMPLE, tmp_path)


@pytest.mark.real
@pytest.mark.usefixtures("releases")
def test_a_regression_is_found(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (candidate := tmp_path / "candidate").mkdir()
    for package in ("quorate", "cluster"):
        (candidate / package).symlink_to(ROOT / package)
    (candidate / "sitecustomize.py").write_text(SUBMITS_TWICE)
    assert not compare(["arguments/invoices/aliases/nothing"], tmp_path, candidate)
    assert "(2 times)" in capsys.readouterr().out
