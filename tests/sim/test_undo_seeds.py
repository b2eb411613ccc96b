"""Jobs that are cancelled in parts and brought back while leaders die; `--world undo` has more."""

from __future__ import annotations

import pytest

from chaos.sim.world import run_seed
from cluster.machine.undo.log import UndoLog


@pytest.mark.parametrize("seed", [1, 2])
def test_each_runs_as_if_nobody_had_cancelled_it(seed: int) -> None:
    report = run_seed(seed, 0.2, undo=True)
    assert not report.failures, report.failures[:3]


def test_who_compares_would_notice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(UndoLog, "write", lambda *_: None)  # nothing is written down
    report = run_seed(1, 0.2, undo=True)
    assert "stays cancelled" in report.failures[0]
