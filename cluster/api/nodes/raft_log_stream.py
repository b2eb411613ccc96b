"""/v1/cluster/log/entries: streams committed log entries to a client that replays them."""

import asyncio
import contextlib
from typing import Annotated

from aiohttp import web
from msgspec import Meta

from cluster.actors.maintenance.log_streaming_for_rehearsals import LogFeed, LogGoneError
from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.api.nodes.download_audit import audit_download
from cluster.machine import views
from cluster.services.access.principals import ANYBODY, PRINCIPAL
from cluster.services.access.role_permissions import ADMIN
from cluster.services.base.errors import ProblemError
from cluster.services.base.parameters import Query
from quorate.wire.archived_log_format import MAGIC

routes = Routes("cluster", cells=Cells.NODE)

SILENT_S = 1.0  # After this idle time, the last index is sent again.
WRITE_TIMEOUT_S = 30.0  # A reader that accepts no data for this long is disconnected.
STREAM_MAX_S = 600.0  # After this time the reader must reconnect and authenticate again.
READERS_MAX = 3  # Each reader can have up to 64 MB buffered.


class FeedQuery(Query, forbid_unknown_fields=True, frozen=True):
    """`after` is the index of the last entry that the client has, for example from a backup."""

    after: Annotated[int, Meta(ge=0)]


@routes.add(
    "GET",
    "/v1/cluster/log/entries",
    "Stream this node's committed log entries, each with the state digest after it",
    need=ADMIN,
    response_media_type="application/octet-stream",
    local=True,
    problems=("log_gone", "overloaded"),
)
async def follow_log(call: ApiRequest[None, FeedQuery]) -> web.StreamResponse:
    """The stream has the format of the log files that are kept beside backups, and contains
    payloads. It ends after ten minutes, or when the reader is too slow. To continue, send the last
    index as `after`."""
    node = call.node
    if node.log_readers >= READERS_MAX:
        raise ProblemError(
            "overloaded",
            f"{READERS_MAX} other clients already follow the Raft log of this node: try another "
            "node",
        )
    response = web.StreamResponse(headers={"Content-Type": "application/octet-stream"})
    if call.request.method == "HEAD":  # A body would be read as the next response.
        return response
    node.log_readers += 1
    try:
        await node.raft.between_entries()
        with LogFeed(node.raft, call.query.after) as feed:
            audit_download(call, "log entries")
            await response.prepare(call.request)
            with contextlib.suppress(ConnectionError):
                await _stream(call, feed, response)
    except LogGoneError:
        raise ProblemError(
            "log_gone",
            "this node does not have the Raft log entries after the requested index: take a "
            "backup first, and continue from its index",
        ) from None
    finally:
        node.log_readers -= 1
    return response


async def _stream(
    call: ApiRequest[None, FeedQuery], feed: LogFeed, response: web.StreamResponse
) -> None:
    loop = asyncio.get_running_loop()
    ends_s, chunk = loop.time() + STREAM_MAX_S, MAGIC
    while not (call.node.draining or call.has_disconnected()) and loop.time() < ends_s:
        try:
            async with asyncio.timeout(WRITE_TIMEOUT_S):
                await response.write(chunk)
        except TimeoutError:
            if call.request.transport is not None:
                call.request.transport.abort()
            return
        if feed.is_cut_off:
            return
        chunk = await feed.take(SILENT_S)
        if PRINCIPAL.get() is ANYBODY and views.access_activation(call.node.raft.state) is not None:
            return  # The entry that turns keys on contains the secret that nodes authenticate with.
