"""Tests that the report of bytecode instructions runs."""

import pytest

from tests.cost.bytecode_report import main


@pytest.mark.real
def test_the_report_has_a_count_for_each_step(capsys: pytest.CaptureFixture[str]) -> None:
    main(["--parts", "timers"])
    report = capsys.readouterr().out
    assert "timers: cancel" in report
    assert all(float(line.split()[0]) > 0 for line in report.splitlines())
