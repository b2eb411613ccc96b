"""Simulates a whole cluster under faults. `SEEDS=1000 pytest tests/sim` runs more seeds."""

import gc
import os

import pytest
from printed_runs import printed

from chaos.sim.schedules import many
from chaos.sim.splits.failover import FailoverWorld
from chaos.sim.splits.world import run_seed as run_split_seed
from chaos.sim.world import run_seed
from cluster.consensus.raft_node import Consensus
from tests import nightly

SEEDS = int(os.environ.get("SEEDS", "2"))
MINUTES = 1.0


@pytest.mark.oracle
@pytest.mark.parametrize(
    ("seed", "minutes"),
    [
        (0, 0.2),
        pytest.param(1, MINUTES, marks=pytest.mark.in_ci),
        *((seed, MINUTES) for seed in range(2, SEEDS + 1)),
    ],
)
def test_nothing_is_lost_or_done_twice(seed: int, minutes: float) -> None:
    """A seed's history changes as the simulation grows, so the bugs that seeds have found have
    their own regression tests in tests/actors."""
    report = run_seed(seed, minutes)
    assert not report.failures, (
        f"{report.failures[:3]}; replay: python -m chaos.sim --world jobs --seed {seed}"
        f" --minutes {minutes}"
    )


def test_each_occurrence_runs_once_or_is_recorded_as_omitted() -> None:
    """Runs 200 schedules for 15 minutes. `--world times` runs more of them for longer."""
    report = run_seed(3, 15.0, stage=lambda rng: many(rng, 200))
    assert not report.failures, report.failures[:3]
    assert report.launched > 500
    assert report.recorded > 50


@pytest.mark.parametrize("seed", nightly.first(1, [1, 2, 3, 105, 302]))
def test_nothing_is_lost_while_all_clocks_are_wrong(seed: int) -> None:
    """The cluster follows the wrong clocks for a while, and then its time is set back."""
    assert run_seed(seed, MINUTES if seed < 100 else 2.0, wanders=True).failures == []


def test_clusters_of_one_and_five_nodes_keep_their_invariants() -> None:
    for nodes in (1, 5):
        assert run_seed(1, MINUTES, nodes=nodes).failures == []


@pytest.mark.real
def test_a_seed_is_one_history() -> None:
    """This also holds in another process, whose hash seed orders sets differently."""
    first, other = run_seed(7, 0.2), run_seed(8, 0.2)
    assert first.entries > 100
    assert first.digest != other.digest
    code = "from chaos.sim.world import run_seed; print(run_seed(7, 0.2).digest)"
    assert printed(code) == first.digest


def test_a_finished_simulation_leaves_no_node_in_memory() -> None:
    def nodes() -> int:
        gc.collect()
        return sum(type(each) is Consensus for each in gc.get_objects())

    before = nodes()
    run_seed(2, 0.2)
    run_split_seed(1, kind=FailoverWorld)
    assert nodes() <= before
