"""Tests that pools grow in time and shrink safely. All but the shortest scenario are nightly."""

import pytest

from chaos.sim.scaling import SCENARIOS, play


def test_idle_workers_leave_soon_and_busy_ones_finish() -> None:
    assert [told for told, holds in play("idle") if not holds] == []


@pytest.mark.nightly
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("name", [name for name in SCENARIOS if name != "idle"])
def test_a_scenario_holds_at_its_full_size(name: str) -> None:
    assert [told for told, holds in play(name) if not holds] == []
