"""How long machines took to appear lately: so far ahead is looked for work."""

from __future__ import annotations

from collections import deque

from cluster.insight.scaling.needs import Need
from cluster.machine.workers.pools import PoolKey

ASSUMED_MS = 60_000
MIN_MS, MAX_MS = 15_000, 600_000
KEPT = 3  # times of each pool; the longest counts

SATISFIED, MEASURED = 0, -1


class Lead:
    """In the leader's memory, as all that is known of who is there: the next one begins anew."""

    def __init__(self) -> None:
        self._asked_ms: dict[PoolKey, int] = {}  # since when more are wanted; or one of the above
        self._took_ms: dict[PoolKey, deque[int]] = {}

    def of(self, pool: PoolKey) -> int:
        return max(self._took_ms.get(pool, (ASSUMED_MS,)))

    def see(self, found: dict[PoolKey, Need], now_ms: int) -> None:
        """Notes who is asked for, and who has come since."""
        for gone in self._asked_ms.keys() - found.keys():
            del self._asked_ms[gone]
            self._took_ms.pop(gone, None)
        for key, need in found.items():
            asked_ms = self._asked_ms.get(key, SATISFIED)
            if need.wanted_workers() <= need.pool.workers:
                self._asked_ms[key] = SATISFIED
            elif asked_ms == SATISFIED:
                self._asked_ms[key] = now_ms
            elif asked_ms != MEASURED and need.pool.newest_ms > asked_ms:
                took_ms = min(max(need.pool.newest_ms - asked_ms, MIN_MS), MAX_MS)
                self._took_ms.setdefault(key, deque(maxlen=KEPT)).append(took_ms)
                self._asked_ms[key] = MEASURED
