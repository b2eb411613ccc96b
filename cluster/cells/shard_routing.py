"""Finds the shard of a request that the router would otherwise send to the caller's usual cell.

The handlers make the same decision for the requests that reach them. Deciding here too lets a
request go straight to its shard, also while `home` is down.
"""

from aiohttp import web
from msgspec import Struct, to_builtins

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.api.http.endpoint_framework import EndpointHandler
from cluster.api.http.minimal_http import BATCH_PATH, JOBS_PATH
from cluster.api.http.submission_keys import KEY_NUMBER
from cluster.api.jobs.batch_body import check_batch_size, decode_batch
from cluster.machine.reducers.cells import directory
from cluster.machine.state import State
from cluster.services.access.principals import PRINCIPAL
from cluster.services.base.decoding import BodyDecoder
from cluster.services.base.errors import ProblemError
from cluster.services.jobs.batches import CompactBatch
from cluster.services.jobs.shard_placement import Shards
from cluster.services.limits.shard_limits import has_sharded_jobs
from quorate.wire.jobs import JobRequest
from quorate.wire.mailboxes import AddressedMessageRequest
from quorate.wire.queues import QueueChange
from quorate.wire.shard_rules import is_switch
from quorate.wire.shards import cell_number_in

MESSAGES_PATH = "/v1/messages"
_QUEUE_CHANGE = BodyDecoder(QueueChange, False)
_DECODERS: dict[str, BodyDecoder[Struct]] = {
    JOBS_PATH: BodyDecoder(JobRequest, False),
    MESSAGES_PATH: BodyDecoder(AddressedMessageRequest, False),
}


def cell_of_outbox_batch(state: State, request: web.Request) -> str:
    """Returns the cell for which a relay has named this batch, or "". Only that cell knows whether
    the batch was accepted before, so it gets every copy, whichever relay sends it."""
    if KEY_NUMBER.name not in request.headers:
        return ""
    number = cell_number_in(request.headers.get("Idempotency-Key", ""))
    return next((row.name for row in directory.cells(state).active() if row.number == number), "")


async def switches_sharded_queue(
    node: NodeParts, request: web.Request, handler: EndpointHandler, *, is_sent_here: bool
) -> bool:
    """Returns whether a write only pauses or resumes a queue that has sharded jobs. If another cell
    has sent the request here, this cell may not have the application yet."""
    if handler.endpoint.is_partial_update:
        raw = await handler.read(request)
        change = await _QUEUE_CHANGE.read(raw, request.headers.get("Content-Type"), node.clock)
        if not is_switch(to_builtins(change)):
            return False
    queue = request.match_info["name"]
    if is_sent_here:
        return directory.owner_of(node.raft.state, queue) is None
    return queue == "*" or has_sharded_jobs(node, queue)


async def shard_of_request(
    node: NodeParts, request: web.Request, handler: EndpointHandler, *, spans_cells: bool
) -> str:
    """Returns the cell of a request's sharded or home jobs, or "" if it has none. If its names and
    ids span cells, only dependencies get a cell, whose handler refuses them one by one. Raises
    ProblemError for a batch whose jobs belong to several cells."""
    path = handler.endpoint.path
    if path not in (BATCH_PATH, *_DECODERS) or (shards := Shards.of(node)) is None:
        return ""
    if handler.endpoint.method == "GET":
        query = request.query
        if not (query.get("name") and query.get("unique_key")) or PRINCIPAL.get().is_pinned:
            return ""
        return shards.cell_of_unique_key(query["name"], query.get("queue", ""), query["unique_key"])
    if KEY_NUMBER.name in request.headers:
        return ""
    raw = await handler.read(request)
    try:
        body = await _decoded(node, raw, request.headers.get("Content-Type"), path)
    except ProblemError:
        return ""  # The handler reports the error.
    if isinstance(body, AddressedMessageRequest):
        if body.job is None:
            return shards.cell_of_unique_key(
                body.task or "", body.queue or "", body.unique_key or ""
            )
        body = body.job
    jobs = body if isinstance(body, list) else [body]
    if spans_cells and not any(getattr(each, "depends_on", None) for each in jobs):
        return ""
    return await shards.cell_of_batch(jobs)


async def _decoded(node: NodeParts, raw: bytes, content_type: str | None, path: str) -> object:
    if path != BATCH_PATH:
        return await _DECODERS[path].read(raw, content_type, node.clock)
    items, pointer = await TimeSlicer(node.clock).run(decode_batch(raw, content_type, len(raw)))
    check_batch_size(len(items), pointer)
    return items.as_requests() if isinstance(items, CompactBatch) else items
