"""Decides on the leader which members to promote or demote, and where to transfer leadership,
during a switchover between regions.

A switchover is a sequence of single membership changes: promote a member of the target region and
demote another voter in turn, transfer leadership, and demote the remaining voters. The regions then
have equally many votes for one step only. The target is replicated, and each step follows from the
current configuration. So whoever leads next continues the switchover.
"""

import logging
from collections.abc import Callable, Mapping

from msgspec.structs import replace

from cluster.consensus.component_dependencies import RaftComponent, RaftDependencies
from cluster.consensus.members.change_safety_rules import RECENT_CONTACT_S, MembershipChanger
from cluster.consensus.members.member_health import MemberHealth
from cluster.consensus.members.member_list import MemberList, with_layout, with_learner, with_voter
from cluster.consensus.members.regions_and_generations import NO_LAYOUT, RegionLayout
from cluster.consensus.public_types import MembershipError
from cluster.consensus.pysyncobj_patches import now

logger = logging.getLogger("quorate.consensus.placement")

REGION, PREFERRED = "region", "preferred"  # keys of a node's handshake metadata
TRANSFER_INTERVAL_S = 1.0
# A member of the preferred region must be healthy for this long before it gets the leadership.
# Otherwise a node that is restarting, or has just handed over to shut down, would get it back.
STEADY_S = 10.0


def with_successor(layout: RegionLayout, voters: tuple[str, ...]) -> RegionLayout:
    """Return the layout with the region that may fail over without force.

    Regions that are cut off from each other may have different configurations, and must still not
    both take themselves for the successor. So the successor stays the same when a standby is added,
    and when a switchover starts or is redirected. It changes only when it has no members left, or
    when it has become the primary, which a majority of its members must have acknowledged.
    """
    voting = {layout.region_of(voter) for voter in voters} - {""}
    eligible = [name for name in layout.names if voting != {name}]
    if layout.successor in (layout.names if layout.moving_to else eligible):
        return layout
    return replace(layout, successor=min(eligible, key=voting.__contains__, default=""))


class RegionPlacement(RaftComponent):
    """Makes the leader's automatic changes for regions: records each member's region, carries out a
    switchover, and moves leadership to the preferred region.

    `meta_of(peer)` returns what a peer said about itself when it connected. `named_guests()`
    returns the nodes that the state machine wants as guests (see `RegionLayout`).
    """

    health: MemberHealth

    def __init__(self, dependencies: RaftDependencies, membership: MembershipChanger) -> None:
        super().__init__(dependencies)
        self._membership = membership
        self.meta_of: Callable[[str], Mapping[str, str]] = lambda peer: {}
        self.named_guests: Callable[[], tuple[str, ...]] = tuple
        self._transferred_at = -TRANSFER_INTERVAL_S
        self._steady_since: dict[tuple[str, int, int], float] = {}  # by peer, connection and term

    def region_of(self, node_id: str) -> str:
        """Return the region that a member has announced, or else the recorded one. A guest has no
        region."""
        layout = self._member_tracker.current.layout or NO_LAYOUT
        if node_id in layout.guests:
            return ""
        meta = self._config.meta if node_id == self._config.node_id else self.meta_of(node_id)
        if meta:
            return meta.get(REGION, "")
        return layout.region_of(node_id)

    def _guests(self) -> tuple[str, ...]:
        voters = self._member_tracker.current.voters
        return tuple(each for each in self.named_guests() if each not in voters)

    @property
    def has_recorded_guests(self) -> bool:
        layout = self._member_tracker.current.layout or NO_LAYOUT
        return not layout.regions or layout.guests == self._guests()

    def step(self) -> None:
        """Make the next change, if one is due and may start."""
        new_members = self._with_recorded_regions() or self._next_configuration()
        if new_members is None:
            return
        try:
            self._membership.change(new_members, lambda outcome, result: None)
        except MembershipError as error:
            logger.debug("a membership change that the regions need is deferred: %s", error)

    def _with_recorded_regions(self) -> MemberList | None:
        """Record the region of each member that has caught up. From then on the member counts
        towards its region's majority, for the lease and for a failover."""
        current = self._member_tracker.current
        layout = current.layout or NO_LAYOUT
        regions, guests = [], self._guests()
        for member in current.members:
            region = self.region_of(member.id)
            if region != layout.region_of(member.id) and not (
                member.folder and self.is_healthy(member.id)
            ):
                region = layout.region_of(member.id)
            if region and member.id not in guests:
                regions.append((member.id, region))
        new_layout = replace(layout, regions=tuple(regions), guests=guests if regions else ())
        new_layout = with_successor(new_layout, current.voters)
        return None if new_layout == layout else with_layout(current, new_layout)

    def _next_configuration(self) -> MemberList | None:
        """Return the next configuration of a switchover, or None if there is nothing to do now."""
        current = self._member_tracker.current
        layout = current.layout or NO_LAYOUT
        if not layout.moving_to:
            return None
        targets = layout.members_in(layout.moving_to)
        if to_promote := [each for each in targets if each not in current.voters]:
            return self._promote_or_demote(targets, to_promote)
        to_demote = [
            m.id for m in current.members if m.id not in targets and m.standing != "learner"
        ]
        if not targets or not to_demote:
            finished = with_successor(replace(layout, moving_to=""), current.voters)
            return with_layout(current, finished)
        if self._config.node_id not in targets:
            return None  # See `successor`.
        return with_learner(
            current, min(to_demote, key=self.is_healthy)
        )  # Unreachable voters go first.

    def _promote_or_demote(
        self, targets: tuple[str, ...], to_promote: list[str]
    ) -> MemberList | None:
        current = self._member_tracker.current
        if not all(map(self.is_healthy, targets)):
            return None  # The region may be failing, so it gets no larger share of the votes.
        leaving = [each for each in current.voters if each not in targets]
        if len(to_promote) < min(len(targets), len(leaving)):
            followers = (each for each in leaving if each != self._config.node_id)
            return with_learner(current, min(followers, key=self.is_healthy))
        return with_voter(current, to_promote[0])

    def is_healthy(self, node_id: str) -> bool:
        return node_id == self._config.node_id or self._membership.has_caught_up(node_id)

    def successor(self) -> str | None:
        """Return the member to which this leader should hand over, for a switchover or because it
        is in the preferred region."""
        layout = self._member_tracker.current.layout or NO_LAYOUT
        if layout.moving_to:
            targets = layout.members_in(layout.moving_to)
            is_due = set(targets) <= set(self._member_tracker.voters)
            candidates = [peer for peer in targets if is_due and self.is_healthy(peer)]
        else:
            candidates = self._steady_preferred_voters()
        now_s = now()
        contact_cutoff = now_s - min(RECENT_CONTACT_S, self._config.election_min_ms / 1000)
        candidates = [
            peer for peer in candidates if self._engine.last_response_at(peer) > contact_cutoff
        ]
        if not candidates or now_s - self._transferred_at < TRANSFER_INTERVAL_S:
            return None
        self._transferred_at = now_s
        self._steady_since.clear()
        return max(candidates, key=lambda peer: (self.health.rank(peer), peer))

    def _steady_preferred_voters(self) -> list[str]:
        """Return the voters in the preferred region that have stayed healthy. Each node says
        whether its own region is preferred. A leader that does so never hands over, so nodes with
        conflicting settings cannot pass the leadership back and forth."""
        if PREFERRED in self._config.meta:
            return []
        now_s, previous = now(), self._steady_since
        keys = [
            (peer, self._network.epoch(peer), self._engine.term)
            for peer in self._member_tracker.voters
            if PREFERRED in self.meta_of(peer)
            and self.is_healthy(peer)
            and self.health.is_no_sicker(peer)
        ]
        self._steady_since = {key: previous.get(key, now_s) for key in keys}
        return [key[0] for key, since in self._steady_since.items() if now_s - since >= STEADY_S]
