"""Tests that limit keys lead to the same state whether they are sent as columns or as sets."""

import pytest
from machine_replicas import book, dump

from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.jobs.commands import KeyColumns, KeyJobs
from cluster.machine.stored.jobs.rows import JobKey, JobSpec, KeySet
from cluster.machine.stored.jobs.tables.limit_keys import KeyCommand

VALUES = {"api": ["x", "y"] * 6, "customer": [f"c{n % 5}" for n in range(12)]}


def submitted(jobs: int, keyed: KeyCommand) -> State:
    state, group = State(), c.JobGroup(JobSpec("mail"), [b"{}"] * jobs)
    book(state, c.encode_batch(c.Batch(1, 5, [c.RaiseLevel(HIGHEST_LEVEL)])))
    book(state, c.encode_batch(c.Batch(1, 5, [c.SubmitJobs([group]), keyed])))
    invariants.check_invariants(state)
    return state


@pytest.mark.parametrize("names", [("customer",), ("api", "customer")])
@pytest.mark.parametrize("jobs", [3, 12, 20])
def test_columns_and_sets_lead_to_the_same_state(names: tuple[str, ...], jobs: int) -> None:
    """This also holds with fewer or more jobs than values."""
    columns = [VALUES[name] for name in names]
    sets = [
        KeySet(tuple(JobKey(*each) for each in zip(names, values, strict=True)))
        for values in zip(*columns, strict=True)
    ]
    one = submitted(jobs, KeyColumns(names, columns))
    other = submitted(jobs, KeyJobs(sets, list(range(1, 13))))
    assert len(one.tables.job_keys) == min(jobs, 12)
    assert dump(one) == dump(other)
    assert snapshot.load([dump(one)]).tables.job_keys.of(3) == sets[2].keys


def test_columns_of_different_lengths_are_refused() -> None:
    for names, columns in ((("a",), []), (("a", "b"), [["x"], ["y", "z"]])):
        with pytest.raises(ValueError, match="columns differ in length"):
            KeyColumns(names, columns)
