"""Counts the jobs that match a filter, and shows why ready jobs are blocked."""

from collections import Counter
from heapq import nlargest

import msgspec
from msgspec.structs import replace

from cluster.actors.dispatch.queues.keyed_lane import KeyedLane, KeyLine
from cluster.actors.dispatch.queues.lanes import Lane
from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.reducers.workers.requirement_checker import RequirementChecker
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.views import JobFilter
from cluster.policy.dispatch import GateInputs, blocking_gates
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.queue_scope import require_queue_filter, restrict_to_visible
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.dead_letters import grouping_by_cause
from cluster.services.dead_letters.grouping_by_cause import FailuresQuery
from cluster.services.jobs.description_and_metadata import build_notes_search
from cluster.services.jobs.lookup_and_listing import live_ids, matching_specs
from quorate.wire.bulk_operations import CountAnswer, HeldAnswer, HeldJobs


async def count_jobs(node: NodeParts, query: FailuresQuery) -> CountAnswer:
    state = node.raft.state
    principal = PRINCIPAL.get()
    require_queue_filter(with_tenant(query.queue))
    notes_search = build_notes_search(query.metadata, query.description)
    job_filter = JobFilter("", with_tenant(query.queue), query.name, query.tag, notes=notes_search)
    if query.error or query.group:
        return CountAnswer(0, 0, await _count_dead_letters(node, query))
    failed = views.dead_count(state)
    if failed and (principal.queues or job_filter != JobFilter()):
        failed = await _count_dead_letters(node, query)
    kinds = await matching_specs(node, job_filter) if job_filter.name or job_filter.tag else None
    if notes_search is not None:
        pending = await _count_live(node, job_filter, "pending")
        return CountAnswer(pending, await _count_live(node, job_filter, "running"), failed)
    live = views.live_counts(node.raft.state, job_filter, principal.sees, kinds)
    return CountAnswer(*live, failed)


async def _count_live(node: NodeParts, job_filter: JobFilter, status: str) -> int:
    """Counts the matching live jobs with this status by scanning them."""
    job_filter = restrict_to_visible(replace(job_filter, status=status))
    kinds = await matching_specs(node, job_filter)
    return len(await live_ids(node, job_filter, kinds, 0, views.job_count(node.raft.state)))


async def _count_dead_letters(node: NodeParts, query: FailuresQuery) -> int:
    job_filter = grouping_by_cause.dead_letter_filter(query)

    async def count(slicer: TimeSlicer) -> int:
        total = 0
        async for _ in grouping_by_cause.matching_failures(node, job_filter, slicer=slicer):
            total += 1
        return total

    return await node.singletons.of(grouping_by_cause.ScanCache).find(
        node,
        ("count", msgspec.json.encode(job_filter, order="sorted")),
        count,
        may_be_old=query.consistency == "stale",
    )


async def largest_held_groups(node: NodeParts, limit: int) -> HeldAnswer:
    blocked = await find_held_jobs(node)
    return HeldAnswer(nlargest(limit, blocked, key=lambda held: held.ready))


async def find_held_jobs(node: NodeParts) -> list[HeldJobs]:
    """Returns the caller's ready jobs that are paused, stopped or have no worker, in groups."""
    blocked = list[HeldJobs]()
    principal = PRINCIPAL.get()
    state, slicer = node.raft.state, TimeSlicer(node.clock)
    stopped = await _count_stopped(node, slicer)

    def add(lane: Lane | KeyLine | KeyedLane, reason: str, ready: int) -> None:
        counts = {reason: ready}
        if reason == "no_worker":
            key = lane.queue, lane.name, lane.wants
            counts["stopped"] = min(ready, stopped[key])
            counts[reason] -= counts["stopped"]
            stopped[key] -= counts["stopped"]
        queue = without_tenant(lane.queue)
        blocked.extend(HeldJobs(queue, lane.name, *each) for each in counts.items() if each[1])

    for lane in list(node.ready.lanes()):  # Copy, because the lanes change during awaits.
        await slicer.step()
        if lane.head() is None or not principal.sees(lane.queue):
            continue
        facts = views.gate_facts(state, lane.queue, lane.name)
        is_offered = facts.is_offered
        if is_offered and lane.wants is None:  # Its workers may be retired.
            is_offered = not RequirementChecker(state, *lane.key).find(Wants())[0]
        is_offered |= node.ready.line_opens_ms(lane) > 0  # It needs no worker before then.
        lane_facts = GateInputs(facts.is_queue_paused, facts.is_name_paused, is_offered)
        reason = next(blocking_gates(lane_facts), None)
        if reason is not None:
            add(lane, reason, len(lane))
    checkers: dict[tuple[str, str], RequirementChecker] = {}
    for placed in list(node.ready.all_placed()):
        await slicer.step()
        if placed.wants is None or not placed.has_jobs or not principal.sees(placed.queue):
            continue
        if node.ready.lane_opens_ms(placed.key):
            continue  # These jobs need no worker before their window opens.
        if not views.gate_facts(state, *placed.key).is_offered:
            continue  # already reported with the lanes above
        if placed.key not in checkers:
            checkers[placed.key] = RequirementChecker(state, *placed.key)
        if checkers[placed.key].find(placed.wants)[0]:
            ready = sum(map(len, placed.lines()))
            add(placed, "no_worker", ready)
    return blocked


async def _count_stopped(
    node: NodeParts, slicer: TimeSlicer
) -> Counter[tuple[str, str, Wants | None]]:
    """Counts the ready jobs that have stopped, by queue, task and requirements."""
    counts = Counter[tuple[str, str, Wants | None]]()
    tables = node.raft.state.tables
    for job_id in [*tables.functions.declarations.diverged]:
        await slicer.step()
        job = tables.jobs.get(job_id)
        if job is not None and job.state == lifecycle.READY:
            spec = job.spec_row.spec
            counts[spec.queue, spec.name, tables.job_keys.wants(job_id)] += 1
    return counts
