"""Tracks ongoing problems. Each is logged once and shown as a warning while it lasts."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True)
class _Problem:
    since_ms: int
    why: str


class OngoingProblems:
    """The ongoing problems, by name. `now_ms` is a monotonic clock. `tell` is called once with each
    new reason."""

    def __init__(self, now_ms: Callable[[], int], notify: Callable[[str], None]) -> None:
        self._now_ms = now_ms
        self._notify = notify
        self._open: dict[str, _Problem] = {}

    def met(self, name: str, why: str) -> None:
        """Record that a problem occurred. If its reason has changed, it keeps its start time."""
        before = self._open.get(name)
        if before is None or before.why != why:
            since_ms = self._now_ms() if before is None else before.since_ms
            self._open[name] = _Problem(since_ms, why)
            self._notify(why)

    def over(self, name: str) -> None:
        self._open.pop(name, None)

    def sentences(self) -> list[str]:
        """Return the reason for each ongoing problem."""
        return [problem.why for problem in self._open.values()]

    def longest_s(self) -> float:
        """Return how long the oldest problem has lasted, or 0 if there is none."""
        oldest = min((one.since_ms for one in self._open.values()), default=None)
        return 0.0 if oldest is None else max(0, self._now_ms() - oldest) / 1000
