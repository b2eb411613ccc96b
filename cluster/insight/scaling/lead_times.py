"""Measures how long new workers take to start, which sets how far ahead scaling looks for work."""

from __future__ import annotations

from collections import deque

from cluster.insight.scaling.needs import Need
from cluster.machine.workers.pools import PoolKey

ASSUMED_MS = 60_000
MIN_MS, MAX_MS = 15_000, 600_000
KEPT = 3  # measurements kept per pool; the longest is used

SATISFIED, MEASURED = 0, -1


class Lead:
    """Startup lead times by pool. They exist only in the leader's memory, so a failover resets
    them."""

    def __init__(self) -> None:
        # when more workers were first wanted, or SATISFIED or MEASURED
        self._asked_ms: dict[PoolKey, int] = {}
        self._took_ms: dict[PoolKey, deque[int]] = {}

    def of(self, pool: PoolKey) -> int:
        return max(self._took_ms.get(pool, (ASSUMED_MS,)))

    def see(self, found: dict[PoolKey, Need], now_ms: int) -> None:
        """Records which pools want more workers, and measures the delay when one has registered."""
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
