"""Divides a bulk action into log entries that do not hold up other requests for long."""

import asyncio

from cluster.actors.chore_scheduler import next_slice
from cluster.actors.node_parts import NodeParts

JOBS_MIN = 100  # An entry with this many jobs takes a few ms to apply.
SLOW_COMMIT_MS = 50
JOBS_PER_MS = 5  # of a slow commit
POLL_S = 0.001


class BulkParts:
    """The size of a bulk action's next part. Parts are larger where every commit is slow anyway, as
    between regions or on a saturated leader, so that the action keeps its share."""

    def __init__(self, node: NodeParts, jobs_max: int) -> None:
        self.jobs = min(JOBS_MIN, jobs_max)
        self._jobs_max = jobs_max
        self._fastest_ms = 0  # of the parts since the last smallest one
        self._clock = node.clock
        self._proposer = node.proposer
        self._began_ms = self._clock.monotonic_ms()

    async def after_part(self) -> None:
        """Let other writes go first, for at most as long as the part took."""
        ended_ms = self._clock.monotonic_ms()
        took_ms = ended_ms - self._began_ms
        # The fastest part counts. Otherwise a large part would make the next one larger.
        self._fastest_ms = took_ms if self.jobs <= JOBS_MIN else min(self._fastest_ms, took_ms)
        is_slow = self._fastest_ms >= SLOW_COMMIT_MS
        wanted = JOBS_PER_MS * self._fastest_ms if is_slow else JOBS_MIN
        self.jobs = min(wanted, 2 * self.jobs, self._jobs_max)
        await next_slice()
        while self._proposer.is_busy and self._clock.monotonic_ms() < ended_ms + took_ms:
            await asyncio.sleep(POLL_S)
            await next_slice()
        self._began_ms = self._clock.monotonic_ms()
