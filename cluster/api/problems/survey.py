"""Runs all sources of problems, and shares the result between callers."""

from __future__ import annotations

import asyncio
from itertools import chain

from cluster.actors.services_for_api import Services
from cluster.actors.time_slicing import TimeSlicer
from cluster.api.access.principals import ANYBODY, PRINCIPAL
from cluster.api.jobs.many.counts_and_blocked_jobs import find_held_jobs
from cluster.api.problems.alerts_and_dates import firing_alerts, late_pipelines
from cluster.api.problems.applications import application_problems
from cluster.api.problems.finding import Finding
from cluster.api.problems.limits import open_breakers, refusing_limits
from cluster.api.problems.nodes import node_problems, own_warnings
from cluster.api.problems.waiting_jobs import WaitingJobs
from cluster.api.problems.workers import worker_problems

REUSE_FACTOR = 50
REUSE_MAX_MS = 15_000


class Survey:
    """A result is reused for `REUSE_FACTOR` times as long as it took. So a small cluster's list is
    fresh, and a large cluster's list costs the same for any number of callers."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._findings: list[Finding] = []
        self._until_ms = 0
        self._leadership: object = None

    async def findings(self, services: Services, *, may_be_old: bool) -> list[Finding]:
        """Returns the findings of all tenants, ordered by position."""
        async with self._lock:
            began_ms = services.clock.monotonic_ms()
            leadership = services.raft.leader_id, services.raft.is_leader
            if may_be_old and began_ms < self._until_ms and leadership == self._leadership:
                return self._findings
            caller = PRINCIPAL.set(ANYBODY)
            try:
                self._findings = await _find_all(services)
            finally:
                PRINCIPAL.reset(caller)
            now_ms = services.clock.monotonic_ms()
            self._until_ms = now_ms + min(REUSE_FACTOR * (now_ms - began_ms), REUSE_MAX_MS)
            self._leadership = leadership
            return self._findings


async def _find_all(services: Services) -> list[Finding]:
    held = await find_held_jobs(services)
    due_ms = await asyncio.to_thread(services.ready.oldest())
    sources = chain(
        node_problems(services),
        own_warnings(services),
        worker_problems(services),
        application_problems(services),
        WaitingJobs(services, due_ms).problems(held),
        refusing_limits(services),
        open_breakers(services),
        firing_alerts(services),
        late_pipelines(services),
    )
    slicer = TimeSlicer(services.clock)
    by_position = dict[str, Finding]()
    for finding in sources:
        if finding is not None:
            by_position[finding.position] = finding
        await slicer.step()
    return [by_position[position] for position in sorted(by_position)]
