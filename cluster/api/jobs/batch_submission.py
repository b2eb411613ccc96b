"""POST /v1/jobs/batch: submits many jobs in one request. This is the API's hot path."""

from __future__ import annotations

from typing import Annotated

from aiohttp import web
from msgspec import Meta

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, ExtraResponse, Routes, respond
from cluster.api.http.idempotency import REPLAYED
from cluster.api.http.submission_keys import (
    FROM_JOB,
    IDEMPOTENCY_KEY,
    KEY_NUMBER,
    KEY_TTL,
    PREFER,
    PREFERENCE_APPLIED,
    request_key,
)
from cluster.api.jobs.batch_body import check_batch_size, decode_batch
from cluster.machine.base.feature_levels import LEVEL_18
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.command_results import Submitted
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.role_permissions import SUBMIT_JOBS
from cluster.services.access.sending_job import SENDING_JOB
from cluster.services.base.decoding import encode_json
from cluster.services.base.errors import ProblemError
from cluster.services.base.parameters import Query
from cluster.services.jobs import batch_submission as service
from cluster.services.jobs.batches import CompactBatch, GroupedBatch
from cluster.services.jobs.declared_task_defaults import (
    batch_with_defaults,
    has_declarations,
    sets_retries,
)
from cluster.services.jobs.lookup_and_listing import public_id_of
from cluster.services.jobs.request_to_job_groups import group_jobs
from cluster.services.jobs.shard_placement import Batch, Shards
from cluster.services.jobs.submission import (
    AtomicBatchKey,
    queues_named,
    submitted_ids,
    unique_conflict,
)
from cluster.services.jobs.submission_warnings import batch_warnings, payload_warnings
from quorate.wire.bulk_operations import (
    TAKES_COMPACT_BATCH,
    TAKES_HEADER,
    BatchAnswer,
    BatchError,
    BatchMinimal,
    BatchRequest,
)
from quorate.wire.shards import OTHER_CELL, SHARD_KEY_HEADER

routes = Routes("jobs", cells=Cells.NAMED)

ERRORS_AT_ONCE = 200
PUBLIC_IDS_AT_ONCE = 200


class BatchQuery(Query, forbid_unknown_fields=True, frozen=True):
    public_ids: Annotated[bool, Meta(description="Also return each job's public id.")] = False


@routes.add(
    "POST",
    "/v1/jobs/batch",
    "Submit up to 10,000 jobs; 207 when some were refused",
    need=SUBMIT_JOBS,
    body=BatchRequest,
    decodes=False,
    large=True,
    fills_memory=True,
    answer=BatchAnswer,
    status=201,
    other_responses=(
        ExtraResponse(
            201, BatchMinimal, "With `Prefer: return=minimal`: only the first and last id"
        ),
        ExtraResponse(207, BatchAnswer, "Some jobs were refused; `errors` lists them"),
        ExtraResponse(
            207,
            BatchMinimal,
            "Some jobs were refused, and the request had `Prefer: return=minimal`",
        ),
    ),
    media=("application/json", "application/x-ndjson", "application/msgpack"),
    headers=(IDEMPOTENCY_KEY, KEY_TTL, FROM_JOB, KEY_NUMBER, PREFER),
    response_headers=(PREFERENCE_APPLIED,),
    problems=("queue_full", "idempotency_mismatch", "spans_cells", OTHER_CELL),
)
async def submit_batch(call: ApiRequest[None, BatchQuery]) -> web.Response:
    node, request = call.node, call.request
    wants_public_ids = call.query.public_ids
    slicer = TimeSlicer(node.clock)
    content_type = request.headers.get("Content-Type")
    items, pointer = await slicer.run(
        decode_batch(call.raw, content_type, service.job_bytes_max(node))
    )
    check_batch_size(len(items), pointer)
    if SENDING_JOB.get() is not None:
        from cluster.services.jobs.tenant_placement import placed_batch

        items = await slicer.run(placed_batch(node, items))
    elif has_declarations(node) or sets_retries(items):
        items = await slicer.run(batch_with_defaults(node, items))
    items = await _within_shard(node, items, request)
    heads = [items.head] if isinstance(items, CompactBatch) else items
    warnings = await slicer.run(batch_warnings(node, heads))
    warnings += await slicer.run(payload_warnings(node, items))
    queues = queues_named(heads)
    key = request_key(request, call.raw, node, queues)
    grouped = await slicer.run(group_jobs(items, node.clock.now_ms(), node.settings))
    admission_problems = await slicer.run(service.refuse_overflow(node, grouped))
    if isinstance(key, AtomicBatchKey):
        with service.with_error_pointers(grouped, pointer):
            result = await service.submit_atomic(node, key, grouped, admission_problems)
        count = max(len(items), len(grouped.accepted))
        answer = await slicer.run(_answer(call, grouped, result, count, pointer, False, warnings))
        if key.is_counted:
            answer.headers[KEY_NUMBER.name] = key.key.rpartition(".")[2]
        return answer
    result, further_warnings = await service.submit_fitting(
        node, key, grouped, admission_problems, len(items), pointer
    )
    warnings += further_warnings
    if result.replayed and len(submitted_ids(result)) != len(grouped.accepted):
        grouped = await _original_grouping(call, result)
    minimal = "return=minimal" in request.headers.get("Prefer", "") and not wants_public_ids
    if not grouped.errors and result.ids is None and not (warnings or wants_public_ids):
        headers, body = accepted_response(result, minimal)
        return respond(body, 201, headers)
    return await slicer.run(_answer(call, grouped, result, len(items), pointer, minimal, warnings))


async def _within_shard(node: NodeParts, items: Batch, request: web.Request) -> Batch:
    """An outbox batch is never forwarded, because only this cell knows whether it is a repeat."""
    if (shards := Shards.of(node)) is None:
        return items
    is_from_relay = KEY_NUMBER.name in request.headers
    try:
        checked = await shards.checked_batch(items)
    except ProblemError as problem:
        if problem.code != "spans_cells" or not is_from_relay:
            raise
        raise ProblemError(
            OTHER_CELL,
            "This batch of an outbox has a job that does not belong to the cell "
            f"{shards.own_cell}.",
        ) from None
    is_divided = is_from_relay or SHARD_KEY_HEADER in request.headers or PRINCIPAL.get().is_pinned
    # A sharded client of release 0.7.0 does not say that it divides its batches.
    if not is_divided and node.raft.feature_level >= LEVEL_18:
        shards.require_one_value()
    return checked


def accepted_response(result: Submitted, minimal: bool) -> tuple[dict[str, str], bytes]:
    """Returns the headers and body that answer a fully accepted batch without unique keys."""
    offers_compact = result.count > 1  # The compact form does not help single jobs.
    headers = {TAKES_HEADER: TAKES_COMPACT_BATCH} if offers_compact else {}
    if result.replayed:
        headers.update(REPLAYED)
    if not minimal:
        return headers, _all_ids(result)
    headers["Preference-Applied"] = "return=minimal"
    return headers, encode_json(_minimal_answer(result, []))


async def _original_grouping(call: ApiRequest[None, BatchQuery], result: Submitted) -> GroupedBatch:
    """Reconstructs which jobs a repeated batch created the first time, when some of them would be
    rejected now. It validates them at time 0, because their timestamps were valid then."""
    slicer, kind = TimeSlicer(call.node.clock), call.request.headers.get("Content-Type")
    items, _ = await slicer.run(decode_batch(call.raw, kind, service.job_bytes_max(call.node)))
    grouped = await slicer.run(group_jobs(items, 0, call.node.settings))
    if len(submitted_ids(result)) == len(grouped.accepted):
        return grouped
    last = result.first + result.count - 1
    raise ProblemError(
        "conflict",
        f"this batch repeats an earlier request that was accepted in part, as jobs {result.first} "
        f"to {last}; the node can no longer match those ids to the items of the batch, so look "
        "those jobs up instead",
    )


def _answer(
    call: ApiRequest[None, BatchQuery],
    grouped: GroupedBatch,
    result: Submitted,
    count: int,
    pointer: str,
    minimal: bool,
    warnings: list[str],
) -> Yielding[web.Response]:
    problems = dict(grouped.errors)
    if result.ids is not None:
        for position, job_id in zip(grouped.accepted, result.ids, strict=True):
            if job_id < 1:
                problems[position] = unique_conflict(job_id)
    errors: list[BatchError] = []
    for index, problem in sorted(problems.items()):
        if index % ERRORS_AT_ONCE == 0:
            yield
        errors.append(service.error(index, problem, pointer))
    status = 207 if errors else 201
    headers = dict(REPLAYED) if result.replayed else {}
    if minimal and result.ids is None:
        headers["Preference-Applied"] = "return=minimal"
        return respond(_minimal_answer(result, errors), status, headers)
    existing = service.duplicate_positions(grouped.accepted, result)
    body = BatchAnswer(
        service.id_texts(grouped.accepted, result, count), errors, existing, warnings
    )
    for position, text in enumerate(body.ids if call.query.public_ids else ()):
        if position % PUBLIC_IDS_AT_ONCE == 0:
            yield
        body.public_ids.append(text and public_id_of(call.node, int(text)))
    return respond(body, status, headers or None)


def _minimal_answer(result: Submitted, errors: list[BatchError]) -> BatchMinimal:
    if not result.count:
        return BatchMinimal(None, None, 0, errors)
    last = result.first + result.count - 1
    return BatchMinimal(str(result.first), str(last), result.count, errors)


def _all_ids(result: Submitted) -> bytes:
    """Builds the response body for a fully accepted batch. Ids need no JSON escaping."""
    if not result.count:
        return encode_json(BatchAnswer([], []))
    ids = '","'.join(service.format_id_runs(result.first, result.first + result.count))
    return b'{"ids":["%b"],"errors":[]}' % ids.encode()
