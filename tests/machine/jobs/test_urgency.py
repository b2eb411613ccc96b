"""Tests how far a job's priority propagates to the jobs that it depends on."""

import pytest
from machine_replicas import book

from cluster.machine import commands as c
from cluster.machine import invariants
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.reducers.jobs.links import dependencies_and_callbacks
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import Dependency, JobSpec, LinkedGroup


def test_one_command_raises_only_the_nearest_dependencies(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two jobs at the end of one chain share the limit on priority raises of their command."""
    monkeypatch.setattr(dependencies_and_callbacks, "PRIORITY_RAISES_MAX", 3)
    state = State()

    def submit(*chain: tuple[int, int]) -> None:
        groups = [
            LinkedGroup(JobSpec("t", priority=p), [b"{}"], depends_on=(Dependency(i),) if i else ())
            for p, i in chain
        ]
        book(state, c.encode_batch(c.Batch(1, 5, [c.SubmitLinked(groups)])))
        invariants.check_invariants(state)

    book(state, c.encode_batch(c.Batch(1, 5, [c.RaiseLevel(HIGHEST_LEVEL)])))
    for before in range(5):
        submit((9, before))
    submit((4, 5), (1, 5))
    urgency = [state.tables.jobs[i].spec_row.spec.priority for i in range(1, 8)]
    assert urgency == [9, 9, 4, 4, 4, 4, 1]
