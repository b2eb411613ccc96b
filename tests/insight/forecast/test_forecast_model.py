"""Tests the forecast's simulation model against results that can be calculated directly."""

import math
from heapq import heapify, heapreplace
from random import Random
from statistics import NormalDist, median
from typing import Any

import pytest

from cluster.insight.forecast.discrete_time_model import (
    ENDLESS,
    DependencyNode,
    JobCohort,
    JobKind,
    ModelInput,
    ModelLimit,
    ModelOutput,
    ModelPool,
    ModelShare,
    RunningCohort,
    StartedCohort,
    last_end,
    run_model,
)

MINUTE_MS, HOUR_MS = 60_000.0, 3_600_000.0


def kind(queue: str = "mail", *runs_s: float, **more: Any) -> JobKind:
    return JobKind(
        queue, "send", more.pop("priority", 5), tuple(s * 1000 for s in runs_s), (0,), **more
    )


def course(kinds: list[JobKind], jobs: list[int], slots: int = 40, **more: Any) -> ModelOutput:
    lots = [JobCohort(number, count, -1.0 - number) for number, count in enumerate(jobs)]
    given: dict[str, Any] = {"limits": [], "running": [], "parts": [], "shares": [], **more}
    return run_model(
        ModelInput(12 * HOUR_MS, kinds, [ModelPool("all", slots)], cohorts=lots, **given)
    )


def hours(answer: ModelOutput, queue: str = "mail") -> float:
    empty_ms = answer.queues[queue].empty_ms
    assert empty_ms is not None
    return empty_ms / HOUR_MS


@pytest.mark.parametrize(
    ("runs_s", "jobs", "slots", "expected"),
    [
        ((1,), 1_000_000, 40, 6.94),
        ((45,), 400, 1, 5.0),  # each job lasts one and a half simulation steps
        ((10, 20, 30, 40, 50, 60, 70, 80, 90, 100), 1_000, 3, 5.09),
        ((2_400,), 9, 2, 2.67),  # when the last one starts
    ],
)
def test_the_time_to_drain_a_backlog_follows_from_slots_and_run_times(
    runs_s: tuple[float, ...], jobs: int, slots: int, expected: float
) -> None:
    assert hours(course([kind("mail", *runs_s)], [jobs], slots)) == pytest.approx(expected, 0.03)


def test_limits_hold_jobs_while_slots_are_free() -> None:
    limits = [ModelLimit("queue_limit", 3), ModelLimit("queue_limit", ENDLESS, 6_000.0, 6_000.0)]
    few, slow = (kind(str(n), 10, limits=((n, 1),)) for n in (0, 1))
    answer = course([few, slow], [3_000, 3_000], limits=limits)
    assert hours(answer, "0") == pytest.approx(2.78, 0.02)
    assert hours(answer, "1") == pytest.approx(5.0, 0.02)
    assert answer.queues["0"].gate_counts["queue_limit"]


def test_a_strict_rate_does_not_catch_up_after_waiting_for_a_slot() -> None:
    """A slot becomes free every six seconds, and the rate's four seconds start only then."""
    strict, loose = (
        ModelLimit("queue_limit", ENDLESS, 4_000.0, owed) for owed in (4_000.0, 60_000.0)
    )
    busy = kind("busy", *range(12, 109, 6), priority=6)
    for limit, expected_h in ((strict, 5.0), (loose, 2.0)):
        answer = course(
            [kind("api", 1, limits=((0, 1),)), busy], [1_800, 9_000], 10, limits=[limit]
        )
        assert hours(answer, "api") == pytest.approx(expected_h, 0.05)
    alone = course([kind("api", 1, limits=((0, 1),))], [1_800], 10, limits=[strict])
    assert hours(alone, "api") == pytest.approx(2.0, 0.02)


def test_age_priority_and_fair_shares_decide_which_queue_drains_first() -> None:
    late = course([kind("a", 1), kind("b", 1)], [500_000, 500_000])
    urgent = course([kind("a", 1), kind("b", 1, priority=9)], [500_000, 500_000])
    shares = [ModelShare(1), ModelShare(3)]
    kinds = [kind("a", 1, share=0), kind("b", 1, share=1)]
    fair = course(kinds, [500_000, 500_000], shares=shares)
    assert hours(late, "b") == pytest.approx(3.47, 0.02)  # its jobs have waited longer
    assert hours(urgent, "a") == pytest.approx(3.47, 0.02)
    assert hours(fair, "b") == pytest.approx(4.63, 0.02)


def test_a_running_job_keeps_its_slot_and_steps_run_in_sequence() -> None:
    running = [RunningCohort(0, 0, HOUR_MS, 1, 0)]
    step = ((0, 1),)
    parts = [
        DependencyNode(jobs=1),
        DependencyNode((0,), step),
        DependencyNode((1,), step),
        DependencyNode((2,), lasts_ms=HOUR_MS),
    ]
    parts.append(DependencyNode((0, 1, 2, 3)))  # the whole workflow, of which one job runs
    answer = course([kind("mail", 600)], [0], 1, running=running, parts=parts)
    ended_h = [None if each is None else each / HOUR_MS for each in answer.ended_ms]
    assert ended_h == pytest.approx([1, 1.17, 1.33, 2.33, 2.33], 0.02)


def test_attempts_that_are_repeated_take_slots_again() -> None:
    failing = kind("mail", 60, again=0.25)
    assert hours(course([failing], [3_000], 10)) == pytest.approx(3_000 / 0.75 / 600, 0.01)
    # Retries run after the other queue, which was due before the first attempt failed.
    both = course([kind("other", 60), failing], [3_000, 3_000], 10)
    assert hours(both, "other") == pytest.approx(10, 0.01)
    assert hours(both) == pytest.approx((3_000 / 0.75 + 3_000) / 600, 0.01)
    # Two jobs make four attempts: both, then one of them twice more, an hour after it failed.
    slow = kind("mail", 600, again=0.5, pause_ms=HOUR_MS)
    answer = course([slow], [0], 10, parts=[DependencyNode((), ((0, 2),))])
    assert answer.ended_ms[0] == pytest.approx(2 * HOUR_MS + 3 * 600_000, 0.02)
    # A job that fails three times on average is predicted to need four attempts.
    stubborn = kind("mail", 600, again=0.75)
    answer = course([stubborn], [0], 10, parts=[DependencyNode((), ((0, 1),))])
    assert answer.ended_ms[0] == pytest.approx(4 * 600_000, 0.05)


def test_jobs_that_always_take_as_long_end_when_they_are_expected() -> None:
    answer = course([kind("mail", *[0.1] * 64)], [0], 10, parts=[DependencyNode((), ((0, 100),))])
    assert answer.later_ms[0] == pytest.approx(0, abs=1)


def test_a_closed_gate_blocks_jobs_forever() -> None:
    answer = course([kind("mail", 1, gate="queue_paused")], [10])
    assert answer.queues["mail"].empty_ms is None
    assert answer.queues["mail"].waits[-1] == 10


def test_the_last_of_many_jobs_is_probably_a_long_one() -> None:
    # For an exponential distribution, the longest of 100 run times has a closed form.
    runs = [-100 * math.log(1 - (place + 0.5) / 10) for place in range(10)]
    median = -100 * math.log(1 - 0.5 ** (1 / 100))
    assert last_end([StartedCohort(0, 100, runs)], 0.5) == pytest.approx(median, 0.01)
    # Jobs that started much earlier have all ended and do not affect the result.
    one = last_end([StartedCohort(0, 1, runs)])
    assert last_end([StartedCohort(0, 90, runs), StartedCohort(2_000, 1, runs)]) == pytest.approx(
        2_000 + one, 0.01
    )
    parts = [DependencyNode((), ((0, 100),))]
    answer = course([kind("mail", *runs)], [0], 100, parts=parts)
    assert answer.ended_ms[0] == pytest.approx(median * 1000, 0.05)
    late = -100 * math.log(1 - 0.9 ** (1 / 100))
    assert answer.ended_ms[0] + answer.later_ms[0] == pytest.approx(late * 1000, 0.05)


def test_a_step_is_as_long_and_as_uncertain_as_in_reality() -> None:
    """200 jobs with very different run times share twelve slots, and one job follows them."""
    spread, slots, jobs, last_s, usual = 0.9, 12, 200, 600, NormalDist()
    runs = [120 * math.exp(spread * usual.inv_cdf((each + 0.5) / 64)) for each in range(64)]
    Random(1).shuffle(runs)
    parts = [DependencyNode((), ((0, jobs),)), DependencyNode((0,), ((1, 1),))]
    answer = course([kind("etl", *runs), kind("etl", last_s)], [0, 0], slots, parts=parts)
    first_ms, end_ms = answer.ended_ms
    assert first_ms is not None
    assert end_ms == pytest.approx(first_ms + last_s * 1000)

    chance, ends_ms = Random(2), []
    for _ in range(500):
        ends_s = [0.0] * slots
        heapify(ends_s)
        for _ in range(jobs):
            heapreplace(ends_s, ends_s[0] + 120 * chance.lognormvariate(0, spread))
        ends_ms.append((max(ends_s) + last_s) * 1000)
    assert end_ms == pytest.approx(median(ends_ms), 0.04)
    within = sum(each <= end_ms + answer.later_ms[1] for each in ends_ms)
    assert 0.85 <= within / len(ends_ms) <= 0.95
