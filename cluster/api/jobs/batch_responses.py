"""Builds the responses to a batch of jobs, for its route and for fast connections."""

from collections.abc import Iterator, Sequence

from aiohttp import web

from cluster.actors.node_parts import NodeParts
from cluster.api.http.endpoint_framework import respond
from cluster.api.http.idempotency import REPLAYED
from cluster.machine.base.command_results import Submitted
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.state import State
from cluster.services.base.decoding import encode_json
from cluster.services.base.errors import ProblemError
from cluster.services.jobs.batches import GroupedBatch
from cluster.services.jobs.lookup_and_listing import public_id_of
from cluster.services.jobs.submission import submitted_ids, unique_conflict
from quorate.wire.bulk_operations import (
    TAKES_COMPACT_BATCH,
    TAKES_HEADER,
    BatchAnswer,
    BatchError,
    BatchMinimal,
)

ERRORS_AT_ONCE = 200
PUBLIC_IDS_AT_ONCE = 200
LAST_DIGITS = [f"{n:03}" for n in range(1_000)]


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


def unique_keys_response(state: State, result: Submitted) -> tuple[int, bytes]:
    """Returns the status and body of the response for an array of valid jobs with unique keys."""
    ids = submitted_ids(result)
    positions = range(len(ids))
    errors = [
        _batch_error(at, unique_conflict(state, ids[at]), "") for at in positions if ids[at] < 1
    ]
    existing = _duplicate_positions(positions, result)
    body = BatchAnswer(_id_texts(positions, result, len(ids)), errors, existing)
    return 207 if errors else 201, encode_json(body)


def detailed_response(
    node: NodeParts,
    grouped: GroupedBatch,
    result: Submitted,
    count: int,
    pointer: str,
    warnings: list[str],
    *,
    minimal: bool,
    with_public_ids: bool,
) -> Yielding[web.Response]:
    """Builds the response to a batch with errors, warnings, unique keys or public ids."""
    problems = dict(grouped.errors)
    if result.ids is not None:
        for position, job_id in zip(grouped.accepted, result.ids, strict=True):
            if job_id < 1:
                problems[position] = unique_conflict(node.raft.state, job_id)
    errors: list[BatchError] = []
    for index, problem in sorted(problems.items()):
        if index % ERRORS_AT_ONCE == 0:
            yield
        errors.append(_batch_error(index, problem, pointer))
    status = 207 if errors else 201
    headers = dict(REPLAYED) if result.replayed else {}
    if minimal and result.ids is None:
        headers["Preference-Applied"] = "return=minimal"
        return respond(_minimal_answer(result, errors), status, headers)
    existing = _duplicate_positions(grouped.accepted, result)
    body = BatchAnswer(_id_texts(grouped.accepted, result, count), errors, existing, warnings)
    for position, text in enumerate(body.ids if with_public_ids else ()):
        if position % PUBLIC_IDS_AT_ONCE == 0:
            yield
        body.public_ids.append(text and public_id_of(node, int(text)))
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
    ids = '","'.join(_format_id_runs(result.first, result.first + result.count))
    return b'{"ids":["%b"],"errors":[]}' % ids.encode()


def _batch_error(index: int, problem: ProblemError, pointer: str) -> BatchError:
    full_pointer = None if problem.pointer is None else f"{pointer}/{index}{problem.pointer}"
    return BatchError(index, problem.code, problem.detail, full_pointer)


def _id_texts(accepted: Sequence[int], result: Submitted, count: int) -> list[str | None]:
    ids: list[str | None] = [None] * count
    for position, job_id in zip(accepted, submitted_ids(result), strict=True):
        ids[position] = str(job_id) if job_id > 0 else None
    return ids


def _duplicate_positions(accepted: Sequence[int], result: Submitted) -> list[int]:
    """Returns the positions of duplicates: jobs that existed before or occur earlier in the
    batch."""
    if result.ids is None:
        return []
    created = set(range(result.first, result.first + result.count))
    duplicates = []
    for position, job_id in zip(accepted, result.ids, strict=True):
        if job_id in created:
            created.remove(job_id)
        elif job_id > 0:
            duplicates.append(position)
    return duplicates


def _format_id_runs(first: int, end: int) -> Iterator[str]:
    """Formats the job ids in [first, end) for a JSON list, and yields them in runs joined by `","`.
    Up to a thousand consecutive ids differ only in their last three digits, so each run takes a
    single join.
    """
    while first < end:
        thousands, at = divmod(first, 1_000)
        until = min(end, first - at + 1_000)
        if thousands:
            head = str(thousands)
            yield head + f'","{head}'.join(LAST_DIGITS[at : at + until - first])
        else:
            yield '","'.join(map(str, range(first, until)))
        first = until
