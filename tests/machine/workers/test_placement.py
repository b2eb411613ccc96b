"""Tests that the jobs on a worker never use more of a resource than the worker offers."""

import os
import random

import pytest
from machine_moves import KINDS, apart, batch_of
from machine_replicas import book
from machine_values import NUMBER_MAX, Move

from cluster.machine import commands as c
from cluster.machine import invariants
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.requirements import (
    Wants,
    amount_of,
    meets_requirements,
    offered_amount,
)

SEEDS = int(os.environ.get("LIMIT_SEEDS", "16"))
NAMES = {
    "_submit", "_assign", "_assign_many", "_complete", "_complete_many", "_fail", "_release",
    "_cancel", "_register", "_update", "_remove", "_change", "_postpone",
}  # fmt: skip
MOVES = [n for n, maker in enumerate(KINDS) if maker.__name__ in NAMES]


def check(state: State, started: list[int]) -> int:
    """Checks that each started job fits its worker. Returns how many had placement requirements."""
    tables, placed = state.tables, 0
    for job_id in started:
        wants, job = tables.job_keys.wants(job_id), tables.jobs.get(job_id)
        if wants is None or job is None or job.state != lifecycle.RUNNING:
            continue
        placed += 1
        worker = tables.workers[job.worker_id]
        assert meets_requirements(worker.spec.labels, wants)
        for name, _ in wants.resources:
            others = [tables.job_keys.wants(each) for each in worker.running]
            taken = sum(dict(each.resources).get(name, 0) for each in others if each is not None)
            assert taken <= offered_amount(worker.spec.labels, name)
    return placed


@pytest.mark.parametrize("part", range(4))
def test_nothing_is_oversubscribed(part: int) -> None:
    placed = 0
    for seed in range(part, SEEDS, 4):
        rng, state = random.Random(seed), State()
        book(state, c.encode_batch(c.Batch(1, 1, [c.RaiseLevel(HIGHEST_LEVEL)])))
        for _ in range(200):
            move = Move(rng.choice(MOVES), *(rng.randint(0, NUMBER_MAX) for _ in range(4)))
            batch = batch_of(state, rng.randint(0, 5), [move])
            for commands in apart(batch.commands):
                one = c.Batch(1, batch.now_ms, commands, state.setbacks)
                _, effects = book(state, c.encode_batch(one))
                placed += check(state, [job.id for job in effects.jobs_assigned])
        invariants.check_invariants(state)
    assert placed  # Otherwise the test has checked nothing.


def test_resource_amounts_are_parsed_as_thousandths() -> None:
    told = {"2": 2_000, "0.5": 500, "1.25": 1_250, "-1": 0, "many": 0, "1.2345": 0, "": 0, "٣": 0}
    assert {text: amount_of(text) for text in told} == told
    assert meets_requirements({"resource.cpu": "0.5"}, Wants((("cpu", 500),)))
    assert not meets_requirements({"resource.cpu": "0.5"}, Wants((("cpu", 501),)))
