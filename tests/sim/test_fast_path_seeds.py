"""Seeds run with fast paths on and off; `python -m chaos.sim` does that for every seed."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from chaos.sim import fast_paths
from chaos.sim.raft import world as raft
from chaos.sim.world import run_seed
from cluster.machine.jobs.storage import bulk_fast_paths

MINUTES = 0.2
RUNS: list[tuple[int, dict[str, Any]]] = [
    (4, {}), (1, {"flows": True}), (1, {"regrets": True}), (1, {"batches": True}),
    (3, {"wanders": True}),
]  # fmt: skip


def test_every_fast_path_is_taken_and_none_once_they_are_off(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    taken = Counter[str]()
    for seed, world in RUNS:
        on, off = (run_seed(seed, MINUTES, fast_paths=way, **world) for way in (True, False))
        assert on.failures + off.failures == []
        assert not off.taken
        taken += on.taken
    # With a node's own thresholds, short runs of jobs are restored as rows.
    monkeypatch.setattr(fast_paths, "THRESHOLDS", ())
    report = run_seed(5, MINUTES, regrets=True)
    assert report.failures == []
    assert {*taken, *report.taken} == {*fast_paths.PATHS}


def test_raft_keeps_its_promises_without_its_fast_path() -> None:
    report = raft.run_seed(2, 4.0, shape=raft.Shape(members=3, settings=(("fast_paths", False),)))
    assert report.failures == []
    assert report.acknowledged


def test_a_fast_path_with_another_outcome_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    cancel = bulk_fast_paths.cancel
    monkeypatch.setattr(
        bulk_fast_paths, "cancel", lambda s, ids, _, effects: cancel(s, ids, "?", effects)
    )
    assert "another outcome" in run_seed(1, MINUTES, regrets=True).failures[0]
