"""Checks with 10,000 queues that `/metrics` stays small and the right idle queues are kept."""

import random
from collections.abc import Sequence

from chaos.year.node import FastNode
from cluster.machine import views
from cluster.machine.commands import CancelJobs, JobGroup, SubmitJobs
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.tables import QUEUES_IDLE_MAX
from cluster.projections.metrics import QUEUES_SHOWN_MAX

QUEUES = 10_000
ENTRY_JOBS = 500
LINES_MAX = 4 * (QUEUES_SHOWN_MAX + 1) + 500  # four states of each queue, and all other metrics


def faults(node: FastNode, seed: int, queues: int = QUEUES) -> list[str]:
    """Submit a job to each of `queues` queues and cancel the jobs in random order. Return one
    sentence for each problem found."""
    names = [f"crowd-{number}" for number in range(queues)]
    first_id = node.state.next_job_id
    at_ms = node.wall.now_ms() + 3_600_000
    node.book(SubmitJobs([JobGroup(JobSpec("send", name), [b"{}"], at_ms) for name in names]))
    found = []
    page = node.metrics.render()
    if (lines := page.count(b"\n")) > LINES_MAX:
        found.append(f"/metrics has {lines:,} lines with {queues:,} queues")
    order = list(range(queues))
    random.Random(seed).shuffle(order)
    for start in range(0, queues, ENTRY_JOBS):
        node.book(CancelJobs([first_id + number for number in order[start : start + ENTRY_JOBS]]))
    newest = [names[number] for number in order[-QUEUES_IDLE_MAX:]]
    return found + _wrongly_kept(node, newest)


def _wrongly_kept(node: FastNode, newest: Sequence[str]) -> list[str]:
    kept = {queue.name for queue in views.queues(node.state) if queue.name.startswith("crowd-")}
    if kept == set(newest):
        return []
    gone = len(set(newest) - kept)
    return [f"of the {len(newest):,} most recently used queues, {gone:,} were evicted"]
