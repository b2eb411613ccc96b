"""Estimates which queues use most of the leader's memory.

When memory runs short, submissions to those queues are rejected first. The estimate is refreshed
only during a shortage, with a pause between scans.
"""

from __future__ import annotations

import asyncio
from collections import Counter

from cluster.actors.time_slicing import Slices
from cluster.clock import Clock
from cluster.machine.jobs.storage.memory_use import ROW_BYTES, backlogs
from cluster.machine.state import State

PAUSE_MS = 2_000
IDLE_FACTOR = 20  # Scanning takes at most a twentieth of the time.


class Backlogs:
    """A node's cached estimate of the bytes in each queue's backlog."""

    def __init__(self) -> None:
        self._sizes: Counter[str] = Counter()
        self._total = 0
        self._due_ms = 0
        self._scan_task: asyncio.Task[None] | None = None

    def refresh(self, state: State, clock: Clock) -> None:
        """Start a background scan, unless the last scan was too recent."""
        if self._scan_task is None and clock.monotonic_ms() >= self._due_ms:
            self._scan_task = asyncio.create_task(self._find(state, clock))

    async def _find(self, state: State, clock: Clock) -> None:
        slices = Slices(clock)
        try:
            self._sizes = await slices.run(backlogs(state))
            self._total = self._sizes.total()
        finally:
            pause_ms = max(PAUSE_MS, IDLE_FACTOR * slices.worked_ms)
            self._due_ms, self._scan_task = clock.monotonic_ms() + pause_ms, None

    def is_large(self, queue: str, jobs: int) -> bool:
        """Return whether a queue with `jobs` jobs is at least as large as the average backlog.
        Before the first scan, every queue counts as large."""
        size = max(self._sizes[queue], jobs * ROW_BYTES)
        return size * len(self._sizes) >= self._total
