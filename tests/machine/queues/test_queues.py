"""Tests that the state machine refuses to assign the jobs of a paused queue or task."""

from typing import Any

from machine_replicas import book, dump

from cluster.machine import commands as c
from cluster.machine import snapshot
from cluster.machine.base.command_results import DONE, NONE_REFUSED, AssignedIds, Rejected, Settled
from cluster.machine.feature_level_support import LEVEL_5, LEVEL_9
from cluster.machine.reducers.queues import controls
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.queues import resource_type as queues_resource_type
from cluster.machine.stored.queues.rows import Control
from cluster.machine.stored.tenants.task_names import qualified_task_name
from cluster.machine.stored.workers.rows import WorkerSpec
from tests.machine_driver import tell

WORKER = WorkerSpec("w", 99, ("*",), ("mail", "report"))


def raised() -> State:
    state = State()
    tell(state, c.RaiseLevel(LEVEL_5), c.RegisterWorker(WORKER))
    return state


def submit(queue: str, name: str, count: int = 1) -> c.SubmitJobs:
    return c.SubmitJobs([c.JobGroup(JobSpec(name, queue), [b"{}"] * count)])


def test_nothing_of_a_paused_queue_or_name_is_assigned() -> None:
    state = raised()
    tell(state, submit("q", "mail"), submit("q", "report"), submit("z", "report", 40))
    tell(state, c.SetControl("queue", "q", True, "disk full"))
    assert tell(state, c.AssignJobs(1, [1, 2, 3])) == [Settled([1, 2])]
    tell(state, c.SetControl("task", "report", True))
    tell(state, submit("z", "mail"))
    assert tell(state, c.AssignMany([1], [3], [1, 4, 43])) == [Settled([1, 4])]
    assert tell(state, submit("q", "mail"), c.AssignNew(1, 1))[1] == AssignedIds([])
    tell(state, c.SetControl("queue", "q", False), c.SetControl("task", "report", False))
    assert tell(state, c.AssignJobs(1, [1, 2, 4])) == [NONE_REFUSED]


def test_a_queues_controls_persist_until_they_are_reset() -> None:
    state = raised()
    tell(
        state,
        c.SetControl("queue", "q", True, "disk full"),
        c.SetControl("queue", "z", None, "", 7),
    )
    since_ms = state.now_ms
    tell(state, c.SetControl("queue", "q", True, None, 3))  # A repeated pause keeps its start time.
    again = snapshot.load([dump(state)])
    assert [*again.tables.controls.rows()] == [
        Control("queue", "q", since_ms, "disk full", 3), Control("queue", "z", 0, "", 7)
    ]  # fmt: skip
    assert again.tables.controls.holds(("q", "any"))
    tell(again, c.SetControl("queue", "q", False))
    assert again.tables.controls.find("queue", "q") == Control("queue", "q", 0, "", 3)
    tell(again, c.SetControl("queue", "q", jobs_max=0), c.SetControl("queue", "z", jobs_max=0))
    assert len(again.tables.controls) == 0
    tell(again, c.SetControl("queue", "z", note="the night's reports"))
    assert len(again.tables.controls) == 1


def test_setting_time_back_also_moves_the_start_of_a_pause() -> None:
    state = raised()
    right_ms = state.now_ms
    batch = c.Batch(1, right_ms + 90_000, [c.SetControl("task", "mail", True)])
    book(state, c.encode_batch(batch))
    tell(state, c.SetTimeBack(right_ms, 0))
    assert state.tables.controls.find("task", "mail").paused_ms <= right_ms + 1


def test_names_are_bounded(monkeypatch: Any) -> None:
    monkeypatch.setattr(controls, "CONTROLS_MAX", 1)
    monkeypatch.setattr(queues_resource_type, "CONTROLS_MAX", 1)
    state = raised()
    two = [c.SetControl("task", name, True) for name in ("a", "b")]
    assert tell(state, *two) == [DONE, Rejected.FULL]
    assert tell(state, c.SetControl("task", "a", False), two[1]) == [DONE, DONE]


def test_a_control_of_a_tenants_task_affects_only_that_tenants_jobs() -> None:
    state = raised()
    tell(
        state, c.RaiseLevel(LEVEL_9), c.SetControl("task", qualified_task_name("red", "mail"), True)
    )
    tell(state, *(submit(queue, "mail", 2) for queue in ("red.a", "blue.a", "redder", "q")))
    assert tell(state, c.AssignJobs(1, [*range(1, 9)])) == [Settled([1, 2])]
    again = snapshot.load([dump(state)])
    for each in (state, again):
        tell(each, c.SetControl("task", qualified_task_name("red", "mail"), False))
        tell(each, c.SetLimit("task", qualified_task_name("red", "mail"), concurrency=1))
        assert tell(each, c.AssignJobs(1, [1, 2])) == [Settled([2])]
        assert each.tables.tenants_running == {qualified_task_name("red", "mail"): 1}
        tell(each, c.CompleteJobs(1, [1], [1]), c.AssignJobs(1, [2]))
        assert each.tables.tenants_running == {qualified_task_name("red", "mail"): 1}
    assert state.digest == again.digest


def test_a_control_of_a_tenants_task_has_no_effect_below_its_level() -> None:
    state = raised()
    tell(
        state,
        c.SetControl("task", qualified_task_name("red", "mail"), True),
        submit("red.a", "mail"),
    )
    assert tell(state, c.AssignJobs(1, [1])) == [NONE_REFUSED]
