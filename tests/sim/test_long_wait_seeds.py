"""Simulates deposits and orders with long waits, during cancellations, deploys and crashes."""

import pytest

from chaos.long_waits.simulation import simulate
from tests.nightly import first


@pytest.mark.oracle
@pytest.mark.parametrize("seed", first(5, range(200)))
async def test_locks_exclude_and_cancellations_refund(seed: int) -> None:
    workload, _ = await simulate(seed)
    assert not workload.violations, "\n".join(map(str, workload.violations))
    assert workload.counts["deposits completed"]
