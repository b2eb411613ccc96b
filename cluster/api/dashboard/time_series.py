"""/v1/stats/series: time series of job counts, as recorded by the node that responds."""

import asyncio
from typing import Literal

import aiohttp
import msgspec
from msgspec import Struct

from cluster.actors.node_parts import NodeParts
from cluster.api.http.api_key_headers import KEY_HEADERS
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.api.http.forwarding import SESSION
from cluster.projections.time_series import MINUTE_MS, STEP_MS, Point, PointRingBuffer
from cluster.services.access.role_permissions import READ
from cluster.services.base.parameters import ClusterQuery
from cluster.services.base.times import time_field
from quorate.wire import decoders
from quorate.wire.base import Time

routes = Routes("stats")

FETCH_TIMEOUT_SECONDS = 2.0
# Limits how often peers are asked, because they may have no older data either.
FETCH_INTERVAL_MS = 60_000


class SeriesAnswer(Struct):
    """Job counts per time step, oldest first. `at` is the start of the newest step. `pending` and
    `running` are measured at the end of a step, and the other lists count events within it. A value
    is null if the node has no data for that step."""

    step_seconds: int
    at: Time | None
    submitted: list[int | None]
    completed: list[int | None]
    failed: list[int | None]
    cancelled: list[int | None]
    retries: list[int | None]
    pending: list[int | None]
    running: list[int | None]


class QueueSeriesAnswer(Struct):
    """The number of waiting jobs in each of the fullest queues, every ten seconds for the last five
    minutes."""

    step_seconds: int
    queues: dict[str, list[int]]


class SeriesQuery(ClusterQuery, forbid_unknown_fields=True, frozen=True):
    """`span` is one hour in steps of ten seconds, or two days in steps of one minute. With `own`,
    the node does not fetch missing data from other nodes."""

    span: Literal["hour", "days"] = "hour"
    own: bool = False


_decode = decoders.decoder(SeriesAnswer).decode


class _FetchThrottle:
    """Tracks when this node may next fetch older data from its peers."""

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.next_ms = {"hour": 0, "days": 0}


@routes.add(
    "GET",
    "/v1/stats/series",
    "Get job counts over the last hour or two days, as a time series",
    need=READ,
)
async def get_series(call: ApiRequest[None, SeriesQuery]) -> SeriesAnswer:
    node, query = call.node, call.query
    is_coarse, now_ms = query.span == "days", node.clock.now_ms()
    at_ms, points = node.series.read(now_ms, is_coarse=is_coarse)
    if points[0] is None and not query.own and await _fetch_from_peers(call):
        at_ms, points = node.series.read(now_ms, is_coarse=is_coarse)
    step_ms = MINUTE_MS if is_coarse else STEP_MS
    columns = {
        name: [None if point is None else getattr(point, name) for point in points]
        for name in Point._fields
    }
    return SeriesAnswer(step_seconds=step_ms // 1000, at=time_field(at_ms), **columns)


@routes.add(
    "GET",
    "/v1/stats/series/queues",
    "Get the number of waiting jobs per queue over the last five minutes",
    need=READ,
)
async def get_queue_series(call: ApiRequest[None, ClusterQuery]) -> QueueSeriesAnswer:
    node = call.node
    return QueueSeriesAnswer(STEP_MS // 1000, node.series.queues(node.clock.now_ms()))


async def _fetch_from_peers(call: ApiRequest[None, SeriesQuery]) -> bool:
    """Fetches older data from the peers, which a node lacks after it has joined or installed a
    snapshot. Returns whether any data was added."""
    node, span, throttle = (
        call.node,
        call.query.span,
        call.node.singletons.of(_FetchThrottle),
    )
    async with throttle.lock:
        now_ms = node.clock.monotonic_ms()
        if now_ms < throttle.next_ms[span]:
            return False
        throttle.next_ms[span] = now_ms + FETCH_INTERVAL_MS
        ring = node.series.coarse if span == "days" else node.series.fine
        session, known_from_before = call.request.app[SESSION], ring.first_step
        request_headers = call.request.headers
        key_headers = {
            name: request_headers[name] for name in KEY_HEADERS if name in request_headers
        }
        for url in _peer_urls(node):
            if (remote := await _fetch_series(session, url, span, key_headers)) is not None:
                _merge_older(ring, remote)
        return ring.first_step != known_from_before


def _peer_urls(node: NodeParts) -> list[str]:
    own_id, addresses = node.raft.node_id, node.raft.addresses()
    return [url for member, url in addresses if url is not None and member != own_id]


async def _fetch_series(
    session: aiohttp.ClientSession, url: str, span: str, headers: dict[str, str]
) -> SeriesAnswer | None:
    params, timeout = (
        {"span": span, "own": "true"},
        aiohttp.ClientTimeout(total=FETCH_TIMEOUT_SECONDS),
    )
    try:
        async with session.get(
            f"{url}/v1/stats/series", params=params, headers=headers, timeout=timeout
        ) as answer:
            return _decode(await answer.read()) if answer.status == 200 else None
    except aiohttp.ClientError, TimeoutError, OSError, msgspec.MsgspecError:
        return None  # The peer is down, or its release lacks this route.


def _merge_older(ring: PointRingBuffer, remote: SeriesAnswer) -> None:
    if remote.at is None or remote.step_seconds * 1000 != ring.step_ms:
        return
    at_ms = round(remote.at.timestamp() * 1000)
    columns = [getattr(remote, name) for name in Point._fields]
    rows = zip(*columns, strict=True)
    points = [None if None in row else Point(*row) for row in rows]
    ring.backfill(at_ms // ring.step_ms, points)
