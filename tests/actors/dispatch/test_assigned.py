"""Tests which assigned jobs are sent as columns, and that columns and rows hold the same data."""

from unittest.mock import Mock

from cluster.actors.dispatch.assignment_wire_format import HOMOGENEOUS_MIN, AssignedJobs
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.jobs.storage.rows import JobTiming
from cluster.machine.tables import Job, JobExtra, QueueRow, SpecRow
from quorate.wire.frames.from_node import Assignment, HomogeneousJobs


def kind(name: str, **options: int) -> SpecRow:
    return SpecRow(
        JobSpec(name, **{"timeout_ms": 0, **options}), QueueRow("default"), ("default", name)
    )


def job(number: int, kind: SpecRow, *, failures: int = 0, deadline_ms: int = 0) -> Job:
    row = Job(number, kind, b"%d" % number, lifecycle.RUNNING, 0, 0, failures + 1, failures)
    row.started_ms = 1_000
    row.extra = JobExtra(timing=JobTiming(deadline_ms=deadline_ms)) if deadline_ms else None
    return row


def as_rows(like: HomogeneousJobs) -> list[Assignment]:
    failures = like.failures or [0] * len(like.job_ids)
    return [
        Assignment(i, attempt, like.name, like.queue, p, like.timeout_ms, 0, f, like.max_retries)
        for i, attempt, p, f in zip(
            like.job_ids, like.attempts, like.payloads, failures, strict=True
        )
    ]


def test_jobs_of_one_kind_are_one_group() -> None:
    work = kind("work", timeout_ms=500, max_retries=2)
    assigned = AssignedJobs([job(n, work) for n in range(HOMOGENEOUS_MIN)])
    (like,), rest = assigned.columns()
    assert rest == []
    assert like.failures is None
    assert as_rows(like) == assigned.rows()


def test_columns_carry_the_failure_counts() -> None:
    work = kind("work")
    assigned = AssignedJobs([job(n, work, failures=n % 3) for n in range(HOMOGENEOUS_MIN)])
    (like,), _ = assigned.columns()
    assert like.failures == [0, 1, 2, 0]
    assert like.attempts == [1, 2, 3, 1]
    assert as_rows(like) == assigned.rows()


def test_jobs_with_deadlines_or_rare_specs_are_sent_as_rows() -> None:
    work, other, rare = kind("work"), kind("other"), kind("rare")
    jobs = []
    for n in range(0, 10 * HOMOGENEOUS_MIN, 10):
        jobs += [job(n, work), job(n + 1, other), job(n + 2, work, deadline_ms=1_500)]
    jobs.insert(3, job(5, rare))
    like, rest = AssignedJobs(jobs).columns()
    assert sorted(group.name for group in like) == ["other", "work"]
    assert [len(group.job_ids) for group in like] == [HOMOGENEOUS_MIN] * 2
    assert [row.job_id for row in rest] == [2, 12, 22, 32, 5]
    assert {row.timeout_ms for row in rest} == {500, 0}
    everything = [row for group in like for row in as_rows(group)] + rest
    rows = AssignedJobs(jobs).rows()
    assert sorted(everything, key=lambda r: r.job_id) == sorted(rows, key=lambda r: r.job_id)


def test_every_payload_is_decrypted_once() -> None:
    work = kind("work")
    jobs = [job(n, work) for n in range(HOMOGENEOUS_MIN)]
    jobs += [job(8, kind("rare")), job(9, work, deadline_ms=1_500)]
    data_keys = Mock(decrypt_for_worker=lambda text, owner: b"plain " + text)
    (like,), rest = AssignedJobs(jobs, data_keys=data_keys).columns()
    assert like.payloads == [b"plain %d" % n for n in range(HOMOGENEOUS_MIN)]
    assert [row.payload for row in rest] == [b"plain 9", b"plain 8"]


def test_an_empty_assignment_has_no_columns_and_no_rows() -> None:
    assert AssignedJobs([]).columns() == ([], [])
