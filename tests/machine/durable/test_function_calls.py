"""Tests calls from durable functions: each creates one job, is journaled and can be undone."""

from typing import Any

import msgspec
import pytest
from machine_replicas import book, dump

from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.base.command_results import PerJobCodes, Rejected, Result
from cluster.machine.effects import Effects
from cluster.machine.feature_level_support import HIGHEST_LEVEL, LEVEL_11
from cluster.machine.reducers.jobs.edit_pending_jobs import job_version
from cluster.machine.state import State
from cluster.machine.stored.durable.commands import (
    AdvanceFunctions,
    Call,
    Close,
    Leave,
    Renew,
    Save,
)
from cluster.machine.stored.durable.rows import (
    COMPLETED,
    ENDED,
    FAILED,
    JOB_UNSUCCESSFUL,
    KEEP,
    REPEAT,
    Record,
    Wait,
)
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import (
    CancelWithoutCleanUp,
    Remade,
    RemakeJobs,
    RetryFunctions,
)
from cluster.machine.stored.jobs.rows import Callback, JobSpec, LinkedGroup
from cluster.machine.stored.workers.rows import WorkerSpec

CALLER = JobSpec("refund", priority=2, max_retries=0)


class Cluster:
    """A state with one worker and a function that runs there as job 1."""

    def __init__(self, level: int = HIGHEST_LEVEL, **group: Any) -> None:
        self.state, self.number = State(), 0
        self.tell(c.RaiseLevel(level))
        self.tell(c.RegisterWorker(WorkerSpec("w", 10, ("*",), ("refund", "book", "undo"))))
        self.tell(c.SubmitJobs([c.JobGroup(CALLER, [b"1"], **group)]))
        self.start(1)

    def tell(self, command: c.Command) -> tuple[Result, Effects]:
        """Applies a command, and checks that a replica from a snapshot reaches the same state."""
        encoded = c.encode_batch(c.Batch(1, self.state.now_ms + 5, [command]))
        twin = snapshot.load([dump(self.state)])
        (result,), effects = book(self.state, encoded)
        book(twin, encoded)
        assert dump(twin) == dump(self.state)
        invariants.check_invariants(self.state)
        return result, effects

    def start(self, *job_ids: int) -> None:
        result, _ = self.tell(c.AssignJobs(1, [*job_ids]))
        assert not getattr(result, "refused", True), result

    def call(
        self, name: str, undo: bool = True, queue: str = "default", by: int = 1, **group: object
    ) -> int:
        """Makes a call twice, and returns its result code. The called job is the newest job."""
        self.number += 1
        spec, attempt = JobSpec("book", queue, priority=7), self.state.tables.jobs[by].attempt
        callback = Callback(JobSpec("undo"), b'{"of":"%b",' % name.encode()) if undo else None
        move = Call(
            by, attempt, self.number, Wait(attempt * 100 + self.number, name.encode()),
            [LinkedGroup(spec, [name.encode()], **group)], undo=callback,  # type: ignore[arg-type]
        )  # fmt: skip
        result, _ = self.tell(AdvanceFunctions(1, [move]))
        assert isinstance(result, PerJobCodes)
        assert self.tell(AdvanceFunctions(1, [move]))[0] == result  # as if the response was lost
        return result.codes[0]

    def say(self, kind: Any, *fields: Any) -> None:
        self.number += 1
        move = kind(1, self.attempt, self.number, *fields)
        assert self.tell(AdvanceFunctions(1, [move]))[0] == PerJobCodes([0])

    def save(self, *steps: tuple[str, int, int]) -> None:
        """Saves steps, given as name, kind, and the number of steps that ended before it began."""
        for name, kind, began in steps:
            self.say(Save, Record(name.encode(), kind, b"1", began))

    def retry(self, **fields: Any) -> int:
        kind = RetryFunctions if "failed_steps" in fields else c.RetryJobs
        result, _ = self.tell(kind([1], **fields))
        assert isinstance(result, PerJobCodes)
        return result.codes[0]

    def names(self) -> list[bytes]:
        return [each.name for each in self.state.tables.functions.by_job[1].records]

    @property
    def attempt(self) -> int:
        return self.state.tables.jobs[1].attempt

    def complete(self, job_id: int, output: bytes = b'"done"') -> Effects:
        job = self.state.tables.jobs[job_id]
        return self.tell(c.CompleteJobs(0, [job_id], [job.attempt], [output]))[1]

    def fail(self, job_id: int) -> Effects:
        job = self.state.tables.jobs[job_id]
        return self.tell(c.FailJobs(0, [c.JobFailure(job_id, job.attempt, "Bad", "no", 0)]))[1]

    def records(self) -> list[tuple[bytes, int, object]]:
        row = self.state.tables.functions.find(1)
        read = msgspec.json.decode
        return [(each.name, each.kind, read(each.value)["output"]) for each in row.records if row]  # type: ignore[union-attr]

    def undos(self) -> list[tuple[int, object, object]]:
        """Returns each live undo job's state, the call that it undoes and that call's output."""
        jobs = [
            each for each in self.state.tables.jobs.values() if each.spec_row.spec.name == "undo"
        ]
        told = [msgspec.json.decode(job.payload) for job in jobs]
        return [
            (job.state, each["of"], each["job"]["output"])
            for job, each in zip(jobs, told, strict=True)
        ]


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


def test_a_call_is_one_job_with_its_callers_priority_and_wakes_it(cluster: Cluster) -> None:
    assert not cluster.call("a")
    assert not cluster.call("b")
    jobs = cluster.state.tables.jobs
    assert [job.id for job in jobs.values()] == [1, 2, 3], "repeated requests add none"
    assert jobs[2].spec_row.spec.priority == CALLER.priority
    cluster.start(2, 3)
    assert cluster.complete(3).functions_woken == [(1, 1, 1)]
    cluster.tell(AdvanceFunctions(1, [Leave(1, 1, 3, 1, 1 << 40)]))
    assert jobs[1].state == lifecycle.RETRYING
    cluster.tell(c.ChangeJob(1, c.JobChanges(priority=1)))
    assert [job.id for job in cluster.fail(2).jobs_ready] == [1], "it has left, and comes back"
    assert cluster.records() == [(b"b", ENDED, "done"), (b"a", JOB_UNSUCCESSFUL, None)]


def test_open_calls_are_cancelled_with_a_suspended_caller(cluster: Cluster) -> None:
    cluster.call("done")
    cluster.start(2)
    cluster.complete(2, b"7")
    cluster.call("open")
    cluster.tell(AdvanceFunctions(1, [Leave(1, 1, 3, 1, 1 << 40)]))
    _, effects = cluster.tell(CancelWithoutCleanUp([1]))
    ended = [(each.job.id, each.error_message) for each in effects.jobs_finished]
    assert ended == [(1, ""), (3, "job 1, which called it, was cancelled")]
    assert cluster.undos() == [(lifecycle.READY, "done", 7)]
    assert not len(cluster.state.tables.callers)
    assert not len(cluster.state.tables.functions)


def test_an_undo_uses_its_calls_queue_if_no_worker_serves_the_default(
    cluster: Cluster,
) -> None:
    cluster.tell(c.UpdateWorker(1, WorkerSpec("w", 10, ("pay",), ("book", "undo"))))
    cluster.call("a", queue="pay")
    cluster.start(2)
    cluster.complete(2)
    cluster.fail(1)
    assert [job.spec_row.spec.queue for job in cluster.state.tables.jobs.values()] == ["pay"]


def test_calls_are_undone_in_reverse_order_after_the_attempt_ends(cluster: Cluster) -> None:
    for name in ("a", "b", "c"):
        cluster.call(name)
    cluster.call("none", undo=False)
    cluster.start(2, 3, 4, 5)
    for job_id in (3, 2, 5, 4):
        cluster.complete(job_id, b"%d" % job_id)
    cluster.tell(c.CancelJobs([1]))
    assert not cluster.undos(), "its code may still run"
    cluster.tell(c.ReleaseJobs(1, [1], [1]))
    later = lifecycle.SCHEDULED
    assert cluster.undos() == [(lifecycle.READY, "c", 4), (later, "a", 2), (later, "b", 3)]
    cluster.start(6)
    cluster.fail(6)
    assert cluster.undos() == [(lifecycle.READY, "a", 2), (later, "b", 3)], "the others go on"


def test_a_retried_dead_letter_starts_over_after_its_undos(cluster: Cluster) -> None:
    cluster.call("a")
    cluster.start(2)
    cluster.complete(2)
    cluster.fail(1)
    cluster.tell(c.RetryJobs([1]))
    row = cluster.state.tables.functions.find(1)
    assert row is not None and (row.records, row.restarts) == ((), 1)
    assert cluster.state.tables.jobs[1].state == lifecycle.SCHEDULED
    cluster.start(3)
    assert [job.id for job in cluster.complete(3).jobs_ready] == [1]


def test_a_retried_caller_sees_the_result_of_a_retried_call(cluster: Cluster) -> None:
    for name in ("a", "b"):
        cluster.call(name)
    cluster.start(2, 3)
    for job_id in (2, 3, 1):
        cluster.fail(job_id)
    cluster.tell(c.RetryJobs([2, 3]))
    cluster.start(2)
    cluster.complete(2, b"5")
    cluster.tell(c.RetryJobs([1]))
    assert cluster.records()[0] == (b"a", ENDED, 5)


def test_calls_with_the_same_unique_key_share_one_job(cluster: Cluster) -> None:
    key = {"unique_keys": ["k"], "unique_ttl_ms": 10_000}
    assert not cluster.call("a", **key)
    assert not cluster.call("b", **key)
    cluster.start(2)
    cluster.complete(2)
    assert [kind for _, kind, _ in cluster.records()] == [ENDED, ENDED]
    assert cluster.call("c", **key) == Rejected.JOB_OVER


# -- calls that are still running when their caller abandons them ----------------------------------


@pytest.fixture
def booking(cluster: Cluster) -> Cluster:
    """The flight (job 2) is booked, and the car (job 3) is being booked."""
    cluster.call("flight")
    cluster.call("car")
    cluster.start(2, 3)
    cluster.complete(2)
    return cluster


BOTH_UNDONE = [(lifecycle.READY, "car", "done"), (lifecycle.SCHEDULED, "flight", "done")]


@pytest.mark.parametrize("end", ["fails", "is purged", "is cancelled", "is cancelled with it"])
def test_a_call_that_completes_after_its_caller_is_undone_first(booking: Cluster, end: str) -> None:
    if end.startswith("is cancelled"):
        _, effects = booking.tell(c.CancelJobs([3, 1] if end.endswith("it") else [1]))
        booking.tell(c.ReleaseJobs(1, [1], [1]))
    else:
        effects = booking.fail(1)
        assert booking.retry() == Rejected.CALLS_STOPPING
    if end == "is purged":
        booking.tell(c.PurgeDead([1]))
    assert (1, 3, 1) in effects.jobs_stopping
    assert not booking.undos()
    (ended,) = booking.complete(3).jobs_finished
    assert ended.job.state == lifecycle.COMPLETED
    assert booking.undos() == BOTH_UNDONE
    assert not len(booking.state.tables.callers)
    if end == "fails":
        assert not booking.retry() and not booking.names()
        assert booking.state.tables.jobs[1].state == lifecycle.SCHEDULED, "behind the undos"


def test_undos_also_wait_for_the_attempt_of_a_cancelled_caller(booking: Cluster) -> None:
    booking.tell(c.CancelJobs([1]))
    booking.complete(3)
    assert not booking.undos()
    booking.tell(c.ReleaseJobs(1, [1], [1]))
    assert booking.undos() == BOTH_UNDONE


@pytest.mark.parametrize("how", ["stops", "is handed back", "is cancelled again"])
def test_a_call_that_does_not_complete_is_not_undone(booking: Cluster, how: str) -> None:
    booking.fail(1)
    if how == "is cancelled again":
        booking.tell(c.CancelJobs([3]))
        assert 3 in booking.state.tables.jobs, "the request may be a repeated one"
        later = c.Batch(1, booking.state.now_ms + 31_000, [c.CancelJobs([3])])
        book(booking.state, c.encode_batch(later))
        assert 3 not in booking.state.tables.jobs
    if how == "stops":
        booking.fail(3)
    else:
        booking.tell(c.ReleaseJobs(1, [3], [1]))
    assert 3 not in booking.state.tables.jobs and 3 not in booking.state.tables.dead
    assert booking.undos() == [(lifecycle.READY, "flight", "done")]


@pytest.mark.parametrize("how", ["stops waiting", "completes", "begins again"])
def test_a_call_whose_result_nobody_takes_is_undone_alone(booking: Cluster, how: str) -> None:
    if how == "stops waiting":
        booking.say(Close, 102)
    elif how == "completes":
        booking.complete(1)
    else:
        booking.say(Renew, b"2")
    booking.complete(3)
    assert booking.undos() == [(lifecycle.READY, "car", "done")]


def test_below_level_12_a_running_call_is_cancelled_at_once() -> None:
    cluster = Cluster(LEVEL_11)
    cluster.call("car")
    cluster.start(2)
    assert [each.job.id for each in cluster.fail(1).jobs_finished] == [1, 2]


def share(cluster: Cluster) -> None:
    """Job 1 has called job 2, which runs. Job 3 is another function."""
    cluster.call("a", unique_keys=["shared"])
    cluster.tell(c.SubmitJobs([c.JobGroup(CALLER, [b"2"])]))
    cluster.start(2, 3)


@pytest.mark.parametrize("joins_late", [False, True])
def test_a_shared_call_lives_while_anybody_waits(cluster: Cluster, joins_late: bool) -> None:
    share(cluster)
    if not joins_late:
        cluster.call("b", by=3, unique_keys=["shared"])
    _, effects = cluster.tell(c.CancelJobs([1]))
    assert ((1, 2, 1) in effects.jobs_stopping) == joins_late
    cluster.tell(c.ReleaseJobs(1, [1], [1]))
    if joins_late:
        cluster.call("b", by=3, unique_keys=["shared"])
    cluster.complete(2)
    assert [each.kind for each in cluster.state.tables.functions.by_job[3].records] == [ENDED]
    assert not cluster.undos()


@pytest.mark.parametrize("order", [[[1], [3]], [[3], [1]], [[1, 3]], [[3, 1]]])
def test_a_shared_call_is_stopped_with_its_last_caller(cluster: Cluster, order: Any) -> None:
    share(cluster)
    cluster.call("b", by=3, unique_keys=["shared"])
    for job_ids in order:
        _, effects = cluster.tell(c.CancelJobs(job_ids))
        assert ((1, 2, 1) in effects.jobs_stopping) == (job_ids is order[-1])
    cluster.tell(c.ReleaseJobs(1, [1, 3], [1, 1]))
    cluster.complete(2)
    assert len(cluster.undos()) == 1


# -- retries after a compensation ------------------------------------------------------------------

SAGA = ("flight", COMPLETED, 0), ("hotel", FAILED, 1), ("cancel flight", COMPLETED, 2)


@pytest.mark.parametrize(
    ("choice", "kept"),
    [
        ({"keeps": 0}, []),
        ({"changes": c.JobChanges(b"2"), "failed_steps": REPEAT}, []),
        ({"failed_steps": REPEAT}, [b"flight", b"cancel flight"]),
        ({"failed_steps": KEEP}, [b"flight", b"hotel", b"cancel flight"]),
    ],
)
def test_a_retry_after_a_compensation_needs_a_choice(
    cluster: Cluster, choice: dict[str, Any], kept: list[bytes]
) -> None:
    cluster.save(*SAGA, ("mail", FAILED, 3))
    cluster.fail(1)
    assert cluster.retry() == Rejected.STEPS_FOLLOWED
    version = job_version(cluster.state, cluster.state.tables.dead[1].job)
    remake = RemakeJobs([Remade(1, version, 0)], [CALLER])
    assert cluster.tell(remake)[0] == PerJobCodes([Rejected.STEPS_FOLLOWED])
    assert not cluster.retry(**choice)
    assert cluster.names() == kept


def test_steps_beside_a_failed_one_do_not_stop_a_retry(cluster: Cluster) -> None:
    cluster.save(("hotel", FAILED, 0), ("flight", COMPLETED, 0))
    cluster.fail(1)
    assert not cluster.retry()
    assert cluster.names() == [b"flight"]


def test_repairing_the_failed_call_does_not_hide_the_compensation(cluster: Cluster) -> None:
    cluster.call("hotel", undo=False)
    cluster.start(2)
    cluster.fail(2)
    cluster.save(("cancel flight", COMPLETED, 1))
    cluster.fail(1)
    cluster.tell(c.RetryJobs([2]))
    cluster.start(2)
    cluster.complete(2)
    assert cluster.retry() == cluster.retry(failed_steps=KEEP) == Rejected.STEPS_FOLLOWED
    assert not cluster.retry(failed_steps=REPEAT)


# -- a function that has begun counts as running ---------------------------------------------------


@pytest.mark.parametrize("is_woken", [False, True])
@pytest.mark.parametrize("mode", range(6))
def test_every_on_conflict_mode_treats_a_waiting_function_as_running(
    mode: int, is_woken: bool
) -> None:
    running, waiting = (Cluster(unique_keys=["k"], on_conflict=mode) for _ in range(2))
    waiting.save(("charge", COMPLETED, 0))
    waiting.say(Leave, 0, 0 if is_woken else 1 << 40)
    second = c.SubmitJobs([c.JobGroup(CALLER, [b"2"], unique_keys=["k"], on_conflict=mode)])
    assert waiting.tell(second)[0] == running.tell(second)[0]
    assert (waiting.state.tables.jobs[1].payload, waiting.names()) == (b"1", [b"charge"])
    assert all(
        job.id == 1 or job.state == lifecycle.SCHEDULED
        for job in waiting.state.tables.jobs.values()
    )


@pytest.mark.parametrize("level", [LEVEL_11, HIGHEST_LEVEL])
def test_the_payload_of_a_started_function_is_fixed_from_level_12_on(level: int) -> None:
    cluster = Cluster(level)
    cluster.save(("charge", COMPLETED, 0))
    cluster.say(Leave, 0, 1 << 40)
    version = job_version(cluster.state, cluster.state.tables.jobs[1])
    cluster.tell(RemakeJobs([Remade(1, version, 0, b"2")], [CALLER]))
    result, _ = cluster.tell(c.ChangeJob(1, c.JobChanges(b"3")))
    assert (result == Rejected.NOT_READY) == (level > LEVEL_11)
    assert cluster.state.tables.jobs[1].payload == (b"1" if level > LEVEL_11 else b"3")
