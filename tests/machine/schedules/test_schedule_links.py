"""Tests that a schedule's callbacks are created once, in the log entry that ends the run."""

import msgspec
import pytest
from machine_replicas import dump

from cluster.machine import commands as c
from cluster.machine import snapshot
from cluster.machine.base.schedule_timing_types import TimingPlan, Trigger
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import Callback, JobKey, JobSpec, KeySet, Needs
from cluster.machine.stored.limits.commands import SetLimit
from cluster.machine.stored.workers.rows import WorkerSpec
from tests.machine_driver import tell

PLAN = TimingPlan((Trigger("* * * * *"),))
LINKS = Callback(JobSpec("thank")), Callback(JobSpec("alert"), b'{"to":"ann",')
ENDS = {
    "completed": (c.CompleteJobs(1, [1], [1], [b"7"]), "thank"),
    "failed": (c.FailJobs(1, [c.JobFailure(1, 1, "E", "no good", 0)]), "alert"),
    "lost": (c.RemoveWorker(1, lost=True, reason="gone"), "alert"),
    "cancelled": (c.CancelJobs([1]), "alert"),
}


def put(*links: Callback | Needs | None, replace: bool = False) -> c.PutSchedule:
    plain = c.PutSchedule(
        "s", JobSpec("nightly", max_retries=0), b"{}", "", 0, 1 << 50, replace, plan=PLAN,
        next_nominal_ms=1 << 50,
    )  # fmt: skip
    return c.PutLinkedSchedule(*msgspec.structs.astuple(plain), *links) if links else plain


def running() -> State:
    state = State()
    tell(state, c.RaiseLevel(HIGHEST_LEVEL), now_ms=1_000)
    tell(state, c.RegisterWorker(WorkerSpec("w", 1, ("*",), ("nightly",))), put(*LINKS))
    tell(state, c.TriggerSchedule("s"))
    tell(state, c.AssignJobs(1, [1]))
    return state


@pytest.mark.parametrize("end", ENDS)
def test_the_end_of_a_run_creates_its_callback(end: str) -> None:
    command, follower = ENDS[end]
    state = snapshot.load([dump(running())])  # as a member that was restored meanwhile
    tell(state, command)
    tell(state, command)  # repeated, as by a worker that got no response
    tell(state, c.ReleaseJobs(1, [1], [1]))  # A cancelled run's callback waits for this.
    (job,) = state.tables.jobs.values()
    payload = msgspec.json.decode(job.payload)
    assert (job.spec_row.spec.name, payload["job"]["id"]) == (follower, "1")
    assert payload.get("to") == ("ann" if follower == "alert" else None)
    assert len(state.tables.callbacks) == len(state.tables.dead)  # A dead letter may be retried.


def test_changing_or_deleting_a_schedule_affects_only_later_runs() -> None:
    state = running()
    tell(state, put(replace=True))
    tell(state, c.TriggerSchedule("s"), c.CancelJobs([2]))
    assert [*state.tables.jobs] == [1]
    tell(state, put(*LINKS, replace=True), c.DeleteSchedule("s"), put())
    tell(state, c.TriggerSchedule("s"), c.CancelJobs([3]), c.CompleteJobs(1, [1], [1]))
    assert [job.spec_row.spec.name for job in state.tables.jobs.values()] == ["thank"]


def test_runs_have_the_keys_and_locks_of_their_schedule() -> None:
    needs = Needs(("db",), KeySet((JobKey("customer", "ann"),)))
    state = State()
    tell(state, c.RaiseLevel(HIGHEST_LEVEL), now_ms=1_000)
    tell(state, c.RegisterWorker(WorkerSpec("w", 9, ("*",), ("nightly",))))
    tell(state, SetLimit("key", "customer", concurrency=1), put(None, None, needs))
    state = snapshot.load([dump(state)])
    tell(state, c.TriggerSchedule("s"), c.TriggerSchedule("s"))
    first, second = state.tables.jobs
    tell(state, c.AssignJobs(1, [first, second]))
    assert [job.worker_id for job in state.tables.jobs.values()] == [1, 0]
    assert state.tables.locks.has_room("db", 1) is False
    tell(state, c.CompleteJobs(1, [first], [1]))
    tell(state, c.AssignJobs(1, [second]))
    assert state.tables.jobs[second].worker_id == 1
