"""The standby lease, which keeps two generations from acknowledging writes at the same time.

The leader asks all members for a grant several times per lease period. A grant counts from the time
at which the leader *sent* the request, and for less if the member lags. The leader holds the lease
while a majority of the successor, and of each region with voters, has granted it. A founding needs
the votes of a majority of one region, so at least one of its voters has given such a grant. That
member does not vote before the lease has expired, counted from the time at which it *received* the
request. Further standbys do not count, because they fail over only by force.

Only the rates of the clocks matter. They may differ by DRIFT.
"""

import logging
import math

from cluster.consensus.component_dependencies import RaftComponent, RaftDependencies
from cluster.consensus.members.regions_and_generations import NO_LAYOUT
from cluster.consensus.pysyncobj_patches import now
from cluster.consensus.pysyncobj_safety_guards import majority
from cluster.consensus.replication.election import Election

logger = logging.getLogger("quorate.consensus.lease")

DRIFT = 0.1
SILENCE_MIN_S = 2.0  # Without a lease, a member still waits long enough for an ordinary election.
NO_LEASE = "the standby lease has expired"


class StandbyLease(RaftComponent):
    """The standby lease, which stops the old primary before a failover. The leader collects grants,
    and the other members give them. `period_ms` is 0 if the cluster has no lease.
    """

    def __init__(self, dependencies: RaftDependencies, election: Election) -> None:
        super().__init__(dependencies)
        self._election = election
        self.period_ms = self._layout_period_ms()
        self.is_held = False
        self._expires_at = -math.inf
        self._grants: dict[str, float] = {}  # The time from which each member's grant counts.
        self._granted_at = now()  # An earlier process may have granted the lease just now.
        self._started_at = self._granted_at

    def _layout_period_ms(self) -> int:
        return (self._member_tracker.current.layout or NO_LAYOUT).lease_ms

    # The leader ----------------------------------------------------------------------------

    @property
    def is_missing(self) -> bool:
        """True if the cluster has a lease and this node does not hold it."""
        return bool(self.period_ms) and not self.is_held

    def members_changed(self) -> None:
        period_ms = self._layout_period_ms()
        if period_ms == self.period_ms:
            return
        if not self.period_ms and self._engine.is_leader:
            # A member that learns of the lease waits a whole period from then on.
            self.is_held, self._expires_at = True, math.inf
        self.period_ms = period_ms
        self._expires_at = min(self._expires_at, now() + period_ms / 1000)
        self._grants.clear()

    def leadership_ended(self) -> None:
        self.is_held, self._expires_at = False, -math.inf
        self._grants.clear()

    def record_grant(self, peer: str, since: float) -> None:
        """Record a member's grant, and extend the lease as far as all regions allow."""
        self._grants[peer] = max(since, self._grants.get(peer, since))
        self.extend()

    def regions(self) -> list[str]:
        """Return the regions whose grants the leader needs."""
        members = self._member_tracker.current
        layout = members.layout or NO_LAYOUT
        if layout.successor not in layout.names:  # The next successor is not recorded yet.
            return layout.names
        return sorted({layout.successor, *map(layout.region_of, members.voters)} - {""})

    def extend(self) -> None:
        layout = self._member_tracker.current.layout or NO_LAYOUT
        self._grants[self._config.node_id] = since = now()
        for region in self.regions():
            times = sorted(self._grants.get(each, -math.inf) for each in layout.members_in(region))
            since = min(since, times[-majority(len(times))])
        self._expires_at = max(self._expires_at, since + self.period_ms / 1000)
        self.is_held = self.is_held or now() < self._expires_at

    def enforce(self) -> None:
        """Step down if the lease has expired. That ends all proposals and all dispatching. The next
        leader accepts no proposal until it holds the lease."""
        if self.is_held and now() >= self._expires_at:
            logger.warning(
                "%s, so this region stops accepting and starting jobs. If the standby is down, "
                "run `quorate cluster lease off`",
                NO_LEASE,
            )
            self._engine.step_down()

    # The other members ---------------------------------------------------------------------

    def grant(self, peer: str, term: int, period_ms: int) -> bool:
        """Grant the lease to the leader, if this node's own log has the same period. The log tells
        a restarted node how long to wait."""
        engine = self._engine
        if not period_ms or (peer, term, period_ms) != (
            engine.leader(),
            engine.term,
            self.period_ms,
        ):
            return False
        self._granted_at = now()
        return True

    def silent_s(self) -> float:
        """Return the time since this node last heard a leader, or since it started."""
        if self._engine.is_leader:
            return 0.0
        return now() - max(self._election.last_contact, self._granted_at)

    @property
    def has_heard_leader(self) -> bool:
        """False if `silent_s` counts from this node's start."""
        return self._election.last_contact > self._started_at

    def wait_s(self) -> float:
        """Return how much longer this node refuses to vote for a failover."""
        needed_s = max(SILENCE_MIN_S, self.period_ms / 1000 * (1 + DRIFT))
        return max(0.0, needed_s - self.silent_s())
