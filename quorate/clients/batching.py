"""Joins concurrent submissions into batch requests, because one HTTP request per job would cap a
client at a few thousand jobs per second.

A lone submission leaves at once; what arrives while a request is under way shares the next one.
"""

from __future__ import annotations

import asyncio
import logging
import math
import re
from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec

from ..errors import (
    BatchRefused,
    ClientClosed,
    ClosedMeanwhile,
    PayloadTooLarge,
    QuorateError,
    Unavailable,
    ValidationError,
    error_from_problem,
)
from ..wire.many_jobs import TAKES_ALIKE, TAKES_HEADER, BatchAnswer
from ..wire.parsing.nesting import BODY_NESTED_MAX, is_too_deep
from ..wire.parsing.surrogates import HALF_CHARACTER, find_half
from .requests import AlikeTexts, JobRequest, size_of, texts_of
from .transport import ATTEMPT_TIMEOUT_SECONDS, Transport

COALESCE_JOBS_MAX = 1_000
BATCH_JOBS_MAX = 5_000  # for one explicit submit_many request
SLOWEST_BYTES_PER_SECOND = 200_000  # of a way to the cluster that is still used
TOLD_MAX = 1_000
ALIKE_SHARE = 0.1  # of the patience: calls so close to each other may fail together

logger = logging.getLogger("quorate.submissions")
_told: set[str] = set()  # reasons why jobs wait; once in a process is enough


class Existing(str):
    """The id of a job that was there before, under its unique key. Every other id is of a job that
    its submission has created."""

    __slots__ = ()


def is_new(job_id: str) -> bool:
    """Whether its submission has created the job."""
    return not isinstance(job_id, Existing)


_TRACE = re.compile(rb',"traceparent":"[0-9a-f-]*"}\Z')  # the last field of a request
_PLACE = re.compile(r"/([0-9]{1,6})(/.*)?", re.DOTALL)  # of a job in a batch, and of a part of it
_pass_over = msgspec.json.Decoder(msgspec.Raw).decode
_decode_answer = msgspec.json.Decoder(BatchAnswer, strict=False).decode


Posted = tuple[list[str | None], dict[int, QuorateError]]


async def post_batch(
    transport: Transport, jobs: Sequence[bytes], waited_seconds: float = 0.0
) -> Posted:
    """One batch request of encoded jobs: ids (None where refused) and the errors by index. Nodes of
    an earlier release refuse to hear of traces, and get such jobs once more without."""
    ids, errors = await _post(transport, jobs, waited_seconds)
    places = [place for place, error in errors.items() if is_about_trace(error)]
    if places:
        untraced = [_TRACE.sub(b"}", jobs[place]) for place in places]
        again, refused = await _post(transport, untraced, waited_seconds)
        for n, place in enumerate(places):
            ids[place] = again[n]
            del errors[place]
            if n in refused:
                errors[place] = refused[n]
    return ids, errors


def is_about_trace(error: QuorateError) -> bool:
    return (getattr(error, "pointer", None) or "").endswith("/traceparent")


async def _post(transport: Transport, jobs: Sequence[bytes], waited_seconds: float) -> Posted:
    together = jobs.together() if isinstance(jobs, AlikeTexts) and transport.takes_alike else None
    body = together or b"[" + b",".join(jobs) + b"]"
    try:
        response = await transport.request(
            "POST",
            "/v1/jobs/batch",
            body,
            answer_seconds=ATTEMPT_TIMEOUT_SECONDS + len(body) / SLOWEST_BYTES_PER_SECOND,
            waited_seconds=waited_seconds,
        )
    except ValidationError as error:
        if together is None or error.is_repeated:
            raise
        transport.takes_alike = False  # which of them is wrong is told when each has its text
        return await _post(transport, [*jobs], waited_seconds)
    if TAKES_HEADER in response.headers:
        transport.takes_alike = response.headers[TAKES_HEADER] == TAKES_ALIKE
    try:
        answer = _decode_answer(response.body)
    except msgspec.MsgspecError as error:
        raise QuorateError(f"the node's answer to a batch is malformed: {error}") from error
    if len(answer.ids) != len(jobs):
        raise QuorateError(f"the node answered {len(answer.ids)} ids for {len(jobs)} jobs")
    _warn(answer.warnings)
    ids = answer.ids
    for place in answer.existing:
        if 0 <= place < len(ids) and (job_id := ids[place]) is not None:
            ids[place] = Existing(job_id)
    errors = {}
    for item in answer.errors:
        pointer = (item.pointer or "").removeprefix(f"/{item.index}")  # others are none of its own
        problem = {"code": item.code, "detail": item.detail, "pointer": pointer or None}
        errors[item.index] = error_from_problem(0, problem)
    return ids, errors


async def _post_readable(
    transport: Transport, jobs: Sequence[bytes], waited_seconds: float = 0.0
) -> Posted:
    """`post_batch` without those that have the whole request refused: no node can read them as
    JSON, or they wait for jobs that nobody knows. They are looked for once that has happened."""
    try:
        return await post_batch(transport, jobs, waited_seconds)
    except ValidationError as error:
        if error.is_repeated:
            raise  # an answer was lost before, so all of them may have been accepted
        errors = {place: fault for place, job in enumerate(jobs) if (fault := _fault_of(job))}
        errors |= _told_apart(error, len(jobs))
        if not errors and len(jobs) > 1:
            raise
        errors = errors or {0: error}
    places = [place for place in range(len(jobs)) if place not in errors]
    ids: list[str | None] = [None] * len(jobs)
    if places:
        good = [jobs[place] for place in places]
        good_ids, good_errors = await _post_readable(transport, good, waited_seconds)
        errors |= {places[n]: error for n, error in good_errors.items()}
        for place, job_id in zip(places, good_ids, strict=True):
            ids[place] = job_id
    return ids, dict(sorted(errors.items()))


def _told_apart(error: ValidationError, count: int) -> dict[int, QuorateError]:
    """What the refusal of so many jobs says of some of them."""
    found: dict[int, QuorateError] = {}
    for each in error.errors:
        place = _PLACE.fullmatch(str(each.get("pointer")))
        if place and int(place[1]) < count:
            problem = {"code": error.code, "detail": each.get("detail"), "pointer": place[2]}
            found.setdefault(int(place[1]), error_from_problem(error.status, problem))
    return found


def _fault_of(job: bytes) -> QuorateError | None:
    """Why it cannot be read as JSON; None if it can."""
    try:
        job.decode()
        _pass_over(job)
        is_deep = is_too_deep(job, BODY_NESTED_MAX)
    except RecursionError:
        is_deep = True
    except (UnicodeDecodeError, msgspec.DecodeError) as error:
        is_half = isinstance(error, msgspec.DecodeError) and find_half(job) is not None
        return ValidationError(HALF_CHARACTER if is_half else f"this job is no JSON: {error}")
    return ValidationError("this job is nested too deeply") if is_deep else None


def _refused(count: int, error: QuorateError) -> Posted:
    return [None] * count, dict.fromkeys(range(count), error)


def _warn(warnings: Sequence[str]) -> None:
    """Jobs that no worker could take wait, and whoever submits them should hear of it."""
    for warning in warnings:  # job 17: it needs 9 gpu, ...
        reason = warning.partition(": ")[2]
        if reason not in _told and len(_told) < TOLD_MAX:
            _told.add(reason)
            logger.warning("no worker can take %s", warning)


async def submit_one(transport: Transport, request: JobRequest) -> str:
    """Submits one job in a request of its own. Raises what the server said about the job."""
    (job_id,), errors = await _post_readable(transport, texts_of((request,)))
    if errors or job_id is None:
        raise errors.get(0) or QuorateError("the node gave neither an id nor an error for this job")
    return job_id


async def submit_all(transport: Transport, requests: Sequence[JobRequest]) -> list[str]:
    """Submits in as few requests as the limits allow. BatchRefused if any job was refused, also
    because a later request failed: whoever repeated them all would submit the first ones twice."""
    encoded = texts_of(requests)
    ids: list[str | None] = []
    errors: dict[int, QuorateError] = {}
    start = 0
    while start < len(encoded):
        end = _chunk_end(encoded, start, BATCH_JOBS_MAX, transport.part_bytes_max)
        try:
            chunk_ids, chunk_errors = await _post_readable(transport, encoded[start:end])
        except PayloadTooLarge as error:
            if _is_cut(transport, encoded[start:end]):
                continue
            if len(encoded) == 1:
                raise
            chunk_ids, chunk_errors = _refused(1, error)
        except QuorateError as error:
            if not any(ids):
                raise
            end = len(encoded)
            chunk_ids, chunk_errors = _refused(end - start, error)
        ids += chunk_ids
        errors.update({start + index: error for index, error in chunk_errors.items()})
        start = end
    if errors:
        raise BatchRefused([None if job_id is None else str(job_id) for job_id in ids], errors)
    return [job_id for job_id in ids if job_id is not None]


def _is_cut(transport: Transport, refused: Sequence[bytes]) -> bool:
    """Whether jobs that are too large together can go in smaller requests, as all do from now on.
    The limit is that of the cluster, or of a proxy before it, which tells nobody."""
    if len(refused) > 1:
        transport.part_bytes_max = (size_of(refused) + len(refused)) // 2
    return len(refused) > 1


def _chunk_end(encoded: Sequence[bytes], start: int, jobs_max: int, bytes_max: int) -> int:
    """The end of the longest chunk from `start` within both limits; at least one job."""
    most = encoded[start : start + jobs_max]
    if size_of(most) + len(most) <= bytes_max:
        return start + len(most)
    size = 0
    for index in range(start, min(len(encoded), start + jobs_max)):
        size += len(encoded[index]) + 1
        if size > bytes_max and index > start:
            return index
    return min(len(encoded), start + jobs_max)


class _Waiting(NamedTuple):
    job: bytes
    accepted: asyncio.Future[str]
    since: float


class Submitter:
    """Coalesces single submissions of one client on one event loop.

    While no node answers, a call waits for the request before it. That counts as its own patience,
    and whoever has none left hears what the others heard."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._waiting: list[_Waiting] = []
        self._sender: asyncio.Task[None] | None = None
        self._away_since = math.inf  # the cluster, as far as the last request knows

    async def submit(self, request: JobRequest) -> str:
        """The id of the accepted job; raises what the server said about this job alone."""
        self._transport.session()  # raises ClientClosed
        loop = asyncio.get_running_loop()
        future: asyncio.Future[str] = loop.create_future()
        self._waiting.append(_Waiting(texts_of((request,))[0], future, loop.time()))
        if self._sender is None:
            self._sender = loop.create_task(self._send())
        return await future

    async def _send(self) -> None:
        """Sends until nothing waits. Each failure goes to the callers it concerns."""
        try:
            while self._waiting:
                end = self._batch_end()
                batch, self._waiting = self._waiting[:end], self._waiting[end:]
                # A caller that gave up before its job left does not want it any more.
                batch = [item for item in batch if not item.accepted.done()]
                if batch:
                    await self._send_batch(batch)
        finally:
            self._sender = None
            for item in self._waiting:  # only after an abort of this task
                item.accepted.cancel()

    def _batch_end(self) -> int:
        first = [item.job for item in self._waiting[:COALESCE_JOBS_MAX]]
        end = _chunk_end(first, 0, COALESCE_JOBS_MAX, self._transport.part_bytes_max)
        if self._away_since < math.inf:  # who has come much later goes on for longer
            latest = self._waiting[0].since + self._transport.patience_seconds * ALIKE_SHARE
            while self._waiting[end - 1].since > latest:
                end -= 1
        return end

    def _give_up(self, trouble: str) -> None:
        """Nothing is sent any more for those who have waited for as long as a lone call would."""
        patience_seconds = self._transport.patience_seconds * (1 - ALIKE_SHARE)
        latest = asyncio.get_running_loop().time() - patience_seconds
        if self._away_since > latest:
            return
        count = sum(1 for item in self._waiting if item.since <= latest)
        given_up, self._waiting = self._waiting[:count], self._waiting[count:]
        for item in given_up:
            if not item.accepted.done():
                item.accepted.set_exception(Unavailable(trouble))

    async def _send_batch(self, batch: Sequence[_Waiting]) -> None:
        outcome: list[Any]
        began_at = asyncio.get_running_loop().time()
        waited_seconds = max(0.0, began_at - max(batch[0].since, self._away_since))
        try:
            jobs = [item.job for item in batch]
            ids, errors = await _post_readable(self._transport, jobs, waited_seconds)
            self._away_since = math.inf
            refused = QuorateError("the node gave neither an id nor an error for this job")
            outcome = [
                errors.get(index, refused if job_id is None else job_id)
                for index, job_id in enumerate(ids)
            ]
        except Exception as error:
            if isinstance(error, PayloadTooLarge) and _is_cut(
                self._transport, [item.job for item in batch]
            ):
                self._waiting = [*batch, *self._waiting]
                return
            told = ClosedMeanwhile() if type(error) is ClientClosed else error
            outcome = [told] * len(batch)
            if isinstance(error, Unavailable):
                self._away_since = min(self._away_since, began_at)
                self._give_up(str(error))
        except asyncio.CancelledError:
            for item in batch:
                item.accepted.cancel()
            raise
        for item, result in zip(batch, outcome, strict=True):
            if item.accepted.done():
                continue
            if isinstance(result, BaseException):
                item.accepted.set_exception(result)
            else:
                item.accepted.set_result(result)
