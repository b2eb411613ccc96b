"""Tests that an open circuit breaker allows one probe job at a time, and is never evicted."""

import os
import random

import pytest
from machine_moves import KINDS, apart, batch_of
from machine_replicas import book
from machine_values import NUMBER_MAX, Move

from cluster.machine import commands as c
from cluster.machine import invariants
from cluster.machine.base.command_results import DONE, Rejected
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.limits import resource_type as limits_resource_type
from cluster.machine.stored.limits.commands import SetBreaker
from cluster.machine.stored.limits.rows import Breaker, LimitSubject
from cluster.machine.stored.limits.tables import circuit_breakers
from cluster.machine.tables import Job
from tests.machine_driver import tell

SEEDS = int(os.environ.get("LIMIT_SEEDS", "16"))
NAMES = {
    "_submit", "_assign", "_assign_many", "_complete", "_complete_many", "_fail", "_release",
    "_cancel", "_retry", "_register", "_remove", "_outage", "_breaker", "_postpone", "pass_time",
}  # fmt: skip
MOVES = [n for n, maker in enumerate(KINDS) if maker.__name__ in NAMES]


def belongs(state: State, row: Breaker, job: Job) -> bool:
    if not row.value:
        return job.spec_row.spec.name == row.name
    return LimitSubject("key", row.name, row.value) in dict(state.tables.job_keys.asks(job.id))


def check(state: State, started: list[Job], open_before: dict[LimitSubject, Breaker]) -> int:
    """Checks the breakers that stayed open during a batch. Returns how many probes started."""
    table, tries = state.tables.breakers, 0
    for job_id in table.probes:
        job = state.tables.jobs.get(job_id)
        runs = job is not None and job.state == lifecycle.RUNNING
        assert runs or job_id in state.tables.stopping.by_job
    for subject, row in table.open.items():
        if subject in open_before:
            new = [job.id for job in started if belongs(state, row, job)]
            assert len(new) <= 1
            assert not new or new[0] == row.probe_id
            was = open_before[subject]
            assert not new or not was.probe_id
            assert not new or state.now_ms >= was.opened_ms
            tries += len(new)
    return tries


@pytest.mark.parametrize("part", range(4))
def test_an_open_breaker_allows_one_probe_at_a_time(part: int) -> None:
    tries = 0
    for seed in range(part, SEEDS, 4):
        rng, state = random.Random(seed), State()
        book(state, c.encode_batch(c.Batch(1, 1, [c.RaiseLevel(HIGHEST_LEVEL)])))
        for _ in range(200):
            move = Move(rng.choice(MOVES), *(rng.randint(0, NUMBER_MAX) for _ in range(4)))
            batch = batch_of(state, rng.randint(0, 11), [move])
            for commands in apart(batch.commands):
                before = dict(state.tables.breakers.open)
                one = c.Batch(1, batch.now_ms, commands, state.setbacks)
                _, effects = book(state, c.encode_batch(one))
                still = [job for job in effects.jobs_assigned if job.state == lifecycle.RUNNING]
                tries += check(state, still, before)
        invariants.check_invariants(state)
    assert tries > SEEDS // 4  # Otherwise the test has exercised too little.


def test_a_full_table_evicts_no_open_breaker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(circuit_breakers, "BREAKERS_MAX", 2)
    monkeypatch.setattr(limits_resource_type, "BREAKERS_MAX", 2)
    monkeypatch.setattr(circuit_breakers, "BREAKERS_SHARE", 1)
    monkeypatch.setattr(limits_resource_type, "BREAKERS_SHARE", 1)
    state = State()
    state.level = HIGHEST_LEVEL
    opens = [SetBreaker("task", name, "", True) for name in "abc"]
    assert tell(state, *opens) == [DONE, DONE, Rejected.FULL]
    assert [row.name for row in state.tables.breakers.open.values()] == ["a", "b"]
    assert tell(state, SetBreaker("task", "a", "", False), opens[2]) == [
        DONE,
        DONE,
    ]
