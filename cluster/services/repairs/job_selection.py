"""Selects the jobs that a bulk retry may repair, and reports each job's result."""

from collections.abc import Sequence

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.history import HistoryError
from cluster.machine import views
from cluster.machine.base.command_results import Rejected
from cluster.services.access.principals import PRINCIPAL
from cluster.services.base.errors import (
    ProblemError,
    problem_from_rejection,
)
from cluster.services.base.job_ids import unknown_job
from cluster.services.jobs.bulk_selection import BulkSelection, by_ids, failed_item
from cluster.services.jobs.lookup_and_listing import (
    find_job,
)
from cluster.services.repairs.job_repairs import JobRepairs
from quorate.wire.bulk_operations import (
    ItemResult,
)


async def repair_results(
    node: NodeParts, selection: BulkSelection, repairs: JobRepairs, status: str
) -> list[ItemResult]:
    """Builds one result per job of a repair. A job that is named twice is repaired once."""
    items = []
    repaired: set[int] = set()
    slicer = TimeSlicer(node.clock)
    for job_id, text in zip(selection.ids, selection.id_texts, strict=True):
        await slicer.step()
        problem = None if job_id is None else repairs.plans[job_id].problem
        if job_id is None or (problem is not None and problem.code == "unknown_job"):
            items.append(failed_item(text, unknown_job(text)))
        elif problem is not None or job_id in repaired:
            items.append(failed_item(text, problem or problem_from_rejection(Rejected.NOT_DEAD)))
        else:
            items.append(ItemResult(text, True, status))
            repaired.add(job_id)
    return items


async def repairable_by_ids(node: NodeParts, ids: Sequence[str | int]) -> BulkSelection:
    """Like `visible_by_ids`. For a caller that is limited to some queues, it also hides the ids of
    other callers' finished jobs, and those that never existed, so that all get the same answer."""
    selection = by_ids(ids)
    if not PRINCIPAL.get().queues:
        return selection
    hidden = set[int]()
    slicer = TimeSlicer(node.clock)
    for job_id in dict.fromkeys(selection.valid_ids()):
        await slicer.step()
        if (queue := views.queue_of(node.raft.state, job_id)) is None:
            try:
                await find_job(node, job_id)
            except ProblemError, HistoryError:
                hidden.add(job_id)
        elif not PRINCIPAL.get().sees(queue):
            hidden.add(job_id)
    visible = [None if each in hidden else each for each in selection.ids]
    return selection._replace(ids=visible, hidden=len(hidden))
