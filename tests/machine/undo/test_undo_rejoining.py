"""Tests that undo returns a job to its workflow or function, and withdraws its follow-up jobs."""

import pytest
from machine_undo import begun, opened, tell, undo_all

from cluster.machine import commands as c
from cluster.machine.base.command_results import Rejected
from cluster.machine.reducers.undo.job_restoration import predict_unrestorable
from cluster.machine.state import State
from cluster.machine.stored.durable.commands import AdvanceFunctions, Await, Call, Leave, Save
from cluster.machine.stored.durable.rows import SLEPT, Record, Wait
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import CancelWithoutCleanUp
from cluster.machine.stored.jobs.rows import Callback, JobSpec, LinkedGroup
from cluster.machine.stored.workflows.commands import LimitFanOuts, SubmitWorkflow
from cluster.machine.stored.workflows.rows import RUNNING, Edge, StepPlan, Workflow

SPEC = JobSpec("ship")
PAID = StepPlan("pay", JobSpec("pay"), (b"",), undo=Callback(JobSpec("refund")))
SHIPPED = StepPlan("ship", SPEC, (b"",), after=(Edge(0),))
LATER = StepPlan("thank", JobSpec("thank"), (b"",), after=(Edge(1),))


def run(state: State, *job_ids: int) -> None:
    attempts = [state.tables.jobs[job_id].attempt + 1 for job_id in job_ids]
    tell(state, c.AssignJobs(1, [*job_ids]), c.CompleteJobs(1, [*job_ids], attempts))


def names(state: State) -> list[str]:
    return sorted(job.spec_row.spec.name for job in state.tables.jobs.values())


def cancelled(state: State) -> tuple[int, list[int]]:
    undo_id, job_ids = opened(state), [*state.tables.jobs]
    tell(state, CancelWithoutCleanUp(job_ids, "oops", undo_id))
    return undo_id, job_ids


def paid(state: State, *more: StepPlan) -> Workflow:
    tell(state, SubmitWorkflow("order", (PAID, SHIPPED, LATER, *more)))
    run(state, *state.tables.jobs)
    (flow,) = state.tables.workflows.by_id.values()
    return flow


def test_undo_resumes_a_workflow_whose_compensation_has_not_started() -> None:
    state = begun()
    flow = paid(state)
    undo_id, (job_id,) = cancelled(state)
    assert names(state) == ["refund"] and flow.undoes
    assert undo_all(state, undo_id) == {job_id: 0}
    assert names(state) == ["ship"] and not flow.undoes
    run(state, job_id)
    run(state, *state.tables.jobs)
    assert flow.state == lifecycle.COMPLETED and not state.tables.jobs
    assert all(step.undo_id == 0 for step in flow.steps)


def test_a_started_compensation_continues_and_both_jobs_are_reported() -> None:
    """The undo log keeps the reasons, so that a repeated request gets them too."""
    state = begun()
    flow = paid(state)
    undo_id, (job_id,) = cancelled(state)
    (refund,) = state.tables.jobs
    tell(state, c.AssignJobs(1, [refund]))
    named = {job_id: Rejected.UNDONE, refund: Rejected.NOT_READY}
    assert undo_all(state, undo_id) == named
    assert flow.undoes and names(state) == ["refund"]
    (left,) = state.tables.undo_log.pages[undo_id].values()
    assert left.codes() == named


def test_a_compensation_cancelled_by_the_same_action_is_withdrawn() -> None:
    """A cancellation by `--queue default` also matches the refund that its first part triggered."""
    state = begun()
    flow = paid(state)
    undo_id, (job_id,) = cancelled(state)
    (refund,) = state.tables.jobs
    tell(state, c.CancelJobs([refund], "oops", undo_id))
    assert flow.state != RUNNING
    assert undo_all(state, undo_id) == {refund: 0, job_id: 0}
    assert names(state) == ["ship"] and flow.state == RUNNING


def test_a_step_triggered_by_the_cancellation_waits_again() -> None:
    alert = StepPlan("alert", JobSpec("alert"), (b"",), after=(Edge(1, "ended"),))
    for has_begun in (False, True):
        state = begun()
        flow = paid(state, alert)
        undo_id, (job_id,) = cancelled(state)
        (told,) = state.tables.jobs
        if has_begun:
            tell(state, c.AssignJobs(1, [told]))
        codes = undo_all(state, undo_id)
        assert codes == {job_id: 0} | ({told: Rejected.NOT_READY} if has_begun else {})
        assert names(state) == (["alert", "ship"] if has_begun else ["ship"])
        run(state, job_id)
        assert names(state) == ["alert", "thank"] and flow.state == RUNNING


def test_undo_restores_the_cancelled_and_the_completed_items_of_a_step() -> None:
    state = begun()
    undo = Callback(JobSpec("unpack"), b'{"by":"ann",')
    each = StepPlan("pack", JobSpec("pack"), (b"", b""), (-1,), items=b"[1,2,3,4]", undo=undo)
    tell(state, SubmitWorkflow("boxes", (each,)))
    (flow,) = state.tables.workflows.by_id.values()
    run(state, *[*state.tables.jobs][:2])
    (done,) = flow.steps[0].done_pages
    undo_id, job_ids = cancelled(state)
    assert names(state) == ["unpack", "unpack"]
    assert undo_all(state, undo_id) == dict.fromkeys(job_ids, 0)
    assert names(state) == ["pack", "pack"] and flow.steps[0].done_pages == [done]
    run(state, *job_ids)
    assert flow.state == lifecycle.COMPLETED and flow.steps[0].completed == 4


def test_a_workflow_does_not_continue_after_a_whole_batch_of_items_was_undone() -> None:
    state, undo = begun(), Callback(JobSpec("unpack"), b"{")
    items = str([*range(12)]).encode()
    each = StepPlan("pack", JobSpec("pack"), (b"", b""), (-1,), items=items, undo=undo)
    tell(state, SubmitWorkflow("boxes", (each, SHIPPED)), LimitFanOuts(0))
    run(state, *state.tables.jobs)
    undo_id, job_ids = cancelled(state)
    run(state, *state.tables.jobs)
    assert undo_all(state, undo_id) == dict.fromkeys(job_ids, Rejected.UNDONE)
    assert names(state) == ["unpack", "unpack"]


def test_a_restored_function_keeps_its_completed_calls() -> None:
    """The calls are compensated if the function is cancelled again."""
    state = begun()
    tell(state, c.SubmitJobs([c.JobGroup(SPEC, [b"1"])]), c.AssignJobs(1, [1]))
    for number, name in enumerate((b"pay", b"pack"), 1):
        undo, group = Callback(JobSpec("undo")), LinkedGroup(JobSpec("call"), [b""])
        call = Call(1, 1, number, Wait(100 + number, name), [group], undo=undo)
        tell(state, AdvanceFunctions(1, [call]))
        run(state, max(state.tables.jobs))
    for _ in range(2):
        undo_id = opened(state)
        tell(state, CancelWithoutCleanUp([1], "oops", undo_id))
        if state.tables.stopping.by_job:
            tell(state, c.ReleaseJobs(1, [1], [1]))
        assert names(state) == ["undo", "undo"]
        assert undo_all(state, undo_id) == {1: 0}
        assert names(state) == ["ship"] and len(state.tables.callers.get(1).calls) == 2
        records = state.tables.functions.find(1).records  # type: ignore[union-attr]
        assert [each.name for each in records] == [b"pay", b"pack"]
    undo_id, _ = cancelled(state)
    tell(state, c.AssignJobs(1, [min(state.tables.jobs)]))
    assert undo_all(state, undo_id)[1] == Rejected.UNDONE
    assert names(state) == ["undo", "undo"]


def calling() -> tuple[State, int]:
    """Returns a state with a function that is suspended on a call, and the call's job id."""
    state = begun()
    tell(state, c.SubmitJobs([c.JobGroup(SPEC, [b"1"])]), c.AssignJobs(1, [1]))
    call = Call(1, 1, 1, Wait(101, b"deliver"), [LinkedGroup(JobSpec("deliver"), [b""])])
    tell(state, AdvanceFunctions(1, [call, Leave(1, 1, 2, 0, state.now_ms + 86_400_000)]))
    return state, max(state.tables.jobs)


def test_a_call_is_not_restored_once_its_function_has_seen_it_end() -> None:
    """A restored call would deliver while the function compensates for the booking."""
    state, call = calling()
    undo_id = opened(state)
    tell(state, c.CancelJobs([call], "oops", undo_id))
    (page,) = state.tables.undo_log.restorable_pages(undo_id)
    assert predict_unrestorable(state, page) == undo_all(state, undo_id) == {call: Rejected.CALLED}
    assert names(state) == ["ship"]


@pytest.mark.parametrize("in_parts", [False, True])
def test_a_function_that_was_cancelled_with_its_call_makes_it_once_more(in_parts: bool) -> None:
    state, call = calling()
    undo_id = opened(state)
    for part in [[call], [1]] if in_parts else [[call, 1]]:
        tell(state, CancelWithoutCleanUp(part, "oops", undo_id))
    assert undo_all(state, undo_id) == {1: 0, call: Rejected.CALLED}
    assert names(state) == ["ship"] and state.tables.jobs[1].state == lifecycle.READY
    assert not state.tables.functions.find(1).records


def test_a_function_remembers_a_call_that_was_cancelled_before() -> None:
    state, call = calling()
    tell(state, c.CancelJobs([call], "meant"))
    undo_id, _ = cancelled(state)
    assert undo_all(state, undo_id) == {1: 0}
    assert [each.name for each in state.tables.functions.find(1).records] == [b"deliver"]


def test_a_restored_function_that_awaited_an_event_is_ready_at_once() -> None:
    """The cancellation removed its wait, so the function must run to register the wait again."""
    state = begun()
    tell(state, c.SubmitJobs([c.JobGroup(SPEC, [b"1"])]), c.AssignJobs(1, [1]))
    later_ms = state.now_ms + 86_400_000
    wait = Wait(1, b"paid", later_ms, ("paid:7",))
    tell(state, AdvanceFunctions(1, [Await(1, 1, 1, wait), Leave(1, 1, 2, 0, later_ms)]))
    assert state.tables.jobs[1].run_at_ms == later_ms
    undo_id, _ = cancelled(state)
    assert undo_all(state, undo_id) == {1: 0}
    assert state.tables.jobs[1].state == lifecycle.READY


def test_a_restored_function_keeps_sleeping() -> None:
    state = begun()
    tell(state, c.SubmitJobs([c.JobGroup(SPEC, [b"1"])]), c.AssignJobs(1, [1]))
    later_ms = state.now_ms + 86_400_000
    slept = Save(1, 1, 1, Record(b"nap", SLEPT, at_ms=later_ms))
    tell(state, AdvanceFunctions(1, [slept, Leave(1, 1, 2, 0, later_ms)]))
    undo_id, _ = cancelled(state)
    assert undo_all(state, undo_id) == {1: 0}
    assert state.tables.jobs[1].run_at_ms == later_ms
