"""Simulates batched jobs while leaders and workers die. `--world batches` runs more seeds."""

import pytest

from chaos.sim.world import run_seed
from quorate.executors.batched import Batched


@pytest.mark.oracle
@pytest.mark.parametrize("seed", [1, 3])
def test_no_item_is_lost_or_done_twice(seed: int) -> None:
    report = run_seed(seed, 0.2, batches=True)
    assert not report.failures, report.failures[:3]


def test_who_compares_would_notice(monkeypatch: pytest.MonkeyPatch) -> None:
    run = Batched._run
    monkeypatch.setattr(Batched, "_run", lambda self, members: run(self, members[::-1]))
    report = run_seed(1, 0.2, batches=True)
    assert "asked for" in report.failures[0] or "was lost" in report.failures[0]


def test_an_error_of_the_executor_is_the_first_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(Batched, "_wait")
    report = run_seed(1, 0.2, batches=True)
    assert "the batch executor raised AttributeError" in report.failures[0]
