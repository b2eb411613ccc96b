"""POST /v1/jobs/batch: submits many jobs in one request. This is the API's hot path."""

from functools import partial
from typing import Annotated

from aiohttp import web
from msgspec import Meta

from cluster.actors.time_slicing import TimeSlicer
from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, ExtraResponse, Routes, respond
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
from cluster.api.jobs.batch_responses import accepted_response, detailed_response
from cluster.services.access.role_permissions import SUBMIT_JOBS
from cluster.services.base.parameters import Query
from cluster.services.jobs import batch_submission as service
from cluster.services.jobs.submission import (
    AtomicBatchKey,
    submitted_ids,
)
from quorate.wire.bulk_operations import (
    BatchAnswer,
    BatchMinimal,
    BatchRequest,
)
from quorate.wire.shards import OTHER_CELL, SHARD_KEY_HEADER

routes = Routes("jobs", cells=Cells.NAMED)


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
    batch = await service.prepare_batch(
        node,
        slicer,
        items,
        partial(request_key, request, call.raw, node),
        is_from_relay=KEY_NUMBER.name in request.headers,
        names_shard=SHARD_KEY_HEADER in request.headers,
    )
    key, grouped = batch.key, batch.grouped
    if isinstance(key, AtomicBatchKey):
        with service.with_error_pointers(grouped, pointer):
            result = await service.submit_atomic(node, key, grouped, batch.admission_problems)
        count = max(batch.count, len(grouped.accepted))
        response = await slicer.run(
            detailed_response(
                node,
                grouped,
                result,
                count,
                pointer,
                batch.warnings,
                minimal=False,
                with_public_ids=wants_public_ids,
            )
        )
        if key.is_counted:
            response.headers[KEY_NUMBER.name] = key.key.rpartition(".")[2]
        return response
    result, further_warnings = await service.submit_fitting(
        node, key, grouped, batch.admission_problems, batch.count, pointer
    )
    warnings = batch.warnings + further_warnings
    if result.replayed and len(submitted_ids(result)) != len(grouped.accepted):
        items, _ = await slicer.run(
            decode_batch(call.raw, content_type, service.job_bytes_max(node))
        )
        grouped = await service.original_grouping(node, items, result)
    minimal = "return=minimal" in request.headers.get("Prefer", "") and not wants_public_ids
    if not grouped.errors and result.ids is None and not (warnings or wants_public_ids):
        headers, body = accepted_response(result, minimal)
        return respond(body, 201, headers)
    return await slicer.run(
        detailed_response(
            node,
            grouped,
            result,
            batch.count,
            pointer,
            warnings,
            minimal=minimal,
            with_public_ids=wants_public_ids,
        )
    )
