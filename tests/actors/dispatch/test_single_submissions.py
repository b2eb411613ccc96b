"""Tests that single-job submissions share an assignment, and that clients share log entries."""

import asyncio

import pytest
from actor_rig import Rig, virtual
from immediate_rig import free_worker, leading, work

from cluster.actors.errors import NotLeader
from cluster.machine.base.command_results import Rejected, Result, Submitted
from cluster.machine.commands import (
    CompleteJobs,
    JobGroup,
    SetLimit,
    SubmitJobs,
    decode_batch,
)
from cluster.machine.stored.jobs.commands import SingleJob, SubmitEach
from cluster.machine.stored.jobs.rows import JobKey
from cluster.machine.stored.workers.rows import WorkerSpec


def single(rig: Rig, key: str, name: str = "work", fingerprint: int = 0) -> asyncio.Future[Result]:
    return rig.submissions.submit_command(SubmitJobs([work(name=name)], key, fingerprint, 60_000))


def last_entry(rig: Rig) -> list[type]:
    return [type(command) for command in decode_batch(rig.log.entries[-1]).commands]


@virtual
async def test_single_jobs_share_one_assignment() -> None:
    rig = await leading()
    worker_id, sink = await free_worker(rig, 10)
    results = await asyncio.gather(*(single(rig, f"k{number}") for number in range(3)))
    assert results == [Submitted(1, 1), Submitted(2, 1), Submitted(3, 1)]
    assert last_entry(rig) == [SubmitEach]
    assert (sink.ids(), rig.credit(worker_id), rig.immediate.in_flight) == ([1, 2, 3], 7, 0)


@virtual
async def test_a_repeated_request_does_not_shift_jobs_to_the_wrong_worker() -> None:
    rig = await leading()
    mailer, mails = await free_worker(rig, 5, WorkerSpec("m", 5, ("default",), ("mail",)))
    biller, bills = await free_worker(rig, 5, WorkerSpec("b", 5, ("default",), ("bill",)))
    results = await asyncio.gather(
        single(rig, "a", "mail"),
        single(rig, "a", "mail"),
        single(rig, "a", "mail", fingerprint=1),
        single(rig, "b", "bill"),
        single(rig, "c", "mail"),
    )
    assert results[1:3] == [Submitted(1, 1, replayed=True), Rejected.KEY_MISMATCH]
    await asyncio.sleep(0.1)
    assert (mails.ids(), bills.ids()) == ([1, 3], [2])
    assert (rig.credit(mailer), rig.credit(biller)) == (3, 4)


@virtual
async def test_a_long_run_gives_each_worker_consecutive_jobs() -> None:
    rig = await leading()
    workers = [await free_worker(rig, 8, WorkerSpec(n, 8, ("default",), ("work",))) for n in "ab"]
    jobs, done = [SingleJob(b"1", f"k{n}", 0, 60_000) for n in range(20)], asyncio.Event()
    rig.submissions.submit_each(JobGroup(work().spec, []), jobs, lambda _: done.set())
    await done.wait()
    assert sorted(sink.ids() for _, sink in workers) == [[*range(1, 9)], [*range(9, 17)]]
    assert [rig.credit(worker_id) for worker_id, _ in workers] == [0, 0]
    assert (last_entry(rig), rig.immediate.in_flight) == ([SubmitEach], 0)


@virtual
async def test_jobs_beyond_the_credit_wait_in_order() -> None:
    rig = await leading()
    worker_id, sink = await free_worker(rig, 2)
    await asyncio.gather(*(single(rig, f"k{number}") for number in range(4)))
    assert sink.ids() == [1, 2]
    rig.registry.grant(worker_id, 5)
    await asyncio.sleep(0.1)
    assert (sink.ids(), rig.credit(worker_id)) == ([1, 2, 3, 4], 3)


@virtual
async def test_a_concurrency_limit_counts_all_jobs_of_the_entry() -> None:
    rig = await leading()
    await rig.proposer.propose(SetLimit("queue", "default", "", 2))
    worker_id, sink = await free_worker(rig, 10)
    await asyncio.gather(*(single(rig, f"k{number}") for number in range(4)))
    await asyncio.sleep(0.1)
    assert (sink.ids(), rig.credit(worker_id)) == ([1, 2], 8)
    assert rig.log.commands()[-1].worker_ids == [worker_id, worker_id, 0, 0]


def keyed(rig: Rig, unique_key: str, customer: str) -> asyncio.Future[Result]:
    job = SingleJob(b"1", unique_key=unique_key, keys=(JobKey("customer", customer),), notes=b"{}")
    return rig.submissions.submit_command(job.submission(work()), *job.attachments())


@virtual
async def test_jobs_with_keys_start_in_their_entry_within_their_limits() -> None:
    rig = await leading()
    await rig.proposer.propose(SetLimit("key", "customer", "", 1))
    worker_id, sink = await free_worker(rig, 10)
    entries = len(rig.log.entries)
    await asyncio.gather(*(keyed(rig, *each) for each in ("ax", "aw", "bx", "cy")))
    await asyncio.sleep(0.1)
    assert (sink.ids(), rig.credit(worker_id), len(rig.log.entries)) == ([1, 3], 8, entries + 1)
    # A new job does not take the place that its own entry frees for an older job.
    completion = rig.proposer.propose(CompleteJobs(worker_id, [1], [1]))
    await asyncio.gather(completion, keyed(rig, "d", "x"), keyed(rig, "e", "z"))
    await asyncio.sleep(0.1)
    assert (sink.ids(), rig.credit(worker_id), rig.immediate.in_flight) == ([1, 3, 5, 2], 6, 0)


@virtual
async def test_waiting_submissions_are_refused_when_leadership_ends() -> None:
    rig = await leading()
    await rig.stall()
    waiting = [single(rig, "a"), single(rig, "b")]
    await rig.resign()
    for future in waiting:
        with pytest.raises(NotLeader):
            await future
    assert rig.submissions.waiting_bytes == 0


SUBMITTERS = {
    "single": lambda rig: single(rig, ""),
    "merged": lambda rig: rig.submissions.submit(work()),
    "batch": lambda rig: rig.submissions.submit_command(SubmitJobs([work(2)])),
}


async def commit_overlapping(rig: Rig) -> None:
    """Builds the next entry before the pending one is applied, and then applies all."""
    rig.raft.on_all_committed()
    rig.log.release()
    await asyncio.sleep(0.1)


@pytest.mark.parametrize("older", SUBMITTERS)
@pytest.mark.parametrize("newer", SUBMITTERS)
@virtual
async def test_a_job_does_not_overtake_one_of_an_unapplied_entry(older: str, newer: str) -> None:
    rig = await leading()
    worker_id, sink = await free_worker(rig, 0)
    rig.log.held = True
    SUBMITTERS[older](rig)
    await asyncio.sleep(0)
    rig.registry.grant(worker_id, 1)
    await asyncio.sleep(0)
    SUBMITTERS[newer](rig)
    await commit_overlapping(rig)
    assert sink.ids() == [1]


@virtual
async def test_a_job_does_not_take_the_key_that_one_of_an_unapplied_entry_waits_for() -> None:
    rig = await leading()
    await rig.proposer.propose(SetLimit("key", "customer", "", 2))
    worker_id, sink = await free_worker(rig, 10)
    await keyed(rig, "a", "x")
    rig.log.held = True
    for unique_key in "bc":
        keyed(rig, unique_key, "x")
    await asyncio.sleep(0)
    rig.proposer.propose(CompleteJobs(worker_id, [1], [1]))
    keyed(rig, "d", "x")
    await commit_overlapping(rig)
    assert sink.ids() == [1, 2, 3]


@virtual
async def test_a_job_of_another_task_does_not_take_the_slot_of_an_unapplied_one() -> None:
    rig = await leading()
    worker_id, _ = await free_worker(rig, 0, WorkerSpec("w", 5, ("default",), ("work", "mail")))
    rig.log.held = True
    SUBMITTERS["batch"](rig)
    await asyncio.sleep(0)
    rig.registry.grant(worker_id, 1)
    await asyncio.sleep(0)
    single(rig, "", "mail")
    await commit_overlapping(rig)
    (command,) = [each for each in rig.log.commands() if isinstance(each, SubmitEach)]
    assert not any(command.worker_ids)


@virtual
async def test_a_job_keeps_its_slot_if_only_a_duplicate_seemed_to_hold_its_key() -> None:
    rig = await leading()
    await rig.proposer.propose(SetLimit("key", "customer", "", 1))
    _, sink = await free_worker(rig, 3)
    await keyed(rig, "a", "w")
    await asyncio.gather(*(keyed(rig, *each) for each in ("ax", "bx", "cy")))
    await asyncio.sleep(0.1)
    assert sink.ids() == [1, 2, 3]


@virtual
async def test_immediate_dispatch_resumes_while_entries_keep_overlapping() -> None:
    rig = await leading()
    worker_id, sink = await free_worker(rig, 0)
    rig.log.held = True
    single(rig, "")
    await asyncio.sleep(0)
    rig.registry.grant(worker_id, 100)
    for _ in range(8):
        await asyncio.sleep(0)
        single(rig, "")
        rig.raft.on_all_committed()
        rig.log.commit(1)
    assert rig.log.commands()[-1].worker_ids == [worker_id]
    assert sorted(sink.ids()) == [*range(1, 9)]
