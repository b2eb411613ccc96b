"""Runs a short round of `python -m chaos.live.restores`. Long runs belong to the nightly tests."""

from pathlib import Path

import pytest

from chaos.live.restores.round import run

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(240)]

SEED = 1


@pytest.mark.nightly
async def test_restores_to_random_times_have_the_acknowledged_writes(tmp_path: Path) -> None:
    verdict = await run(tmp_path, SEED, seconds=1.0, moments=10)
    assert verdict.faults == [], str(verdict)
    assert verdict.counts["jobs acknowledged"] >= 80  # Each of the two clusters waits for half.
    assert verdict.counts["restores"] >= 10
