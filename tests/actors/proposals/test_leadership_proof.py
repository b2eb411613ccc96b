"""Tests the proof that a node was still the leader while it computed a response."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from cluster.actors.errors import NotLeader, OutcomeUnknown
from cluster.actors.proposals.leader_check_for_reads import LeadershipProof
from cluster.api.http.consistency import run_with_leader_proof


class Raft:
    is_leader = True
    leader_http = "http://other"
    epoch = 5
    asked = 0

    async def read_index(self, timeout_ms: int) -> int:
        self.asked += 1
        return 1


def begun() -> tuple[LeadershipProof, Raft, Any]:
    raft, proposer = Raft(), SimpleNamespace(batches_total=7, committed_batch=7, committed_epoch=5)
    return LeadershipProof(cast(Any, raft), cast(Any, proposer)), raft, proposer


async def test_a_commit_in_the_same_term_is_proof_without_a_read_index() -> None:
    proof, raft, proposer = begun()
    proposer.committed_batch = 8
    await proof.confirm()
    assert (proof.is_proven, raft.asked) == (True, 0)


async def test_without_a_commit_a_majority_is_asked() -> None:
    proof, raft, _ = begun()
    await proof.confirm()
    assert (proof.is_proven, raft.asked) == (True, 1)


async def test_another_term_proves_nothing_of_the_one_before() -> None:
    """The node was replaced and then reelected, so the state that it read may be stale."""
    proof, raft, _ = begun()
    raft.epoch = 7
    with pytest.raises(NotLeader):
        await proof.confirm()


async def test_a_commit_followed_by_a_new_term_is_an_unknown_outcome() -> None:
    proof, raft, proposer = begun()
    raft.epoch, proposer.committed_batch = 7, 8
    assert not proof.is_proven
    with pytest.raises(OutcomeUnknown):
        await proof.confirm()


async def test_a_committed_write_is_answered_although_leadership_was_then_transferred() -> None:
    proof, raft, proposer = begun()

    async def write() -> str:
        proposer.committed_batch = 8
        raft.is_leader, raft.epoch = False, 0
        return "created"

    assert await run_with_leader_proof(proof, write) == "created"


async def test_a_commit_in_a_later_term_does_not_vouch_for_a_result() -> None:
    proof, raft, proposer = begun()

    async def write() -> str:
        proposer.committed_batch, proposer.committed_epoch, raft.epoch = 8, 7, 7
        return "created"

    with pytest.raises(OutcomeUnknown):
        await run_with_leader_proof(proof, write)
