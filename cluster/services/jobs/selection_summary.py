"""Describes the jobs that a dry run has counted: their tasks, and the jobs that end with them."""

from collections import Counter
from collections.abc import Collection, Iterable

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.tables.links import DEPENDENTS
from quorate.wire.bulk_operations import TASKS_COUNTED_MAX, TaskCount


async def count_tasks(node: NodeParts, job_ids: Iterable[int]) -> list[TaskCount]:
    """Returns the most frequent tasks of these unfinished jobs and dead letters."""
    names = Counter[str]()
    slicer = TimeSlicer(node.clock)
    for job_id in job_ids:
        await slicer.step()
        if (name := views.task_of(node.raft.state, job_id)) is not None:
            names[name] += 1
    return [TaskCount(*each) for each in names.most_common(TASKS_COUNTED_MAX)]


async def count_dependents(node: NodeParts, job_ids: Collection[int]) -> int:
    """Returns how many other jobs wait for these, directly or not, and so are cancelled too."""
    if not len(node.raft.state.tables.dependents):
        return 0
    ending = {*job_ids}
    remaining = [*job_ids]
    visited_rows = set[int]()
    slicer = TimeSlicer(node.clock)
    while remaining:
        await slicer.step()
        for watcher in node.raft.state.tables.watched.of(remaining.pop()):
            await slicer.step()
            if watcher.kind != DEPENDENTS or watcher.id in visited_rows:
                continue
            visited_rows.add(watcher.id)
            dependents = await _blocked_jobs(node, watcher.id, slicer) - ending
            ending |= dependents
            remaining += dependents
    return len(ending) - len(job_ids)


async def _blocked_jobs(node: NodeParts, first_id: int, slicer: TimeSlicer) -> set[int]:
    """Returns the jobs of a dependency row that still wait. Others may have been cancelled."""
    row = node.raft.state.tables.dependents.of(first_id)
    if row is None:  # Its dependencies have ended during the count.
        return set()
    blocked = set()
    for job_id in range(row.first, row.first + row.count):
        await slicer.step()
        job = node.raft.state.tables.jobs.get(job_id)
        if job is not None and job.run_at_ms == lifecycle.BLOCKED_DUE_MS:
            blocked.add(job_id)
    return blocked
