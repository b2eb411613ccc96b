"""The table of behaviours is closed, and QUORATE_BEHAVE_AS selects a fixed part of it."""

from __future__ import annotations

import tomllib
from pathlib import Path

import probes_of_0_3
import pytest

from quorate import Client, Scheduler, Worker
from quorate.cli import main
from quorate.extend import mode_of
from quorate.testing import local_node
from quorate.wire import compatibility
from quorate.wire.compatibility import BEHAVE_AS, Behaviour, Mode

RELEASED = tomllib.loads(Path(__file__).with_name("released_behaviours.toml").read_text())
ROWS = {name: row for name, row in vars(compatibility).items() if type(row) is Behaviour}
STRICT_ROWS = {name for name, row in RELEASED.items() if row["needs"] == "strict"}
# Release 0.3.0 asked `strict` for these rows, or for a part of them, and for no others.
STRICT_IN_0_3 = {
    "CHANGED_VALUES",
    "UNUSABLE_RESULT_TYPES",
    "SKIPPED_STEPS",
    "TRUTH_OF_ANSWERS",
    "CALLS_OUTSIDE_JOBS",
}
PARTLY_STRICT_IN_0_3 = {"STEPS_IN_HANDLERS", "DOUBTFUL_STEPS", "TENANT_OF_A_JOB"}


def rows_of(mode: Mode) -> set[str]:
    return {name for name, row in ROWS.items() if row.applies_to(mode)}


def parts_of(mode: Mode) -> set[str]:
    return {name for name, row in ROWS.items() if row.applies_in_part_to(mode)} - rows_of(mode)


def test_the_table_has_the_rows_of_release_0_4_0() -> None:
    """Do not add a row. Give a new behaviour its own option or command."""
    today = {
        name: {"subject": row.subject, "needs": row.needs, "old": row.old, "new": row.new}
        for name, row in ROWS.items()
    }
    assert today == RELEASED
    assert len(compatibility.BEHAVIOURS) == 53


@pytest.mark.parametrize("value", ["", "0.2.0", "0.3.0"])
def test_strict_and_named_applications_keep_their_rows(
    value: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(BEHAVE_AS, value)
    lenient = mode_of(Scheduler(name="shop", strict=False))
    assert rows_of(mode_of(Scheduler(strict=True))) == STRICT_ROWS
    assert rows_of(mode_of(Scheduler(name="shop"))) == RELEASED.keys()
    assert rows_of(lenient) == RELEASED.keys() - STRICT_ROWS
    assert parts_of(lenient) == set()


@pytest.mark.parametrize("value", ["", "0.2.0", "0.4.0"])
def test_a_plain_application_has_no_row(value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(BEHAVE_AS, value)
    mode = mode_of(Scheduler())
    assert rows_of(mode) | parts_of(mode) == set()


@pytest.mark.parametrize("value", ["0.3.0", '"0.3.0"\r'])
def test_the_variable_selects_the_rows_of_a_plain_scheduler_of_0_3_0(
    value: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(BEHAVE_AS, value)
    for mode in (mode_of(Scheduler()), Client().transport._mode, Worker()._mode):
        assert rows_of(mode) == STRICT_ROWS - STRICT_IN_0_3 - PARTLY_STRICT_IN_0_3
        assert parts_of(mode) == PARTLY_STRICT_IN_0_3


@pytest.mark.slow
async def test_the_variable_gives_the_results_of_release_0_3_0(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The probes print these results under that release."""
    monkeypatch.setenv(BEHAVE_AS, "0.3.0")
    assert await probes_of_0_3.results() == {
        "union_result": "Cash",
        "union_step_in_the_test_kit": "Cash",
        "changed_value": "'1.50'",
        "value_in_a_handler": "completed",
        "step_with_impossible_join": "TaskDefinitionError",
        "step_after_success_and_failure": None,
        "one_key_for_many": "ValidationError",
        "task_of_a_lock_holder": "waits",
        "long_rule": "ValidationError",
    }


@pytest.mark.real
async def test_a_command_inherits_the_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(BEHAVE_AS, "0.3.0")
    async with local_node() as url, Client(url) as client, Worker(nodes=url):
        job = await client.submit("command", {"command": f"printf %s ${BEHAVE_AS}"})
        assert (await job.result(60))["stdout"] == "0.3.0"


def test_an_unknown_value_is_refused(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv(BEHAVE_AS, "0.3")
    message = "QUORATE_BEHAVE_AS is '0.3': set it to 0.3.0 for"
    for create in (Scheduler, Client, Worker):
        with pytest.raises(ValueError, match=message):
            create()
    assert main(["jobs", "list"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
