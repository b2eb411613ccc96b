"""Whether this worker still holds its jobs.

When the cluster has heard nothing of a worker for its time to live, others get its jobs. A process
that was stopped, or a host that slept, does not notice: what it reads first was said before.
"""

from __future__ import annotations

import math
from asyncio import get_running_loop


class Hold:
    """Times are those of the event loop."""

    def __init__(self) -> None:
        self._doubt_seconds = math.inf  # of silence: after twice as long others have the jobs
        self._heard_at = 0.0
        self._lapsed_at = -math.inf  # the end of the last silence that was too long

    def heard(self, at: float) -> None:
        """The node has said something, perhaps a while ago."""
        if at - self._heard_at > self._doubt_seconds:
            self._lapsed_at = at
        self._heard_at = at

    def confirmed(self, asked_at: float, ttl_seconds: float) -> None:
        """The cluster has said which jobs are not here any more."""
        self._doubt_seconds = ttl_seconds / 2  # both sides speak more often
        self._heard_at, self._lapsed_at = asked_at, -math.inf

    def lost(self) -> None:
        """The link is: others may get the jobs sooner."""
        self._heard_at = -math.inf

    def since(self) -> float:
        """When a job that comes now was here at the latest: it may have been sent long ago."""
        return get_running_loop().time() - self._doubt_seconds

    def is_sure(self, held_at: float) -> bool:
        """Of a job that was here at that time."""
        since = get_running_loop().time() - self._doubt_seconds
        return held_at >= self._lapsed_at and self._heard_at >= since
