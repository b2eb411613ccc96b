"""Compares this node's clock with the other members' clocks, and reports problems.

The guarded clock rejects a jump by itself. This actor asks the other members which time is right.
It runs on every node, so that a new leader knows at once. The requests also show whose API cannot
be reached.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import msgspec

from cluster.actors.actor import Actor
from cluster.actors.health.own_reach import OwnReach
from cluster.actors.maintenance.divergence_check import DivergenceCheck
from cluster.clock import ClockEvent, ClockReading, ClockTrust, ClockVotes, GuardedClock
from cluster.consensus import PeerStatus
from cluster.consensus.read_only_views import member_health_of
from cluster.raft_state import RaftState
from cluster.startup.consensus_settings import api_url
from cluster.utils.node_warning import NodeWarning

# -- peer clocks -----------------------------------------------------------------------------------
# Keeps samples of the other members' clocks.
#
# A sample is one HTTP request, which compares the peer's wall clock with the midpoint of the round
# trip. It is stored as an offset from this node's elapsed time (a "base", see
# `cluster/clock.py`), so it stays valid if the local wall clock jumps. Slow responses
# are too imprecise and are discarded.

SAMPLE_MS = 10_000  # The interval between requests to a peer.
RETRY_MS = 1_000  # The interval after a failed request, or while a clock is in doubt.
FRESH_MS = 35_000  # A sample stays valid through three lost responses.
ROUND_TRIP_MS_MAX = 1_000


class ClockAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """A node's response to a clock request.

    `now_ms` is the time that the node uses. `releases` names the library versions with which it
    computes schedules. `host` identifies its machine, and `trust` rates how steady its clock has
    been.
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
    def how_trusted(self) -> ClockTrust:
        if self.trust in list(ClockTrust):
            return ClockTrust(self.trust)
        return ClockTrust.JUMPED if self.refused else ClockTrust.STEADY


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
        self._samples: dict[str, PeerClock] = {}
        self._probe_sent_ms: dict[str, int] = {}

    def due(
        self, peers: Iterable[PeerStatus], elapsed_ms: int, pause_ms: int = SAMPLE_MS
    ) -> list[PeerStatus]:
        """Return the members to sample now. A member without a recent sample is due after
        RETRY_MS."""
        found = []
        for peer in peers:
            sample = self._samples.get(peer.id)
            is_fresh = sample is not None and elapsed_ms - sample.taken_ms < SAMPLE_MS + RETRY_MS
            wait_ms = pause_ms if is_fresh else min(pause_ms, RETRY_MS)
            asked_ms = self._probe_sent_ms.get(peer.id)
            is_due = asked_ms is None or elapsed_ms - asked_ms >= wait_ms
            if peer.connected and "http" in peer.meta and is_due:
                found.append(peer)
        return found

    def note_probe_sent(self, peer_id: str, elapsed_ms: int) -> None:
        self._probe_sent_ms[peer_id] = elapsed_ms

    def make_due(self, peer_id: str) -> None:
        self._probe_sent_ms.pop(peer_id, None)

    def record_sample(
        self, peer_id: str, answer: ClockAnswer, sent_ms: int, received_ms: int
    ) -> None:
        """Record a sample, unless the response was slow or came from a different node."""
        round_trip_ms = received_ms - sent_ms
        if answer.node_id != peer_id or not 0 <= round_trip_ms <= self._round_trip_ms_max:
            return
        base_ms = answer.wall_ms - (sent_ms + received_ms) // 2
        self._samples[peer_id] = PeerClock(answer, base_ms, round_trip_ms, received_ms)

    def keep(self, ids: Iterable[str]) -> None:
        """Drop the samples of all nodes that are not in `ids`."""
        members = set(ids)
        for table in (self._samples, self._probe_sent_ms):
            for peer_id in [known_id for known_id in table if known_id not in members]:
                del table[peer_id]

    def votes(
        self, node_id: str, voters: tuple[str, ...], elapsed_ms: int, since_ms: int = 0
    ) -> ClockVotes:
        """Return the voters' recent clock readings that were requested at `since_ms` or later.
        Nodes on one host share a clock, so only their latest sample counts."""
        hosts = {self._host_of(peer_id, node_id) for peer_id in voters}
        own_host = self._host_of(node_id, node_id)
        fresh = {
            self._host_of(peer_id, node_id): sample
            for peer_id, sample in sorted(self._samples.items(), key=lambda item: item[1].taken_ms)
            if peer_id in voters
            and elapsed_ms - sample.taken_ms <= FRESH_MS
            and sample.taken_ms - sample.round_trip_ms >= since_ms
        }
        fresh.pop(own_host, None)
        return ClockVotes(
            tuple(sample.base_ms for sample in fresh.values()),
            len(hosts),
            own_host in hosts,
            since_ms,
            tuple(sample.answer.how_trusted for sample in fresh.values()),
        )

    def _host_of(self, peer_id: str, node_id: str) -> str:
        """Return a node's host. A node that reports no host counts as a separate host."""
        if peer_id == node_id:
            return self._host or node_id
        sample = self._samples.get(peer_id)
        return (sample.answer.host if sample is not None else "") or peer_id

    def is_one_host(self, node_id: str, voters: Sequence[str]) -> bool:
        """Return whether all voters run on this node's host, and so share its clock."""
        own_host = self._host_of(node_id, node_id)
        return bool(voters) and all(self._host_of(each, node_id) == own_host for each in voters)

    def get(self, peer_id: str) -> PeerClock | None:
        return self._samples.get(peer_id)

    def all(self) -> Mapping[str, PeerClock]:
        return self._samples


# -- clock skew monitor ----------------------------------------------------------------------------

log = logging.getLogger("quorate.resources.clock")

TICK_S = 1.0
# The interval at startup, until a majority agrees or FAST_CHECK_PERIOD_MS have passed.
FAST_CHECK_INTERVAL_S = 0.05
FAST_CHECK_PERIOD_MS = 10_000
REQUEST_TIMEOUT_S = 1.0
SETTLE_MS = 2_000  # After this time, a leader proceeds even if no majority confirms its clock.

ClockStatus = Literal["majority", "alone", "unconfirmed", "refused", "accepted"]
ReadPeerClock = Callable[[str], Awaitable[ClockAnswer]]

_REFUSAL_END_REASONS = {
    "returned": "it has returned to the expected time",
    "majority": "a majority of the members' clocks agree with it",
    "steady": "it has run steadily since its jump",
    "operator": "an operator accepted it",
}


class PeerClockError(Exception):
    """Another node's clock could not be read."""


class PeerUnreachableError(PeerClockError):
    """No connection to another node's API could be made, its certificate was refused, or its proxy
    could not reach it."""


class ClockSkewMonitor(Actor):
    """The actor that samples other members' clocks. `ask(base_url)` returns a node's reading or
    raises PeerClockError. This node reports `releases`, `version` and `host` to the others."""

    name = "clockwatch"

    def __init__(
        self,
        raft: RaftState,
        clock: GuardedClock,
        read_peer_clock: ReadPeerClock,
        releases: str = "",
        version: str = "",
        host: str = "",
    ) -> None:
        super().__init__()
        self._raft = raft
        self._clock = clock
        self._read_peer_clock = read_peer_clock
        self._began_ms = 0
        self._held_since_ms: int | None = None
        self._is_ahead = False
        self._differing: dict[str, str] = {}
        self.api_errors: dict[str, str] = {}  # as in `HealthReport`
        self.divergence_check = DivergenceCheck(raft)
        self.own_reach = OwnReach(raft, clock)
        self.peers = PeerClocks(clock.guard.bound_ms, host)
        self.releases = releases
        self.version = version
        self.host = host
        raft.epoch_opener.hold(self.may_lead)
        raft.on_leader(lambda leader: self.wake())

    # -- lifecycle -------------------------------------------------------------------------------

    async def on_start(self) -> None:
        self._began_ms = self._clock.elapsed_ms()
        if (health := member_health_of(self._raft.consensus)) is not None:
            health.on_probe_request = self._sample_now
        self.wake()

    def _sample_now(self, peer_id: str) -> None:
        self.peers.make_due(peer_id)
        self.wake()

    async def receive(self, message: Any) -> None:
        self._cancel_timer()
        await self._round()
        self._call_in(FAST_CHECK_INTERVAL_S if self._is_fast_period() else TICK_S, self.wake)

    def wake(self) -> None:
        """Check the clocks now."""
        self.tell("check")

    def _is_fast_period(self) -> bool:
        ran_ms = self._clock.elapsed_ms() - self._began_ms
        return (
            not self._clock.guard.has_majority_agreed
            and not self._has_no_peer_clock()
            and ran_ms < FAST_CHECK_PERIOD_MS
        )

    def _has_no_peer_clock(self) -> bool:
        """Return whether there is no other clock to compare with: a single node, or all nodes on
        one host."""
        return self.peers.is_one_host(self._raft.node_id, self._raft.voters())

    # -- a round ---------------------------------------------------------------------------------

    async def _round(self) -> None:
        before = self._clock.read()
        self._log_changes()
        peers = self._raft.consensus.peers()
        due = self.peers.due(peers, before.elapsed_ms, self._sample_interval_ms())
        if due:
            await asyncio.gather(*(self._sample(peer) for peer in due))
        self.peers.keep(peer.id for peer in peers)
        self.divergence_check.keep(peer.id for peer in peers)
        for gone in self.api_errors.keys() - {peer.id for peer in peers if peer.connected}:
            del self.api_errors[gone]
        voters = self._raft.voters()
        guard = self._clock.guard
        since_ms = guard.refused_at_ms if guard.is_refusing else 0
        votes = self.peers.votes(self._raft.node_id, voters, self._clock.elapsed_ms(), since_ms)
        self._clock.compare_with_peers(votes)
        self._log_changes()
        self._watch_replicated_time()
        self._watch_releases()
        await self.divergence_check.act()

    def _sample_interval_ms(self) -> int:
        """Return the interval between two requests to the same peer."""
        guard = self._clock.guard
        if self.divergence_check.diverged_count or self._raft.has_diverged:
            return 0  # Only digests that are requested together are for the same entries.
        if self._is_fast_period():
            return round(FAST_CHECK_INTERVAL_S * 1000)
        if guard.is_refusing or not guard.has_majority_agreed or self._is_an_api_in_doubt():
            return RETRY_MS
        return SAMPLE_MS

    def _is_an_api_in_doubt(self) -> bool:
        """A transfer of the leadership may follow, which needs recent readings of all voters."""
        health = member_health_of(self._raft.consensus)
        if health is None:
            return False
        return any(any(health.api_errors_of(voter).values()) for voter in self._raft.voters())

    async def _sample(self, peer: PeerStatus) -> None:
        sent_ms = self._clock.elapsed_ms()
        self.peers.note_probe_sent(peer.id, sent_ms)
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                answer = await self._read_peer_clock(api_url(peer.meta))
        except PeerUnreachableError as error:
            self.api_errors[peer.id] = str(error)
            return
        except (PeerClockError, TimeoutError) as error:
            self.api_errors.pop(peer.id, None)
            log.debug("the clock of %s could not be read: %s", peer.id, error)
            return
        self.peers.record_sample(peer.id, answer, sent_ms, self._clock.elapsed_ms())
        if answer.node_id == peer.id:
            self.api_errors[peer.id] = ""
            self.divergence_check.compare(peer.id, answer.marks)
        else:
            self.api_errors.pop(peer.id, None)

    # -- what is wrong ---------------------------------------------------------------------------

    def _log_changes(self) -> None:
        for change in self._clock.changes():
            level = logging.ERROR if change.kind in ("refused", "outvoted") else logging.WARNING
            log.log(level, _describe_change(change))

    def _watch_replicated_time(self) -> None:
        ahead_ms, bound_ms = self.replicated_ahead_ms(), self._clock.guard.bound_ms
        was_ahead, self._is_ahead = self._is_ahead, ahead_ms > bound_ms
        if self._is_ahead and not was_ahead:
            log.error("%s", _cluster_ahead_message(ahead_ms))
        elif was_ahead and not self._is_ahead:
            log.warning(
                "this leader's clock has caught up with the cluster's time, which had run ahead"
            )

    def _watch_releases(self) -> None:
        differing = self.differing_releases()
        if differing != self._differing:
            self._differing = differing
            if differing:
                log.warning("%s", self._releases_sentence(differing))
            else:
                log.info(
                    "all nodes compute schedules with the same library versions: %s", self.releases
                )

    def _releases_sentence(self, differing: dict[str, str]) -> str:
        others = "; ".join(f"{peer}: {releases}" for peer, releases in sorted(differing.items()))
        return (
            "nodes compute schedules with different versions of the time zone and cron libraries "
            f"(here {self.releases}; {others}): install the same ones everywhere"
        )

    # -- leading ---------------------------------------------------------------------------------

    def may_lead(self) -> bool:
        """Return whether this node may write its time into the log. It may if a majority confirms
        its clock, if there is no other clock, or after waiting for SETTLE_MS."""
        if self._clock.guard.has_majority_agreed or self._has_no_peer_clock():
            return True
        now_ms = self._clock.elapsed_ms()
        if self._held_since_ms is None:
            self._held_since_ms = now_ms
            self.wake()
        waited_ms = now_ms - self._held_since_ms
        if waited_ms >= SETTLE_MS:
            log.warning(
                "this leader uses its own clock, because no majority of the nodes agree on the time"
            )
            return True
        return False

    # -- facts -----------------------------------------------------------------------------------

    def answer(self) -> ClockAnswer:
        """Return this node's clock reading for another node."""
        reading = self._clock.read()
        return ClockAnswer(
            node_id=self._raft.node_id,
            wall_ms=reading.wall_ms,
            now_ms=reading.now_ms,
            refused=self._clock.guard.is_refusing,
            version=self.version,
            releases=self.releases,
            host=self.host,
            trust=self._clock.trust(),
            marks=self.divergence_check.latest(),
        )

    def accept(self) -> bool:
        """Start trusting a wall clock that was refused as wrong, on an operator's request. Return
        False if it was not being refused.
        """
        accepted = self._clock.accept()
        self._log_changes()
        return accepted

    def gauges(self) -> dict[str, float]:
        """Return the clock gauges for `/metrics`."""
        off_ms = self._clock.read().off_ms
        return {
            "clock_refused": self.is_refusing,
            "clock_jump_seconds": off_ms / 1000 if self.is_refusing else 0.0,
            "clock_replicated_ahead_seconds": self.replicated_ahead_ms() / 1000,
            "clock_releases_differ": bool(self.differing_releases()),
            "quorate_members_differing": self.divergence_check.diverged_count,
        }

    def read(self) -> ClockReading:
        return self._clock.read()

    @property
    def is_refusing(self) -> bool:
        return self._clock.guard.is_refusing

    @property
    def bound_ms(self) -> int:
        return self._clock.guard.bound_ms

    @property
    def clock_status(self) -> ClockStatus:
        """The status of this node's clock.

        * `alone`: there is no other clock to compare with.
        * `majority`: a majority of the clocks agree with it.
        * `refused`: the wall clock is considered wrong and is not used.
        * `accepted`: an operator accepted it against the majority.
        * `unconfirmed`: none of the above applies.
        """
        guard = self._clock.guard
        if guard.is_refusing:
            return "refused"
        if guard.is_accepted:
            return "accepted"
        if self._has_no_peer_clock():
            return "alone"
        return "majority" if guard.has_majority_agreed else "unconfirmed"

    def is_confirmed_by_peers(self) -> bool:
        """Return whether the wall clock is steady and agrees with every known member's clock."""
        if (
            self.clock_status not in ("majority", "alone")
            or self._clock.trust() is not ClockTrust.STEADY
        ):
            return False
        return all(abs(skew_s) * 1000 <= self.bound_ms for skew_s in self.skews_s().values())

    def replicated_ahead_ms(self) -> int:
        """Return how far the replicated time is ahead of this node's clock. Normally this is 0."""
        return max(0, self._raft.state.now_ms - self._clock.now_ms())

    def skews_s(self) -> dict[str, float]:
        """Return how many seconds each other member's wall clock is ahead of this node's."""
        reading = self._clock.read()
        own_base_ms = reading.wall_ms - reading.elapsed_ms
        samples = self.peers.all().items()
        return {peer_id: (peer.base_ms - own_base_ms) / 1000 for peer_id, peer in samples}

    def differing_releases(self) -> dict[str, str]:
        """Return the members whose time zone or cron libraries differ from this node's, with their
        versions."""
        return {
            peer_id: sample.answer.releases
            for peer_id, sample in self.peers.all().items()
            if sample.answer.releases != self.releases
        }

    def warnings(self) -> list[NodeWarning]:
        """Return the current warnings for operators."""
        found = []
        off_ms, guard = self._clock.read().off_ms, self._clock.guard
        if guard.is_refusing:
            found.append(
                NodeWarning(
                    "clock.refused",
                    f"the wall clock of this node is {_seconds(off_ms)} off and is being "
                    "ignored: correct it, or run `quorate cluster clock --accept` if it is "
                    "right",
                )
            )
        if guard.is_accepted:
            found.append(
                NodeWarning(
                    "clock.accepted",
                    "an operator accepted the clock of this node, but it differs from the "
                    "clocks of the majority: check which is right",
                )
            )
        ahead_ms = self.replicated_ahead_ms()
        if ahead_ms > guard.bound_ms:
            found.append(NodeWarning("clock.ahead", _cluster_ahead_message(ahead_ms)))
        if differing := self.differing_releases():
            found.append(NodeWarning("clock.libraries", self._releases_sentence(differing)))
        return found


def _seconds(ms: int) -> str:
    return f"{ms / 1000:+.1f} s"


def _cluster_ahead_message(ahead_ms: int) -> str:
    return (
        f"the cluster's time is {_seconds(ahead_ms)} ahead of this node's: nothing becomes due "
        "until the clock has caught up, or `quorate cluster clock --correct` sets it back"
    )


def _describe_change(change: ClockEvent) -> str:
    if change.kind == "refused":
        return (
            f"the wall clock jumped by {_seconds(change.off_ms)}: this node ignores the "
            "jump and keeps time with its monotonic clock; if the new time is right, run "
            "`quorate cluster clock --accept`"
        )
    if change.kind == "outvoted":
        return (
            f"the wall clock is {_seconds(change.off_ms)} off those of a majority: this "
            "node ignores it and uses the majority's time (moved by "
            f"{_seconds(change.moved_ms)})"
        )
    return (
        f"this node uses its wall clock again, because {_REFUSAL_END_REASONS[change.kind]}; time "
        f"moved by {_seconds(change.moved_ms)}"
    )
