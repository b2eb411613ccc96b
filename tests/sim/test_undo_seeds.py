"""Simulates undoing bulk cancellations while leaders die. `--world undo` runs more seeds."""

import pytest

from chaos.sim.world import run_seed
from cluster.machine.stored.undo.tables import UndoLog


@pytest.mark.parametrize("seed", [1, 2])
def test_restored_jobs_run_as_if_they_had_never_been_cancelled(seed: int) -> None:
    report = run_seed(seed, 0.2, undo=True)
    assert not report.failures, report.failures[:3]


def test_who_compares_would_notice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(UndoLog, "write", lambda *_: None)  # nothing is recorded
    report = run_seed(1, 0.2, undo=True)
    assert "stays cancelled" in report.failures[0]
