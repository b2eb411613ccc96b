"""Simulates a cluster in two regions. `python -m chaos.sim --world regions` runs more seeds."""

import asyncio
from dataclasses import replace

import pytest

from chaos.sim.raft.loop import NodeLoop
from chaos.sim.raft.regions import RegionWorld, run_rival_seed, run_seed
from chaos.sim.raft.world import live_in
from cluster import epoch_opening
from cluster.consensus.regions import lease, new_generation_election
from cluster.machine.base.feature_levels import OLDEST_SERVED_LEVEL
from cluster.machine.commands import RaiseLevel


@pytest.mark.in_ci
@pytest.mark.oracle
@pytest.mark.parametrize(
    "seed", [3, 27, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(28, 128))]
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


class LateLearner(RegionWorld):
    """A learner returns to a busy primary whose state has grown in the meantime."""

    async def run(self, seconds: float) -> None:
        for machine in self.machines.values():
            machine.config = replace(machine.config, trailing_entries=0)
            machine.start()
        await self._restore_standby()
        self.machines["n6:1"].kill()
        self.adopt(self.loop.create_task(self._write_forever(0.03)))
        await asyncio.sleep(seconds)
        self.machines["n6:1"].start()

        def is_level() -> bool:
            applied = [life.consensus.applied_index for life in self.lives()]
            return max(applied) - min(applied) < 20

        await self._repeat("the learner to catch up", is_level)


def test_a_distant_learner_catches_up_although_its_snapshot_takes_long() -> None:
    """This seed has a long round trip, small chunks and a short log. The leader used to compact the
    log behind each transfer, so a learner received one snapshot after another."""
    assert not live_in(LateLearner(NodeLoop(), 238, False), 16.0).failures


MUTANTS = {
    "the leader ignores the lease's end": (lease.StandbyLease, "enforce", lambda self: None, "R1"),
    "the standby does not wait": (lease.StandbyLease, "wait_s", lambda self: 0.0, "R1"),
    "no numbers are skipped": (
        epoch_opening,
        "failover_command",
        lambda *_: RaiseLevel(OLDEST_SERVED_LEVEL),
        "R2",
    ),
    "the cut is reported too late": (
        new_generation_election.FailoverRecord,
        "inherits",
        lambda *_: True,
        "R3",
    ),
}
# The seed at which a search begins, if the earlier seeds take long to find the mutant.
BEGIN = {"the standby does not wait": 11, "the cut is reported too late": 8}


@pytest.mark.in_ci
@pytest.mark.parametrize("name", MUTANTS)
def test_a_broken_rule_is_noticed(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    owner, attribute, broken, invariant = MUTANTS[name]
    monkeypatch.setattr(owner, attribute, broken)
    failures = ("".join(run_seed(seed).failures) for seed in range(BEGIN.get(name, 1), 40))
    assert any(invariant in text for text in failures)
