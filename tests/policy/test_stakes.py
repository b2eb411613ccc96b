"""Tests which jobs prefer preemptible workers, and how long a job lets others overtake it."""

from math import inf

import pytest

from cluster.policy.dispatch.spot_worker_preference import (
    SHORT_JOB_S,
    WAIT_MS_MAX,
    PreemptionCost,
    overtake_window_ms,
    prefers_preemptible,
)


@pytest.mark.parametrize(
    ("stake", "expected"),
    [
        (PreemptionCost(1.0, 5, 3), True),
        (PreemptionCost(3_600.0, 5, 3), False),
        (PreemptionCost(None, 5, 3), None),
        (PreemptionCost(1.0, 3, 3), False),
        (PreemptionCost(1.0, 5, 1), False),
        (PreemptionCost(1.0, 5, 3, has_deadline=True), False),
        (PreemptionCost(1.0, 5, 3, has_dependents=True), False),
        (PreemptionCost(None, 1, 3), False),
    ],
)
def test_only_short_jobs_that_may_wait_take_preemptible_workers(
    stake: PreemptionCost, expected: bool | None
) -> None:
    assert prefers_preemptible(stake.cost_s) is expected


def test_a_job_lets_others_ahead_for_a_small_part_of_its_run_time() -> None:
    assert overtake_window_ms(600.0, 5) == 60_000
    assert overtake_window_ms(86_400.0, 5) == WAIT_MS_MAX
    assert [overtake_window_ms(s, 5) for s in (None, 0.1, SHORT_JOB_S, inf)] == [
        0,
        0,
        0,
        WAIT_MS_MAX,
    ]
    assert overtake_window_ms(600.0, 1) == 0
