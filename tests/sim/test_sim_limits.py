"""Simulates limits while leaders die between acquire and release. `--world limits` runs more."""

import pytest

from chaos.sim.world import run_seed
from cluster.machine.base.schedule_timing_types import COUNT_MAX
from tests import nightly


@pytest.mark.oracle
@pytest.mark.parametrize("seed", nightly.first(2, range(1, 5)))
def test_no_limit_is_exceeded_and_every_job_ends(seed: int) -> None:
    report = run_seed(seed, 0.5, limits=True)
    assert not report.failures, report.failures[:3]


def test_the_checker_detects_an_exceeded_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cluster.machine.stored.limits.rows.Limit.headroom", lambda *_: COUNT_MAX)
    monkeypatch.setattr(
        "cluster.machine.stored.limits.tables.limits.Limits.allows_one_more", lambda *_, **__: True
    )
    report = run_seed(5, 0.5, limits=True)
    noticed = ("run at", "started within", "begins: ")  # in the state, or at the workers
    assert any(text in report.failures[0] for text in noticed)


def test_the_twin_detects_a_burst_that_is_recorded_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cluster.machine.reducers.limits.assignment_checks.LEVEL_16", COUNT_MAX)
    assert "fast paths" in run_seed(1, 0.5, limits=True).failures[0]
