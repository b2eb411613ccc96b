"""Tests immediate dispatch: one entry creates and assigns a job, and no job or credit is lost."""

import asyncio
from collections import Counter

import pytest
from actor_rig import SPEC, FakeSink, Rig, virtual
from immediate_rig import free_worker, leading, work

from cluster.actors.dispatch.immediate_dispatch import RECIPIENTS_MAX
from cluster.actors.errors import NotLeader, OutcomeUnknown, Overloaded
from cluster.actors.proposals import proposer as proposer_module
from cluster.backup.restore import prepare_restored_state
from cluster.machine.apply import apply
from cluster.machine.base.command_results import Result, Submitted
from cluster.machine.commands import (
    AssignJobs,
    AssignNew,
    Batch,
    BeginLife,
    CancelJobs,
    DrainWorker,
    JobGroup,
    RemoveWorker,
    SetLimit,
    SubmitJobs,
    decode_batch,
)
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import SubmitEach, SubmitLinked
from cluster.machine.stored.jobs.rows import Dependency, JobSpec, LinkedGroup
from cluster.machine.stored.limits.tables.limits import rate_of
from cluster.machine.stored.workers.rows import WorkerSpec


def submit(rig: Rig, *groups: JobGroup) -> asyncio.Future[Result]:
    return rig.submissions.submit_command(SubmitJobs(list(groups)))


def assigned_anew(rig: Rig) -> list[tuple[int, int]]:
    shares: list[tuple[int, int]] = []
    for command in rig.log.commands():
        if isinstance(command, AssignNew):
            shares.append((command.worker_id, command.count))
        elif isinstance(command, SubmitEach):
            shares += Counter(filter(None, command.worker_ids)).items()
    return shares


def assigned_later(rig: Rig) -> list[int]:
    commands = [c for c in rig.log.commands() if isinstance(c, AssignJobs)]
    return [job_id for command in commands for job_id in command.job_ids]


@virtual
async def test_one_entry_creates_a_job_and_assigns_it() -> None:
    rig = await leading()
    worker_id, sink = await free_worker(rig, 4)
    before = len(rig.log.entries)
    result = await submit(rig, work())
    assert result == Submitted(1, 1)
    assert sink.ids() == [1], "it is pushed before whoever submitted gets an answer"
    await asyncio.sleep(0.1)
    assert len(rig.log.entries) == before + 1
    assert (sink.ids(), rig.credit(worker_id)) == ([1], 3)
    assert rig.dispatcher.assigned_total == 1


@virtual
async def test_jobs_beyond_the_credit_wait_for_more_credit() -> None:
    rig = await leading()
    worker_id, sink = await free_worker(rig, 2)
    await submit(rig, work(5))
    await asyncio.sleep(0.1)
    assert (sink.ids(), rig.credit(worker_id)) == ([1, 2], 0)
    rig.registry.grant(worker_id, 5)
    await asyncio.sleep(0.1)
    assert (sink.ids(), rig.credit(worker_id)) == ([1, 2, 3, 4, 5], 2)
    assert assigned_later(rig) == [3, 4, 5]


@virtual
async def test_workers_share_a_batch_most_free_capacity_first() -> None:
    rig = await leading()
    _, less = await free_worker(rig, 3)
    _, most = await free_worker(rig, 9)
    await submit(rig, work(5))
    await asyncio.sleep(0)
    assert (most.ids(), less.ids()) == ([1, 2, 3], [4, 5])


@virtual
async def test_alternating_tasks_cause_a_bounded_number_of_assignments() -> None:
    """One assignment for each of thousands of groups would block every node's event loop."""
    rig = await leading()
    _, sink = await free_worker(rig, 900, WorkerSpec("w", 900, ("default",), ("a", "b")))
    await submit(rig, *[work(name="ab"[n % 2]) for n in range(900)])
    assert len(assigned_anew(rig)) == RECIPIENTS_MAX
    await asyncio.sleep(0.1)
    assert sorted(sink.ids()) == list(range(1, 901))


@virtual
async def test_only_a_worker_that_offers_the_queue_and_the_task_gets_the_job() -> None:
    rig = await leading()
    _, other_task = await free_worker(rig, 9, WorkerSpec("w", 9, ("default",), ("else",)))
    _, other_queue = await free_worker(rig, 9, WorkerSpec("w", 9, ("mail",), ("work",)))
    leaving, draining = await free_worker(rig, 9)
    await rig.proposer.propose(DrainWorker(leaving))
    await submit(rig, work())
    await asyncio.sleep(0.1)
    assert assigned_anew(rig) == []
    _, any_queue = await free_worker(rig, 9, WorkerSpec("w", 9, ("*",), ("work",)))
    await submit(rig, work(queue="rare"))
    assert [len(s.jobs) for s in (other_task, other_queue, draining, any_queue)] == [0, 0, 0, 2]


@virtual
async def test_waiting_jobs_go_before_new_jobs() -> None:
    """A later job must not get the credit that a round is about to give to an older one."""
    rig = await leading()
    await submit(rig, work(3))
    worker_id, sink = await rig.worker(1)
    await submit(rig, work())  # the round is due
    await asyncio.sleep(0.1)
    await submit(rig, work())  # jobs wait
    rig.registry.grant(worker_id, 9)
    await asyncio.sleep(0.1)
    assert sink.ids() == [1, 2, 3, 4, 5]
    assert assigned_anew(rig) == []


@virtual
async def test_only_jobs_that_are_due_are_given() -> None:
    rig = await leading()
    _, sink = await free_worker(rig, 9)
    await submit(rig, work(at=rig.clock.now_ms() + 5_000), work())
    await submit(rig)
    await asyncio.sleep(0.1)
    assert (assigned_anew(rig), sink.ids()) == ([], [2])


@virtual
async def test_mixed_groups_are_assigned_in_order_until_credit_runs_out() -> None:
    """Immediate dispatch must stop at a partly assigned group, or it would assign wrong jobs."""
    rig = await leading()
    both, sink = await free_worker(rig, 4, WorkerSpec("w", 9, ("default",), ("work", "send")))
    _, last = await free_worker(rig, 3, WorkerSpec("w", 9, ("default",), ("last",)))
    await submit(rig, work(1), work(2, "send"), work(3), work(1, "last"))
    await asyncio.sleep(0.1)
    assert assigned_anew(rig) == [(both, 1), (both, 2), (both, 1)]
    assert (sink.ids(), last.ids()) == ([1, 2, 3, 4], [7])
    assert assigned_later(rig) == [7]


@virtual
async def test_immediate_dispatch_stops_after_a_group_with_unique_keys() -> None:
    rig = await leading()
    _, sink = await free_worker(rig, 9, WorkerSpec("w", 9, ("default",), ("work", "send")))
    await submit(rig, JobGroup(JobSpec("work"), [b"1"], unique_keys=["a"]))
    again = JobGroup(JobSpec("work"), [b"2", b"3"], unique_keys=["a", "b"])
    await submit(rig, again, work(1, "send"))
    await asyncio.sleep(0.1)
    assert len(assigned_anew(rig)) == 2
    assert [(job.job_id, job.name) for job in sink.jobs] == [(1, "work"), (2, "work"), (3, "send")]


@virtual
async def test_batched_single_submissions_use_the_credit_at_the_time_of_proposal() -> None:
    rig = await leading()
    worker_id, sink = await free_worker(rig, 4)
    rig.log.held = True
    answers = [rig.submissions.submit(work()) for _ in range(3)]
    rig.registry.grant(worker_id, -2)
    rig.log.release()
    assert [await answer for answer in answers] == [Submitted(n, 1) for n in (1, 2, 3)]
    assert sink.ids() == [1, 2], "pushed before those who submitted get an answer"
    rig.registry.grant(worker_id, 1)
    await asyncio.sleep(0.1)
    assert (sink.ids(), assigned_anew(rig)) == ([1, 2, 3], [(worker_id, 2)])


@virtual
async def test_submit_and_assign_share_even_a_full_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    rig = await leading()
    _, sink = await free_worker(rig, 9)
    monkeypatch.setattr(proposer_module, "BATCH_COMMANDS_MAX", 1)
    monkeypatch.setattr(proposer_module, "BATCH_BYTES_TARGET", 1)
    rig.log.held = True
    answers = [submit(rig, work(2)) for _ in range(3)]
    while rig.log.pending or rig.proposer.queued:
        await asyncio.sleep(0)
        rig.log.commit()
    assert [await answer for answer in answers] == [Submitted(n, 2) for n in (1, 3, 5)]
    for entry in rig.log.entries:
        kinds = [type(command) for command in decode_batch(entry).commands]
        assert kinds.count(SubmitJobs) == kinds.count(AssignNew) <= 1
    assert sink.ids() == [1, 2, 3, 4, 5, 6]


@virtual
async def test_a_repeated_request_gives_the_credit_back() -> None:
    rig = await leading()
    worker_id, sink = await free_worker(rig, 4)
    command = SubmitJobs([work()], "once", 1, 60_000)
    assert await rig.submissions.submit_command(command) == Submitted(1, 1)
    assert await rig.submissions.submit_command(command) == Submitted(1, 1, replayed=True)
    await asyncio.sleep(0.1)
    assert (sink.ids(), rig.credit(worker_id)) == ([1], 3)


@virtual
async def test_a_worker_that_left_in_the_same_entry_gets_nothing_and_another_does() -> None:
    rig = await leading()
    leaving, gone = await free_worker(rig, 4)
    rig.log.held = True
    rig.proposer.propose(RemoveWorker(leaving))
    answer = submit(rig, work())
    await asyncio.sleep(0)
    rig.log.release()
    assert await answer == Submitted(1, 1)
    _, sink = await free_worker(rig, 4)
    await asyncio.sleep(0.1)
    assert (gone.ids(), sink.ids()) == ([], [1])


@virtual
async def test_a_job_cancelled_in_the_same_entry_is_not_sent() -> None:
    rig = await leading()
    worker_id, sink = await free_worker(rig, 4)
    rig.log.held = True
    answer = submit(rig, work(2))
    rig.proposer.propose(CancelJobs([1]))
    await asyncio.sleep(0)
    rig.log.release()
    await answer
    await asyncio.sleep(0.1)
    assert (sink.ids(), rig.credit(worker_id)) == ([2], 3)


@pytest.mark.parametrize("count", [1, 2, 100])
@virtual
async def test_a_job_cancelled_before_it_was_sent_is_not_waited_for(count: int) -> None:
    """No worker would report its end, so undos and locks would wait for the detector."""
    rig = await leading()
    _, sink = await free_worker(rig, count)
    answer = submit(rig, work(count))
    rig.proposer.propose(CancelJobs([1]))
    await answer
    await asyncio.sleep(0.1)
    assert assigned_anew(rig)
    assert (sink.ids(), rig.raft.state.tables.stopping.by_job) == ([*range(2, count + 1)], {})


@virtual
async def test_refusals_give_the_credit_back() -> None:
    rig = await leading()
    worker_id, sink = await free_worker(rig, 4)
    rig.log.refusing = True
    with pytest.raises(NotLeader):
        await submit(rig, work(2))
    rig.log.refusing = False
    assert rig.credit(worker_id) == 4
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(proposer_module, "QUEUE_COMMANDS_MAX", 0)
        with pytest.raises(Overloaded):
            submit(rig, work(2))
    assert rig.credit(worker_id) == 4
    await submit(rig, work(2))
    assert sink.ids() == [1, 2]


@virtual
@pytest.mark.parametrize("committed", [True, False])
async def test_after_an_unknown_outcome_the_worker_must_reconnect(committed: bool) -> None:
    rig = await leading()
    worker_id, sink = await free_worker(rig, 4)
    await submit(rig, work())
    rig.log.held = True
    answer = submit(rig, work(2))
    await asyncio.sleep(0.01)
    rig.log.lose(committed=committed)
    with pytest.raises(OutcomeUnknown):
        await answer
    rig.log.release()
    await asyncio.sleep(0.1)
    assert (sink.ids(), sink.kinds()) == ([1], ["jobs", "moved"])
    again = FakeSink()
    await rig.registry.register(SPEC, worker_id, [(1, 1)], again)
    rig.registry.grant(worker_id, 3)
    await asyncio.sleep(0.1)
    assert again.ids() == ([2, 3] if committed else [])


@virtual
@pytest.mark.parametrize("running", [[(1, 1)], []])
async def test_a_worker_that_reconnects_before_the_outcome_is_known_gets_its_jobs(
    running: list[tuple[int, int]],
) -> None:
    """The worker registers while its assignment is still in doubt (simulation seed 11)."""
    rig = await leading()
    worker_id, _ = await free_worker(rig, 4)
    await submit(rig, work())
    rig.log.held = True
    answer = submit(rig, work(2))
    await asyncio.sleep(0.01)
    rig.log.doubt()
    with pytest.raises(OutcomeUnknown):
        await answer
    early, late = FakeSink(), FakeSink()
    returning = asyncio.create_task(rig.registry.register(SPEC, worker_id, running, early))
    await asyncio.sleep(0.01)
    rig.log.release()
    await returning
    await asyncio.sleep(0.1)
    if early.kinds() == ["moved"]:  # the worker is asked to register again
        await rig.registry.register(SPEC, worker_id, running, late)
    rig.registry.grant(worker_id, 4)
    await asyncio.sleep(0.1)
    assert sorted(early.ids() + late.ids()) == [n for n in (1, 2, 3) if (n, 1) not in running]


@virtual
async def test_a_job_is_sent_even_if_its_submitter_stopped_waiting() -> None:
    rig = await leading()
    _, sink = await free_worker(rig, 4)
    answer = submit(rig, work())
    answer.cancel()
    await asyncio.sleep(0.1)
    assert sink.ids() == [1]


@virtual
async def test_a_job_assigned_to_a_replaced_connection_is_requeued() -> None:
    rig = await leading()
    worker_id, old = await free_worker(rig, 1)
    rig.log.held = True
    answer = submit(rig, work())
    await asyncio.sleep(0.01)
    new = FakeSink()
    await rig.registry.register(SPEC, worker_id, [], new)
    rig.log.release()
    await answer
    await asyncio.sleep(0.1)
    rig.registry.grant(worker_id, 1)
    await asyncio.sleep(0.1)
    assert old.ids() == []
    assert [(job.job_id, job.attempt) for job in new.jobs] == [(1, 2)]


@virtual
async def test_a_former_leader_sends_no_jobs_and_refuses_submissions() -> None:
    rig = await leading()
    _, sink = await free_worker(rig, 4)
    rig.log.held = True
    answer = submit(rig, work())
    await asyncio.sleep(0.01)
    await rig.resign()
    rig.log.lose(committed=True)
    with pytest.raises(OutcomeUnknown):
        await answer
    with pytest.raises(NotLeader):
        submit(rig, work())
    await asyncio.sleep(0.1)
    assert sink.ids() == []
    assert rig.raft.state.tables.jobs[1].state == lifecycle.RUNNING


@virtual
async def test_limits_that_leave_room_cost_no_second_entry() -> None:
    """Assignments in flight count as running, so the fifth job exceeds the limit of four."""
    rig = await leading()
    worker_id, _ = await free_worker(rig, 8)
    await rig.proposer.propose(SetLimit("queue", "default", "", 4))
    await rig.proposer.propose(SetLimit("task", "work", "", None, rate_of(600, 60_000, 100)))
    await asyncio.gather(*(submit(rig, work()) for _ in range(5)))
    await asyncio.sleep(0.1)
    assert assigned_anew(rig) == [(worker_id, 4)]
    assert rig.raft.state.tables.queues["default"].running == 4 and assigned_later(rig) == []
    assert rig.credit(worker_id) == 4


@virtual
async def test_a_sticky_queue_is_left_to_the_dispatcher() -> None:
    rig = await leading()
    await free_worker(rig, 8)
    await rig.proposer.propose(SetLimit("queue", "default", "", 4, sticky_by="customer"))
    await submit(rig, work())
    await asyncio.sleep(0.1)
    assert assigned_anew(rig) == [] and assigned_later(rig) == [1]


@virtual
async def test_a_restored_job_reaches_its_worker_when_its_dependency_completes() -> None:
    rig = await leading()
    first = await rig.submit()
    waiting = LinkedGroup(JobSpec("work"), [b"null"], depends_on=(Dependency(first),))
    await rig.proposer.propose(SubmitLinked([waiting]))
    state = rig.raft.state
    prepare_restored_state(state)
    apply(state, Batch(state.epoch, state.now_ms, [BeginLife(1_000_000, 7_000)]))
    worker_id, sink = await free_worker(rig, 4)
    attempt = state.tables.jobs[first].attempt
    assert attempt > 7_000
    await rig.registry.complete(worker_id, [first], [attempt], None, None)
    await asyncio.sleep(0.1)
    assert assigned_later(rig) == [first], "the second job is assigned by the entry of the result"
    assert sink.ids() == [first, first + 1]
