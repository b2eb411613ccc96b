"""Tests that completing jobs in bulk has the same results as completing them one by one."""

import pytest
from machine_replicas import dump

from cluster.history.job_rows_to_records import to_history_record
from cluster.history.record_types import FinishedJob
from cluster.machine import commands as c
from cluster.machine import invariants
from cluster.machine.apply import apply
from cluster.machine.base.command_results import Result
from cluster.machine.effects import Finished
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.reducers.jobs.storage import bulk_fast_paths
from cluster.machine.state import State
from cluster.machine.stored.jobs.commands import KeyColumns
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec

IDS = [*range(1, 41)]  # 20 of each task. Each of the KEYED jobs has a limit key.
KEYED = [*range(41, 51)]
ONES = [1] * 40
COMMANDS: dict[str, c.Command] = {
    "all of a worker": c.CompleteJobs(1, IDS[:20], ONES[:20]),
    "two tasks and workers": c.CompleteMany([1, 2], [20, 20], IDS, ONES),
    "of whoever has them": c.CompleteJobs(0, IDS, ONES),
    "in another order": c.CompleteJobs(0, IDS[::-1], ONES),
    "with outputs and logs": c.CompleteJobs(1, IDS[:10], ONES[:10], [b"1"] * 10, ["a", None] * 5),
    "one of them twice": c.CompleteJobs(1, [*IDS[:10], 3], ONES[:11]),
    "one of them long gone": c.CompleteJobs(1, [*IDS[:10], 99], ONES[:11]),
    "of another worker": c.CompleteJobs(1, IDS[15:30], ONES[:15]),
    "of another attempt": c.CompleteJobs(1, IDS[:10], [*ONES[:9], 2]),
    "with keys": c.CompleteJobs(2, [*IDS[20:], *KEYED], [1] * 30),
}


def likeness(ended: Finished) -> tuple[tuple[str, str], int, int, int]:
    job = ended.job
    return job.spec_row.lane, job.state, job.started_ms, ended.finished_ms


def book(*commands: c.Command) -> tuple[list[Result], list[FinishedJob], bytes]:
    state = State()
    priced = WorkerSpec("w", 40, ("*",), (), {"price": "0.12/h"})
    groups = [c.JobGroup(JobSpec(name), [b"{}"] * 20) for name in ("mail", "call")]
    later = c.SubmitJobs([c.JobGroup(JobSpec("mail"), [b"{}"] * 10)])
    keys = KeyColumns(("customer",), [[f"c{n}" for n in range(10)]])
    before: list[tuple[int, list[c.Command]]] = [
        (1_000, [c.RaiseLevel(HIGHEST_LEVEL), c.RegisterWorker(priced)]),
        (1_000, [c.RegisterWorker(WorkerSpec("v", 40, ("*",), ())), c.SubmitJobs(groups)]),
        (1_000, [later, keys, c.AssignJobs(1, IDS[:10])]),
        (2_000, [c.AssignJobs(1, IDS[10:20]), c.AssignJobs(2, [*IDS[20:], *KEYED])]),
    ]
    for at_ms, each in before:
        apply(state, c.Batch(1, at_ms, each))
    results, effects = apply(state, c.Batch(1, 9_000, [*commands]))
    invariants.check_invariants(state)
    ended = effects.jobs_finished
    runs = [[likeness(first)] * count for first, count in ended.similar_runs()]
    assert [each for run in runs for each in run] == [*map(likeness, ended)]
    return results, [to_history_record(each, 1) for each in effects.jobs_finished], dump(state)


@pytest.mark.parametrize("name", COMMANDS)
def test_bulk_completion_matches_the_plain_path(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    together = book(COMMANDS[name])
    assert together[1]
    monkeypatch.setattr(bulk_fast_paths, "BULK_JOBS_MIN", 1_000)
    assert together == book(COMMANDS[name])
