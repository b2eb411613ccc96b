"""The routes that count the jobs matching a filter and show why ready jobs are blocked."""

from __future__ import annotations

from heapq import nlargest
from typing import Annotated

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from cluster.actors.services_for_api import Services
from cluster.actors.time_slicing import Slices
from cluster.api.access.principals import PRINCIPAL
from cluster.api.access.queue_scope import only_own, require_asked
from cluster.api.access.role_permissions import READ_QUEUE
from cluster.api.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.api.endpoint_framework import Call, ReadQuery, Routes
from cluster.api.jobs.dead_letters import grouping_by_cause
from cluster.api.jobs.dead_letters.grouping_by_cause import FailuresQuery
from cluster.api.jobs.description_and_metadata import search_of
from cluster.api.jobs.lookup_and_listing import kinds_of, live_ids
from cluster.machine import views
from cluster.machine.views import JobFilter
from cluster.machine.workers.job_requirements import RequirementChecker
from cluster.policy.dispatch import Facts, blocking_gates
from quorate.wire.bulk_operations import CountAnswer, HeldAnswer, HeldJobs

routes = Routes("jobs")


class HeldQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    limit: Annotated[int, Meta(ge=1, le=500)] = 50


@routes.add("GET", "/v1/jobs/count", "Count the jobs that match a filter", need=READ_QUEUE)
async def count_jobs(call: Call[None, FailuresQuery]) -> CountAnswer:
    """`failed` counts dead letters. With `consistency=stale` and very many dead letters, that count
    may be a few seconds old."""
    query, state, principal = call.query, call.services.raft.state, PRINCIPAL.get()
    require_asked(with_tenant(query.queue))
    noted = search_of(query.metadata, query.description)
    wanted = JobFilter("", with_tenant(query.queue), query.name, query.tag, notes=noted)
    if query.error or query.group:
        return CountAnswer(0, 0, await _failed(call))
    failed = views.dead_count(state)
    if failed and (principal.queues or wanted != JobFilter()):
        failed = await _failed(call)
    kinds = await kinds_of(call.services, wanted) if wanted.name or wanted.tag else None
    if noted is not None:
        pending = await _live(call.services, wanted, "pending")
        return CountAnswer(pending, await _live(call.services, wanted, "running"), failed)
    live = views.live_counts(call.services.raft.state, wanted, principal.sees, kinds)
    return CountAnswer(*live, failed)


async def _live(services: Services, wanted: JobFilter, status: str) -> int:
    """Counts the matching live jobs with this status by scanning them."""
    wanted = only_own(replace(wanted, status=status))
    kinds = await kinds_of(services, wanted)
    return len(await live_ids(services, wanted, kinds, 0, views.job_count(services.raft.state)))


async def _failed(call: Call[None, FailuresQuery]) -> int:
    services, wanted = call.services, grouping_by_cause.filter_of(call.query)

    async def count(slices: Slices) -> int:
        found = 0
        async for _ in grouping_by_cause.fitting(services, wanted, slices=slices):
            found += 1
        return found

    return await call.singleton(grouping_by_cause.Scans).find(
        services,
        ("count", msgspec.json.encode(wanted, order="sorted")),
        count,
        may_be_old=call.query.consistency == "stale",
    )


@routes.add(
    "GET",
    "/v1/jobs/held",
    "Show which ready jobs are blocked from starting, and why",
    need=READ_QUEUE,
)
async def held_jobs(call: Call[None, HeldQuery]) -> HeldAnswer:
    """The largest groups come first. Jobs that only wait for a free slot or for a limit are not
    listed, because they start without intervention."""
    services, found, principal = call.services, list[HeldJobs](), PRINCIPAL.get()
    state, slices = services.raft.state, Slices(services.clock)
    for lane in list(services.ready.lanes()):  # Copy, because the lanes change during awaits.
        await slices.step()
        if lane.head() is None or not principal.sees(lane.queue):
            continue
        facts = views.gate_facts(state, lane.queue, lane.name)
        known = Facts(facts.is_queue_paused, facts.is_name_paused, facts.is_offered)
        reason = next(blocking_gates(known), None)
        if reason is not None:
            found.append(HeldJobs(without_tenant(lane.queue), lane.name, reason, len(lane)))
    places: dict[tuple[str, str], RequirementChecker] = {}
    for placed in list(services.ready.all_placed()):
        await slices.step()
        if placed.wants is None or placed.head() is None or not principal.sees(placed.queue):
            continue
        if not views.gate_facts(state, *placed.key).is_offered:
            continue  # already reported with the lanes above
        if placed.key not in places:
            places[placed.key] = RequirementChecker(state, *placed.key)
        if places[placed.key].find(placed.wants)[0]:
            ready = sum(map(len, placed.lines()))
            found.append(HeldJobs(without_tenant(placed.queue), placed.name, "no_worker", ready))
    return HeldAnswer(nlargest(call.query.limit, found, key=lambda held: held.ready))
