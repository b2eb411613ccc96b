"""Runs a few seconds of `python -m chaos.live`. Long scenarios belong to the nightly tests."""

from math import inf
from pathlib import Path

import pytest

from chaos.live.runner import run
from chaos.live.scenario import ClusterPart, FaultPart, LoadPart, Scenario

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(240)]

SCENARIO = Scenario(
    about="The leader is cut off or dies, a worker stalls past its lease.",
    faults=[
        FaultPart("cut_leader_off", seconds=(0.5, 1.0)),
        FaultPart("kill_leader", seconds=(0.1, 0.5)),
        FaultPart("worker_stalled", seconds=(3.5, 4.0)),
    ],
    cluster=ClusterPart(wires=True),
    load=LoadPart(clients=2, registers=1),
    name="short",
)
SEED = 1  # the leader is cut off, then a worker stalls


@pytest.mark.nightly
async def test_invariants_hold_when_leaders_are_cut_off_and_workers_stall(tmp_path: Path) -> None:
    verdict = await run(SCENARIO, SEED, 3.0, tmp_path)
    assert verdict.faults == [], str(verdict)
    assert verdict.strikes.total() >= 1
    history = verdict.history
    assert history.told.submissions  # The number depends on the machine's speed.
    assert history.told.runs
    assert any(recurrence.launched for recurrence in history.recurrences.values())


@pytest.mark.nightly
async def test_versions_are_linearizable_while_the_cluster_falls_apart(tmp_path: Path) -> None:
    """With the mutant `old_state`, this scenario finds the changes that a replaced leader lost."""
    scenario = Scenario(
        about="Leaders are cut off or fall asleep; clients go on asking them.",
        faults=[
            FaultPart("split_leader", weight=2, seconds=(1.0, 2.0)),
            FaultPart("pause_leader", seconds=(1.0, 2.0)),
        ],
        cluster=ClusterPart(wires=True, workers=1),
        load=LoadPart(clients=1, registers=0, versions=8),
        name="versions, short",
    )
    verdict = await run(scenario, SEED, 10.0, tmp_path)
    assert verdict.faults == [], str(verdict)
    assert verdict.strikes.total() >= 1
    assert verdict.figures["registers judged"]


async def test_a_node_with_a_corrupt_journal_is_replaced_under_load(tmp_path: Path) -> None:
    scenario = Scenario(
        about="A bit flips in a journal.",
        faults=[FaultPart("rot_journal", seconds=(0.0, 0.1))],
        load=LoadPart(clients=2, registers=1),
        name="rot",
    )
    verdict = await run(scenario, SEED, inf, tmp_path, faults_max=1)
    assert verdict.faults == [], str(verdict)
    assert verdict.strikes == {"rot_journal": 1}
    assert len(list(tmp_path.glob("n*.rotten1"))) == 1
