"""Tests that each mutant of the live scenarios breaks the guarantee that it claims to break."""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from chaos.live.programs import mutants
from cluster.actors.dispatch.queues.ready_queues import Lane
from cluster.actors.errors import NotLeader
from cluster.actors.proposals.leader_check_for_reads import LeadershipProof
from cluster.actors.workers.registry import WorkerRegistry
from cluster.actors.workers.session import Session
from cluster.machine import commands as c
from cluster.machine import views
from cluster.machine.apply import apply
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.reducers.registry import REDUCERS
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec


@pytest.fixture(autouse=True)
def restored(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    honest = dict(REDUCERS)
    monkeypatch.setattr(Lane, "add", Lane.add)
    monkeypatch.setattr(WorkerRegistry, "grant", WorkerRegistry.grant)
    monkeypatch.setattr(LeadershipProof, "confirm", LeadershipProof.confirm)
    keys = mutants.unique_and_idempotency_keys
    monkeypatch.setattr(keys, "find_prior_result", keys.find_prior_result)
    yield
    REDUCERS.update(honest)


def book(state: State, *commands: c.Command) -> None:
    apply(state, c.Batch(1, state.now_ms + 1, list(commands)))


def submit(key: str = "") -> c.SubmitJobs:
    return c.SubmitJobs([c.JobGroup(JobSpec("send", max_retries=5), [b"null"])], key, 1, 60_000)


@pytest.mark.parametrize(
    "late", [c.CompleteJobs(0, [1], [1]), c.CompleteMany([0], [1], [1], [1])], ids=["one", "many"]
)
@pytest.mark.parametrize(("is_mutant", "is_taken"), [(False, False), (True, True)])
def test_any_attempt_takes_stale_results(is_mutant: bool, is_taken: bool, late: c.Command) -> None:
    if is_mutant:
        mutants.any_attempt()
    state = State()
    book(state, c.RaiseLevel(HIGHEST_LEVEL))
    book(state, c.RegisterWorker(WorkerSpec("w", 1, ("default",), ("send",))), submit())
    book(state, c.AssignJobs(1, [1]), c.ReleaseJobs(1, [1], [1]), c.AssignJobs(1, [1]))
    book(state, late)
    assert (views.job(state, 1) is None) == is_taken  # an ended job leaves the state


@pytest.mark.parametrize(("is_mutant", "jobs"), [(False, 1), (True, 2)])
def test_no_keys_ignores_idempotency_keys(is_mutant: bool, jobs: int) -> None:
    if is_mutant:
        mutants.no_keys()
    state = State()
    book(state, submit("key"))
    book(state, submit("key"))
    assert views.job(state, jobs) is not None
    assert views.job(state, jobs + 1) is None


@pytest.mark.parametrize(("is_mutant", "order"), [(False, [1, 2, 3]), (True, [3, 2, 1])])
def test_newest_first_reverses_the_dispatch_order(is_mutant: bool, order: list[int]) -> None:
    if is_mutant:
        mutants.newest_first()
    state, lane = State(), Lane("default", "send")
    for job_id in (1, 2, 3):
        book(state, submit())
        job = state.mutable_job(job_id)
        assert job is not None
        lane.add(job)
    assert [job.id for job in lane.take(job.spec_row.spec.priority, None, 9)] == order


@pytest.mark.parametrize(("is_mutant", "credit"), [(False, 5), (True, 11)])
def test_too_much_credit_doubles_each_grant(is_mutant: bool, credit: int) -> None:
    if is_mutant:
        mutants.too_much_credit()
    session = Session(7, None, 0, 0)
    registry = WorkerRegistry.__new__(WorkerRegistry)  # a registry with only this worker
    registry.sessions, registry._wake = {7: session}, lambda: None
    for change in (4, -1, 2):
        registry.grant(7, change)
    assert session.credit == credit


@pytest.mark.parametrize("is_mutant", [False, True])
async def test_old_state_skips_the_leadership_check(is_mutant: bool) -> None:
    if is_mutant:
        mutants.old_state()
    raft: Any = SimpleNamespace(is_leader=True, epoch=1, leader_http=None)

    async def read_index(timeout_ms: int) -> int:
        raft.is_leader = False
        return 1

    raft.read_index = read_index
    proof = LeadershipProof(raft, SimpleNamespace(batches_total=0, committed_batch=0))  # type: ignore[arg-type]
    if is_mutant:
        await proof.confirm()
        assert proof.is_proven
    else:
        with pytest.raises(NotLeader):
            await proof.confirm()
