"""Splits of real nodes under faults. `python -m chaos.sim --world splits` runs many more."""

from collections.abc import Iterator
from typing import Any

import pytest

from chaos.sim.splits.world import run_seed
from cluster.cells import split_coordinator
from cluster.history import History
from cluster.machine.reducers.cells import directory
from cluster.machine.reducers.splits import splitting


@pytest.mark.in_ci
@pytest.mark.oracle
@pytest.mark.parametrize(
    "seed", [7, 345, *(pytest.param(n, marks=pytest.mark.nightly) for n in range(8, 58))]
)
def test_a_split_keeps_its_invariants(seed: int) -> None:
    report = run_seed(seed)
    assert not report.failures, f"replay: python -m chaos.sim --world splits --seed {seed}"
    assert report.acknowledged and report.outcome in ("done", "cancelled")


@pytest.mark.nightly
def test_a_seed_always_gives_the_same_run() -> None:
    assert run_seed(363).digest == run_seed(363).digest != run_seed(7).digest


def remove_nothing(*arguments: Any) -> Iterator[None]:
    return iter(())


async def wait_for_nothing(*arguments: Any) -> None:
    return


def erase_everything(history: History, tenants: Any, until_ms: int) -> None:
    history._keep_only_arguments = frozenset(), until_ms


def become_with_old_ids(
    state: Any, cell: Any, effects: Any, become: Any = directory.become_cell
) -> None:
    next_job_id = state.next_job_id
    become(state, cell, effects)
    state.next_job_id = next_job_id


MUTANTS = {
    "the old cell keeps the jobs": (splitting, "remove_tenants", remove_nothing, "kept data"),
    "the new cell reuses ids": (directory, "become_cell", become_with_old_ids, "ended twice"),
    "the new cell loses the history": (History, "keep_only", erase_everything, "NotFound"),
    "the new nodes are removed too early": (
        split_coordinator.SplitCoordinator,
        "_await_founding",
        wait_for_nothing,
        "exits",
    ),
}
# The seed at which a search begins, if the earlier seeds take long to find the mutant.
BEGIN = {"the new cell reuses ids": 20, "the new nodes are removed too early": 14}


@pytest.mark.in_ci
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", MUTANTS)
def test_a_broken_split_is_noticed(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    owner, attribute, broken, text = MUTANTS[name]
    monkeypatch.setattr(owner, attribute, broken)
    failures = ("".join(run_seed(seed).failures) for seed in range(BEGIN.get(name, 8), 40))
    assert any(text in found for found in failures if found)
