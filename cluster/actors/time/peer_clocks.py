"""Keeps samples of the other members' clocks.

A sample is one HTTP request, which compares the peer's wall clock with the midpoint of the round
trip. It is stored as an offset from this node's elapsed time (a "base", see
`cluster/clock/jump_guard.py`), so it stays valid if the local wall clock jumps. Slow responses are
too imprecise and are discarded.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import msgspec

from cluster.clock import Trust, Votes
from cluster.consensus import PeerStatus

SAMPLE_MS = 10_000  # The interval between requests to a peer.
RETRY_MS = 1_000  # The interval after a failed request, or while a clock is in doubt.
FRESH_MS = 35_000  # A sample stays valid through three lost responses.
ROUND_TRIP_MS_MAX = 1_000


class ClockAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """A node's response to a clock request.

    `now_ms` is the time that the node uses. `releases` names the library versions with which it
    computes schedules. `host` identifies its machine, and `trust` rates how steady its clock has
    been. Older releases omit the last fields.
    """

    node_id: str
    wall_ms: int
    now_ms: int
    refused: bool = False
    version: str = ""
    releases: str = ""
    host: str = ""
    trust: int = -1
    marks: dict[str, int] = {}  # see `DivergenceCheck`

    @property
    def how_trusted(self) -> Trust:
        if self.trust in list(Trust):
            return Trust(self.trust)
        return Trust.JUMPED if self.refused else Trust.STEADY


@dataclass
class PeerClock:
    """The latest sample of one member's clock. `taken_ms` is on this node's elapsed clock."""

    answer: ClockAnswer
    base_ms: int
    round_trip_ms: int
    taken_ms: int


class PeerClocks:
    """The latest sample of every other member. `host` is this node's own."""

    def __init__(self, bound_ms: int, host: str = "") -> None:
        self._host = host
        self._round_trip_ms_max = min(ROUND_TRIP_MS_MAX, bound_ms // 2)
        self._known: dict[str, PeerClock] = {}
        self._asked_ms: dict[str, int] = {}

    def due(
        self, peers: Iterable[PeerStatus], elapsed_ms: int, pause_ms: int = SAMPLE_MS
    ) -> list[PeerStatus]:
        """Return the members to sample now. A member without a recent sample is due after
        RETRY_MS."""
        found = []
        for peer in peers:
            known = self._known.get(peer.id)
            is_fresh = known is not None and elapsed_ms - known.taken_ms < SAMPLE_MS + RETRY_MS
            wait_ms = pause_ms if is_fresh else min(pause_ms, RETRY_MS)
            asked_ms = self._asked_ms.get(peer.id)
            is_due = asked_ms is None or elapsed_ms - asked_ms >= wait_ms
            if peer.connected and "http" in peer.meta and is_due:
                found.append(peer)
        return found

    def asked(self, peer_id: str, elapsed_ms: int) -> None:
        self._asked_ms[peer_id] = elapsed_ms

    def answered(self, peer_id: str, answer: ClockAnswer, sent_ms: int, got_ms: int) -> None:
        """Record a sample, unless the response was slow or came from a different node."""
        round_trip_ms = got_ms - sent_ms
        if answer.node_id != peer_id or not 0 <= round_trip_ms <= self._round_trip_ms_max:
            return
        base_ms = answer.wall_ms - (sent_ms + got_ms) // 2
        self._known[peer_id] = PeerClock(answer, base_ms, round_trip_ms, got_ms)

    def keep(self, ids: Iterable[str]) -> None:
        """Drop the samples of all nodes that are not in `ids`."""
        members = set(ids)
        for table in (self._known, self._asked_ms):
            for peer_id in [known for known in table if known not in members]:
                del table[peer_id]

    def votes(
        self, node_id: str, voters: tuple[str, ...], elapsed_ms: int, since_ms: int = 0
    ) -> Votes:
        """Return the voters' recent clock readings that were requested at `since_ms` or later.
        Nodes on one host share a clock, so only their latest sample counts."""
        hosts = {self._host_of(peer_id, node_id) for peer_id in voters}
        own = self._host_of(node_id, node_id)
        fresh = {
            self._host_of(peer_id, node_id): known
            for peer_id, known in sorted(self._known.items(), key=lambda item: item[1].taken_ms)
            if peer_id in voters
            and elapsed_ms - known.taken_ms <= FRESH_MS
            and known.taken_ms - known.round_trip_ms >= since_ms
        }
        fresh.pop(own, None)
        return Votes(
            tuple(known.base_ms for known in fresh.values()),
            len(hosts),
            own in hosts,
            since_ms,
            tuple(known.answer.how_trusted for known in fresh.values()),
        )

    def _host_of(self, peer_id: str, node_id: str) -> str:
        """Return a node's host. A node that reports no host counts as a separate host."""
        if peer_id == node_id:
            return self._host or node_id
        known = self._known.get(peer_id)
        return (known.answer.host if known is not None else "") or peer_id

    def is_one_host(self, node_id: str, voters: Sequence[str]) -> bool:
        """Return whether all voters run on this node's host, and so share its clock."""
        own = self._host_of(node_id, node_id)
        return bool(voters) and all(self._host_of(each, node_id) == own for each in voters)

    def get(self, peer_id: str) -> PeerClock | None:
        return self._known.get(peer_id)

    def all(self) -> Mapping[str, PeerClock]:
        return self._known
