"""Tells a leader whether its workers are silent because nobody can reach its API.

The evidence is the other voters' requests for this node's clock, which use the address that workers
use. Before the leader declares a worker lost, it asks the voters for such a request, which takes
one round trip. If none arrives, the leader spares its workers, and the health check `api_reach`
makes it hand over.
"""

import logging
from collections.abc import Callable

from cluster.clock import Clock
from cluster.consensus.read_only_views import member_health_of
from cluster.raft_state import RaftState

log = logging.getLogger("quorate.detector")

FRESH_MS = 1_000  # How long a request counts as evidence, and the interval for asking again.
OUTAGE_MS = 2_000  # A voter that is merely busy sends its request within this time.
HANDOVER_MS = 20_000  # After this time, a leader that still hears workers counts as reachable.


class OwnReach:
    """Follows whether the other voters reach this node's API."""

    def __init__(self, raft: RaftState, clock: Clock) -> None:
        self._raft = raft
        self._clock = clock
        self._reached_ms = -FRESH_MS
        self._asked_ms = -FRESH_MS
        self._doubt_since_ms: int | None = None
        self._spared_until_ms = 0

    def note_reached(self) -> None:
        self._reached_ms = self._clock.monotonic_ms()
        self._doubt_since_ms = None

    def excuses(self, silent_since_ms: int, ttl_ms: int, hears_workers: Callable[[], bool]) -> bool:
        """Return whether this leader may be to blame for a worker's silence. After an outage,
        workers get one TTL to reconnect."""
        now_ms = self._clock.monotonic_ms()
        is_reached = self._reached_ms > max(silent_since_ms, now_ms - FRESH_MS)
        is_in_doubt = not is_reached and self._check(now_ms, ttl_ms, hears_workers)
        return is_in_doubt or now_ms < self._spared_until_ms

    def _check(self, now_ms: int, ttl_ms: int, hears_workers: Callable[[], bool]) -> bool:
        """Ask the voters for evidence, and return whether to wait for it."""
        members = member_health_of(self._raft.consensus)
        if members is None:
            return False
        is_refused = any(members.api_errors_of(self._raft.node_id).values())
        if not is_refused and not members.has_probing_voter():
            self._doubt_since_ms = None
            return False
        if now_ms - self._asked_ms >= FRESH_MS:
            self._asked_ms = now_ms
            members.request_probe()
        if self._doubt_since_ms is None:
            self._doubt_since_ms = now_ms
        doubt_ms = now_ms - self._doubt_since_ms
        if doubt_ms >= HANDOVER_MS and hears_workers():
            return False
        if is_refused or doubt_ms >= OUTAGE_MS:
            if now_ms >= self._spared_until_ms:
                log.warning(
                    "this leader declares no worker lost, because the other voters do not reach "
                    "its API at %s",
                    self._raft.own_url,
                )
            self._spared_until_ms = now_ms + ttl_ms
        return True
