"""Tests that bench.beside separates the cost of an operator's command from that of the jobs."""

from __future__ import annotations

import json

import pytest

from bench.beside import Cost, Held, Row, Turn
from bench.beside_commands import KEYED, waiting


def turn(jobs: int, more: float = 0.0, held_ms: float = 9.0) -> Turn:
    """A turn in which the worker has a fifth of 20 CPU seconds, less the command's `more`."""
    return Turn(10.0, 4.0, jobs, 20.0, (1 - more) * 4.0, 0.0, Held(held_ms))


@pytest.mark.parametrize(("more", "holds"), [(0.02, True), (0.05, False)])
def test_a_slow_host_is_not_counted_as_the_cost_of_a_command(more: float, holds: bool) -> None:
    row, alone = Row("purge"), turn(40_000)
    row.add(turn(round(20_000 * (1 - more)), more), alone, alone)  # at half the speed
    assert row.share(lambda each: each.per_s) == pytest.approx((1 - more) / 2)
    assert row.share(lambda each: each.steady) == pytest.approx(1 - more)
    assert row.holds == holds


@pytest.mark.parametrize(
    ("held_ms", "is_right", "holds"), [(50, True, True), (51, True, False), (9, False, False)]
)
def test_a_row_holds_if_the_answer_was_right_and_no_event_loop_stalled(
    held_ms: float, is_right: bool, holds: bool
) -> None:
    row, alone = Row("scaling"), turn(10_000)
    assert not row.holds, "it has had no turn"
    row.add(turn(10_000, 0.01, held_ms=held_ms), alone, alone)
    row.is_right = is_right
    assert row.holds == holds


@pytest.mark.parametrize(("nodes_s", "holds"), [(0.5, True), (0.7, False)])
def test_noise_between_turns_does_not_hide_the_cost_to_the_nodes(
    nodes_s: float, holds: bool
) -> None:
    row, alone = Row("purge"), turn(10_000)
    for more in (-0.04, 0.04, 0.12):
        row.add(turn(10_000, more), alone, alone)
    row.cost = Cost(nodes_s)
    assert row.holds == holds


def test_an_accelerated_bulk_action_is_reported_at_its_normal_pace() -> None:
    row, alone = Row("purge", paced_s=100.0), turn(10_000)
    row.add(turn(8_000, 0.2), alone, alone)
    row.cost = Cost(2.0)
    assert (row.share(lambda each: each.steady), row.taken) == pytest.approx((0.98, 0.01))


@pytest.mark.slow
def test_the_backlog_has_the_requested_number_of_jobs() -> None:
    bodies = [json.loads(body) for body in waiting(100_000, 20_000)]
    assert sum(map(len, bodies)) == 100_000 + KEYED
    names = {job["name"] for body in bodies for job in body}
    assert names == {"mail", "bulk", "night", "call", "bill"}
