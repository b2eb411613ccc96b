"""Submits a claimed batch to the cluster, and turns the response into an `Outcome`."""

from __future__ import annotations

import re
import time
from collections.abc import Sequence
from datetime import datetime
from functools import cache
from typing import Any

import msgspec

from ...errors import Conflict, PayloadTooLarge, QuorateError, ValidationError, error_from_problem
from ...extend import Transport
from ...wire.bulk_operations import BatchAnswer
from .deferred_rows import route_of
from .insert_in_transaction import as_written
from .row_claims import Claim, Outcome, Row, logger

NUMBER_HEADER = "X-Quorate-Key-Number"
SETTLED = "idempotency_mismatch"  # The cluster already has later batches of this relay.
NO_ROOM = frozenset({"queue_full", "memory_full", "too_busy", "quota_exceeded"})
FORBIDDEN = 403
JOB_SPECIFIC_STATUSES = (
    FORBIDDEN,
    429,
    500,
)  # statuses after which a batch of other jobs may succeed
UNREADABLE = (msgspec.MsgspecError, ValueError, OverflowError, RecursionError)
SMALLER = "keep the data in a table of this database, and submit its key"
NEAR_SECONDS = 60  # Allowance for clock skew.
TIMES = ('"delay_seconds"', '"run_at"')

_decode_answer = msgspec.json.Decoder(BatchAnswer, strict=False).decode
_one_of = msgspec.json.Decoder(msgspec.Raw).decode
_fields_of = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


async def hand_over(transport: Transport, claim: Claim) -> Outcome:
    """Submits the batch and returns its outcome. Raises QuorateError if it must be resent later."""
    began_at = time.monotonic()
    try:
        answer, is_atomic = await _submit(transport, claim.batch, claim.rows)
    except QuorateError as error:
        if error.code == SETTLED:
            return Outcome(claim)
        is_invalid = isinstance(error, ValidationError | Conflict | PayloadTooLarge)
        if (
            not is_invalid
            and error.code not in NO_ROOM
            and error.status not in JOB_SPECIFIC_STATUSES
        ):
            raise
        seconds = time.monotonic() - began_at
        # An earlier attempt may have been accepted, or may still be on its way. An empty batch
        # under the same key either returns that attempt's answer or uses the key up. Only then may
        # the rows go into another batch.
        try:
            answer, is_atomic = await _submit(transport, claim.batch, ())
        except QuorateError:
            raise error from None  # The first error is more informative.
        if not answer.ids:
            return _after_refusal(claim, error, is_invalid)._replace(
                is_whole=is_atomic, seconds=seconds
            )
    return _outcome_of(claim, answer)._replace(is_whole=is_atomic)


def _after_refusal(claim: Claim, error: QuorateError, is_invalid: bool) -> Outcome:
    """Returns the outcome of a batch that the cluster, or a proxy, has refused as a whole."""
    first, ids = claim.rows[0], [row.id for row in claim.rows]
    is_forbidden = error.status == FORBIDDEN and not _forbids_queue(str(error), first)
    if len(ids) == 1 and (is_invalid or is_forbidden):
        return Outcome(claim, {first.id: str(error)})
    if is_invalid:
        return Outcome(claim, {}, ids, is_parted=True)
    return Outcome(claim, {}, ids, no_room=str(error))


def _forbids_queue(detail: str, row: Row) -> bool:
    """Returns whether the relay's API key is limited to other queues. Such a job is not refused,
    because another relay may have a key for its queue."""
    queue = re.escape(route_of(row.job).queue)  # the node may put the tenant's name before it
    return re.match(rf"this key is not for queue .([^.]+\.)?{queue}., ", detail) is not None


async def _submit(
    transport: Transport, batch: str, rows: Sequence[Row]
) -> tuple[BatchAnswer, bool]:
    """Sends the batch. Returns the response, and whether the cluster accepts batches atomically."""
    body = as_written(f"[{','.join(map(text_now, rows))}]").encode()
    headers = {"Idempotency-Key": batch, NUMBER_HEADER: batch.rpartition(".")[2]}
    response = await transport.submit_stored_batch(body, headers)
    is_atomic = NUMBER_HEADER in response.headers
    if not is_atomic:
        _warn_of_old_feature_level()
    try:
        return _decode_answer(response.body), is_atomic
    except msgspec.MsgspecError as error:
        raise QuorateError(f"the node's answer to a batch is malformed: {error}") from error


def _outcome_of(claim: Claim, answer: BatchAnswer) -> Outcome:
    if len(answer.ids) != len(claim.rows):
        raise QuorateError(
            "the response to a batch from the outbox is inconsistent: the node answered "
            f"{len(answer.ids)} ids for {len(claim.rows)} jobs"
        )
    refused: dict[int, str] = {}
    for item in answer.errors:
        if item.code not in NO_ROOM and not _forbids_queue(item.detail, claim.rows[item.index]):
            place = (item.pointer or "").removeprefix(f"/{item.index}") or None
            detail = item.detail
            if item.code == PayloadTooLarge.code:
                detail = f"{detail.partition(': ')[0]}: {SMALLER}"
            problem = {"code": item.code, "detail": detail, "pointer": place}
            refused[claim.rows[item.index].id] = str(error_from_problem(0, problem))
    again = [
        row.id
        for row, job_id in zip(claim.rows, answer.ids, strict=True)
        if job_id is None and row.id not in refused
    ]
    return Outcome(claim, refused, again)


def text_now(row: Row) -> str:
    """Returns the job's JSON, with its delay reduced by the time that it spent in the outbox."""
    try:
        _one_of(row.job)
    except UNREADABLE:  # An edited row could otherwise be read as two jobs.
        return "null"
    if not any(name in row.job for name in TIMES):
        return row.job
    try:
        return _timed(row)
    except UNREADABLE:  # The cluster will report the error.
        return row.job


def _timed(row: Row) -> str:
    fields: dict[str, Any] = _fields_of(row.job)
    delay_seconds = None
    if "delay_seconds" in fields:
        asked = msgspec.json.decode(fields["delay_seconds"], type=float)
        delay_seconds = asked - max(0.0, row.age_seconds)
    elif "run_at" in fields:
        timestamp = msgspec.json.decode(fields["run_at"], type=datetime).timestamp()
        if timestamp > time.time() + NEAR_SECONDS:
            return row.job
        del fields["run_at"]
        delay_seconds = timestamp - time.time()
    if delay_seconds is None:
        return row.job
    fields["delay_seconds"] = round(max(0.0, delay_seconds), 3)
    return msgspec.json.encode(fields).decode()


@cache
def _warn_of_old_feature_level() -> None:
    logger.warning(
        "at its current feature level, the cluster remembers the outbox relay's batches for only "
        "a day, so a longer outage may submit jobs twice. Run `quorate cluster upgrade` to fix "
        "this"
    )
