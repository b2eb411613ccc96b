"""Maps keys to workers by multi-probe consistent hashing, so few keys move when workers change.

Each worker has a few points on a ring, and each key probes the ring at several positions. The
worker that follows any probe most closely is the key's home. This spreads keys evenly with few
points, and without a scan of all workers.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterator
from hashlib import blake2b
from struct import unpack

POINTS = 4  # per worker
PROBES = 8  # per key
ID_BITS = 64
RING_SIZE = 1 << (64 + ID_BITS)
CACHE_SIZE_MAX = 10_000  # cached lookups


class HashRing:
    """A hash ring of workers. The low bits of each point hold the worker's id."""

    def __init__(self) -> None:
        self._points: list[int] = []
        self._cache: dict[str, list[tuple[int, int]]] = {}

    def add(self, worker_id: int) -> None:
        for point in _points(worker_id):
            insort(self._points, point)
        self._cache.clear()

    def remove(self, worker_id: int) -> None:
        for point in _points(worker_id):
            del self._points[bisect_left(self._points, point)]
        self._cache.clear()

    def nearest(self, key: str) -> list[tuple[int, int]]:
        """Return (distance, worker id) for each probe of the key, the nearest first."""
        probes = self._cache.get(key)
        if probes is None:
            if len(self._cache) >= CACHE_SIZE_MAX:
                self._cache.clear()
            probes = self._cache[key] = sorted(self._find(key))
        return probes

    def _find(self, key: str) -> Iterator[tuple[int, int]]:
        points = self._points
        for position in _hashes(key, PROBES) if points else ():
            probe = position << ID_BITS
            at = bisect_left(points, probe)
            point = points[at if at < len(points) else 0]
            yield (point - probe) % RING_SIZE, point % (1 << ID_BITS)


def _hashes(text: str, count: int) -> tuple[int, ...]:
    return unpack(f"<{count}Q", blake2b(text.encode(), digest_size=8 * count).digest())


def _points(worker_id: int) -> list[int]:
    return [(position << ID_BITS) + worker_id for position in _hashes(f"w{worker_id}", POINTS)]
