"""Rests cost healthy fleets little work, compared with 0.6.0, which had none."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest
from healthy_fleets import SEEDS, TROUBLES, Fleet, Outcomes

from tests.nightly import first

BASELINE = json.loads(Path(__file__).with_name("healthy_fleets_baseline.json").read_text())


@pytest.mark.parametrize("seed", first(1, sorted(range(SEEDS), key=lambda seed: seed != 2)))
@pytest.mark.parametrize("trouble", TROUBLES)
def test_a_healthy_fleet_keeps_working(
    trouble: str, seed: int, record_property: Callable[[str, object], None]
) -> None:
    before = Outcomes(*BASELINE[trouble][seed])
    now = Fleet(trouble, seed).run()
    record_property("work", now.completed / before.completed)
    assert now.completed >= 0.95 * before.completed
    assert now.dead <= before.dead
    assert now.expired <= before.expired
