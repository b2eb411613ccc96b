"""Joins concurrent submissions into batch requests, because one HTTP request per job would cap a
client at a few thousand jobs per second.

A single submission is sent at once. Submissions that arrive during a request share the next one.
"""

import asyncio
import logging
import math
import re
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import NamedTuple

import msgspec

from ..errors import (
    BatchRefused,
    ClientClosed,
    ClosedMeanwhile,
    OutcomeUnknown,
    PayloadTooLarge,
    QuorateError,
    Unavailable,
    ValidationError,
    error_from_problem,
)
from ..wire import decoders
from ..wire.bulk_operations import TAKES_COMPACT_BATCH, TAKES_HEADER, BatchAnswer
from ..wire.parent_jobs import RUNS_MAX, encode_batch
from ..wire.parsing.locate_unpaired_surrogate import HALF_CHARACTER, find_lone_surrogate
from ..wire.parsing.nesting_depth import BODY_NESTED_MAX, is_too_deep
from .current_job import CURRENT, RunningJob
from .full_cluster import NO_ROOM_CODES, SHARING_JOBS, RoomWait
from .job_request_builder import EncodedBatch, JobRequest, encode_requests, encoded_size
from .job_tenant import NAMED_PARENTS, SERVED_TENANTS, as_parent, is_in_job, job_tenant, lacks_job
from .transport import Transport

COALESCE_JOBS_MAX = 1_000
BATCH_JOBS_MAX = 5_000  # for one explicit submit_many request
WARNINGS_MAX = 1_000
JOB_WITHOUT_TENANT = "-"  # Jobs share no request with other callers, who must not use the reserve.
RETRY_TOLERANCE = 0.1  # Calls that began within this fraction of the retry time may fail together.

logger = logging.getLogger("quorate.submissions")
_warned: set[str] = set()  # Reasons why no worker can take a job. Each is logged once per process.


class ExistingJobId(str):
    """A job id that refers to an existing job with the same unique key. A plain `str` id refers to
    a job that the submission created."""

    __slots__ = ()


def is_new(job_id: str) -> bool:
    """Returns whether the submission that returned this id created the job."""
    return not isinstance(job_id, ExistingJobId)


_NO_ID_OR_ERROR = "the node's response to a submission has neither an id nor an error for this job"
# A JSON pointer: the job's index in a batch, then a field.
_BATCH_POINTER = re.compile(r"/([0-9]{1,6})(/.*)?", re.DOTALL)
_check_json_syntax = msgspec.json.Decoder(msgspec.Raw).decode
_decode_batch_response = decoders.decoder(BatchAnswer, strict=False).decode


IdsAndErrors = tuple[list[str | None], dict[int, QuorateError]]


# In the task of a `BatchingSubmitter`: the parents by the `id` of each encoded job, because a
# request may repeat only a part of the batch.
_PARENTS: ContextVar[dict[int, str] | None] = ContextVar("quorate_parents", default=None)


async def post_batch(
    transport: Transport, jobs: Sequence[bytes], waited_seconds: float = 0.0
) -> IdsAndErrors:
    """Sends encoded jobs. Returns the ids (None for a refused job) and the errors by index. An
    invalid job does not make the other jobs fail."""
    try:
        ids, errors = await _post(transport, jobs, waited_seconds)
        if errors and is_in_job():
            return await _repost_for_room(transport, jobs, (ids, errors))
        return ids, errors
    except ValidationError as error:
        refusal = error
    return await _repost_valid_jobs(transport, jobs, refusal, waited_seconds)


async def _post(transport: Transport, jobs: Sequence[bytes], waited_seconds: float) -> IdsAndErrors:
    """Sends one request. The leader usually receives it in `Acceptor.try_submit`."""
    compact_body = (
        jobs.together() if type(jobs) is EncodedBatch and transport.accepts_compact_batch else None
    )
    if (parents := _PARENTS.get()) is not None:
        NAMED_PARENTS.set(encode_batch([parents.get(id(job), "") for job in jobs]))
    body = compact_body or b"[" + b",".join(jobs) + b"]"
    try:
        response = await transport.request(
            "POST",
            "/v1/jobs/batch",
            body,
            answer_seconds=Transport.answer_seconds_for(body),
            waited_seconds=waited_seconds,
        )
    except ValidationError:
        if compact_body is None:
            raise
        # Send the jobs separately encoded, so that the node names the invalid one.
        transport.accepts_compact_batch = False
        return await _post(transport, [*jobs], waited_seconds)
    if TAKES_HEADER in response.headers:
        transport.accepts_compact_batch = response.headers[TAKES_HEADER] == TAKES_COMPACT_BATCH
    return _ids_and_errors(response.body, len(jobs))


def _ids_and_errors(body: bytes, job_count: int) -> IdsAndErrors:
    """Decodes the response to a batch submission, and logs its warnings."""
    try:
        response = _decode_batch_response(body)
    except msgspec.MsgspecError as error:
        raise OutcomeUnknown(
            f"the node's response to a batch submission is malformed: {error}; "
            "the jobs may have been submitted"
        ) from error
    if len(response.ids) != job_count:
        raise OutcomeUnknown(
            "the response to a batch submission is inconsistent: the node answered "
            f"{len(response.ids)} ids for {job_count} jobs"
        )
    if response.warnings:
        _warn(response.warnings)
    ids = response.ids
    for index in response.existing:
        if 0 <= index < len(ids) and (job_id := ids[index]) is not None:
            ids[index] = ExistingJobId(job_id)
    errors = {}
    for item in response.errors:
        # The caller sees only its own job.
        pointer = (item.pointer or "").removeprefix(f"/{item.index}")
        problem = {"code": item.code, "detail": item.detail, "pointer": pointer or None}
        errors[item.index] = error_from_problem(0, problem)
    return ids, errors


async def _repost_for_room(
    transport: Transport, jobs: Sequence[bytes], posted: IdsAndErrors
) -> IdsAndErrors:
    """Sends the part of a job's batch again for which the cluster had no room. The node refuses
    that request as a whole, and the transport then waits for room."""
    ids, errors = posted
    indexes = [index for index in sorted(errors) if errors[index].code in NO_ROOM_CODES]
    if not 0 < len(indexes) < len(jobs):
        return posted
    try:
        new_ids, new_errors = await post_batch(transport, [jobs[index] for index in indexes])
    except QuorateError as error:
        new_ids, new_errors = _all_refused(len(indexes), error)
    for index, job_id in zip(indexes, new_ids, strict=True):
        ids[index] = job_id
        del errors[index]
    return ids, errors | {indexes[n]: error for n, error in new_errors.items()}


async def _repost_valid_jobs(
    transport: Transport, jobs: Sequence[bytes], refusal: ValidationError, waited_seconds: float
) -> IdsAndErrors:
    """Sends a request again without the jobs that made the node refuse all of it, because they are
    invalid JSON or depend on unknown jobs."""
    errors = {
        index: json_error for index, job in enumerate(jobs) if (json_error := _json_error(job))
    }
    errors |= _errors_by_job(refusal, len(jobs))
    if not errors and len(jobs) > 1:
        raise refusal
    errors = errors or {0: refusal}
    indexes = [index for index in range(len(jobs)) if index not in errors]
    ids: list[str | None] = [None] * len(jobs)
    if indexes:
        valid = [jobs[index] for index in indexes]
        valid_ids, valid_errors = await post_batch(transport, valid, waited_seconds)
        errors |= {indexes[n]: error for n, error in valid_errors.items()}
        for index, job_id in zip(indexes, valid_ids, strict=True):
            ids[index] = job_id
    return ids, dict(sorted(errors.items()))


def _errors_by_job(error: ValidationError, count: int) -> dict[int, QuorateError]:
    """Splits the error of a batch of `count` jobs into errors by job index."""
    errors: dict[int, QuorateError] = {}
    for field_error in error.errors:
        match = _BATCH_POINTER.fullmatch(str(field_error.get("pointer")))
        if match and int(match[1]) < count:
            problem = {"code": error.code, "detail": field_error.get("detail"), "pointer": match[2]}
            errors.setdefault(int(match[1]), error_from_problem(error.status, problem))
    return errors


def _json_error(job: bytes) -> QuorateError | None:
    """Returns the reason why an encoded job is not readable JSON, or None if it is readable."""
    try:
        job.decode()
        _check_json_syntax(job)
        is_deep = is_too_deep(job, BODY_NESTED_MAX)
    except RecursionError:
        is_deep = True
    except (UnicodeDecodeError, msgspec.DecodeError) as error:
        has_lone_surrogate = (
            isinstance(error, msgspec.DecodeError) and find_lone_surrogate(job) is not None
        )
        return ValidationError(
            HALF_CHARACTER if has_lone_surrogate else f"this job is not valid JSON: {error}"
        )
    return ValidationError("this job is nested too deeply") if is_deep else None


def _all_refused(count: int, error: QuorateError) -> IdsAndErrors:
    return [None] * count, dict.fromkeys(range(count), error)


def _warn(warnings: Sequence[str]) -> None:
    """Logs the node's warnings about submitted jobs, each reason once."""
    for warning in warnings:  # job 17: it needs 9 gpu, ...
        job, _, reason = warning.partition(": ")
        if reason not in _warned and len(_warned) < WARNINGS_MAX:
            _warned.add(reason)
            if not job.startswith("job "):
                logger.warning("%s", warning)
                continue
            logger.warning(
                "%s was accepted, but waits because no worker can take it: %s", job, reason
            )


async def submit_one(transport: Transport, request: JobRequest) -> str:
    """Submits one job in its own request and returns its id. Raises the node's error for the
    job."""
    (job_id,), errors = await post_batch(transport, encode_requests((request,)))
    if errors or job_id is None:
        raise errors.get(0) or OutcomeUnknown(_NO_ID_OR_ERROR)
    return job_id


async def submit_all(transport: Transport, requests: Sequence[JobRequest]) -> list[str]:
    """Submits jobs in as few requests as the limits allow, and returns their ids.

    Raises BatchRefused if any job was refused, or if a later request failed. The error lists the
    accepted jobs, so that the caller does not submit them twice.
    """
    encoded = encode_requests(requests)
    ids: list[str | None] = []
    errors: dict[int, QuorateError] = {}
    start = 0
    while start < len(encoded):
        end = _chunk_end(encoded, start, BATCH_JOBS_MAX, transport.part_bytes_max)
        try:
            chunk_ids, chunk_errors = await post_batch(transport, encoded[start:end])
        except PayloadTooLarge as error:
            if _shrink_requests(transport, encoded[start:end]):
                continue
            if len(encoded) == 1:
                raise
            chunk_ids, chunk_errors = _all_refused(1, error)
        except QuorateError as error:
            if error.code == "spans_cells" and len(_by_tenant(encoded[start:end])) > 1:
                end, parts = len(encoded), _by_tenant(encoded[start:])
                chunk_ids, chunk_errors = await _submit_parts(transport, [*requests][start:], parts)
            elif any(ids):
                end = len(encoded)
                chunk_ids, chunk_errors = _all_refused(end - start, error)
            else:
                raise
        ids += chunk_ids
        errors.update({start + index: error for index, error in chunk_errors.items()})
        start = end
    if errors:
        raise BatchRefused([None if job_id is None else str(job_id) for job_id in ids], errors)
    return [job_id for job_id in ids if job_id is not None]


async def _submit_parts(
    transport: Transport, requests: Sequence[JobRequest], parts: Sequence[Sequence[int]]
) -> IdsAndErrors:
    """Submits each list of indexes separately. After an outage has used up the retry time, the
    remaining parts fail without being sent."""
    ids: dict[int, str | None] = {}
    errors: dict[int, QuorateError] = {}
    outage: QuorateError | None = None
    for part in parts:
        if outage is not None:
            errors |= dict.fromkeys(part, Unavailable(f"this job was not sent, because: {outage}"))
            continue
        try:
            accepted = await submit_all(transport, [requests[index] for index in part])
            ids.update(zip(part, accepted, strict=True))
        except BatchRefused as refusal:
            ids.update(zip(part, refusal.ids, strict=True))
            errors |= {part[index]: error for index, error in refusal.errors.items()}
        except QuorateError as error:
            errors |= dict.fromkeys(part, error)
            outage = error if isinstance(error, Unavailable | OutcomeUnknown) else None
    return [*map(ids.get, range(len(requests)))], dict(sorted(errors.items()))


def _shrink_requests(transport: Transport, refused: Sequence[bytes]) -> bool:
    """Halves the request size limit after a request was too large. Returns False for a single job,
    which cannot be split. The real limit may be a proxy's, which the client cannot look up."""
    if len(refused) > 1:
        transport.part_bytes_max = (encoded_size(refused) + len(refused)) // 2
    return len(refused) > 1


def _chunk_end(encoded: Sequence[bytes], start: int, jobs_max: int, bytes_max: int) -> int:
    """Returns the end index of the longest chunk within both limits, with at least one job."""
    largest_chunk = encoded[start : start + jobs_max]
    if encoded_size(largest_chunk) + len(largest_chunk) <= bytes_max:
        return start + len(largest_chunk)
    size = 0
    for index in range(start, min(len(encoded), start + jobs_max)):
        size += len(encoded[index]) + 1
        if size > bytes_max and index > start:
            return index
    return min(len(encoded), start + jobs_max)


class _PendingSubmission(NamedTuple):
    job: bytes
    future: asyncio.Future[str]
    queued_at: float
    sender: Callable[[], RunningJob] | None
    parent: str


class _Queued(msgspec.Struct):
    queue: object = ""


def _by_tenant(jobs: Sequence[bytes]) -> list[list[int]]:
    """Groups the indexes of encoded jobs by the tenants of their queues."""
    parts: dict[str, list[int]] = {}
    for index, job in enumerate(jobs):
        queue = "" if _json_error(job) else decoders.decode(job, type=_Queued).queue
        tenant, dot, _ = str(queue).partition(".")
        parts.setdefault(tenant if dot else "", []).append(index)
    return [*parts.values()]


def _divided(batch: Sequence[_PendingSubmission]) -> list[Sequence[_PendingSubmission]]:
    """Divides a batch that spans cells by the tenants of its queues, and keeps each tenant's jobs
    in order. A batch of one tenant is halved, so that only a job that itself spans cells fails."""
    parts, middle = _by_tenant([item.job for item in batch]), len(batch) // 2
    if len(parts) == 1:
        return [batch[:middle], batch[middle:]]
    return [[batch[index] for index in part] for part in parts]


class BatchingSubmitter:
    """Joins the single submissions of one client on one event loop into batches.

    While the cluster is unreachable, a call waits behind the request in progress. That wait counts
    towards the call's retry time. A call whose time is used up fails with that request's error.
    """

    def __init__(self, transport: Transport, tenant: str = "") -> None:
        self._transport = transport
        self._tenant = tenant
        self._by_tenant: dict[str, BatchingSubmitter] = {}  # A request acts for one tenant.
        self._pending: list[_PendingSubmission] = []
        self._sender: asyncio.Task[None] | None = None
        self._outage_since = math.inf  # Start of the current outage; infinite if there is none.

    async def submit(self, request: JobRequest) -> str:
        """Submits a job and returns its id. Raises only errors that concern this job."""
        tenant = "*" if SERVED_TENANTS and lacks_job() else job_tenant()
        if (sender := CURRENT.get(None)) is not None:
            tenant = tenant or JOB_WITHOUT_TENANT
        if tenant != self._tenant:
            if tenant not in self._by_tenant:
                self._by_tenant[tenant] = BatchingSubmitter(self._transport, tenant)
            return await self._by_tenant[tenant].submit(request)
        self._transport.session()  # raises ClientClosed
        loop = asyncio.get_running_loop()
        (job,) = encode_requests((request,))
        room_wait: RoomWait | None = None
        while True:
            future: asyncio.Future[str] = loop.create_future()
            self._pending.append(_PendingSubmission(job, future, loop.time(), sender, as_parent()))
            if self._sender is None:
                self._sender = loop.create_task(self._send_until_empty())
            try:
                return await future  # `_send_batch` resolves it.
            except QuorateError as error:
                if sender is None or error.code not in NO_ROOM_CODES:
                    raise
                room_wait = room_wait or RoomWait()
                await room_wait.pause(error)

    async def _send_until_empty(self) -> None:
        """Sends batches until the queue is empty, and passes each error to the affected callers."""
        try:
            while self._pending:
                end = self._batch_end()
                batch, self._pending = self._pending[:end], self._pending[end:]
                # Drop the jobs of callers that were cancelled before sending.
                batch = [item for item in batch if not item.future.done()]
                if batch:
                    await self._send_batch(batch)
        finally:
            self._sender = None
            for item in self._pending:  # only after an abort of this task
                item.future.cancel()

    async def _send_batch(self, batch: Sequence[_PendingSubmission]) -> None:
        """Posts the jobs, and gives each caller its job's id or error."""
        started_at = asyncio.get_running_loop().time()
        waited_seconds = max(0.0, started_at - max(batch[0].queued_at, self._outage_since))
        if batch[0].sender is not None:
            SHARING_JOBS.set([item.sender for item in batch if item.sender is not None])
        _PARENTS.set({id(item.job): item.parent for item in batch if item.parent} or None)
        NAMED_PARENTS.set("")  # This task has the context of an earlier caller.
        try:
            jobs = [item.job for item in batch]
            try:
                ids, errors = await post_batch(self._transport, jobs, waited_seconds)
            except QuorateError as error:
                if error.code != "spans_cells" or len(batch) == 1:
                    raise
                for part in _divided(batch):
                    await self._send_batch(part)
                return
        except Exception as error:
            self._on_batch_failed(batch, error, started_at)
            return
        except asyncio.CancelledError:
            for item in batch:
                item.future.cancel()
            raise
        self._outage_since = math.inf
        for index, (item, job_id) in enumerate(zip(batch, ids, strict=True)):
            if item.future.done():
                continue
            if job_id is not None and index not in errors:
                item.future.set_result(job_id)
            else:
                item.future.set_exception(errors.get(index) or OutcomeUnknown(_NO_ID_OR_ERROR))

    def _on_batch_failed(
        self, batch: Sequence[_PendingSubmission], error: Exception, started_at: float
    ) -> None:
        """Queues a batch again if it was only too large, and otherwise fails its callers."""
        jobs = [item.job for item in batch]
        if isinstance(error, PayloadTooLarge) and _shrink_requests(self._transport, jobs):
            self._pending = [*batch, *self._pending]
            return
        if isinstance(error, QuorateError) and error.code in NO_ROOM_CODES and batch[0].sender:
            self._outage_since = math.inf  # Jobs wait for room, however long that takes.
        elif isinstance(error, Unavailable):
            self._outage_since = min(self._outage_since, started_at)
            self._fail_expired(str(error))
        failure = ClosedMeanwhile() if type(error) is ClientClosed else error
        for item in batch:
            if not item.future.done():
                item.future.set_exception(failure)

    def _batch_end(self) -> int:
        candidates = [item.job for item in self._pending[:COALESCE_JOBS_MAX]]
        end = _chunk_end(candidates, 0, COALESCE_JOBS_MAX, self._transport.part_bytes_max)
        if end > RUNS_MAX:  # The parents must fit into a header.
            parents = [item.parent for item in self._pending[:end]]
            changes = [n for n in range(1, end) if parents[n] != parents[n - 1]]
            end = min([end, *changes[RUNS_MAX - 1 :]])
        # Later calls have more retry time left, so they go in another batch.
        if self._outage_since < math.inf:
            cutoff = (
                self._pending[0].queued_at
                + self._transport.effective_retry_seconds * RETRY_TOLERANCE
            )
            while self._pending[end - 1].queued_at > cutoff:
                end -= 1
        return end

    def _fail_expired(self, reason: str) -> None:
        """Fails the queued calls whose retry time is used up, without sending their jobs."""
        effective_retry_seconds = self._transport.effective_retry_seconds * (1 - RETRY_TOLERANCE)
        cutoff = asyncio.get_running_loop().time() - effective_retry_seconds
        if self._outage_since > cutoff:
            return
        count = sum(1 for item in self._pending if item.queued_at <= cutoff)
        expired, self._pending = self._pending[:count], self._pending[count:]
        for item in expired:
            if not item.future.done():
                item.future.set_exception(Unavailable(reason))
