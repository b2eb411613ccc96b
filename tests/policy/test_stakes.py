"""Which jobs may lose their worker, and for how long the others let those go ahead."""

from __future__ import annotations

from math import inf

import pytest

from cluster.policy.dispatch.spot_worker_preference import (
    PATIENCE_MS_MAX,
    SHORT_S,
    Stake,
    overtake_window_ms,
    prefers_preemptible,
)


@pytest.mark.parametrize(
    ("stake", "expected"),
    [
        (Stake(1.0, 5, 3), True),
        (Stake(3_600.0, 5, 3), False),
        (Stake(None, 5, 3), None),
        (Stake(1.0, 3, 3), False),
        (Stake(1.0, 5, 1), False),
        (Stake(1.0, 5, 3, has_deadline=True), False),
        (Stake(1.0, 5, 3, others_wait=True), False),
        (Stake(None, 1, 3), False),
    ],
)
def test_only_short_jobs_that_may_wait_take_preemptible_workers(
    stake: Stake, expected: bool | None
) -> None:
    assert prefers_preemptible(stake.height) is expected


def test_a_job_lets_others_ahead_for_a_small_part_of_its_run_time() -> None:
    assert overtake_window_ms(600.0, 5) == 60_000
    assert overtake_window_ms(86_400.0, 5) == PATIENCE_MS_MAX
    assert [overtake_window_ms(s, 5) for s in (None, 0.1, SHORT_S, inf)] == [
        0,
        0,
        0,
        PATIENCE_MS_MAX,
    ]
    assert overtake_window_ms(600.0, 1) == 0
