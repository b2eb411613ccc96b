"""Tests that, in a cluster of two releases, no node receives data that it cannot read, and that the
simulation would detect it. For more seeds: `python -m chaos.sim --world rollout --seeds 200`."""

from collections.abc import Callable

import pytest

from chaos.sim.rollout import NEW
from chaos.sim.world import run_seed
from cluster.actors.proposals.proposer import Proposer
from cluster.machine.commands import AssignRun
from cluster.machine.feature_level_support import COMMAND_LEVELS
from cluster.raft_state import MemberLevels, RaftState

SEEDS = (1, 2, 6)
SEEDS_MAX = 12
MINUTES = 1.0
Mutant = Callable[[pytest.MonkeyPatch], None]


def test_nodes_of_two_releases_serve_one_cluster() -> None:
    refused = 0
    for seed in SEEDS:
        report = run_seed(seed, MINUTES, rolls=True)
        assert not report.failures, (
            f"{report.failures[:3]}; replay: python -m chaos.sim --world rollout --seed {seed}"
            f" --minutes {MINUTES}"
        )
        changes, refusals = report.releases
        assert changes >= 3
        refused += refusals
    assert refused, "no old release was started on a raised cluster"


def propose_without_asking(patch: pytest.MonkeyPatch) -> None:
    """A command belongs to the new level, and a leader proposes it without checking the level."""
    patch.setattr("chaos.sim.rollout.COMMAND_LEVELS", COMMAND_LEVELS | {AssignRun: NEW})
    patch.setattr(Proposer, "_require_level", lambda self, commands: None)
    patch.setattr("chaos.sim.rollout.Rollout.proposed", lambda *_: None)


def raise_without_asking(patch: pytest.MonkeyPatch) -> None:
    """The leader assumes that all members run its own release."""

    def levels(self: RaftState) -> list[MemberLevels]:
        return [MemberLevels(self.node_id, self.support)]

    patch.setattr(RaftState, "levels", levels)


def go_on_whatever_the_level(patch: pytest.MonkeyPatch) -> None:
    """An old release joins a cluster whose feature level it does not support."""
    patch.setattr("cluster.raft_state.unsupported_level_reason", lambda level, highest: "")
    patch.setattr("cluster.machine.snapshot.unsupported_level_reason", lambda level, highest: "")


# Each mutant with its expected failure, and a first seed that finds it quickly.
MUTANTS: tuple[tuple[Mutant, str, int], ...] = (
    (propose_without_asking, "met AssignRun", 4),
    (raise_without_asking, f"the level was raised to {NEW} without", 14),
    (go_on_whatever_the_level, "its release knows", 6),
)


@pytest.mark.in_ci
@pytest.mark.parametrize(
    ("mutant", "complaint", "first"),
    [pytest.param(*row, id=row[0].__name__) for row in MUTANTS],
)
def test_a_mutant_is_found(
    mutant: Mutant, complaint: str, first: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    mutant(monkeypatch)
    found: list[str] = []
    for seed in range(first, first + SEEDS_MAX):
        found += run_seed(seed, MINUTES, rolls=True).failures
        if any(complaint in failure for failure in found):
            return
    pytest.fail(f"not found in {SEEDS_MAX} seeds; instead: {found[:3]}")
