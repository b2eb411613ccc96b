"""Tests that the simulation detects each planted bug of sim_mutants.py."""

import warnings

import pytest
from sim_mutants import MUTANTS, Mutant

from chaos.sim.world import run_seed

SEEDS_MAX = 40
MINUTES = 1.0
# The seed at which each search begins, chosen so that it finds the mutant early in its first run.
BEGIN = {
    "fire_without_compare": 40,
    "forget_due_schedules": 2,
    "forget_the_last_leaders_workers": 2,
    "forget_what_is_late": 8,
    "forget_what_was_missed": 8,
    "ignore_lost_answers": 50,
    "ignore_request_keys": 4,
    "keep_missing_assignments": 20,
    "keep_the_credit": 88,
    "launch_the_oldest_only": 6,
    "lose_half_a_backfill": 7,
    "no_attempt_fence": 7,
    "push_what_was_cancelled": 26,
    "queue_up_again": 24,
    "restore_without_ready_queues": 60,
    "run_once_too_often": 2,
    "skip_what_a_pause_missed": 10,
    "truncate_before_the_history": 21,
    "wake_every_client": 7,
    "wake_no_client": 7,
}


@pytest.mark.in_ci
@pytest.mark.timeout(600)
@pytest.mark.parametrize("mutant", MUTANTS)
def test_a_mutant_is_found(mutant: Mutant, monkeypatch: pytest.MonkeyPatch) -> None:
    mutant(monkeypatch)
    first = BEGIN.get(mutant.__name__, 1)
    for seed in range(first, first + SEEDS_MAX):
        if failures := run_seed(seed, MINUTES).failures:
            # The simulation reports any exception in a callback, including that of a timeout.
            assert "pytest-timeout" not in "".join(failures)
            if seed != first:
                warnings.warn(
                    f"To save time, set BEGIN[{mutant.__name__!r}] to {seed}.", stacklevel=1
                )
            return
    pytest.fail(f"{mutant.__name__} was not found in {SEEDS_MAX} seeds from {first} on")


@pytest.mark.nightly
@pytest.mark.parametrize("seed", sorted({1, *BEGIN.values()}))
def test_the_first_seeds_pass_without_a_mutant(seed: int) -> None:
    assert run_seed(seed, MINUTES).failures == []
