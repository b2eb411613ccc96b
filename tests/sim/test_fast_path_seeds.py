"""Runs seeds with fast paths on and off, as `python -m chaos.sim` does for every seed."""

import re
from pathlib import Path

import pytest
from msgspec.structs import replace

from chaos.sim import fast_paths
from chaos.sim.command import Told, options_of, tell
from chaos.sim.raft import world as raft
from chaos.sim.world import run_seed
from cluster.machine.reducers.jobs.storage import bulk_fast_paths
from cluster.machine.state import State
from cluster.machine.stored.jobs.storage.blocks import Block
from tests.nightly import size

MINUTES = 0.2
# The first five runs take every fast path.
RUNS = [("jobs", 4), ("flows", 4), ("undo", 1), ("splits", 363), ("limits", 1)]
RUNS += [("batches", 4), ("clocks", 3)]


def run(world: str, seed: int, way: str = "both") -> Told:
    return tell(world, seed, options_of(["--minutes", str(MINUTES), "--fast-paths", way]))


def test_every_fast_path_is_taken_and_none_once_they_are_off(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    runs = [run(world, seed) for world, seed in RUNS[: size(5, len(RUNS))]]
    # With a node's own thresholds, short runs of jobs are restored as rows.
    monkeypatch.setattr(fast_paths, "THRESHOLDS", ())
    runs.append(run("undo", 5, "on"))
    assert [(each.world, each.fast_paths, each.failures) for each in runs if each.failures] == []
    assert {name for each in runs for name in each.taken} == {*fast_paths.PROBES}


def test_the_fast_paths_match_the_list_in_the_manual() -> None:
    page = Path(__file__).parents[2] / "docs/understand/architecture.md"
    section = page.read_text(encoding="utf-8").split("\n## Fast paths")[1].split("\n## ")[0]
    assert re.findall(r"(?m)^\| \[(.+?)\]", section) == [*fast_paths.PATHS]


@pytest.mark.nightly
@pytest.mark.parametrize("world", ["splits", "regions", "rollout"])
@pytest.mark.parametrize("seed", range(1, 6))
def test_nodes_agree_with_their_twins(world: str, seed: int) -> None:
    assert run(world, seed).failures == []


def test_a_node_that_differs_from_its_twin_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Block, "payloads_of", lambda self, ids: [b"0"] * len(ids))
    assert "fast paths change the state" in run("splits", 363, "on").failures[0]


def test_a_fast_path_that_ignores_the_setting_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(State, "switch_off_fast_paths", lambda self: None)
    assert "these were taken: blocks" in run("jobs", 4, "off").failures[0]


def test_raft_keeps_its_promises_without_its_fast_path() -> None:
    report = raft.run_seed(2, 4.0, shape=raft.Shape(members=3, settings=(("fast_paths", False),)))
    assert report.failures == []
    assert report.acknowledged


def test_a_fast_path_with_another_outcome_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    cancel = bulk_fast_paths.cancel.attempt
    monkeypatch.setattr(
        bulk_fast_paths.cancel, "attempt", lambda s, c, e: cancel(s, replace(c, reason="?"), e)
    )
    assert "another outcome" in run_seed(1, MINUTES, undo=True).failures[0]
