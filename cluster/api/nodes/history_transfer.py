"""/v1/cluster/history: reports gaps in a node's job history, and serves chunks of it to peers."""

import base64
from collections.abc import AsyncIterator, Sequence
from typing import Annotated

import msgspec
from aiohttp import web
from msgspec import Meta, Struct

from cluster.actors.history.cluster_reads import (
    HistoryRead,
    read_for_member,
)
from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.api.nodes.peer_history_client import HISTORY_PATH, READ_PATH, TRANSFER_PATH
from cluster.history.step_journals import Buffer, slices
from cluster.history.transfer.gaps import LogCursor
from cluster.services.access.role_permissions import NODE, RequiredPermission
from cluster.services.base.errors import ProblemError
from cluster.services.base.parameters import Query
from cluster.services.nodes import history_transfer as service
from cluster.services.nodes.history_transfer import HistoryAnswer
from quorate.wire import decoders

routes = Routes("cluster", cells=Cells.NODE)

MEDIA = "application/octet-stream"
ENTRY_MAX = (1 << 62) - 1

EntryIndex = Annotated[int, Meta(ge=1, le=ENTRY_MAX)]


class PieceQuery(Query, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """Selects the jobs that finished after the job `after_id` in the log entry `index`, up to the
    entry `last_index`. Jobs that finished before `since_ms` are left out."""

    index: EntryIndex
    last_index: EntryIndex
    after_id: Annotated[int, Meta(ge=0, le=ENTRY_MAX)] = 0
    since_ms: Annotated[int, Meta(ge=0, le=ENTRY_MAX)] = 0


class HistoryReadRequest(Struct, forbid_unknown_fields=True):
    """`read` says what to read, in a format that is internal to the nodes."""

    read: Annotated[str, Meta(max_length=1 << 20)]


@routes.add(
    "GET",
    HISTORY_PATH,
    "Show the gaps in this node's job history",
    need=RequiredPermission(("read", "node")),
    local=True,
    problems=("history_unavailable",),
)
async def get_history(call: ApiRequest[None, Query]) -> HistoryAnswer:
    return await service.history_status(call.node)


@routes.add(
    "GET",
    TRANSFER_PATH,
    "Get a chunk of this node's job history (called by nodes that lack it)",
    need=NODE,
    media=(MEDIA,),
    local=True,
    problems=("history_lacking", "overloaded", "history_unavailable"),
)
async def get_piece(call: ApiRequest[None, PieceQuery]) -> web.Response:
    query = call.query
    start = LogCursor(query.index, query.after_id)
    return _response_in_slices(
        await service.read_chunk(call.node, start, query.last_index, query.since_ms)
    )


def _response_in_slices(parts: Sequence[Buffer]) -> web.Response:
    """The connection copies what it cannot send at once, so it gets one slice at a time."""

    async def body() -> AsyncIterator[bytes]:
        for part in parts:
            for piece in slices(part):
                yield bytes(piece)

    headers = {"Content-Type": MEDIA, "Content-Length": str(sum(map(len, parts)))}
    return web.Response(body=body(), headers=headers)


@routes.add(
    "POST",
    READ_PATH,
    "Search this node's job history (called by nodes that lack a part of it)",
    need=NODE,
    response_media_type=MEDIA,
    local=True,
    problems=("history_unavailable",),
)
async def read_member_history(call: ApiRequest[HistoryReadRequest, Query]) -> web.Response:
    try:
        read = decoders.decode_msgpack(base64.b64decode(call.body.read), type=HistoryRead)
    except ValueError, RecursionError, msgspec.MsgspecError:
        message = "this is not a read of the history that this release understands"
        raise ProblemError("validation", message, pointer="/read") from None
    found = await read_for_member(call.node, read)
    return _response_in_slices(found.encoded())
