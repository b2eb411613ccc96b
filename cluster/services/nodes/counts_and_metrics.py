"""The cluster's counts of jobs and workers, and this node's Prometheus metrics."""

import asyncio
from contextlib import suppress

from cluster.actors.node_parts import NodeParts
from cluster.consensus import ReadError
from cluster.machine import views
from cluster.projections import queue_activity
from cluster.services.base.decoding import encode_json
from quorate.wire.stats import QueueCounts, StatsAnswer

QUEUES_MANY = 1_000
CATCH_UP_MS = 500


async def encode_stats(node: NodeParts) -> bytes:
    """Encodes the cluster's counts from this node's state. Uses a thread if there are many
    queues."""
    raft = node.raft
    state = raft.state
    now_ms = node.clock.now_ms()
    queues = queue_activity.queues_later(state, now_ms)
    by_status = views.jobs_by_status(state)
    used_slots = queue_activity.total_used_slots(state, now_ms)
    totals = views.totals(state)
    total_slots = views.total_slots(state)
    dead_letters = views.dead_count(state)
    leader = raft.leader_http
    index = raft.applied_index
    workers = views.active_worker_count(state)

    def write() -> bytes:
        found = queues()
        counts = {
            q.name: QueueCounts(q.scheduled, q.ready, q.retrying, q.running, q.sleeping)
            for q in found
        }
        ready_count = sum(each.ready for each in counts.values())
        sleeping = sum(each.sleeping for each in found)
        return encode_json(
            StatsAnswer(
                queue_length=ready_count,
                active_workers=workers,
                jobs_by_status=by_status,
                queues=counts,
                totals=totals,
                slots_total=total_slots,
                slots_used=used_slots,
                dead_letters=dead_letters,
                leader=leader,
                index=index,
                sleeping=sleeping,
            )
        )

    return await asyncio.to_thread(write) if views.queue_count(state) > QUEUES_MANY else write()


async def render_metrics(node: NodeParts) -> bytes:
    metrics, raft = node.metrics, node.raft
    # `caught_up` only covers the commits that this node has heard of.
    if metrics.is_catching_up and raft.caught_up:
        with suppress(ReadError):  # Without a quorum, a later scrape gets the totals.
            await raft.read_index(CATCH_UP_MS)
            metrics.is_catching_up = False
    return await metrics.rendered()
