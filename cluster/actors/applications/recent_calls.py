"""Remembers which kinds of jobs each version was sent in the last minute.

Short jobs leave no stored work behind, so only this record shows that callers still need a release.
It is not replicated: a new leader begins with an empty record.
"""

from collections import OrderedDict
from collections.abc import Iterable
from typing import NamedTuple

from cluster.clock import Clock
from cluster.machine.state import State
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.tables import Job

RECENT_MS = 60_000
CALLS_MAX = 20_000  # for all versions; the oldest call is dropped first


class Call(NamedTuple):
    """The parts of a job that decide which releases can run it."""

    lane: tuple[str, str]
    contract: str
    wants: Wants | None


def call_of(spec: JobSpec, wants: Wants | None = None) -> Call:
    return Call((spec.queue, spec.name), spec.contract, wants)


class RecentCalls:
    """Uses wall time, because the monotonic clock of a simulation skips idle periods."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._sent_ms = OrderedDict[tuple[str, Call], int]()  # by version and call, oldest first
        self._second = 0
        self._seen: set[tuple[str, JobSpec, Wants | None]] = set()  # in that second
        self._began_ms = clock.now_ms()
        self._earlier_versions = frozenset[str]()

    def begin(self, live_versions: Iterable[str]) -> None:
        """Start a leader's record. The previous leader may have sent jobs to `live_versions`."""
        self._began_ms = self._clock.now_ms()
        self._earlier_versions = frozenset(live_versions)

    def note(self, state: State, version_name: str, jobs: Iterable[Job]) -> None:
        """Record jobs that were sent. To keep this cheap, equal jobs count once in a second."""
        if state.now_ms // 1_000 != self._second:
            self._second = state.now_ms // 1_000
            self._seen.clear()
        keys = state.tables.job_keys
        previous = None
        for job in jobs:
            if job.spec_row is previous:
                continue
            previous = None if keys.sets_with_requirements else job.spec_row
            wants = keys.wants(job.id) if keys.sets_with_requirements else None
            kind = version_name, job.spec_row.spec, wants
            if kind not in self._seen:
                self._seen.add(kind)
                self._record(*kind)

    def _record(self, version_name: str, spec: JobSpec, wants: Wants | None) -> None:
        key = version_name, call_of(spec, wants)
        self._sent_ms[key] = self._clock.now_ms()
        self._sent_ms.move_to_end(key)
        if len(self._sent_ms) > CALLS_MAX:
            self._sent_ms.popitem(last=False)

    def of(self, version_name: str) -> list[Call]:
        since_ms = self._clock.now_ms() - RECENT_MS
        return [
            call
            for (name, call), sent_ms in self._sent_ms.items()
            if name == version_name and sent_ms > since_ms
        ]

    def is_complete(self, version_name: str) -> bool:
        is_new = self._clock.now_ms() < self._began_ms + RECENT_MS
        return not (is_new and version_name in self._earlier_versions)
