"""Tests random mixes of pools, limits and backlogs for starvation and for lost work."""

import json
from pathlib import Path
from statistics import mean

import pytest
from limit_mixes import MIXES, Mix

BASELINE = json.loads(Path(__file__).with_name("limit_mixes_baseline.json").read_text())
LONGEST_JOB_S = 39


def checked(seed: int) -> Mix:
    mix = Mix(seed).run()
    assert not mix.starved, f"seed {seed}"
    assert not mix.exceeded, f"seed {seed}"
    assert mix.longest_standstill_s < LONGEST_JOB_S + 6, f"seed {seed}"  # And one token.
    return mix


@pytest.mark.parametrize("seed", [7, 20, 22, 29, 36, 47, 95, 98, 99])
def test_no_urgent_job_starves(seed: int) -> None:
    checked(seed)


@pytest.mark.nightly
@pytest.mark.timeout(1_800)
def test_kept_places_cost_little_work() -> None:
    assert mean(checked(seed).work / BASELINE[seed] for seed in range(MIXES)) >= 0.95
