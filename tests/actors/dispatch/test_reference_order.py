"""Compares the dispatcher with the reference, in histories that mix all options of the order."""

from collections import Counter

import pytest
from dispatch_histories import (
    ContendedHistory,
    LimitedHistory,
    RatedHistory,
    ReservingHistory,
    run_history,
)

pytestmark = pytest.mark.parametrize("has_fast_paths", [True, False])

FIRST_IN_CI = pytest.param(0, marks=pytest.mark.in_ci)  # with and without fast paths


def check(seeds: range, has_fast_paths: bool) -> None:
    verdicts = Counter[str]()
    for seed in seeds:
        try:
            verdicts += run_history(seed, has_fast_paths=has_fast_paths)
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise
    assert verdicts["in order"] > 20 * len(seeds)
    assert verdicts["in order"] > 20 * (verdicts["sticky"] + verdicts["swapped"])
    assert bool(verdicts["at submission"]) == has_fast_paths


@pytest.mark.oracle
@pytest.mark.parametrize("first", [FIRST_IN_CI, *range(5, 50, 5)])
def test_jobs_start_in_an_order_that_the_reference_allows(first: int, has_fast_paths: bool) -> None:
    check(range(first, first + 5), has_fast_paths)


@pytest.mark.parametrize("first", [FIRST_IN_CI, *range(4, 20, 4)])
def test_jobs_get_a_shared_limit_in_the_reference_order(first: int, has_fast_paths: bool) -> None:
    for seed in range(first, first + 4):
        assert run_history(seed, has_fast_paths=has_fast_paths, kind=ContendedHistory)


@pytest.mark.in_ci
@pytest.mark.parametrize(
    ("kind", "event"), [(RatedHistory, "kept"), (ReservingHistory, "reserved")]
)
def test_rates_costs_and_reservations_agree_with_the_reference(kind, event, has_fast_paths) -> None:
    verdicts = Counter[str]()
    for seed in range(30):
        verdicts += run_history(seed, has_fast_paths=has_fast_paths, kind=kind)
    assert verdicts[event]


@pytest.mark.in_ci
def test_an_urgent_job_that_missed_a_turn_at_a_limit_gets_the_next(has_fast_paths: bool) -> None:
    assert run_history(606, has_fast_paths=has_fast_paths)


@pytest.mark.in_ci
def test_a_blocked_job_does_not_make_its_fair_queue_older(has_fast_paths: bool) -> None:
    assert run_history(1_449, has_fast_paths=has_fast_paths)


@pytest.mark.in_ci
@pytest.mark.parametrize("seed", [739, 924])
def test_sticky_jobs_wait_for_a_shared_limit(seed: int, has_fast_paths: bool) -> None:
    assert run_history(seed, has_fast_paths=has_fast_paths)


@pytest.mark.in_ci
def test_blocked_jobs_follow_a_change_of_their_queues_order(has_fast_paths: bool) -> None:
    assert run_history(37, has_fast_paths=has_fast_paths, kind=LimitedHistory)


@pytest.mark.nightly
@pytest.mark.parametrize("first", range(0, 200, 50))
def test_tight_limits_agree_with_the_reference(first: int, has_fast_paths: bool) -> None:
    for seed in range(first, first + 50):
        run_history(seed, has_fast_paths=has_fast_paths, kind=LimitedHistory)


@pytest.mark.nightly
@pytest.mark.parametrize("first", range(0, 2_000, 50))
def test_two_thousand_histories_agree_with_the_reference(first: int, has_fast_paths: bool) -> None:
    check(range(first, first + 50), has_fast_paths)
