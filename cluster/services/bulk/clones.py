"""Submits copies of many jobs, for example after a mistaken cancellation.

Cloning leaves the original unchanged, so it still matches the filter. The client therefore passes a
cursor to continue with the next jobs.

Clones that a filter selects keep a start time and an expiry that are still ahead.
"""

from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.machine.stored.jobs.lifecycle import BLOCKED_DUE_MS
from cluster.machine.stored.jobs.rows import JobGroup
from cluster.machine.views import JobFilter, JobView
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.jobs.description_and_metadata import build_notes_search, extras_of_clone
from cluster.services.jobs.lookup_and_listing import (
    count_fitting_page,
    decode_cursor,
    encode_cursor,
    list_jobs_page,
)
from cluster.services.jobs.shards_of_stored_jobs import require_same_shard
from cluster.services.jobs.single_jobs import group_for_clone
from cluster.services.jobs.submission import KeyReader, submit, submitted_ids
from cluster.services.repairs.clone_checks import confirmed_clones
from cluster.services.repairs.new_jobs import NewJobs
from cluster.services.repairs.preview import Preview
from cluster.services.repairs.unserved_jobs import UnservedJobs
from quorate.wire.bulk_operations import ClonedJob, ClonesAnswer, ClonesRequest
from quorate.wire.jobs import JobChangesRequest

AT_ONCE = 500  # jobs examined per request


async def clone_jobs(node: NodeParts, request: ClonesRequest, read_key: KeyReader) -> ClonesAnswer:
    selector = request.filter
    queues = [with_tenant(selector.queue)] if selector.queue else []
    key = read_key(queues)
    notes_search = build_notes_search(selector.metadata, selector.description)
    filter_fields = (
        selector.status or "",
        with_tenant(selector.queue or ""),
        selector.name or "",
        selector.tag or "",
    )
    job_filter = JobFilter(*filter_fields, notes=notes_search)
    found, before_id = await list_jobs_page(
        node, job_filter, decode_cursor(request.cursor), AT_ONCE
    )
    if (count := count_fitting_page(found)) < len(found):
        found, before_id = found[:count], found[count - 1].id
    since_ms = request.ended_since.timestamp() * 1000 if request.ended_since is not None else 0
    originals = [view for view in found if view.finished_ms >= since_ms]
    cursor = encode_cursor(before_id) if before_id else None
    described = Preview()
    new_jobs = NewJobs(node, described.add, described.warn)
    unserved_jobs = UnservedJobs(node.raft.state)
    for view in originals:
        unserved_jobs.require_served(view.spec)
        require_same_shard(node, view, None, view.keys, is_copy=True)
        await new_jobs.add_clone(view)
    preview = await confirmed_clones(node, described, request, key)
    if request.dry_run or not originals:
        return ClonesAnswer([ClonedJob(str(view.id), None) for view in originals], cursor, preview)
    changes = JobChangesRequest()
    now_ms = node.clock.now_ms()
    groups = [
        _with_original_times(await group_for_clone(node, view, changes), view, now_ms)
        for view in originals
    ]
    extras = [extras_of_clone(view, changes) for view in originals]
    result = await submit(node, groups, key, extras)
    items = [
        ClonedJob(str(view.id), str(clone) if clone else None)
        for view, clone in zip(originals, submitted_ids(result), strict=False)
    ]
    return ClonesAnswer(items, cursor, preview)


def _with_original_times(group: JobGroup, view: JobView, now_ms: int) -> JobGroup:
    """Copies the original's start and expiry times if they are still in the future. Otherwise a
    reminder for next week would be sent today."""
    return replace(
        group,
        run_at_ms=view.run_at_ms if now_ms < view.run_at_ms < BLOCKED_DUE_MS else 0,
        expires_at_ms=view.expires_at_ms if now_ms < view.expires_at_ms else 0,
    )
