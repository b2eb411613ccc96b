"""Histories of a cluster in two regions. `python -m chaos.sim --world regions` runs many more."""

from __future__ import annotations

import pytest

from chaos.sim.raft.regions import run_rival_seed, run_seed
from cluster import raft_state
from cluster.consensus.regions import lease, new_generation_election
from cluster.machine.commands import RaiseLevel


@pytest.mark.parametrize(
    "seed", [3, 4, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(5, 105))]
)
def test_regions_keep_their_invariants(seed: int) -> None:
    report = run_seed(seed)
    assert not report.failures, f"replay: python -m chaos.sim --world regions --seed {seed}"
    assert report.acknowledged


@pytest.mark.parametrize(
    "seed", [1, 2, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(3, 53))]
)
def test_one_of_two_rival_generations_remains(seed: int) -> None:
    report = run_rival_seed(seed)
    assert not report.failures
    assert report.counters["lost"]


def test_a_distant_learner_catches_up_although_its_snapshot_takes_long() -> None:
    """The leader used to compact the log behind each transfer, so the learner needed another."""
    assert not run_seed(238).failures


MUTANTS = {
    "the leader ignores the lease's end": (lease.Lease, "enforce", lambda self: None, "R1"),
    "the standby does not wait": (lease.Lease, "wait_s", lambda self: 0.0, "R1"),
    "no numbers are skipped": (raft_state, "after_failover", lambda *_: RaiseLevel(12), "R2"),
    "the cut is reported too late": (
        new_generation_election.Founding,
        "inherits",
        lambda *_: True,
        "R3",
    ),
}


@pytest.mark.nightly
@pytest.mark.parametrize("name", MUTANTS)
def test_a_broken_rule_is_noticed(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    owner, attribute, broken, invariant = MUTANTS[name]
    monkeypatch.setattr(owner, attribute, broken)
    failures = ("".join(run_seed(seed).failures) for seed in range(1, 40))
    assert any(invariant in text for text in failures)
