"""Simulates workflows, dependent jobs and locks under faults. `--world flows` runs more seeds."""

import pytest

from chaos.sim.world import run_seed
from tests import nightly


@pytest.mark.oracle
@pytest.mark.parametrize("seed", nightly.first(2, range(1, 5)))
def test_workflows_end_although_leaders_and_workers_fail(seed: int) -> None:
    report = run_seed(seed, 0.5, flows=True)
    assert not report.failures, report.failures[:3]
    assert report.moments  # transitions at which a leader was killed
