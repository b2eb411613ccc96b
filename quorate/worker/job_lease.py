"""Tracks whether this worker still owns its jobs (its lease).

If the cluster hears nothing from a worker for the TTL, it reassigns the worker's jobs. A process
that was paused cannot tell, because the first frames that it reads afterwards are old.
"""

from __future__ import annotations

import math
from asyncio import get_running_loop


class JobLease:
    """The worker's view of its lease. All times are on the event loop's clock."""

    def __init__(self) -> None:
        self._doubt_seconds = math.inf  # Half the TTL. A longer silence puts the lease in doubt.
        self._last_frame_at = 0.0
        self._lapsed_at = -math.inf  # the end of the last silence that was too long

    def note_frame(self, at: float) -> None:
        """Notes that a frame has arrived. The node may have sent it long ago."""
        if at - self._last_frame_at > self._doubt_seconds:
            self._lapsed_at = at
        self._last_frame_at = at

    def confirmed(self, asked_at: float, ttl_seconds: float) -> None:
        """Notes that the cluster has answered a request from `asked_at` with the list of lost
        jobs."""
        self._doubt_seconds = ttl_seconds / 2  # Heartbeats in both directions are more frequent.
        self._last_frame_at, self._lapsed_at = asked_at, -math.inf

    def lost(self) -> None:
        """Notes that the link is lost, so the jobs may be reassigned before the TTL."""
        self._last_frame_at = -math.inf

    def since(self) -> float:
        """Returns a conservative time of ownership for a job that arrives now, perhaps after a
        delay."""
        return get_running_loop().time() - self._doubt_seconds

    def is_sure(self, held_at: float) -> bool:
        """Returns whether a job that was owned at `held_at` is certainly still owned."""
        since = get_running_loop().time() - self._doubt_seconds
        return held_at >= self._lapsed_at and self._last_frame_at >= since
