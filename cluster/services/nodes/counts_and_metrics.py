"""The cluster's counts of jobs and workers."""

from __future__ import annotations

import asyncio

from cluster.actors.node_parts import NodeParts
from cluster.machine import views
from cluster.services.base.decoding import encode_json
from quorate.wire.stats import QueueCounts, StatsAnswer

QUEUES_MANY = 1_000


async def encode_stats(node: NodeParts) -> bytes:
    """Encodes the cluster's counts from this node's state. Uses a thread if there are many
    queues."""
    raft = node.raft
    state = raft.state
    queues, by_status, totals = (
        views.queue_counts(state), views.jobs_by_status(state), views.totals(state)
    )  # fmt: skip
    other_fields = (
        totals, views.total_slots(state), by_status["running"], views.dead_count(state),
        raft.leader_http, raft.applied_index,
    )  # fmt: skip
    workers = views.active_worker_count(state)

    def write() -> bytes:
        found = queues()
        counts = {q.name: QueueCounts(q.scheduled, q.ready, q.retrying, q.running) for q in found}
        ready_count = sum(each.ready for each in counts.values())
        return encode_json(StatsAnswer(ready_count, workers, by_status, counts, *other_fields))

    return await asyncio.to_thread(write) if views.queue_count(state) > QUEUES_MANY else write()
