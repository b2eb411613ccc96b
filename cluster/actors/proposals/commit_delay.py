"""Decides whether the next log entry waits a moment for clients that have just been answered.

Blocking clients that submit in a loop split into two groups: one waits for the entry in flight,
and the other for the next entry. An entry costs every node as much as several jobs do, so it is
cheaper to let both groups share one entry. PostgreSQL's `commit_delay` serves the same purpose.

The delay applies only while it works. If the clients do not come back in time, the following
entries do not wait, and their number doubles with every further miss.
"""

from __future__ import annotations

DELAY_S = 0.002
CLIENTS_MIN = 3  # With fewer clients, latency matters more than the cost of an entry.
CLIENTS_MAX = 32  # With more clients, entries are large anyway.
SKIPPED_MAX = 1_024  # entries


class CommitDelay:
    """Counts submissions. The proposer owns the timer."""

    def __init__(self) -> None:
        self._waiting = 0  # submissions for the next entry
        self._expected = 0  # the number that ends the delay; 0: there is no delay
        self._skip = 0  # entries that will not be delayed
        self._backoff = 0  # what `_skip` was after the last miss

    @property
    def is_on(self) -> bool:
        return self._expected > 0

    def arrived(self) -> bool:
        """Counts a submission. Returns whether it ends the delay."""
        self._waiting += 1
        if self._waiting != self._expected:
            return False
        self._expected = 0
        self._backoff //= 2
        return True

    def take(self) -> int:
        """Returns the number of submissions for the entry that is being built, and reset that
        count."""
        if self._expected:
            self._expected = 0
            self._skip = self._backoff = min(2 * self._backoff + 1, SKIPPED_MAX)
        taken, self._waiting = self._waiting, 0
        return taken

    def committed(self, answered: int) -> None:
        """Record that `answered` submissions were committed. Their clients may submit again at
        once."""
        clients = answered + self._waiting
        if not answered or not CLIENTS_MIN <= clients <= CLIENTS_MAX:
            return
        if self._skip:
            self._skip -= 1
        else:
            self._expected = clients
