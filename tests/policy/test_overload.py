"""Tests that overload stages rise and fall one at a time, and do not oscillate."""

import random

from cluster.policy.load_shedding import STAGE_ENTER_S, STAGE_EXIT_S, LoadShedder


def stages(overload: LoadShedder, waits: list[float], start_s: float = 0.0) -> list[int]:
    """Reports one wait time per second, and returns the stage after each report."""
    found = []
    for second, waited_s in enumerate(waits):
        overload.note(waited_s, start_s + second)
        found.append(overload.stage)
    return found


def test_a_burst_changes_nothing() -> None:
    assert set(stages(LoadShedder(1.0), [9.0, 9.0, 0.0] * 20)) == {0}


def test_stages_rise_and_fall_one_at_a_time() -> None:
    overload = LoadShedder(1.0)
    found = stages(overload, [5.0] * 12)
    assert found == [0, 0, 0, 1, 1, 1, 2, 2, 2, 3, 3, 3]
    assert overload.retry_after_s == 10
    assert stages(overload, [0.0] * 17, 12) == [3] * 4 + [2] * 5 + [1] * 5 + [0] * 3


def test_the_stage_is_stable_between_the_thresholds() -> None:
    overload = LoadShedder(1.0)
    stages(overload, [1.5] * 5)
    rng = random.Random(1)
    assert set(stages(overload, [rng.uniform(0.6, 1.9) for _ in range(99)], 5)) == {1}


def test_an_operator_can_force_a_stage() -> None:
    overload = LoadShedder(0.0)
    assert stages(overload, [99.0] * 9) == [0] * 9
    overload.forced = 2
    assert overload.stage == 2
    overload.clear()
    assert overload.stage == 0
    assert STAGE_ENTER_S < STAGE_EXIT_S
