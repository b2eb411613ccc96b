"""Tests that single jobs are merged into one command, and that each gets its own id or error."""

import asyncio

import pytest
from actor_rig import Rig, virtual

from cluster.actors.errors import NotLeader, OutcomeUnknown, Overloaded
from cluster.actors.proposals import submission_merging as submissions_module
from cluster.actors.proposals.submission_merging import SubmissionBatcher, is_mergeable
from cluster.consensus import Role
from cluster.machine.base.command_results import Submitted
from cluster.machine.commands import JobGroup, SubmitJobs, decode_batch
from cluster.machine.stored.jobs.rows import JobSpec

MAIL, WORK = JobSpec("mail"), JobSpec("work")


def one(spec: JobSpec = WORK, payload: bytes = b"null", run_at_ms: int = 0) -> JobGroup:
    return JobGroup(spec, [payload], run_at_ms)


async def leading() -> tuple[Rig, SubmissionBatcher]:
    rig = Rig()
    await rig.lead()
    return rig, rig.submissions


async def busy() -> tuple[Rig, SubmissionBatcher]:
    """Returns a leader whose in-flight window is full, so that new submissions must wait."""
    rig, submissions = await leading()
    await rig.stall(SubmitJobs([one()]))
    return rig, submissions


@virtual
async def test_a_single_job_does_not_wait_for_a_batch() -> None:
    _, submissions = await leading()
    assert await submissions.submit(one()) == Submitted(1, 1)
    assert await submissions.submit(one()) == Submitted(2, 1)


@virtual
async def test_waiting_submissions_share_a_command_and_get_their_own_ids() -> None:
    rig, submissions = await busy()
    groups = [one(payload=b"1"), one(payload=b"2"), one(MAIL), one(), one(run_at_ms=10**13)]
    several = JobGroup(MAIL, [b"1", b"2"])
    futures = [submissions.submit(group) for group in [*groups, several, one(payload=b"3")]]
    rig.log.commit(2)
    await asyncio.sleep(0)
    (entry, _) = rig.log.pending[0]
    (command,) = decode_batch(entry).commands
    assert isinstance(command, SubmitJobs)
    sizes = [(group.spec.name, len(group.payloads)) for group in command.groups]
    assert sizes == [("work", 2), ("mail", 1), ("work", 1), ("work", 1), ("mail", 2), ("work", 1)]
    rig.log.commit()
    results = [await future for future in futures]
    firsts = [3, 4, 5, 6, 7, 8, 10]
    assert results == [Submitted(n, 2 if n == 8 else 1) for n in firsts]
    assert rig.raft.state.tables.jobs[10].payload == b"3"
    assert groups[0].payloads == [b"1"]  # merging does not modify the caller's list
    assert submissions.waiting_bytes == 0


@virtual
async def test_the_size_of_a_merged_command_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(submissions_module, "MERGED_JOBS_MAX", 3)
    rig, submissions = await busy()
    futures = [submissions.submit(one()) for _ in range(7)]
    assert rig.proposer.queued == 3
    rig.log.held = False
    rig.log.commit(2)
    assert [(await future) for future in futures] == [Submitted(n, 1) for n in range(3, 10)]


@virtual
async def test_the_bytes_that_may_wait_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(submissions_module, "MERGED_BYTES_MAX", 10)
    monkeypatch.setattr(submissions_module, "WAITING_BYTES_MAX", 20)
    rig, submissions = await busy()
    for _ in range(2):
        submissions.submit(one(payload=b"0123456789"))
    with pytest.raises(Overloaded):
        submissions.submit(one())
    rig.log.commit(2)
    await asyncio.sleep(0)
    assert submissions.waiting_bytes == 0
    submissions.submit(one())


@virtual
async def test_a_cancelled_submitter_does_not_affect_the_others() -> None:
    rig, submissions = await busy()
    first, second = submissions.submit(one()), submissions.submit(one())
    first.cancel()
    rig.log.held = False
    rig.log.commit(2)
    assert await second == Submitted(4, 1)


@virtual
async def test_all_waiting_submissions_fail_when_leadership_ends() -> None:
    rig, submissions = await busy()
    futures = [submissions.submit(one()) for _ in range(2)]
    rig.raft._on_role(Role.FOLLOWER, 2, None)
    for future in futures:
        with pytest.raises(NotLeader):
            await future
    with pytest.raises(NotLeader):
        submissions.submit(one())
    assert submissions.waiting_bytes == 0


@virtual
async def test_all_waiting_submissions_time_out_when_nothing_commits() -> None:
    rig, submissions = await busy()
    futures = [submissions.submit(one()) for _ in range(2)]
    for future in futures:
        with pytest.raises(Overloaded):
            await future
    assert rig.proposer.queued == 0


@virtual
async def test_all_merged_submissions_get_an_unknown_outcome() -> None:
    rig, submissions = await busy()
    futures = [submissions.submit(one()) for _ in range(2)]
    rig.log.commit(2)
    await asyncio.sleep(0)
    rig.log.lose(committed=False)
    for future in futures:
        with pytest.raises(OutcomeUnknown):
            await future


def test_unique_keys_and_large_groups_stay_alone() -> None:
    assert is_mergeable(one())
    assert not is_mergeable(JobGroup(WORK, [b""], unique_keys=["k"]))
    assert not is_mergeable(JobGroup(WORK, [b""] * 21))
