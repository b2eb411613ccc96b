"""Tests that the report of bytecode instructions runs."""

import sys

import pytest

from tests.budget.bytecode_report import main


@pytest.mark.real
@pytest.mark.skipif(sys.version_info[:2] != (3, 11), reason="counts are those of Python 3.11")
def test_the_report_has_a_count_for_each_step(capsys: pytest.CaptureFixture[str]) -> None:
    main(["--parts", "timers"])
    report = capsys.readouterr().out
    assert "timers: cancel" in report
    assert all(float(line.split()[0]) > 0 for line in report.splitlines())
