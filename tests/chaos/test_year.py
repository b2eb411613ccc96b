"""Tests that a simulated year leaks and loses nothing, and that growth would be detected."""

import gc
from pathlib import Path

import pytest

from chaos.year.__main__ import live
from chaos.year.sizes import growing


@pytest.mark.counts_work
@pytest.mark.real
@pytest.mark.nightly
async def test_nothing_grows_in_a_year_of_a_few_jobs(tmp_path: Path) -> None:
    gc.freeze()  # skip other tests' objects in each simulated day's scan
    assert not await live(tmp_path, days=365, jobs_per_day=8, retention_days=30, seed=1, tell=False)


def test_growth_is_reported() -> None:
    steady = [{"queue names": 1_000 + day % 3, "chunks": 400} for day in range(24)]
    assert growing(steady) == []
    leaking = [each | {"chunks": 400 + 10 * day} for day, each in enumerate(steady)]
    assert growing(leaking) == ["chunks grew from 510 to 630"]
