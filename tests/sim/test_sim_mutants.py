"""Tests that the simulation detects each planted bug of sim_mutants.py."""

from __future__ import annotations

import pytest
from sim_mutants import MUTANTS, Mutant

from chaos.sim.world import run_seed

SEEDS_MAX = 40
MINUTES = 1.0
# The first seed for mutants that need a rare coincidence, so that they are found quickly.
BEGIN = {
    "keep_missing_assignments": 4,
    "keep_the_credit": 7,
    "no_attempt_fence": 4,
    "queue_up_again": 4,
    "restore_without_ready_queues": 3,
    "skip_what_a_pause_missed": 3,
}


# These take seconds to find, so only `make nightly` runs them.
SLOW = {
    "fire_without_compare",
    "forget_the_last_leaders_workers",
    "forget_what_is_late",
    "forget_what_was_missed",
    "forget_what_was_taken",
    "keep_missing_assignments",
    "keep_the_credit",
    "launch_the_oldest_only",
    "lose_half_a_backfill",
    "no_attempt_fence",
    "queue_up_again",
    "restore_without_ready_queues",
    "run_once_too_often",
    "skip_what_a_pause_missed",
    "truncate_before_the_history",
}


@pytest.mark.parametrize(
    "mutant",
    [
        pytest.param(
            mutant,
            id=mutant.__name__,
            marks=[pytest.mark.nightly] if mutant.__name__ in SLOW else [],
        )
        for mutant in MUTANTS
    ],
)
def test_a_mutant_is_found(mutant: Mutant, monkeypatch: pytest.MonkeyPatch) -> None:
    mutant(monkeypatch)
    first = BEGIN.get(mutant.__name__, 1)
    seeds = range(first, first + SEEDS_MAX)
    assert any(run_seed(seed, MINUTES).failures for seed in seeds), (
        f"{mutant.__name__} was not found in {SEEDS_MAX} seeds"
    )
