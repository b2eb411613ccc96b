"""Tests that the scenario files are valid, and use only faults that their clusters support."""

from random import Random

import pytest

from chaos.live import scenario
from chaos.live.faults import STRIKES
from chaos.live.faults.clock import apart_s


@pytest.mark.parametrize("name", scenario.names())
def test_a_scenario_asks_only_for_what_its_cluster_has(name: str) -> None:
    loaded = scenario.load(name)
    for fault in loaded.faults:
        assert fault.name in STRIKES
        assert fault.weight > 0
        assert 0 <= fault.seconds[0] <= fault.seconds[1] <= 30
        needs = fault.name.split("_")
        assert loaded.cluster.wires or not {"cut", "wires"} & set(needs)
        assert loaded.cluster.clock_bound_s or "clock" not in needs
        assert loaded.cluster.segment or "unplug" not in needs
        assert loaded.cluster.segment or loaded.cluster.wires or "split" not in needs
        assert loaded.cluster.disk_mb or fault.name != "disk_full"


def test_every_fault_is_in_some_scenario() -> None:
    used = {fault.name for name in scenario.names() for fault in scenario.load(name).faults}
    assert used == set(STRIKES)


def test_an_unknown_scenario_is_refused() -> None:
    with pytest.raises(ValueError, match="no scenario 'nothing'; there are"):
        scenario.load("nothing")


def test_clock_tolerance_adds_the_accepted_jumps_in_both_directions() -> None:
    assert apart_s(0.5) == 0.6  # 300 ms back, then 300 ms forward
    assert apart_s(0.0) == 0.0


def test_a_seed_draws_the_same_faults_again() -> None:
    processes = scenario.load("processes")
    first, second, other = (
        [processes.draw(rng) for _ in range(200)] for rng in map(Random, (3, 3, 4))
    )
    assert first == second != other
    assert {name for name, _ in first} == {fault.name for fault in processes.faults}
