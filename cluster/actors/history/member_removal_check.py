"""Checks whether removing a member would lose finished jobs from the history.

The log does not replicate the history. A new node fetches it from the others, which takes time. So
before a member leaves, the remaining members together must hold everything that it holds.
"""

import asyncio
from typing import NamedTuple

from cluster.actors.history.gap_fetcher import HistoryGapFetcher, MemberHistory, PeerRequestError
from cluster.consensus import PeerStatus
from cluster.history import History, HistoryError
from cluster.history.transfer.fsynced_history_range import durable_range
from cluster.history.transfer.gaps import complete_ranges, subtract_ranges
from cluster.raft_state import RaftState

REQUEST_TIMEOUT_S = 1.0
SHOWN_MAX = 3

IndexRanges = list[tuple[int, int]]


class HistoryAtRisk(NamedTuple):
    """The ranges of log entries (first, last) whose finished jobs would be lost with a member.
    `answers` is True if the member is reachable, so that the others can still fetch them."""

    ranges: IndexRanges
    answers: bool

    @property
    def entries(self) -> int:
        return sum(last - first + 1 for first, last in self.ranges)

    def __str__(self) -> str:
        shown = ", ".join(f"{first} to {last}" for first, last in self.ranges[:SHOWN_MAX])
        more = len(self.ranges) - SHOWN_MAX
        return f"log entries {shown}" + (f" and {more} more ranges" if more > 0 else "")


class RemovalCheck:
    """Compares the histories of all members. Runs on the leader, which may itself be leaving."""

    def __init__(self, raft: RaftState, history: History, fetcher: HistoryGapFetcher) -> None:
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
        local_history = await self._local_history(index)
        at_risk: IndexRanges = [(1, index)]
        if leaving is not None:
            at_risk = subtract_ranges(at_risk, _complete_ranges_of(local_history))
        if at_risk:
            for member_history in await asyncio.gather(
                *map(self._fetch_member_history, peers.values())
            ):
                at_risk = subtract_ranges(
                    at_risk,
                    _complete_ranges_of(member_history) if member_history is not None else (),
                )
        if not at_risk:
            return None
        leaving_history = (
            local_history if leaving is None else await self._fetch_member_history(leaving)
        )
        is_reachable = leaving_history is not None
        if leaving_history is not None:
            leaving_gaps = subtract_ranges([(1, index)], _complete_ranges_of(leaving_history))
        else:
            leaving_gaps = self._fetcher.known_to_lack(member_id)
        at_risk = subtract_ranges(at_risk, leaving_gaps)
        return HistoryAtRisk(at_risk, is_reachable) if at_risk else None

    async def _local_history(self, index: int) -> MemberHistory:
        try:
            durable = await durable_range(self._history, index)
        except HistoryError:
            return MemberHistory(self._fetcher.cluster_id, 0, [])
        return MemberHistory(
            self._fetcher.cluster_id, durable.complete_to, [gap.entries for gap in durable.gaps]
        )

    async def _fetch_member_history(self, peer: PeerStatus) -> MemberHistory | None:
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                return await self._fetcher.history_of(peer)
        except PeerRequestError, TimeoutError:
            return None


def _complete_ranges_of(member_history: MemberHistory) -> IndexRanges:
    return list(complete_ranges(member_history.complete_to, member_history.gaps))
