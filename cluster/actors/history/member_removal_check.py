"""Checks whether removing a member would lose finished jobs from the history.

The log does not replicate the history. A new node fetches it from the others, which takes time. So
before a member leaves, the remaining members together must hold everything that it holds.
"""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from cluster.actors.history.gap_fetcher import Fetcher, MemberHistory, PeerRequestError
from cluster.consensus import PeerStatus
from cluster.history import History, HistoryError
from cluster.history.transfer.fsynced_history_range import durable_range
from cluster.history.transfer.gaps import complete_ranges, subtract_ranges
from cluster.raft_state import RaftState

ASK_S = 1.0
SHOWN_MAX = 3

IndexRanges = list[tuple[int, int]]


class HistoryAtRisk(NamedTuple):
    """The ranges of log entries (first, last) whose finished jobs would be lost with a member.
    `answers` is True if the member is reachable, so that the others can still fetch them."""

    stretches: IndexRanges
    answers: bool

    @property
    def entries(self) -> int:
        return sum(last - first + 1 for first, last in self.stretches)

    def __str__(self) -> str:
        shown = ", ".join(f"{first} to {last}" for first, last in self.stretches[:SHOWN_MAX])
        more = len(self.stretches) - SHOWN_MAX
        return f"log entries {shown}" + (f" and {more} more ranges" if more > 0 else "")


class RemovalCheck:
    """Compares the histories of all members. Runs on the leader, which may itself be leaving."""

    def __init__(self, raft: RaftState, history: History, fetcher: Fetcher) -> None:
        self._raft = raft
        self._history = history
        self._fetcher = fetcher
        # Held while a member is removed. Otherwise two leaving members could each rely on the
        # other.
        self.lock = asyncio.Lock()

    async def risk_without(self, member_id: str) -> HistoryAtRisk | None:
        """Return the history that removing this member would lose, or None. An unreachable member
        that never reported its gaps is assumed to hold everything."""
        raft, index = self._raft, self._raft.applied_index
        peers = {peer.id: peer for peer in raft.consensus.peers()}
        leaving = peers.pop(member_id, None)
        if leaving is None and member_id != raft.node_id:
            return None  # Not a member.
        if leaving is not None and leaving.standing == "joining":
            return None  # A joining node has not fetched any history yet.
        own = await self._local_history(index)
        left: IndexRanges = [(1, index)]
        if leaving is not None:
            left = subtract_ranges(left, _has(own))
        if left:
            for held in await asyncio.gather(*map(self._ask, peers.values())):
                left = subtract_ranges(left, _has(held) if held is not None else ())
        if not left:
            return None
        theirs = own if leaving is None else await self._ask(leaving)
        answers = theirs is not None
        if theirs is not None:
            lacks = subtract_ranges([(1, index)], _has(theirs))
        else:
            lacks = self._fetcher.known_to_lack(member_id)
        left = subtract_ranges(left, lacks)
        return HistoryAtRisk(left, answers) if left else None

    async def _local_history(self, index: int) -> MemberHistory:
        try:
            held = await durable_range(self._history, index)
        except HistoryError:
            return MemberHistory(self._fetcher.cluster_id, 0, [])
        return MemberHistory(
            self._fetcher.cluster_id, held.complete_to, [gap.entries for gap in held.gaps]
        )

    async def _ask(self, peer: PeerStatus) -> MemberHistory | None:
        try:
            async with asyncio.timeout(ASK_S):
                return await self._fetcher.held_by(peer)
        except (PeerRequestError, TimeoutError):
            return None


def _has(held: MemberHistory) -> IndexRanges:
    return list(complete_ranges(held.complete_to, held.gaps))
