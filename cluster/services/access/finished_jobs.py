"""Finds the queue of a finished job, which says whose keys it has."""

from cluster.actors.history.cluster_reads import HistoryRead, read_history
from cluster.actors.node_parts import NodeParts
from cluster.history.record_types import FinishedJob


async def finished_job(node: NodeParts, job_id: int) -> FinishedJob | None:
    """Returns a finished job, whoever may read it, or None if no node's history has the job."""
    await node.raft.between_entries()
    if (row := await node.history.lookup(job_id)) is not None:
        return row
    rows = (await read_history(node, HistoryRead("job", job_id))).rows
    return rows[0] if rows else None


async def queue_of_finished(node: NodeParts, job_id: int) -> str | None:
    row = await finished_job(node, job_id)
    return None if row is None else row.queue
