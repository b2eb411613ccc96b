"""Tests group commit: which commands share an entry, and that each gets its own result."""

import asyncio

import pytest
from actor_rig import Rig, virtual

from cluster.actors.errors import DiskFull, NotLeader, OutcomeUnknown, Overloaded
from cluster.actors.proposals import proposer as proposer_module
from cluster.consensus import BUSY, DISK_FULL, ProposalOutcome, Role
from cluster.machine.base.command_results import PerJobCodes, Rejected, Submitted
from cluster.machine.commands import (
    Batch,
    CancelJobs,
    JobGroup,
    PauseSchedule,
    SubmitJobs,
    decode_batch,
    encode_batch,
)
from cluster.machine.stored.jobs.rows import JobSpec


def submission(count: int) -> SubmitJobs:
    return SubmitJobs([JobGroup(JobSpec("work"), [b"null"] * count)])


@virtual
async def test_a_lone_command_goes_in_the_same_turn() -> None:
    rig = Rig()
    await rig.lead()
    rig.log.held = True
    rig.proposer.propose(submission(1))
    await asyncio.sleep(0)
    assert len(rig.log.pending) == 1


@virtual
async def test_a_burst_shares_one_entry_behind_those_in_flight() -> None:
    rig = Rig()
    await rig.lead()
    futures = await rig.stall(submission(1))
    for count in range(3, 103):
        futures.append(rig.proposer.propose(submission(count)))
    await asyncio.sleep(0)
    assert len(rig.log.pending) == 2
    rig.log.commit(2)
    await asyncio.sleep(0)
    assert [len(decode_batch(entry).commands) for entry, _ in rig.log.pending] == [100]
    rig.log.commit()
    results = [await future for future in futures]
    assert [r.count for r in results if isinstance(r, Submitted)] == [1, 1, *range(3, 103)]


@virtual
async def test_a_second_entry_is_proposed_only_if_the_first_is_slow() -> None:
    rig = Rig()
    await rig.lead()
    rig.log.held = True
    rig.proposer.propose(submission(1))
    await asyncio.sleep(0)
    rig.proposer.propose(submission(2))
    await asyncio.sleep(proposer_module.IN_FLIGHT_WAIT_S / 2)
    assert len(rig.log.pending) == 1  # the second command still waits for the first commit
    await asyncio.sleep(proposer_module.IN_FLIGHT_WAIT_S)
    assert len(rig.log.pending) == 2


@virtual
async def test_the_next_entry_is_proposed_before_the_last_one_is_applied() -> None:
    rig = Rig()
    await rig.lead()
    rig.log.held = True
    first = rig.proposer.propose(submission(1))
    await asyncio.sleep(0)
    rig.raft.on_all_committed()
    assert len(rig.log.pending) == 1  # Nothing was waiting.
    second = rig.proposer.propose(submission(2))
    rig.raft.on_all_committed()
    assert len(rig.log.pending) == 2
    rig.log.commit(2)
    assert [(await first).count, (await second).count] == [1, 2]
    await asyncio.sleep(2 * proposer_module.IN_FLIGHT_WAIT_S)
    assert not rig.log.pending


@virtual
async def test_the_rest_of_a_burst_waits_no_longer_than_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(proposer_module, "BATCH_COMMANDS_MAX", 1)
    rig = Rig()
    await rig.lead()
    rig.log.held = True
    futures = [rig.proposer.propose(submission(1)) for _ in range(3)]
    await asyncio.sleep(2 * proposer_module.IN_FLIGHT_WAIT_S)
    assert len(rig.log.pending) == 2
    with pytest.raises(Overloaded):
        await futures[2]


@virtual
async def test_queued_commands_are_proposed_once_the_previous_entry_is_applied() -> None:
    rig = Rig()
    await rig.lead()
    rig.log.held = True
    rig.proposer.propose(submission(1))
    await asyncio.sleep(0)
    rig.proposer.propose(submission(2))
    rig.log.commit()
    await asyncio.sleep(0)
    assert len(rig.log.pending) == 1
    rig.log.held = False
    rig.log.commit()


@virtual
async def test_results_reach_the_futures_of_their_own_commands() -> None:
    rig = Rig()
    await rig.lead()
    first = rig.proposer.propose(submission(1))
    second = rig.proposer.propose(PauseSchedule("none"))
    third = rig.proposer.propose(CancelJobs([1]))
    assert isinstance(await first, Submitted)
    assert await second is Rejected.UNKNOWN_SCHEDULE
    assert await third == PerJobCodes([0])


@virtual
async def test_commands_proposed_together_share_the_last_ones_answer() -> None:
    rig = Rig()
    await rig.lead()
    together = rig.proposer.propose_all([submission(1), submission(2), PauseSchedule("none")])
    alone = rig.proposer.propose(submission(3))
    assert await together is Rejected.UNKNOWN_SCHEDULE
    assert await alone == Submitted(4, 3)


@virtual
async def test_commands_proposed_together_are_refused_together_when_leadership_ends() -> None:
    rig = Rig()
    await rig.lead()
    await rig.stall(submission(1))
    together = rig.proposer.propose_all([submission(1), submission(2)])
    await rig.resign()
    with pytest.raises(NotLeader):
        await together
    assert rig.proposer.queued == 0


@virtual
async def test_a_node_that_does_not_lead_refuses_at_once() -> None:
    rig = Rig()
    with pytest.raises(NotLeader):
        rig.proposer.propose(submission(1))


@virtual
async def test_a_full_disk_is_told_apart_from_a_lost_leadership() -> None:
    rig = Rig()
    await rig.lead()
    rig.log.refusing = True
    with pytest.raises(NotLeader):
        await rig.proposer.propose(submission(1))
    rig.log.refusal = f"{DISK_FULL}: on the leader, n1"
    with pytest.raises(DiskFull, match="on the leader, n1"):
        await rig.proposer.propose(submission(1))
    rig.log.refusal = f"{BUSY}: 20000 proposals for the quorum"
    with pytest.raises(Overloaded, match="20000 proposals"):
        await rig.proposer.propose(submission(1))


@virtual
async def test_commands_that_wait_when_leadership_ends_were_never_proposed() -> None:
    rig = Rig()
    await rig.lead()
    in_flight = await rig.stall(submission(1))
    waiting = rig.proposer.propose(submission(1))
    rig.log.become(Role.FOLLOWER)
    with pytest.raises(NotLeader):
        await waiting
    rig.log.lose(committed=True)
    with pytest.raises(OutcomeUnknown):
        await in_flight[0]


@virtual
async def test_a_full_queue_raises_overloaded_and_recovers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposer_module, "QUEUE_COMMANDS_MAX", 3)
    rig = Rig()
    await rig.lead()
    rig.log.held = True
    futures = [rig.proposer.propose(submission(1)) for _ in range(3)]
    with pytest.raises(Overloaded):
        rig.proposer.propose(submission(1))
    await asyncio.sleep(0)
    rig.log.commit()
    assert isinstance(await futures[2], Submitted)
    assert rig.proposer.queued == 0
    rig.proposer.propose(submission(1))


@virtual
async def test_commands_behind_a_stuck_log_are_refused_in_time() -> None:
    """The leader still leads (heartbeats are answered), but nothing commits."""
    rig = Rig()
    await rig.lead()
    in_flight = await rig.stall(submission(1))
    first = rig.proposer.propose(submission(1))
    await asyncio.sleep(3.0)
    second = rig.proposer.propose(submission(1))
    with pytest.raises(Overloaded):
        await asyncio.wait_for(first, 2.1)
    assert not second.done()
    with pytest.raises(Overloaded):
        await asyncio.wait_for(second, 3.1)
    assert (rig.proposer.queued, rig.proposer._queue_bytes) == (0, 0)
    rig.log.release()
    for future in in_flight:
        assert isinstance(await future, Submitted)
    assert isinstance(await rig.proposer.propose(submission(1)), Submitted)
    assert len(rig.raft.state.tables.jobs) == 3  # the refused ones never reached the log


@virtual
async def test_an_entry_that_did_not_decode_is_answered() -> None:
    rig = Rig()
    await rig.lead()
    rig.log.held = True
    futures = [rig.proposer.propose(submission(1)) for _ in range(2)]
    await asyncio.sleep(0)
    _, callback = rig.log.pending.popleft()
    callback(ProposalOutcome.APPLIED, [Rejected.UNDECODABLE])
    assert [await future for future in futures] == [Rejected.UNDECODABLE] * 2
    assert isinstance(await later(rig), Submitted)


async def later(rig: Rig) -> object:
    rig.log.held = False
    return await rig.proposer.propose(submission(1))


@virtual
async def test_an_entry_that_is_applied_after_a_later_leaders_is_refused() -> None:
    rig = Rig()
    await rig.lead()
    rig.log.held = True
    future = rig.proposer.propose(submission(1))
    await asyncio.sleep(0)
    rig.log.apply(encode_batch(Batch(rig.raft.epoch + 1, rig.raft.now_ms, [])))
    rig.log.release()
    with pytest.raises(NotLeader):
        await future
    assert len(rig.raft.state.tables.jobs) == 0
    assert rig.proposer.committed_batch == 0


@virtual
async def test_each_command_behind_a_stuck_log_waits_for_its_own_time() -> None:
    rig = Rig()
    await rig.lead()
    await rig.stall()
    futures = []
    for _ in range(3):
        futures.append(rig.proposer.propose(submission(1)))
        await asyncio.sleep(1)
    await asyncio.sleep(proposer_module.QUEUE_WAIT_S - 3.5)
    for expired in range(4):
        assert sum(future.done() for future in futures) == expired
        await asyncio.sleep(1)
    again = rig.proposer.propose(submission(1))
    await asyncio.sleep(proposer_module.QUEUE_WAIT_S + 0.1)
    assert isinstance(again.exception(), Overloaded)
    rig.log.release()
    await asyncio.sleep(0.1)
    assert len(rig.raft.state.tables.jobs) == 0


@virtual
async def test_bytes_that_leave_the_queue_in_any_way_make_room(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(proposer_module, "QUEUE_BYTES_MAX", 100)
    rig = Rig()
    await rig.lead()
    await rig.proposer.propose(submission(50))  # It is committed.
    await rig.stall()
    expiring = rig.proposer.propose(submission(50))
    with pytest.raises(Overloaded, match="queue is full"):
        rig.proposer.propose(submission(1))
    with pytest.raises(Overloaded, match="not being committed"):
        await expiring
    rig.proposer.propose(submission(50))  # It is dropped with the leadership.
    await rig.resign()
    rig.log.release()
    await rig.lead()
    assert await rig.proposer.propose(submission(1)) == Submitted(51, 1)


@virtual
async def test_a_bad_entry_or_listener_does_not_stop_the_log() -> None:
    rig = Rig()
    await rig.lead()
    assert rig.log.apply(b"\xc1") == [Rejected.UNDECODABLE]
    assert rig.raft.applied_index == rig.log.applied_index
    notified = []
    rig.raft.on_effects(lambda effects, index: [].pop(), "jobs_ready")
    rig.raft.on_effects(lambda effects, index: notified.append(index), "jobs_ready")
    assert await rig.proposer.propose(submission(1)) == Submitted(1, 1)
    assert (rig.raft.listener_errors_total, notified) == (1, [rig.log.applied_index])


@pytest.mark.parametrize(
    ("limit", "value"), [("BATCH_COMMANDS_MAX", 2), ("BATCH_BYTES_TARGET", 700)]
)
@virtual
async def test_a_burst_beyond_the_limit_of_an_entry_is_split_in_order(
    limit: str, value: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proposer_module, limit, value)
    rig = Rig()
    await rig.lead()
    counts = [40, 40, 40, 40, 200]  # The last command alone exceeds the limit of bytes.
    results = await asyncio.gather(*(rig.proposer.propose(submission(n)) for n in counts))
    assert results == [Submitted(1 + 40 * n, count) for n, count in enumerate(counts)]
    assert [len(decode_batch(entry).commands) for entry in rig.log.entries[-3:]] == [2, 2, 1]


@virtual
async def test_a_tick_that_is_asked_for_behind_full_entries_follows_them() -> None:
    rig = Rig()
    await rig.lead()
    await rig.stall()
    rig.proposer.tick()
    rig.log.commit(2)
    await asyncio.sleep(0.1)
    assert [decode_batch(entry).commands for entry, _ in rig.log.pending] == [[]]


class Deferrable:
    """Lazy commands that may be deferred until `is_awaited` is set."""

    def __init__(self, rig: Rig) -> None:
        self.is_awaited = False
        self.errors: list[Exception] = []
        rig.proposer.propose_lazily(self, lambda: not self.is_awaited)

    def build(self) -> list[proposer_module.Proposal]:
        return [(CancelJobs([1]), None)]

    def on_failed(self, error: Exception) -> None:
        self.errors.append(error)


async def busy_rig(gap_s: float = 0.005) -> Rig:
    """Returns a leader that has committed entries at this interval, and holds later ones."""
    rig = Rig()
    await rig.lead()
    for _ in range(proposer_module.RECENT_ENTRIES):
        await rig.proposer.propose(submission(1))
        await asyncio.sleep(gap_s)
    rig.log.held = True
    return rig


def pending_kinds(rig: Rig) -> list[list[type]]:
    return [[*map(type, decode_batch(entry).commands)] for entry, _ in rig.log.pending]


@virtual
async def test_the_next_command_takes_deferred_ones_along_in_order() -> None:
    rig = await busy_rig()
    Deferrable(rig)
    await asyncio.sleep(0.019)
    assert not rig.log.pending and not rig.proposer.is_busy
    rig.proposer.propose(submission(1))
    await asyncio.sleep(0)
    assert pending_kinds(rig) == [[CancelJobs, SubmitJobs]]
    await asyncio.sleep(1)
    assert len(rig.log.pending) == 1


@virtual
async def test_a_deferral_ends_after_20_ms_however_often_it_is_reviewed() -> None:
    rig = await busy_rig()
    Deferrable(rig)
    for _ in range(3):
        assert not rig.log.pending
        rig.proposer.review_deferral()
        await asyncio.sleep(0.007)
    assert pending_kinds(rig) == [[CancelJobs]]


@virtual
async def test_nothing_is_deferred_while_entries_are_rare() -> None:
    rig = await busy_rig(gap_s=0.03)
    Deferrable(rig)
    await asyncio.sleep(0)
    assert pending_kinds(rig) == [[CancelJobs]]


@virtual
async def test_entries_of_deferrable_commands_do_not_make_a_cluster_busy() -> None:
    rig = await busy_rig(gap_s=1)
    for _ in range(2 * proposer_module.RECENT_ENTRIES):
        Deferrable(rig)
        await asyncio.sleep(0.001)
        assert pending_kinds(rig) == [[CancelJobs]]
        rig.log.commit()


@virtual
async def test_a_deferral_is_reviewed_after_the_entry_in_flight() -> None:
    rig = await busy_rig()
    rig.proposer.propose(submission(1))
    await asyncio.sleep(0)
    deferrable = Deferrable(rig)
    rig.raft.on_all_committed()
    assert pending_kinds(rig) == [[SubmitJobs]]
    deferrable.is_awaited = True
    rig.log.commit()
    await asyncio.sleep(0)
    assert pending_kinds(rig) == [[CancelJobs]]


@virtual
async def test_a_leader_proposes_deferred_commands_before_it_hands_over() -> None:
    rig = await busy_rig()
    Deferrable(rig)
    await asyncio.sleep(0)
    rig.raft.before_transfer()
    assert pending_kinds(rig) == [[CancelJobs]]


@virtual
async def test_a_deposed_leader_refuses_deferred_commands() -> None:
    rig = await busy_rig()
    deferrable = Deferrable(rig)
    await asyncio.sleep(0)
    rig.log.become(Role.FOLLOWER)
    await asyncio.sleep(1)
    assert [*map(type, deferrable.errors)] == [NotLeader]
    assert not rig.log.pending
