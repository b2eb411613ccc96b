"""The plain-HTTP alternative to the worker stream: register, poll for jobs and report results.

It serves workers in other languages and shell scripts. A worker that gets unknown_worker, for
example after it was declared lost, must register again.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

from aiohttp import web
from msgspec import UNSET, DecodeError, Raw, UnsetType, json

from cluster.actors.services_for_api import Services
from cluster.actors.time_slicing import TimeSlicer
from cluster.actors.workers.connection_types import AttemptError
from cluster.actors.workers.long_polls import is_stored_without_speaks
from cluster.api.access.principals import PRINCIPAL
from cluster.api.access.queue_scope import require_this_cell, served_queues
from cluster.api.access.role_permissions import REPORT, WORK
from cluster.api.access.tenant_name_prefixes import without_tenant
from cluster.api.cell_coverage import Cells
from cluster.api.endpoint_framework import ApiRequest, Query, Routes, respond
from cluster.api.errors import ProblemError
from cluster.api.http.client_disconnect import on_client_disconnect
from cluster.api.http.large_responses import until_response_fits
from cluster.api.job_rendering import time_field
from cluster.api.jobs.job_options import to_ms
from cluster.api.jobs.lookup_and_listing import (
    parse_job_id,
    parse_worker_id,
    public_id_of,
    unknown_job,
)
from cluster.api.jobs.output_limits import TOO_LARGE, OutputChecker
from cluster.api.workers.capabilities import missing_speaks, polling_worker_labels
from cluster.api.workers.frame_codec import MESSAGE_CHARACTERS_MAX, truncate_log
from cluster.api.workers.list_and_drain_routes import unknown_worker, visible_worker_id
from cluster.api.workers.record_cpu_and_memory import propose_final_measurement
from cluster.machine import views
from cluster.machine.durable.cleanup_on_cancel import is_uninterruptible
from cluster.machine.jobs import lifecycle
from cluster.machine.shared_value_types import WorkerSpec
from quorate.wire.frames.from_node import Assignment
from quorate.wire.frames.from_worker import LABEL_CHARACTERS_MAX, STEP_BYTES_MAX, PiecesItem
from quorate.wire.parsing.encoded_attributes import NO_PAYLOAD, split_traceparent
from quorate.wire.parsing.size_limits import CHECKPOINT_BYTES_MAX
from quorate.wire.workers import (
    AssignmentAnswer,
    AttemptAnswer,
    CheckpointRequest,
    CompleteRequest,
    FailRequest,
    HeartbeatAnswer,
    HeartbeatRequest,
    HeldAttempt,
    LogRequest,
    PiecesAnswer,
    PiecesRequest,
    PollAnswer,
    PollRequest,
    ProgressRequest,
    RegisteredAnswer,
    ReleaseRequest,
    WorkerRequest,
)

routes = Routes("workers", cells=Cells.NAMED)

NULL_TEXT = Raw(b"null")
NO_ATTEMPT = 0  # Attempts are numbered from 1.
# The outcomes that the worker reported itself, so no late report can follow.
SELF_REPORTED_OUTCOMES = ("failed", "released", "postponed")
# An assignment must be committed first, so a poll that did not wait would never get a job.
POLL_SECONDS_MIN = 0.1
ATTEMPTS_AT_ONCE = 100  # converted between yields


@routes.add(
    "POST",
    "/v1/workers",
    "Register a worker that polls",
    need=WORK,
    answer=RegisteredAnswer,
    status=201,
)
async def register_worker(call: ApiRequest[WorkerRequest, Query]) -> web.Response:
    request, services = call.body, call.services
    ttl_s = services.settings.worker_ttl_seconds
    require_this_cell(services, served_queues(request.queues))
    spec = WorkerSpec(
        request.name or "poll",
        request.slots,
        served_queues(request.queues),
        tuple(request.tasks),
        polling_worker_labels(request),
        round(ttl_s * 1000),
        call.request.remote or "",
        "poll",
    )
    former_id = 0 if request.lost_as is None else parse_worker_id(request.lost_as)
    running = await attempts_of(services, request.running)
    worker_id = await services.polls.register(spec, former_id, running)
    services.registry.note_api_key(worker_id, PRINCIPAL.get().id)
    location = {"Location": f"/v1/workers/w{worker_id}"}
    return respond(RegisteredAnswer(f"w{worker_id}", ttl_s), 201, location)


def assignment_answer(job: Assignment, public_id: str | None) -> AssignmentAnswer:
    payload, traceparent = split_traceparent(job.payload)
    return AssignmentAnswer(
        str(job.job_id),
        job.attempt,
        job.name,
        without_tenant(job.queue),
        Raw(payload),
        job.timeout_ms / 1000,
        time_field(job.deadline_ms),
        job.failures,
        job.max_retries,
        payload != NO_PAYLOAD,
        _checkpoint_of(job),
        traceparent or UNSET,
        _logical_time_of(job),
        public_id or UNSET,
        job.fit or UNSET,
        job.has_locks or UNSET,
        job.overtime_ms / 1000 or UNSET,
    )


def _logical_time_of(job: Assignment) -> dict[str, str] | UnsetType:
    if job.logical is None:
        return UNSET
    names = job.logical.request() | {"schedule_id": without_tenant(job.logical.schedule_id)}
    return job.logical.texts() | names


def _checkpoint_of(job: Assignment) -> Raw | UnsetType:
    """Returns the job's checkpoint if it is JSON. A stream worker may have saved any bytes."""
    try:
        json.decode(job.checkpoint)
    except DecodeError:
        return UNSET
    return Raw(job.checkpoint)


@routes.add(
    "POST",
    "/v1/workers/{worker_id}/poll",
    "Poll for jobs, and wait if none is ready",
    need=WORK,
    forward_timeout_s=90.0,
    cancels_on_disconnect=True,
)
async def poll(call: ApiRequest[PollRequest, Query]) -> PollAnswer:
    worker_id = visible_worker_id(call)
    row = call.services.raft.state.tables.workers.get(worker_id)
    if row is not None and is_stored_without_speaks(row.spec.labels):
        raise missing_speaks()  # The worker can still finish the jobs that it has.
    try:
        wait_s = max(call.body.wait, POLL_SECONDS_MIN)
        on_client_disconnect(call.request, partial(call.services.polls.wake, worker_id))
        jobs = await call.services.polls.poll(
            worker_id,
            call.body.max,
            wait_s,
            call.has_disconnected,
            partial(until_response_fits, call),
        )
    except KeyError:
        raise unknown_worker(worker_id) from None
    if jobs:
        call.proof.mark_proven()  # each was assigned by a log entry, and is handed out only once
    answers = [assignment_answer(job, public_id_of(call.services, job.job_id)) for job in jobs]
    return PollAnswer(answers)


@routes.add(
    "POST",
    "/v1/workers/{worker_id}/heartbeat",
    "Send a heartbeat with the attempts that the worker is running",
    need=REPORT,
)
async def heartbeat(call: ApiRequest[HeartbeatRequest, Query]) -> HeartbeatAnswer:
    worker_id = visible_worker_id(call)
    registry, body = call.services.registry, call.body
    if body.has_exited:
        registry.note_exit(worker_id)
        return HeartbeatAnswer([], [], False)
    if body.blocked_seconds is not None:
        if not registry.blocked(worker_id, body.blocked_seconds):
            raise unknown_worker(worker_id)
        return HeartbeatAnswer([], [], False)
    running, overrunning = [
        await attempts_of(call.services, each) for each in (body.running, body.over)
    ]
    try:
        beat = await call.services.polls.heartbeat(worker_id, running)
    except KeyError:
        raise unknown_worker(worker_id) from None
    registry.set_overrunning(worker_id, overrunning)
    if body.cpu_cores is not None or body.memory_bytes is not None:
        registry.report_usage(worker_id, (body.cpu_cores, body.memory_bytes))
    registry.note_api_key(worker_id, PRINCIPAL.get().id)
    may_finish_attempts = [
        each for each in beat.stopping if is_uninterruptible(call.services.raft.state, each[0])
    ]
    return HeartbeatAnswer(
        await attempt_answers(call.services, beat.to_cancel),
        await attempt_answers(call.services, beat.stopping),
        beat.drains,
        beat.must_resend,
        await attempt_answers(call.services, beat.woken),
        await attempt_answers(call.services, may_finish_attempts),
    )


class _Report(NamedTuple):
    """Identifies the attempt that a request reports on."""

    worker_id: int  # 0: the worker that holds the attempt
    job_id: int
    attempt: int


def identify_report(call: ApiRequest[Any, Query]) -> _Report:
    """Identifies the worker, job and attempt of a report. The request may omit the attempt if that
    is unambiguous."""
    job_id = parse_job_id(call.path("job_id"))
    view = views.job(call.services.raft.state, job_id)
    if view is not None and not PRINCIPAL.get().sees(view.spec.queue):
        raise unknown_job(job_id)
    worker_id_text: str | None = call.body.worker_id
    worker_id = 0 if worker_id_text is None else parse_worker_id(worker_id_text)
    attempt = _reported_attempt(call.services, job_id, call.body.attempt, worker_id)
    return _Report(worker_id, job_id, attempt)


def _reported_attempt(services: Services, job_id: int, attempt: int | None, worker_id: int) -> int:
    """Returns the attempt that a report refers to, which defaults to the running one.

    If a worker that was declared lost could still report on an earlier attempt, the request must
    name its attempt or its worker.
    """
    if attempt is not None:
        return attempt
    view = views.job(services.raft.state, job_id)
    if view is None or view.state != lifecycle.RUNNING:
        return NO_ATTEMPT
    reported = [
        earlier for earlier in view.attempts or () if earlier.outcome in SELF_REPORTED_OUTCOMES
    ]
    if worker_id == view.worker_id or (not worker_id and len(reported) == view.attempt - 1):
        return view.attempt
    if worker_id:
        return NO_ATTEMPT
    raise ProblemError(
        "validation",
        f"job {job_id} was earlier assigned to a worker that may still report: give the "
        "attempt's number in `attempt`",
        pointer="/attempt",
    )


async def _reclaim(services: Services, worker_id: int, job_id: int, attempt: int) -> None:
    """Gives a worker back the attempt whose result it sends after a silence. A worker that has been
    removed must register again instead."""
    is_registered = worker_id in services.raft.state.tables.workers
    if is_registered and not services.registry.runs(worker_id, job_id, attempt):
        await services.registry.reclaim(worker_id, worker_id, [(job_id, attempt)])


def require_current_attempt(services: Services, job_id: int, refused: list[int]) -> None:
    if not refused:
        return
    if not views.was_issued(services.raft.state, job_id):
        raise unknown_job(job_id)
    raise ProblemError(
        "stale_attempt",
        f"this is no longer the current attempt of job {job_id}; the report was ignored",
    )


@routes.add(
    "PUT",
    "/v1/jobs/{job_id}/complete",
    "Report that an attempt succeeded",
    need=REPORT,
    large=True,
    problems=("stale_attempt",),
)
async def complete(call: ApiRequest[CompleteRequest, Query]) -> None:
    request, services = call.body, call.services
    output = None if request.output is UNSET else bytes(request.output)
    worker_id, job_id, attempt = identify_report(call)
    fault = OutputChecker(services.raft, services.settings.output_max_bytes).fault_of(
        job_id, output
    )
    if fault is not None:
        code = "payload_too_large" if fault.code == TOO_LARGE else "validation"
        raise ProblemError(code, fault.message, pointer="/output")
    await _reclaim(services, worker_id, job_id, attempt)
    propose_final_measurement(services, worker_id, job_id, attempt, request)
    refused = await services.registry.complete(
        worker_id, [job_id], [attempt], [output], [truncate_log(request.log)]
    )
    require_current_attempt(services, job_id, refused)


@routes.add(
    "PUT",
    "/v1/jobs/{job_id}/fail",
    "Report that an attempt failed; the cluster decides whether it is retried",
    need=REPORT,
    large=True,
    problems=("stale_attempt",),
)
async def fail(call: ApiRequest[FailRequest, Query]) -> None:
    request, services = call.body, call.services
    worker_id, job_id, attempt = identify_report(call)
    error = AttemptError(
        job_id,
        attempt,
        request.error_type[:LABEL_CHARACTERS_MAX],
        request.error[:MESSAGE_CHARACTERS_MAX],
        request.retryable,
        truncate_log(request.log),
        None if request.retry_after_seconds is None else to_ms(request.retry_after_seconds),
        request.postpones,
        request.is_outage,
        request.shares_call,
        request.keeps_backoff,
    )
    await _reclaim(services, worker_id, job_id, attempt)
    propose_final_measurement(services, worker_id, job_id, attempt, request)
    refused = await services.registry.fail(worker_id, [error])
    require_current_attempt(services, job_id, refused)


@routes.add(
    "PUT",
    "/v1/jobs/{job_id}/progress",
    "Report the progress of an attempt",
    need=REPORT,
    problems=("stale_attempt",),
)
async def progress(call: ApiRequest[ProgressRequest, Query]) -> None:
    request, services = call.body, call.services
    worker_id, job_id, attempt = identify_report(call)
    item = (job_id, attempt, request.fraction, request.message)
    require_current_attempt(services, job_id, services.registry.progress(worker_id, [item]))


@routes.add(
    "PUT",
    "/v1/jobs/{job_id}/checkpoint",
    "Save a checkpoint from which the next attempt can resume",
    need=REPORT,
    problems=("stale_attempt",),
)
async def checkpoint(call: ApiRequest[CheckpointRequest, Query]) -> None:
    state = bytes(call.body.checkpoint)
    if len(state) > CHECKPOINT_BYTES_MAX:
        detail = f"the checkpoint has {len(state)} bytes; {CHECKPOINT_BYTES_MAX} are allowed"
        raise ProblemError("payload_too_large", detail, pointer="/checkpoint")
    worker_id, job_id, attempt = identify_report(call)
    item = (job_id, attempt, b"" if state == NULL_TEXT else state)
    refused = await call.services.registry.checkpoint(worker_id, [item])
    if refused and call.services.registry.runs(worker_id, job_id, attempt):
        # After a 503, a worker would repeat the request and hold back the attempt's failure.
        detail = (
            "the checkpoint was not saved, because the cluster has no room for it. The attempt "
            "continues, and the job keeps its previous checkpoint"
        )
        raise ProblemError("payload_too_large", detail, pointer="/checkpoint")
    require_current_attempt(call.services, job_id, refused)


@routes.add(
    "PUT",
    "/v1/jobs/{job_id}/log",
    "Append to the live log of an attempt; the log to keep is sent with the result",
    need=REPORT,
    problems=("stale_attempt",),
)
async def add_log(call: ApiRequest[LogRequest, Query]) -> None:
    services, text = call.services, truncate_log(call.body.text) or ""
    worker_id, job_id, attempt = identify_report(call)
    refused = services.registry.log(worker_id, [(job_id, attempt, text, call.body.is_all)])
    require_current_attempt(services, job_id, refused)


@routes.add(
    "PUT",
    "/v1/jobs/{job_id}/pieces",
    "Stream chunks of a running job's result to the clients that follow it",
    need=REPORT,
    problems=("stale_attempt",),
)
async def add_pieces(call: ApiRequest[PiecesRequest, Query]) -> PiecesAnswer:
    services, request_body = call.services, call.body
    streams = services.live.streams
    worker_id, job_id, attempt = identify_report(call)
    if not services.registry.runs(worker_id, job_id, attempt):
        if request_body.is_last:  # Readers who have all pieces of the ended attempt get no gap.
            streams.note_end(job_id, attempt, request_body.number - 1)
        require_current_attempt(services, job_id, [job_id])
    next_expected = streams.next_chunk_number(job_id, attempt)
    if (
        next_expected < request_body.number
        and (request_body.oldest or request_body.number) < request_body.number
    ):
        return PiecesAnswer(next_expected)
    step = b"" if request_body.step is UNSET else json.format(request_body.step, indent=-1)
    if len(step) > STEP_BYTES_MAX:
        detail = f"the name of a step may have {STEP_BYTES_MAX} bytes at most"
        raise ProblemError("validation", detail, pointer="/step")
    texts = [json.format(chunk, indent=-1) for chunk in request_body.pieces]
    item = PiecesItem(
        job_id,
        attempt,
        request_body.number,
        texts,
        step,
        request_body.restarts,
        request_body.is_last,
    )
    streams.add_chunks(worker_id, [item], services.data_keys)
    return PiecesAnswer(streams.next_chunk_number(job_id, attempt))


@routes.add(
    "PUT",
    "/v1/jobs/{job_id}/release",
    "Hand an attempt back unfinished; no retry is consumed",
    need=REPORT,
    problems=("stale_attempt",),
)
async def release(call: ApiRequest[ReleaseRequest, Query]) -> None:
    worker_id, job_id, attempt = identify_report(call)
    propose_final_measurement(call.services, worker_id, job_id, attempt, call.body)
    refused = await call.services.registry.release(worker_id, [job_id], [attempt])
    require_current_attempt(call.services, job_id, refused)


async def attempts_of(services: Services, held: Sequence[HeldAttempt]) -> list[tuple[int, int]]:
    """Parses attempts into (job id, attempt) pairs without blocking. Raises ProblemError."""
    slicer, found = TimeSlicer(services.clock, is_urgent=True), list[tuple[int, int]]()
    for start in range(0, len(held), ATTEMPTS_AT_ONCE):
        part = held[start : start + ATTEMPTS_AT_ONCE]
        found += [(parse_job_id(each.job_id), each.attempt) for each in part]
        await slicer.step()
    return found


async def attempt_answers(
    services: Services, attempts: Sequence[tuple[int, int]]
) -> list[AttemptAnswer]:
    """Converts (job id, attempt) pairs to their API form without blocking the event loop."""
    slicer, answers = TimeSlicer(services.clock, is_urgent=True), list[AttemptAnswer]()
    for start in range(0, len(attempts), ATTEMPTS_AT_ONCE):
        part = attempts[start : start + ATTEMPTS_AT_ONCE]
        answers += [AttemptAnswer(str(job_id), attempt) for job_id, attempt in part]
        await slicer.step()
    return answers
