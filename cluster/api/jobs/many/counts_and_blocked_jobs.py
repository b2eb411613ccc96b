"""The routes that count the jobs matching a filter and show why ready jobs are blocked."""

from __future__ import annotations

from heapq import nlargest
from typing import Annotated

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from cluster.actors.services_for_api import Services
from cluster.actors.time_slicing import TimeSlicer
from cluster.api.access.principals import PRINCIPAL
from cluster.api.access.queue_scope import require_queue_filter, restrict_to_visible
from cluster.api.access.role_permissions import READ_QUEUE
from cluster.api.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.api.endpoint_framework import ApiRequest, ReadQuery, Routes
from cluster.api.jobs.dead_letters import grouping_by_cause
from cluster.api.jobs.dead_letters.grouping_by_cause import FailuresQuery
from cluster.api.jobs.description_and_metadata import build_notes_search
from cluster.api.jobs.lookup_and_listing import live_ids, matching_specs
from cluster.machine import views
from cluster.machine.views import JobFilter
from cluster.machine.workers.job_requirements import RequirementChecker, Wants
from cluster.policy.dispatch import GateInputs, blocking_gates
from quorate.wire.bulk_operations import CountAnswer, HeldAnswer, HeldJobs

routes = Routes("jobs")


class HeldQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    limit: Annotated[int, Meta(ge=1, le=500)] = 50


@routes.add("GET", "/v1/jobs/count", "Count the jobs that match a filter", need=READ_QUEUE)
async def count_jobs(call: ApiRequest[None, FailuresQuery]) -> CountAnswer:
    """`failed` counts dead letters. With `consistency=stale` and very many dead letters, that count
    may be a few seconds old."""
    query, state, principal = call.query, call.services.raft.state, PRINCIPAL.get()
    require_queue_filter(with_tenant(query.queue))
    notes_search = build_notes_search(query.metadata, query.description)
    job_filter = JobFilter("", with_tenant(query.queue), query.name, query.tag, notes=notes_search)
    if query.error or query.group:
        return CountAnswer(0, 0, await _count_dead_letters(call))
    failed = views.dead_count(state)
    if failed and (principal.queues or job_filter != JobFilter()):
        failed = await _count_dead_letters(call)
    kinds = (
        await matching_specs(call.services, job_filter)
        if job_filter.name or job_filter.tag
        else None
    )
    if notes_search is not None:
        pending = await _count_live(call.services, job_filter, "pending")
        return CountAnswer(pending, await _count_live(call.services, job_filter, "running"), failed)
    live = views.live_counts(call.services.raft.state, job_filter, principal.sees, kinds)
    return CountAnswer(*live, failed)


async def _count_live(services: Services, job_filter: JobFilter, status: str) -> int:
    """Counts the matching live jobs with this status by scanning them."""
    job_filter = restrict_to_visible(replace(job_filter, status=status))
    kinds = await matching_specs(services, job_filter)
    return len(await live_ids(services, job_filter, kinds, 0, views.job_count(services.raft.state)))


async def _count_dead_letters(call: ApiRequest[None, FailuresQuery]) -> int:
    services, job_filter = call.services, grouping_by_cause.dead_letter_filter(call.query)

    async def count(slicer: TimeSlicer) -> int:
        total = 0
        async for _ in grouping_by_cause.matching_failures(services, job_filter, slicer=slicer):
            total += 1
        return total

    return await call.singleton(grouping_by_cause.ScanCache).find(
        services,
        ("count", msgspec.json.encode(job_filter, order="sorted")),
        count,
        may_be_old=call.query.consistency == "stale",
    )


@routes.add(
    "GET",
    "/v1/jobs/held",
    "Show which ready jobs are blocked from starting, and why",
    need=READ_QUEUE,
)
async def held_jobs(call: ApiRequest[None, HeldQuery]) -> HeldAnswer:
    """The largest groups come first. Jobs that only wait for a free slot or for a limit are not
    listed, because they start without intervention."""
    blocked = await find_held_jobs(call.services)
    return HeldAnswer(nlargest(call.query.limit, blocked, key=lambda held: held.ready))


async def find_held_jobs(services: Services) -> list[HeldJobs]:
    """Returns the caller's ready jobs that are paused or have no worker, in groups."""
    blocked = list[HeldJobs]()
    principal = PRINCIPAL.get()
    state, slicer = services.raft.state, TimeSlicer(services.clock)
    for lane in list(services.ready.lanes()):  # Copy, because the lanes change during awaits.
        await slicer.step()
        if lane.head() is None or not principal.sees(lane.queue):
            continue
        facts = views.gate_facts(state, lane.queue, lane.name)
        is_offered = facts.is_offered
        if is_offered and lane.wants is None:  # Its workers may be retired.
            is_offered = not RequirementChecker(state, *lane.key).find(Wants())[0]
        lane_facts = GateInputs(facts.is_queue_paused, facts.is_name_paused, is_offered)
        reason = next(blocking_gates(lane_facts), None)
        if reason is not None:
            blocked.append(HeldJobs(without_tenant(lane.queue), lane.name, reason, len(lane)))
    checkers: dict[tuple[str, str], RequirementChecker] = {}
    for placed in list(services.ready.all_placed()):
        await slicer.step()
        if placed.wants is None or not placed.has_jobs or not principal.sees(placed.queue):
            continue
        if not views.gate_facts(state, *placed.key).is_offered:
            continue  # already reported with the lanes above
        if placed.key not in checkers:
            checkers[placed.key] = RequirementChecker(state, *placed.key)
        if checkers[placed.key].find(placed.wants)[0]:
            ready = sum(map(len, placed.lines()))
            blocked.append(HeldJobs(without_tenant(placed.queue), placed.name, "no_worker", ready))
    return blocked
