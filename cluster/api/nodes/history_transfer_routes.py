"""/v1/cluster/history: reports gaps in a node's job history, and serves chunks of it to peers."""

from __future__ import annotations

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
from cluster.actors.services_for_api import Services
from cluster.api.access.role_permissions import NODE, RequiredPermission
from cluster.api.cell_coverage import Cells
from cluster.api.endpoint_framework import ApiRequest, Query, Routes
from cluster.api.errors import ProblemError
from cluster.api.job_rendering import time_field
from cluster.api.nodes.peer_history_client import HISTORY_PATH, READ_PATH, TRANSFER_PATH
from cluster.history.step_journals import Buffer, slices
from cluster.history.transfer.fsynced_history_range import durable_range
from cluster.history.transfer.gaps import LogCursor
from cluster.history.transfer.send_and_receive_thread import HistoryBusyError, RangeMissingError
from quorate.wire import decoders
from quorate.wire.base import Time

routes = Routes("cluster", cells=Cells.NODE)

MEDIA = "application/octet-stream"
ENTRY_MAX = (1 << 62) - 1

EntryIndex = Annotated[int, Meta(ge=1, le=ENTRY_MAX)]


class LackAnswer(Struct):
    """A gap: this node lacks some jobs that finished in the log entries from `first_index` to
    `last_index`. All those jobs finished at or before `until`."""

    first_index: int
    last_index: int
    until: Time | None


class HistoryAnswer(Struct):
    """The state of this node's job history. It is complete up to the log entry `complete_to`,
    except for the gaps in `lacks`. Jobs that finished before `kept_from` may have been pruned.
    `activity` is complete, waiting (for the next try), fetching (from `source`), or unavailable (no
    member has the missing jobs). If a lack of disk space has shortened the retention,
    `successes_kept_seconds` and `failures_kept_seconds` say how far back the history is whole."""

    node_id: str
    cluster_id: str
    complete: bool
    activity: str
    complete_to: int
    kept_from: Time | None
    lacks: list[LackAnswer]
    source: str | None
    rows_fetched: int
    bytes_fetched: int
    pieces_fetched: int
    pieces_refused: int
    last_error: str | None
    successes_kept_seconds: float | None = None
    failures_kept_seconds: float | None = None


class PieceQuery(Query, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """Selects the jobs that finished after the job `after_id` in the log entry `index`, up to the
    entry `last_index`. Jobs that finished before `since_ms` are left out."""

    index: EntryIndex
    last_index: EntryIndex
    after_id: Annotated[int, Meta(ge=0, le=ENTRY_MAX)] = 0
    since_ms: Annotated[int, Meta(ge=0, le=ENTRY_MAX)] = 0


@routes.add(
    "GET",
    HISTORY_PATH,
    "Show the gaps in this node's job history",
    need=RequiredPermission(("read", "node")),
    local=True,
    problems=("history_unavailable",),
)
async def get_history(call: ApiRequest[None, Query]) -> HistoryAnswer:
    return await _status(call.services)


async def _status(services: Services) -> HistoryAnswer:
    history, fetcher = services.history, services.fetcher
    stored_range = await durable_range(history, services.raft.applied_index)
    counts = history.exchange.counts
    successes_ms, failures_ms = history.retention_reached_ms()
    return HistoryAnswer(
        node_id=services.raft.node_id,
        cluster_id=fetcher.cluster_id,
        complete=history.is_complete and not stored_range.gaps,
        activity=fetcher.activity,
        complete_to=stored_range.complete_to,
        kept_from=time_field(stored_range.pruned_ms),
        lacks=[
            LackAnswer(gap.first_index, gap.last_index, time_field(gap.until_ms))
            for gap in stored_range.gaps
        ],
        source=fetcher.source_id or None,
        rows_fetched=counts["rows_fetched"],
        bytes_fetched=counts["bytes_fetched"],
        pieces_fetched=fetcher.counts["pieces_fetched"],
        pieces_refused=fetcher.counts["pieces_refused"],
        last_error=fetcher.last_error or None,
        successes_kept_seconds=successes_ms / 1000 or None,
        failures_kept_seconds=failures_ms / 1000 or None,
    )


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
    query, services = call.query, call.services
    start = LogCursor(query.index, query.after_id)
    try:
        sealed = await services.history.exchange.next_message(
            services.fetcher.transfer_codec(), start, query.last_index, query.since_ms
        )
    except RangeMissingError as error:
        raise ProblemError("history_lacking", str(error)) from None
    except HistoryBusyError as error:
        raise ProblemError("overloaded", str(error)) from None
    return _response_in_slices(sealed)


def _response_in_slices(parts: Sequence[Buffer]) -> web.Response:
    """The connection copies what it cannot send at once, so it gets one slice at a time."""

    async def body() -> AsyncIterator[bytes]:
        for part in parts:
            for piece in slices(part):
                yield bytes(piece)

    headers = {"Content-Type": MEDIA, "Content-Length": str(sum(map(len, parts)))}
    return web.Response(body=body(), headers=headers)


class HistoryReadRequest(Struct, forbid_unknown_fields=True):
    """`read` says what to read, in a format that is internal to the nodes."""

    read: Annotated[str, Meta(max_length=1 << 20)]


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
    except (ValueError, RecursionError, msgspec.MsgspecError):
        message = "this is not a read of the history that this release understands"
        raise ProblemError("validation", message, pointer="/read") from None
    found = await read_for_member(call.services, read)
    return _response_in_slices(found.encoded())
