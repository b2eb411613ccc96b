"""Tests that views match a naive computation, and that they do not alias mutable state."""

import os

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from machine_replicas import Script, live
from machine_scripts import scripts
from msgspec.structs import replace

from cluster.machine import commands as c
from cluster.machine import snapshot, views
from cluster.machine.apply import apply
from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.reducers.dead_letters import retry_and_purge
from cluster.machine.reducers.jobs.storage import listing
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.jobs.storage import blocks
from cluster.machine.stored.queues.rows import QueueSet
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.views import JobFilter

EXAMPLES = int(os.environ.get("MACHINE_EXAMPLES", "100"))

filters = st.builds(
    JobFilter,
    st.sampled_from(["", "", "pending", "running", "failed"]),
    st.sampled_from(["", "", "default", "slow", "nowhere"]),
    st.sampled_from(["", "", "mail", "nothing"]),
    st.sampled_from(["", "", "x", "y"]),
    queues=st.sampled_from(
        [None, None, QueueSet(frozenset(("default", "other"))), QueueSet(beginnings=("sl",))]
    ),
)


def obvious(state: State, wanted: JobFilter, before_id: int, limit: int) -> list[int]:
    found = [
        job_id
        for job_id, job in sorted(state.tables.jobs.items(), reverse=True)
        if (not before_id or job_id < before_id) and wanted.matches(job.state, job.spec_row.spec)
    ]
    return found[:limit]


@settings(
    max_examples=EXAMPLES,
    deadline=None,
    derandomize=True,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.function_scoped_fixture],
)
@given(
    script=scripts,
    wanted=filters,
    before_id=st.integers(0, 60),
    limit=st.integers(1, 8),
    probes=st.integers(1, 12),
    restart=st.booleans(),
)
def test_pages_are_the_newest_jobs_that_match(
    monkeypatch: pytest.MonkeyPatch,
    script: Script,
    wanted: JobFilter,
    before_id: int,
    limit: int,
    probes: int,
    restart: bool,
) -> None:
    monkeypatch.setattr(listing, "PROBES_MAX", probes)
    monkeypatch.setattr(listing, "PORTION", probes)
    monkeypatch.setattr(blocks, "BLOCK_JOBS_MIN", 1 + probes)
    state, _ = live(script)
    if restart:
        state = snapshot.load(list(snapshot.dump(state)))
    found = [view.id for view in views.jobs(state, wanted, before_id, limit)]
    assert found == obvious(state, wanted, before_id, limit)
    kinds = views.MatchingSpecs(state, wanted)
    assert run_to_end(views.job_ids_in_steps(state, wanted, before_id, limit, kinds)) == found
    assert views.list_job_ids(state, wanted, before_id, limit, kinds, scan_limit=probes) in (
        None,
        found,
    )
    monkeypatch.setattr(retry_and_purge, "JOBS_PER_YIELD", probes)
    failures = [
        each.id for part in views.scan_dead_letters(state, wanted, before_id) for each in part
    ]
    kind = replace(wanted, status="")
    every = [view.id for view in views.dead_jobs(state, kind, before_id, 1_000)]
    assert failures == every
    dead = [view.id for view in views.dead_jobs(state, wanted, before_id, limit)]
    assert (
        dead
        == [
            i
            for i, row in sorted(state.tables.dead.items(), reverse=True)
            if (not before_id or i < before_id)
            and wanted.matches(lifecycle.FAILED, row.job.spec_row.spec)
        ][:limit]
    )


def test_a_view_does_not_change_with_its_job() -> None:
    state = State()
    worker = c.RegisterWorker(WorkerSpec("host", 4, ("*",), ()))
    submit = c.SubmitJobs([c.JobGroup(JobSpec("mail"), [b"{}"])])
    apply(state, c.Batch(1, 1_000, [worker, submit, c.AssignJobs(1, [1])]))
    apply(state, c.Batch(1, 1_000, [c.ReleaseJobs(1, [1], [1]), c.AssignJobs(1, [1])]))
    job, shown = views.job(state, 1), views.worker(state, 1)
    assert job is not None
    assert shown is not None
    apply(state, c.Batch(1, 1_001, [c.ReleaseJobs(1, [1], [2])]))
    assert job.attempts is not None
    assert len(job.attempts) == 1
    assert (job.state, shown.running) == (lifecycle.RUNNING, [1])


def test_statuses_add_up() -> None:
    state = State()
    worker = c.RegisterWorker(WorkerSpec("host", 4, ("*",), ()))
    group = c.JobGroup(JobSpec("mail"), [b""] * 6)
    later = c.JobGroup(JobSpec("mail"), [b""], 9_000)
    apply(state, c.Batch(1, 1_000, [worker, c.SubmitJobs([group, later])]))
    failures = [c.JobFailure(i, 1, "E", "", 0) for i in (3, 4)]
    apply(
        state,
        c.Batch(
            1,
            1_000,
            [
                c.AssignJobs(1, [1, 2, 3, 4]), c.CompleteJobs(1, [2], [1]),
                c.FailJobs(1, failures), c.RetryJobs([3]), c.CancelJobs([5]),
            ],
        ),
    )  # fmt: skip
    assert views.jobs_by_status(state) == {
        "pending": 3, "running": 1, "completed": 1, "failed": 1, "cancelled": 1, "skipped": 0,
    }  # fmt: skip
    assert views.pending_in_queue(state, "default") == 3
    assert views.pending_in_queue(state, "nowhere") == 0


def test_schedules_are_paged_by_id() -> None:
    state = State()
    puts = [c.PutSchedule(name, JobSpec("m"), b"", "", 1, 2_000) for name in ("b", "a", "", "c")]
    apply(state, c.Batch(1, 1_000, list(puts)))
    assert [row.id for row in views.schedules(state, "", 3)] == ["a", "b", "c"]
    assert [row.id for row in views.schedules(state, "b", 3)] == ["c", "s1"]


@given(moves=st.lists(st.integers(-30, 30), max_size=40), seen=st.integers(0, 30))
def test_specs_that_change_during_a_search_are_found(moves: list[int], seen: int) -> None:
    """Each job has its own tag. A negative move cancels a job, a multiple of 3 advances the search,
    and any other move submits a job."""
    state, wanted = State(), JobFilter(queue="default")
    for _ in range(seen):
        _submit(state)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(listing, "PORTION", 3)
        kinds = views.MatchingSpecs(state, wanted)
        search = kinds.scan()
        for move in moves:
            if move < 0:
                apply(state, c.Batch(1, 1_000, [c.CancelJobs([-move])]))
            elif move % 3:
                _submit(state)
            else:
                next(search, None)
        list(search)
        for _ in range(2):
            found = kinds.latest(state)
            assert found is not None
            assert {id(row) for row in found if row.jobs} == set(
                map(id, state.tables.specs.values())
            )
            assert views.jobs(state, wanted, 0, 99, kinds) == views.jobs(state, wanted, 0, 99)
            _submit(state)


def _submit(state: State) -> None:
    spec = JobSpec("mail", tags=(str(state.next_job_id),))
    apply(state, c.Batch(1, 1_000, [c.SubmitJobs([c.JobGroup(spec, [b""])])]))
