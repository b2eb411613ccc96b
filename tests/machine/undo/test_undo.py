"""Tests that undoing a bulk action restores each job, or reports the job as not restored."""

import random
from collections.abc import Iterable
from itertools import chain
from typing import Any

import machine_replicas
import pytest
from machine_moves import KINDS, pass_time
from machine_replicas import live
from machine_undo import begun, opened, tell, undo_all
from machine_values import NUMBER_MAX, Move

from cluster.history.job_rows_to_records import to_history_record
from cluster.machine import commands as c
from cluster.machine import views
from cluster.machine.base.command_results import Rejected
from cluster.machine.base.schedule_timing_types import TimingPlan, Trigger
from cluster.machine.effects import Effects, Finished
from cluster.machine.state import State
from cluster.machine.stored.durable.rows import TRIED
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import CancelWithoutCleanUp
from cluster.machine.stored.jobs.rows import Callback, Dependency, JobSpec, LinkedGroup
from cluster.machine.stored.undo.commands import Undo
from cluster.machine.stored.undo.tables import BYTES_MAX, RETENTION_MS
from cluster.machine.stored.workflows.commands import SubmitWorkflow
from cluster.machine.stored.workflows.rows import Edge, StepPlan
from cluster.machine.tables import Job
from tests import machine_driver, nightly

FOLLOWING = ("callbacks", "workflows")
SPEC = JobSpec("write", priority=3)
FAILED = (c.JobFailure(1, 1, "E", "broke", 0), c.JobFailure(2, 1, "E", "broke", 0))


def steps_of(state: State, job_id: int) -> list[bytes]:
    function = state.tables.functions.find(job_id)
    return [each.name for each in function.records if each.kind != TRIED] if function else []


def due_ms(state: State, job: Job) -> int:
    """Returns the job's due time, or 0 if the state machine chooses it: the job is already due, is
    blocked, or is a durable function that awaits something."""
    function = state.tables.functions.find(job.id)
    if function is not None and function.waits and function.away == job.attempt:
        return 0
    return job.run_at_ms if state.now_ms < job.run_at_ms < lifecycle.BLOCKED_DUE_MS else 0


def facts(state: State) -> dict[int, Any]:
    """Returns the user-visible properties of every job that is not running."""
    tables = state.tables
    return {
        job.id: (
            job.spec_row.spec, job.payload, job.created_ms, job.attempt, job.failures,
            due_ms(state, job),
            job.extra and (job.extra.unique_key, job.extra.unique_ttl_ms, job.extra.schedule_id),
            tables.job_keys.of(job.id), tables.job_keys.wants(job.id), tables.job_notes.of(job.id),
            (turn := tables.lock_queues.get(job.id)) and turn.locks,
            tables.dependents.open_dependencies(job.id)
            if job.run_at_ms == lifecycle.BLOCKED_DUE_MS else (),
            tables.checkpoints.find(job.id), steps_of(state, job.id),
            {watcher.kind for watcher in tables.watched.of(job.id)} & {*FOLLOWING},
        )
        for job in tables.jobs.values() if job.state != lifecycle.RUNNING
    }  # fmt: skip


def random_state(seed: int) -> State:
    rng = random.Random(seed)
    moves = [
        Move(rng.randrange(len(KINDS)), *(rng.randint(0, NUMBER_MAX) for _ in range(4)))
        for _ in range(150)
    ]
    raised = Move(KINDS.index(pass_time), NUMBER_MAX, 0, 0, 0)
    return live([(0, [raised]), *((rng.randrange(4), [move]) for move in moves)])[0]


def test_undoing_a_cancellation_restores_the_jobs() -> None:
    """The states are random. A few jobs cannot be restored, such as steps of compensated sagas."""
    cancelled = kept = 0
    for seed in range(nightly.size(12, 30)):
        state = random_state(seed)
        undo_id = opened(state)
        before = facts(state)
        tell(state, CancelWithoutCleanUp([*before], "oops", undo_id), later_ms=0)
        assert before.keys().isdisjoint(state.tables.jobs)
        codes = undo_all(state, undo_id)
        after = facts(state)
        back = {job_id: told for job_id, told in before.items() if not codes.get(job_id, 1)}
        # A job does not wait for a predecessor that could not come back.
        same = {i: told for i, told in back.items() if not any(map(codes.get, told[11]))}
        assert {job_id: after[job_id] for job_id in same} == same, seed
        cancelled, kept = cancelled + len(before), kept + len(back)
    assert kept > cancelled * 0.95 > 100


def test_undo_effects_describe_how_the_jobs_had_finished(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the fields that the history aggregates are compared."""
    told = list[Effects]()
    apply = machine_replicas.apply

    def heard(*args: Any) -> Any:
        results, effects = apply(*args)
        told.append(effects)
        return results, effects

    def ends(finished: Iterable[Finished]) -> dict[int, Any]:
        rows = [to_history_record(each, 0) for each in finished]
        return {
            row.job_id: (
                row.status, row.queue, row.name, row.tags, row.finished_ms, row.created_ms,
                row.run_at_ms, row.attempt, row.failures, row.attempts,
            )
            for row in rows
        }  # fmt: skip

    statuses = set[str]()
    for seed in range(nightly.size(12, 30)):
        state = random_state(seed)
        undo_id = opened(state)
        with monkeypatch.context() as patched:
            patched.setattr(machine_driver, "apply", heard)
            tell(state, c.CancelJobs([*state.tables.jobs][::2], "oops", undo_id), later_ms=0)
            ended = ends(told.pop().jobs_finished)
            codes = undo_all(state, undo_id)
        undone = ends(chain.from_iterable(each.jobs_undone for each in told))
        assert undone.keys() == {i for i, code in codes.items() if not code and i in ended}, seed
        assert undone == {job_id: ended[job_id] for job_id in undone}, seed
        statuses |= {each[0] for each in undone.values()}
        told.clear()
    assert statuses == {"cancelled", "skipped"}


def test_many_jobs_that_come_back_share_a_timer() -> None:
    state = begun()
    tell(state, c.SubmitJobs([c.JobGroup(SPEC, [b"1"] * 300, state.now_ms + 60_000)]))
    ids, timers = [*state.tables.jobs], len(state.timers.wheel)
    undo_id = opened(state)
    tell(state, c.CancelJobs(ids[::-1], "", undo_id))
    assert undo_all(state, undo_id) == dict.fromkeys(ids, 0)
    assert len(state.timers.wheel) == timers + 1  # plus the timer of the undo entry
    tell(state, later_ms=60_000)
    assert {job.state for job in state.tables.jobs.values()} == {lifecycle.READY}


@pytest.mark.parametrize("is_alone", [True, False])
def test_jobs_that_came_back_have_not_ended(is_alone: bool) -> None:
    state = begun()
    tell(state, c.SubmitJobs([c.JobGroup(SPEC, [b"1"] * 3)]))
    if not is_alone:
        tell(state, c.SubmitLinked([LinkedGroup(SPEC, [b"4"] * 2, depends_on=(Dependency(1),))]))
    before = views.jobs_by_status(state)
    undo_id = opened(state)
    tell(state, c.CancelJobs([1, 2], "oops", undo_id))
    ended = {"cancelled": 2, "skipped": 0 if is_alone else 2}
    assert views.jobs_by_status(state) == {**before, "pending": 1, **ended}
    undo_all(state, undo_id)
    assert views.jobs_by_status(state) == before
    assert {name: views.totals(state)[name] for name in ended} == ended  # counters never fall


def test_undo_cancels_callbacks_and_reports_those_that_have_started() -> None:
    """Two jobs have a callback each, and one callback has started. A third job depends on job 1."""
    state = begun()
    callback = Callback(JobSpec("alert"))
    tell(state, c.SubmitLinked([LinkedGroup(SPEC, [b"1", b"2"], on_failure=callback)]))
    tell(state, c.SubmitLinked([LinkedGroup(SPEC, [b"3"], depends_on=(Dependency(1),))]))
    undo_id = opened(state)
    tell(state, c.CancelJobs([1, 2], "oops", undo_id))
    first, second = sorted(state.tables.jobs)
    tell(state, c.AssignJobs(1, [second]))
    codes = undo_all(state, undo_id)
    assert codes == {1: 0, 2: 0, 3: 0, first: 0, second: Rejected.NOT_READY}
    assert sorted(state.tables.jobs) == [1, 2, 3, second]
    assert state.tables.dependents.open_dependencies(3) == (1,)
    tell(state, c.CancelJobs([1]))  # the restored job triggers its callback again
    assert [job.spec_row.spec.name for job in state.tables.jobs.values()].count("alert") == 2
    assert tell(state, Undo(undo_id, 0)) == [Rejected.UNKNOWN]


def test_a_running_job_is_restored_only_after_its_attempt_has_ended() -> None:
    """The callback that the attempt's end triggers is part of the cancellation, and is undone."""
    state = begun()
    alert = Callback(JobSpec("alert"))
    tell(state, c.SubmitLinked([LinkedGroup(SPEC, [b"1"], on_failure=alert)]))
    tell(state, c.AssignJobs(1, [1]))
    undo_id = opened(state)
    tell(state, c.CancelJobs([1], "oops", undo_id))
    assert undo_all(state, undo_id) == {1: Rejected.IN_USE}
    tell(state, c.ReleaseJobs(1, [1], [1]))
    assert len(state.tables.jobs) == 1
    codes = undo_all(state, undo_id)
    assert codes.pop(1) == 0 and [*codes.values()] == [0]
    assert [*state.tables.jobs] == [1] and state.tables.jobs[1].state == lifecycle.READY


def test_a_workflow_continues_after_its_cancelled_step_is_restored() -> None:
    state = begun()
    steps = (StepPlan("a", SPEC, (b"",)), StepPlan("b", SPEC, (b"",), after=(Edge(0),)))
    tell(state, SubmitWorkflow("w", steps))
    (job_id,) = state.tables.jobs
    undo_id = opened(state)
    tell(state, c.CancelJobs([job_id], "oops", undo_id))
    assert undo_all(state, undo_id) == {job_id: 0}
    tell(state, c.AssignJobs(1, [job_id]), c.CompleteJobs(1, [job_id], [1]))
    assert len(state.tables.jobs) == 1, "the next step did not begin"


@pytest.mark.parametrize("command", [c.PurgeDead, c.RetryJobs])
def test_undo_restores_dead_letters(command: Any) -> None:
    """A retried dead letter that has already started is not restored."""
    state = begun()
    tell(state, c.SubmitJobs([c.JobGroup(SPEC, [b"1", b"2"], unique_keys=["a", "b"])]))
    tell(state, c.AssignJobs(1, [1, 2]), c.FailJobs(1, [*FAILED]))
    undo_id, before = opened(state), [*state.tables.dead.records()]
    tell(state, command([1, 2], undo_id=undo_id))
    if command is c.RetryJobs:
        tell(state, c.AssignJobs(1, [2]))
        assert undo_all(state, undo_id) == {1: 0, 2: Rejected.NOT_READY}
        assert [*state.tables.dead] == [1]
    else:
        assert undo_all(state, undo_id) == {1: 0, 2: 0}
        assert [*state.tables.dead.records()] == before


def test_a_replay_can_be_undone_only_after_later_actions_on_its_jobs() -> None:
    """If a later cancellation cannot be undone, the replay cannot be undone either."""
    state = begun()
    tell(state, c.SubmitJobs([c.JobGroup(SPEC, [b"1", b"2"])]))
    tell(state, c.AssignJobs(1, [1, 2]), c.FailJobs(1, [*FAILED]))
    replay, before = opened(state), [*state.tables.dead.records()]
    tell(state, c.RetryJobs([1, 2], undo_id=replay))
    purge = opened(state)
    tell(state, c.CancelJobs([1, 2], "purged", purge))
    assert undo_all(state, replay) == dict.fromkeys((1, 2), Rejected.FINISHED)
    assert undo_all(state, purge) == {1: 0, 2: 0}
    assert undo_all(state, replay) == {1: 0, 2: 0}
    assert [*state.tables.dead.records()] == before
    again = opened(state)
    tell(state, c.RetryJobs([1, 2], undo_id=again), c.CancelJobs([1, 2], "for good"))
    assert undo_all(state, again) == dict.fromkeys((1, 2), Rejected.NOT_READY)


def test_undo_restores_a_deleted_schedule() -> None:
    state = begun()
    tell(
        state, c.PutSchedule("s", SPEC, b"p", "", 0, 5_000, plan=TimingPlan((Trigger("", 5_000),)))
    )
    undo_id = opened(state)
    tell(state, c.DeleteSchedule("s", 0, undo_id))
    assert not state.tables.schedules
    assert undo_all(state, undo_id) == {}
    row = state.tables.schedules["s"]
    assert (row.next_fire_ms, row.spec, row.version) == (5_000, SPEC, 2)
    undo_id = opened(state)
    tell(state, c.DeleteSchedule("s", 0, undo_id))
    tell(state, later_ms=9_000)  # a run becomes due while the schedule is deleted
    undo_all(state, undo_id)
    assert [*state.due_schedules] == ["s"]


def test_the_undo_log_is_limited_in_size_and_age(monkeypatch: pytest.MonkeyPatch) -> None:
    state, log = begun(), None
    monkeypatch.setattr("cluster.machine.stored.undo.tables.BYTES_MAX", 3_000)
    assert BYTES_MAX > 3_000
    undo_id = opened(state)
    for _ in range(3):
        first = state.next_job_id
        tell(state, c.SubmitJobs([c.JobGroup(SPEC, [b"x" * 1_000])]))
        tell(state, c.CancelJobs([first], "", undo_id))
    log = state.tables.undo_log
    assert (log.entries[undo_id].jobs, log.entries[undo_id].lost) == (3, 1)
    tell(state, later_ms=RETENTION_MS + 1_000)
    assert not len(log)
