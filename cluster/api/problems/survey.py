"""Runs all sources of problems, and shares the result between callers."""

from __future__ import annotations

import asyncio
from itertools import chain

from aiohttp import ClientSession

from cluster.actors.alerts.lasting_problems import CriticalProblem
from cluster.actors.services_for_api import Services
from cluster.actors.time_slicing import TimeSlicer
from cluster.api.access.principals import ANYBODY, PRINCIPAL
from cluster.api.jobs.many.counts_and_blocked_jobs import find_held_jobs
from cluster.api.problems.alerts_and_dates import firing_alerts, late_pipelines
from cluster.api.problems.applications import application_problems
from cluster.api.problems.calendars import ending_calendars
from cluster.api.problems.cells import cell_problems
from cluster.api.problems.finding import Finding, Findings
from cluster.api.problems.follower_warnings import follower_warnings
from cluster.api.problems.keys import expiring_keys, presented_ended_keys
from cluster.api.problems.kinds import KINDS
from cluster.api.problems.limits import open_breakers, refusing_limits
from cluster.api.problems.nodes import NODE_KINDS, all_warnings, node_problems
from cluster.api.problems.overdue_jobs import overdue_jobs
from cluster.api.problems.shards import misplaced_jobs
from cluster.api.problems.waiting_jobs import WaitingJobs
from cluster.api.problems.workers import resting_workers, worker_problems

BY_SUBJECT = {*NODE_KINDS, "cell_silent", "cell_differs"}  # Each further one pages again.
REUSE_FACTOR = 50
REUSE_MAX_MS = 15_000


class Survey:
    """A result is reused for `REUSE_FACTOR` times as long as it took. So a small cluster's list is
    fresh, and a large cluster's list costs the same for any number of callers."""

    def __init__(self) -> None:
        self._task: asyncio.Task[list[Finding]] | None = None
        self._until_ms = 0
        self._leadership: object = None

    async def findings(
        self, services: Services, session: ClientSession, *, may_be_old: bool
    ) -> list[Finding]:
        """Returns the findings of all tenants, ordered by position. A survey goes on if its caller
        gives up, so that a retry gets the result."""
        leadership = services.raft.leader_id, services.raft.is_leader
        may_reuse = may_be_old and leadership == self._leadership
        if self._task is not None and not may_reuse:
            await asyncio.wait([self._task])
        is_fresh = may_reuse and services.clock.monotonic_ms() < self._until_ms
        if self._task is None or (self._task.done() and not is_fresh):
            self._leadership = leadership
            self._task = asyncio.create_task(self._run(services, session))
        return await asyncio.shield(self._task)

    async def _run(self, services: Services, session: ClientSession) -> list[Finding]:
        PRINCIPAL.set(ANYBODY)  # only within this task
        began_ms = services.clock.monotonic_ms()
        of_followers = await follower_warnings(services, session)
        findings = await _find_all(
            services,
            all_warnings(services, of_followers),
            expiring_keys(services),
            presented_ended_keys(services),
            open_breakers(services),
            firing_alerts(services),
            late_pipelines(services),
            ending_calendars(services),
            resting_workers(services),
            overdue_jobs(await services.overdue.find()),
        )
        now_ms = services.clock.monotonic_ms()
        self._until_ms = now_ms + min(REUSE_FACTOR * (now_ms - began_ms), REUSE_MAX_MS)
        return findings

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])


async def critical_problems(services: Services) -> dict[str, CriticalProblem]:
    """Describes the critical problems by id, for the alert condition `problems`. Other alerts are
    left out, because they have their own channels."""
    slicer = TimeSlicer(services.clock)
    found = {}
    token = PRINCIPAL.set(ANYBODY)  # An actor inherits the context of whatever has started it.
    try:
        for finding in await _find_all(services):
            if KINDS[finding.kind].severity == "critical":
                view = finding.view()
                subject = f"{view.kind} {view.subject}" if view.kind in BY_SUBJECT else view.kind
                found[view.id] = CriticalProblem(subject, f"{view.text} (see {view.runbook})")
            await slicer.step()
    finally:
        PRINCIPAL.reset(token)
    return found


async def _find_all(services: Services, *further: Findings) -> list[Finding]:
    held = await find_held_jobs(services)
    due_ms = await asyncio.to_thread(services.ready.oldest())
    sources = chain(
        node_problems(services),
        cell_problems(services),
        worker_problems(services),
        application_problems(services),
        WaitingJobs(services, due_ms).problems(held),
        refusing_limits(services),
        misplaced_jobs(services),
        *further,
    )
    slicer = TimeSlicer(services.clock)
    by_position = dict[str, Finding]()
    for finding in sources:
        if finding is not None:
            by_position[finding.position] = finding
        await slicer.step()
    return [by_position[position] for position in sorted(by_position)]
