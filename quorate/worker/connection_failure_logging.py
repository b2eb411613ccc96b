"""Logs why a worker cannot reach the cluster: each new reason at once, and then with backoff.

The reason stays near the end of the log, but a long outage does not fill the disk.
"""

import logging
import time

from ..clients.texts.secret_masking import mask_urls

logger = logging.getLogger("quorate.worker")

AGAIN_FIRST_SECONDS = 10.0
AGAIN_MAX_SECONDS = 600.0
REASONS_MAX = 20


class OutageLog:
    """Rate-limits the log lines of one outage, from the first failure until `end_outage`."""

    def __init__(self) -> None:
        self._reasons: set[str] = set()
        self._outage_started_at = 0.0
        self._next_warning_at = 0.0
        self._warning_interval_seconds = AGAIN_FIRST_SECONDS

    def record_failure(self, reason: str) -> None:
        """Records a failed connection attempt."""
        now, reason = time.monotonic(), mask_urls(reason)
        if not self._reasons:
            self._outage_started_at, self._warning_interval_seconds = now, AGAIN_FIRST_SECONDS
            self._next_warning_at = now + AGAIN_FIRST_SECONDS
        if now >= self._next_warning_at:
            self._warning_interval_seconds = min(
                2 * self._warning_interval_seconds, AGAIN_MAX_SECONDS
            )
            self._next_warning_at = now + self._warning_interval_seconds
            logger.warning(
                "the worker has failed to connect for %.0f s, still trying: %s",
                now - self._outage_started_at,
                reason,
            )
        elif reason not in self._reasons and len(self._reasons) < REASONS_MAX:
            logger.info("the worker cannot connect to the cluster yet: %s", reason)
        else:
            logger.debug("the worker cannot connect to the cluster yet: %s", reason)
        if len(self._reasons) < REASONS_MAX:
            self._reasons.add(reason)

    def end_outage(self) -> None:
        """Ends the outage, because a node has answered."""
        self._reasons.clear()
