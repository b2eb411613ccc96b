"""/v1/cluster/log/entries: the log while it grows, for who applies it beside the cluster."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Annotated

from aiohttp import web
from msgspec import Meta

from cluster.actors.maintenance.log_feed import LogFeed, LogGoneError
from cluster.api.access.rights import ADMIN
from cluster.api.errors import ProblemError
from cluster.api.routing import Call, Query, Routes
from quorate.wire.kept_log import MAGIC

routes = Routes("cluster")

SILENT_S = 1.0  # then the last index is told again
LATE_S = 30.0  # so long a reader may take nothing
LIFE_S = 600.0  # then he comes again, perhaps with another key
READERS_MAX = 3  # each may leave 64 MB waiting


class FeedQuery(Query, forbid_unknown_fields=True, frozen=True):
    """`after`: the last entry that is known, such as that of a backup."""

    after: Annotated[int, Meta(ge=0)]


@routes.add(
    "GET",
    "/v1/cluster/log/entries",
    "Follow the log of the asked node: entries that are committed, with the digest behind each",
    need=ADMIN,
    gives="application/octet-stream",
    local=True,
    problems=("log_gone", "overloaded"),
)
async def follow_log(call: Call[None, FeedQuery]) -> web.StreamResponse:
    """A kept log, as it lies beside backups; payloads are in it. It ends after ten minutes, or when
    the reader is too slow: ask again `after` the last entry."""
    services = call.services
    if services.log_readers >= READERS_MAX:
        raise ProblemError("overloaded", f"{READERS_MAX} others follow the log of this node")
    response = web.StreamResponse(headers={"Content-Type": "application/octet-stream"})
    if call.request.method == "HEAD":  # what followed would be read as the next answer
        return response
    services.log_readers += 1
    try:
        await services.raft.whole()
        with LogFeed(services.raft, call.query.after) as feed:
            await response.prepare(call.request)
            with contextlib.suppress(ConnectionError):
                await _tell(call, feed, response)
    except LogGoneError:
        raise ProblemError(
            "log_gone", "this node has not got the entries behind that one: take a backup first"
        ) from None
    finally:
        services.log_readers -= 1
    return response


async def _tell(call: Call[None, FeedQuery], feed: LogFeed, response: web.StreamResponse) -> None:
    loop = asyncio.get_running_loop()
    ends_s, told = loop.time() + LIFE_S, MAGIC
    while not (call.services.draining or call.is_gone()) and loop.time() < ends_s:
        try:
            async with asyncio.timeout(LATE_S):
                await response.write(told)
        except TimeoutError:
            if call.request.transport is not None:
                call.request.transport.abort()
            return
        if feed.is_late:
            return
        told = await feed.take(SILENT_S)
