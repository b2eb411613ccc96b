"""`RegionCoordinator`, the component of `RaftCore` that connects the parts of this package.

It also runs surveys. A survey asks every member where its log ends, when it last heard a leader and
whether anything keeps it from leading. The leader's surveys also renew the lease.
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence
from typing import Any

from msgspec.structs import replace

from cluster.consensus.component_dependencies import RaftComponent, RaftDependencies
from cluster.consensus.members.change_safety_rules import MembershipChanger
from cluster.consensus.members.member_list import with_layout
from cluster.consensus.members.regions_and_generations import NO_LAYOUT, RegionLayout, generation_of
from cluster.consensus.network.message_format import (
    FailoverNotice,
    FailoverVoteReply,
    FailoverVoteRequest,
    MemberStatusReply,
    MemberStatusRequest,
    RaftMessage,
    StartFailover,
)
from cluster.consensus.public_types import KnowsRegions, MembershipError, ProposalCallback
from cluster.consensus.pysyncobj_patches import now
from cluster.consensus.replication.election import Election
from cluster.consensus.replication.replicator import Replicator

from .lease import StandbyLease
from .new_generation_election import FailoverElection
from .old_generation_fencing import GenerationFencing
from .switchover_decisions import REGION, RegionPlacement

SURVEY_EVERY_S = 1.0
SURVEYS_PER_LEASE = 10
SWITCHOVER_LAG_MAX_S = 5.0
STRETCHED_REGIONS = 3
NO_REGIONS = (
    "the cluster has recorded no regions: set `region` on every node, and wait until the standby "
    "has caught up"
)

LAG_SAMPLES_MAX = 4096


class RegionCoordinator(RaftComponent):
    """Coordinates one node's multi-region features: standby lag, switchover, the lease, failover
    and fencing.

    The owner sets `leadership_blocker`, the reason why this node could not do a leader's work.
    """

    def __init__(
        self,
        dependencies: RaftDependencies,
        election: Election,
        replicator: Replicator,
        membership: MembershipChanger,
        fail: Callable[[str], None],
    ) -> None:
        super().__init__(dependencies)
        self._membership = membership
        self._replicator = replicator
        self._has_region = REGION in dependencies.config.meta
        self.leadership_blocker = ""
        self.lag = LagTracker(dependencies, replicator)
        self.lease = StandbyLease(dependencies, election)
        self.placement = RegionPlacement(dependencies, membership)
        self.fencing = GenerationFencing(dependencies, fail)
        self.failover_election = FailoverElection(
            dependencies, lambda: bool(self.layout.regions) and not self.lease.wait_s()
        )
        self.replies: dict[str, MemberStatusReply] = {}  # The latest of each member.
        self._last_survey = (0, 0, 0.0)  # term, configuration index, time
        membership.lag_s = self.lag.seconds
        self.handlers: dict[type[RaftMessage], Callable[[str, Any], None]] = {
            MemberStatusRequest: self._on_survey,
            MemberStatusReply: self._on_reply,
            StartFailover: lambda _, message: self.start_failover_election(message),
            FailoverVoteRequest: self.failover_election.on_vote_request,
            FailoverVoteReply: self.failover_election.on_vote,
            FailoverNotice: self.fencing.on_founded,
        }

    def attach_machine(self, machine: KnowsRegions) -> None:
        """Let the state machine decide who the guests are."""
        self.placement.named_guests = machine.guests

    @property
    def layout(self) -> RegionLayout:
        return self._member_tracker.current.layout or NO_LAYOUT

    @property
    def is_in_use(self) -> bool:
        member_tracker = self._member_tracker
        return (
            self._has_region
            or bool(member_tracker.learners)
            or member_tracker.current.layout is not None
        )

    @property
    def has_left_generation(self) -> bool:
        """True if this node's term belongs to a failover that is not in its log yet."""
        return generation_of(self._engine.term) > self._member_tracker.current.generation

    @property
    def is_bound(self) -> bool:
        """True if the configuration records this node with its data folder. False while a node that
        has joined replays the log from before its own membership.
        """
        own = self._config.node_id
        return self._member_tracker.current.has_bound(own, self._network.folder(own))

    def voting_regions(self) -> list[str]:
        regions = map(self.placement.region_of, self._member_tracker.current.voters)
        return sorted(set(filter(None, regions)))

    def tick(self) -> str | None:
        """Do the periodic work. Return a member to which leadership should be transferred."""
        self.fencing.announce()
        if not self._engine.is_leader:
            return None
        self.lag.sample()
        self.placement.step()
        if self._member_tracker.current.layout is not None:
            self._survey_if_due()
        return self.placement.successor()

    # Surveys -------------------------------------------------------------------------------

    def _survey_if_due(self) -> None:
        every_s = min(SURVEY_EVERY_S, self.lease.period_ms / 1000 / SURVEYS_PER_LEASE)
        term, index, surveyed_at = self._last_survey
        has_changed = (term, index) != (self._engine.term, self._member_tracker.index)
        # A member grants nothing before it has heard this leader's first append, so ask again.
        if (
            has_changed
            or self.lease.is_missing
            or now() - surveyed_at >= (every_s or SURVEY_EVERY_S)
        ):
            self._last_survey = self._engine.term, self._member_tracker.index, now()
            self.survey()
            if self.lease.period_ms:
                self.lease.extend()

    def survey(self) -> int:
        """Ask all members for their log position and readiness for a failover. Return the timestamp
        by which their `replies` can be recognized.
        """
        engine, stamp_ms = self._engine, int(now() * 1000)
        message = MemberStatusRequest(
            stamp_ms, engine.term, self.lease.period_ms if engine.is_leader else 0
        )
        self.replies = {
            peer: r for peer, r in self.replies.items() if peer in self._member_tracker.others
        }
        for peer in self._member_tracker.others:
            self._send_queue.send(peer, message)
        return stamp_ms

    def survey_reply(
        self, survey: MemberStatusRequest, *, grants: bool = False
    ) -> MemberStatusReply:
        """Return this node's own reply to a survey."""
        engine, journal, lease = self._engine, self._journal, self.lease
        return MemberStatusReply(
            survey=survey,
            grants=grants,
            own_term=engine.term,
            generation=self._member_tracker.current.generation,
            last_term=journal.last_term,
            last_index=journal.last_index,
            commit_index=engine.commit_index,
            silent_ms=int(lease.silent_s() * 1000),
            must_wait=lease.wait_s() > 0,
            obstacle=self.leadership_blocker,
            successor=self.layout.successor,
            has_heard_leader=lease.has_heard_leader,
        )

    def _on_survey(self, peer: str, message: MemberStatusRequest) -> None:
        grants = self.lease.grant(peer, message.own_term, message.lease_ms)
        self._send_queue.send_when_durable(peer, self.survey_reply(message, grants=grants))

    def _on_reply(self, peer: str, message: MemberStatusReply) -> None:
        if peer not in self._member_tracker.others:
            return
        self.replies[peer] = message
        survey, engine = message.survey, self._engine
        is_current = (survey.own_term, survey.lease_ms) == (engine.term, self.lease.period_ms)
        if message.grants and engine.is_leader and is_current:
            self.lease.record_grant(
                peer, min(survey.stamp_ms / 1000, now() - self.lag.seconds(peer))
            )

    def blocker_of(self, peer: str) -> str:
        """Return the problem that a member has reported and that keeps it from becoming a voter, or
        "". A problem that the leader shares does not count.
        """
        reply = self.replies.get(peer)
        return (
            reply.obstacle
            if reply is not None and reply.obstacle != self.leadership_blocker
            else ""
        )

    def start_failover_election(self, message: StartFailover) -> None:
        layout, region = self.layout, message.region
        if region in layout.names:
            rank = 0 if layout.successor in ("", region) else layout.names.index(region) + 1
            self.failover_election.begin(message, layout.members_in(region), rank)

    # On request ----------------------------------------------------------------------------

    def require_region(self, region: str) -> tuple[str, ...]:
        """Return the members of a region. Raises MembershipError if it has none."""
        layout = self.layout
        if not layout.regions:
            raise MembershipError("unsafe", NO_REGIONS)
        if region not in layout.names:
            raise MembershipError(
                "unsafe",
                f"the cluster cannot switch over or fail over to the region {region!r}, because "
                "no member there has caught up with the log; the regions are "
                f"{', '.join(layout.names)}",
            )
        return layout.members_in(region)

    def switch_over(self, region: str, callback: ProposalCallback) -> None:
        """Start a switchover, or redirect the one in progress. Raises MembershipError."""
        self._membership.check_ready()
        targets, layout = self.require_region(region), self.layout
        if not layout.moving_to and len(self.voting_regions()) >= STRETCHED_REGIONS:
            raise MembershipError(
                "unsafe",
                "the voters are stretched over three or more regions, and a switchover would leave "
                "them in one; use `quorate cluster transfer` or the setting preferred_region",
            )
        unrecorded = [
            peer
            for peer in self._member_tracker.others
            if peer not in targets and self.placement.region_of(peer) == region
        ]
        problems = [f"{peer} has not caught up yet" for peer in unrecorded]
        problems += [reason for peer in targets if (reason := self._unready_reason(peer))]
        if problems:
            raise MembershipError(
                "unsafe",
                f"the switchover was not started: {'; '.join(problems)}. Repair or remove such "
                "members, and try again",
            )
        self._change(replace(layout, moving_to=region), callback)

    def _unready_reason(self, peer: str) -> str:
        """Return why a member is not ready to get a vote, or ""."""
        if peer in self._member_tracker.current.voters:
            return ""
        if reason := self._membership.unavailable_reason(peer):
            return f"{peer} {reason}"
        if (lag_s := self.lag.seconds(peer)) > SWITCHOVER_LAG_MAX_S:
            return f"{peer} is {lag_s:.0f} s behind"
        if peer not in self.replies:
            raise MembershipError(
                "change_pending",
                f"the member {peer} has not yet reported whether it is ready to vote; try again",
                is_brief=True,
            )
        return f"{peer} {reason}" if (reason := self.blocker_of(peer)) else ""

    def set_lease(self, lease_ms: int, callback: ProposalCallback) -> None:
        """Set the lease period, or lift the lease with 0. Raises MembershipError."""
        self._membership.check_ready()
        layout = self.layout
        if not layout.regions:
            raise MembershipError("unsafe", NO_REGIONS)
        if lease_ms and (len(self.voting_regions()) > 1 or len(layout.names) < 2):
            raise MembershipError(
                "unsafe",
                "the standby lease was not set, because it needs all voters in one region, and "
                "a standby in another",
            )
        for region in self.lease.regions() if lease_ms else ():
            members = layout.members_in(region)
            unhealthy = [each for each in members if not self.placement.is_healthy(each)]
            if 2 * len(unhealthy) >= len(members):
                raise MembershipError(
                    "unsafe",
                    "the standby lease was not set: it would expire at once and stop the "
                    f"primary, because {', '.join(unhealthy)} in {region} cannot be reached or lag "
                    "behind",
                )
        self._change(replace(layout, lease_ms=lease_ms), callback)

    def members_lacking(self, index: int, regions: Sequence[str] = ()) -> list[str]:
        """Return the members that keep the entry at `index` from being on a majority of the disks
        in each of `regions`, by default in every region.
        """
        blocking_members = []
        for region in regions or self.layout.names:
            members = self.layout.members_in(region)
            lacking = [each for each in members if self._durable_index(each) < index]
            if 2 * len(lacking) >= len(members):
                blocking_members += lacking
        return blocking_members

    def _durable_index(self, member: str) -> int:
        is_own = member == self._config.node_id
        return self._journal.durable_index if is_own else self._replicator.match_index(member)

    def _change(self, layout: RegionLayout, callback: ProposalCallback) -> None:
        self._membership.change(with_layout(self._member_tracker.current, layout), callback)


class LagTracker(RaftComponent):
    """Measures replication lag: the age of the oldest committed entry that a member lacks.

    The leader remembers when its commit index advanced. A new leader does not know when earlier
    entries were committed, so it counts their age from its election.
    """

    def __init__(self, dependencies: RaftDependencies, replicator: Replicator) -> None:
        super().__init__(dependencies)
        self._replicator = replicator
        self._term = 0
        self._samples: list[tuple[int, float]] = []  # (commit index, time), ascending

    def sample(self) -> None:
        """Note the commit index, and forget the samples that every member has passed."""
        engine, samples = self._engine, self._samples
        if engine.term != self._term:
            self._term = engine.term
            samples.clear()
        if not samples or samples[-1][0] < engine.commit_index:
            samples.append((engine.commit_index, now()))
        slowest = min(
            map(self._replicator.match_index, self._member_tracker.others),
            default=engine.commit_index,
        )
        del samples[: self._first_after(slowest)]
        if len(samples) > LAG_SAMPLES_MAX:
            # Merge pairs, each with the earlier time, so that the lag is never understated.
            pairs = zip(samples[::2], [*samples[1::2], samples[-1]], strict=False)
            samples[:] = [(later[0], earlier[1]) for earlier, later in pairs]

    def seconds(self, peer: str) -> float:
        position = self._first_after(self._replicator.match_index(peer))
        if self._term != self._engine.term or position == len(self._samples):
            return 0.0
        return now() - self._samples[position][1]

    def _first_after(self, index: int) -> int:
        return bisect_right(self._samples, index, key=lambda sample: sample[0])
