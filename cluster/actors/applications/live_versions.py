"""Chooses the version of an application that should be current, from its live workers.

It is the newest version that has a worker, unless an operator has pinned one. So an old worker that
restarts during a rollout changes nothing, and a withdrawn version gives way to the one before it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from cluster.machine.applications.reducers import workers_of
from cluster.machine.applications.tables import Application, Version
from cluster.machine.state import State

STARTING_MS = 10_000  # how long an announced worker counts as live before it registers
RETURN_MS = 1_000  # When all workers stop at once, the last to leave must not decide.


def active_workers(state: State, version: Version) -> Iterator[int]:
    workers = state.tables.workers
    return (each for each in workers_of(state, version.name) if not workers[each].draining)


def has_workers(state: State, application: str) -> bool:
    return any(any(active_workers(state, each)) for each in state.tables.versions.of(application))


@dataclass
class Deployments:
    """What the leader knows about deploys beyond the replicated state. Times are monotonic."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)  # held during a switch
    # The definitions that a switch in flight takes over, by kind and name, with their new owner.
    claims: dict[tuple[str, str], str] = field(default_factory=dict)
    # By application, why the last switch failed.
    problems: dict[str, str] = field(default_factory=dict)
    _starting_until_ms: dict[str, int] = field(default_factory=dict)  # by version
    _returning_since_ms: dict[str, int] = field(default_factory=dict)  # by application

    def note_starting(self, version_name: str, now_ms: int) -> None:
        starting = self._starting_until_ms.items()
        self._starting_until_ms = {name: until for name, until in starting if until > now_ms}
        self._starting_until_ms[version_name] = now_ms + STARTING_MS

    def note_registered(self, version_name: str) -> None:
        self._starting_until_ms.pop(version_name, None)

    def wanted_version(
        self, state: State, row: Application, now_ms: int, is_connected: Callable[[int], bool]
    ) -> Version | None:
        """Return the version that should be current now, or None if there is no reason to
        change."""
        versions = state.tables.versions
        returning_since_ms = self._returning_since_ms.pop(row.name, now_ms)
        if row.pinned:
            return versions.find(row.pinned)
        current = versions.find(row.current)
        if row.releases:
            return current
        for version in versions.of(row.name):
            if self._starting_until_ms.get(version.name, 0) > now_ms:
                return version
            if not any(active_workers(state, version)):
                continue
            if current is None or version.rank >= current.rank:
                return version
            # A worker that has crashed stays registered for a while.
            if any(map(is_connected, active_workers(state, version))):
                if now_ms - returning_since_ms >= RETURN_MS:
                    return version
                self._returning_since_ms[row.name] = returning_since_ms
                return None
        return None
