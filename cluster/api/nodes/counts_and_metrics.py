"""/v1/stats and /metrics: the cluster's counts and this node's Prometheus metrics."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from aiohttp import web

from cluster.actors.services_for_api import Services
from cluster.api.access.role_permissions import READ
from cluster.api.cell_coverage import Cells
from cluster.api.endpoint_framework import ApiRequest, Query, Routes
from cluster.api.http.request_body_decoding import encode_json
from cluster.consensus import ReadError
from cluster.machine import views
from cluster.projections.lazy_prometheus_client import content_type
from quorate.wire.stats import QueueCounts, StatsAnswer

routes = Routes("stats")

QUEUES_MANY = 1_000
CATCH_UP_MS = 500


async def encode_stats(services: Services) -> bytes:
    """Encodes the cluster's counts from this node's state. Uses a thread if there are many
    queues."""
    raft = services.raft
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


@routes.add("GET", "/v1/stats", "Count jobs, queues and workers", need=READ, answer=StatsAnswer)
async def get_stats(call: ApiRequest[None, Query]) -> bytes:
    return await encode_stats(call.services)


@routes.add(
    "GET",
    "/metrics",
    "Get this node's Prometheus metrics",
    cells=Cells.NODE,
    need=READ,
    response_media_type="text/plain",
    local=True,
)
async def get_metrics(call: ApiRequest[None, Query]) -> web.Response:
    metrics, raft = call.services.metrics, call.services.raft
    # `caught_up` only covers the commits that this node has heard of.
    if metrics.is_catching_up and raft.caught_up:
        with suppress(ReadError):  # Without a quorum, a later scrape gets the totals.
            await raft.read_index(CATCH_UP_MS)
            metrics.is_catching_up = False
    return web.Response(body=await metrics.rendered(), headers={"Content-Type": content_type()})
