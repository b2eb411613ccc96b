"""Simulates deposits and orders with long waits, during cancellations, deploys and crashes."""

import pytest

from chaos.long_waits.simulation import simulate

SLOW_SEEDS = 4


def lane_of(seed: int) -> list[pytest.MarkDecorator]:
    if not seed:
        return []
    return [pytest.mark.slow if seed <= SLOW_SEEDS else pytest.mark.nightly]


@pytest.mark.parametrize("seed", [pytest.param(n, marks=lane_of(n)) for n in range(200)])
async def test_locks_exclude_and_cancellations_refund(seed: int) -> None:
    workload, _ = await simulate(seed)
    assert not workload.violations, "\n".join(map(str, workload.violations))
    assert workload.counts["deposits completed"]
