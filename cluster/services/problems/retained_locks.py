"""Finds the locks that a pending function retains while others wait for them."""

from cluster.actors.node_parts import NodeParts
from cluster.services.problems.finding import Finding, Findings, pending_jobs, stored
from cluster.services.problems.waiting_jobs import DELAYED_MS


def retained_locks(node: NodeParts) -> Findings:
    tables = node.raft.state.tables
    now_ms = node.clock.now_ms()
    for job_id in [*tables.lock_holders.by_job]:
        yield None
        job = tables.jobs.get(job_id)
        turn = tables.lock_queues.get(job_id)
        if job is None or turn is None:
            continue
        for name in turn.wants:
            lock = tables.locks.by_name.get(name)
            if lock is None or lock.size > 1 or not tables.lock_holders.retains(job_id, name):
                continue
            if _held_since_ms(node, job_id) > now_ms - DELAYED_MS:
                continue
            waiting = (each for each in tables.lock_queues.heads(name) if each != job_id)
            if lock.queue or any(waiting):
                queue, task = job.spec_row.lane
                facts = {"job": str(job_id), "task": task}
                link = pending_jobs(queue, task)
                yield Finding("lock_retained", (name,), stored(name), facts, link, queues=(queue,))


def _held_since_ms(node: NodeParts, job_id: int) -> int:
    """Each attempt takes the lock anew, so the time comes from the function's first record."""
    tables = node.raft.state.tables
    row = tables.functions.by_job[job_id]
    first_attempt = tables.lock_holders.by_job[job_id].first_attempt
    times = (each.at_ms - each.took_ms for each in row.records if each.attempt >= first_attempt)
    return next(times, row.left_ms)
