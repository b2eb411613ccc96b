"""Registers the workers that poll for jobs, and commits their results."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

from msgspec import UNSET, DecodeError, Raw, UnsetType, json

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.actors.workers.connection_types import AttemptError
from cluster.actors.workers.long_polls import is_stored_without_speaks
from cluster.machine import views
from cluster.machine.reducers.durable.cleanup_on_cancel import is_uninterruptible
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.workers.capability_labels import RESIZE_LABEL, TYPES_LABEL, WAKING_LABEL
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.queue_scope import require_this_cell, served_queues
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.base.errors import ProblemError
from cluster.services.base.job_ids import parse_job_id, unknown_job
from cluster.services.base.times import time_field, to_ms
from cluster.services.jobs.lookup_and_listing import parse_worker_id, public_id_of
from cluster.services.jobs.output_limits import TOO_LARGE, OutputChecker
from cluster.services.workers.capabilities import missing_speaks, polling_worker_labels
from cluster.services.workers.management import require_visible_worker, unknown_worker
from cluster.services.workers.record_cpu_and_memory import propose_final_measurement
from cluster.services.workers.reports import MESSAGE_CHARACTERS_MAX, truncate_log
from quorate.wire.frames import TYPES, WAKING
from quorate.wire.frames.from_node import Assignment
from quorate.wire.frames.from_worker import (
    LABEL_CHARACTERS_MAX,
    STEP_BYTES_MAX,
    AttemptUsage,
    PiecesItem,
)
from quorate.wire.parsing.encoded_attributes import NO_PAYLOAD, split_traceparent
from quorate.wire.parsing.size_limits import CHECKPOINT_BYTES_MAX
from quorate.wire.parsing.value_types import problem_with_types
from quorate.wire.workers import (
    AssignmentAnswer,
    AttemptAnswer,
    CheckpointRequest,
    CompleteManyAnswer,
    CompleteManyRequest,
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

NULL_TEXT = Raw(b"null")
NO_ATTEMPT = 0  # Attempts are numbered from 1.
# The outcomes that the worker reported itself, so no late report can follow.
SELF_REPORTED_OUTCOMES = ("failed", "released", "postponed")
ATTEMPTS_AT_ONCE = 100  # converted between yields


# An assignment must be committed first, so a poll that did not wait would never get a job.
POLL_SECONDS_MIN = 0.1


async def register(node: NodeParts, request: WorkerRequest, address: str) -> RegisteredAnswer:
    ttl_s = node.settings.worker_ttl_seconds
    require_this_cell(node, served_queues(request.queues))
    spec = WorkerSpec(
        name=request.name or "poll",
        slots=request.slots,
        queues=served_queues(request.queues),
        tasks=tuple(request.tasks),
        labels=polling_worker_labels(request),
        ttl_ms=round(ttl_s * 1000),
        address=address,
        protocol="poll",
    )
    former_id = 0 if request.lost_as is None else parse_worker_id(request.lost_as)
    running = await attempts_of(node, request.running)
    worker_id = await node.polls.register(spec, former_id, running)
    node.registry.note_api_key(worker_id, PRINCIPAL.get().id)
    return RegisteredAnswer(f"w{worker_id}", ttl_s)


def require_polling_worker(node: NodeParts, worker_id: int) -> None:
    """Raises ProblemError if the caller may not see the worker, or if it may get no jobs."""
    require_visible_worker(node, worker_id)
    row = node.raft.state.tables.workers.get(worker_id)
    if row is not None and is_stored_without_speaks(row.spec.labels):
        raise missing_speaks()  # The worker can still finish the jobs that it has.


async def poll(
    node: NodeParts,
    worker_id: int,
    request: PollRequest,
    has_disconnected: Callable[[], bool],
    until_memory_for: Callable[[int], Awaitable[None]],
) -> PollAnswer:
    """Waits for jobs. `until_memory_for` waits until the node may load that many bytes."""
    wait_s = max(request.wait, POLL_SECONDS_MIN)
    try:
        polled = await node.polls.poll(
            worker_id, request.max, wait_s, has_disconnected, until_memory_for
        )
    except KeyError:
        raise unknown_worker(worker_id) from None
    return PollAnswer(
        jobs=[_assignment_answer(job, public_id_of(node, job.job_id)) for job in polled.jobs],
        speaks=_shared_capabilities(node, worker_id) or UNSET,
        woken=[AttemptAnswer(str(job_id), attempt) for job_id, attempt in polled.woken] or UNSET,
        heartbeat_now=polled.heartbeat_now or UNSET,
    )


def _shared_capabilities(node: NodeParts, worker_id: int) -> list[str]:
    """Returns the capabilities that a Python worker of 0.9.0 uses only once a node has confirmed
    them."""
    row = node.raft.state.tables.workers.get(worker_id)
    if row is None:
        return []
    by_label = {TYPES_LABEL: TYPES, WAKING_LABEL: WAKING}
    return [name for label, name in by_label.items() if label in row.spec.labels]


def _assignment_answer(job: Assignment, public_id: str | None) -> AssignmentAnswer:
    payload, traceparent = split_traceparent(job.payload)
    return AssignmentAnswer(
        job_id=str(job.job_id),
        attempt=job.attempt,
        name=job.name,
        queue=without_tenant(job.queue),
        payload=Raw(payload),
        timeout_seconds=job.timeout_ms / 1000,
        deadline=time_field(job.deadline_ms),
        failures=job.failures,
        max_retries=job.max_retries,
        has_payload=payload != NO_PAYLOAD,
        checkpoint=_checkpoint_of(job),
        traceparent=traceparent or UNSET,
        logical_time=_logical_time_of(job),
        public_id=public_id or UNSET,
        fit=job.fit or UNSET,
        has_locks=job.has_locks or UNSET,
        overtime_seconds=job.overtime_ms / 1000 or UNSET,
        hides_logical_time=job.hides_logical_time or UNSET,
        payload_types=job.payload_types or UNSET,
        progress_timeout_seconds=job.progress_timeout_ms / 1000 or UNSET,
        has_steps=job.has_steps or UNSET,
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


async def heartbeat(node: NodeParts, worker_id: int, body: HeartbeatRequest) -> HeartbeatAnswer:
    require_visible_worker(node, worker_id)
    registry = node.registry
    if body.has_exited:
        registry.note_exit(worker_id)
        return HeartbeatAnswer([], [], False)
    if body.blocked_seconds is not None:
        if not registry.blocked(worker_id, body.blocked_seconds):
            raise unknown_worker(worker_id)
        return HeartbeatAnswer([], [], False)
    running, overrunning = [await attempts_of(node, each) for each in (body.running, body.over)]
    usage = [
        AttemptUsage(*key, round(each.cpu_seconds * 1e6), each.memory_bytes)
        for key, each in zip(await attempts_of(node, body.job_usage), body.job_usage, strict=True)
    ]
    try:
        beat = await node.polls.heartbeat(worker_id, running)
    except KeyError:
        raise unknown_worker(worker_id) from None
    registry.set_overrunning(worker_id, overrunning)
    registry.report_job_usage(worker_id, usage)
    if body.cpu_cores is not None or body.memory_bytes is not None:
        registry.report_usage(worker_id, (body.cpu_cores, body.memory_bytes))
    registry.note_api_key(worker_id, PRINCIPAL.get().id)
    may_finish_attempts = [
        each for each in beat.stopping if is_uninterruptible(node.raft.state, each[0])
    ]
    return HeartbeatAnswer(
        cancel=await attempt_answers(node, beat.to_cancel),
        stop=await attempt_answers(node, beat.stopping),
        drain=beat.drains,
        tell_again=beat.must_resend,
        woken=await attempt_answers(node, beat.woken),
        may_finish=await attempt_answers(node, may_finish_attempts),
        slots=_slots_to_tell(node, worker_id),
    )


def _slots_to_tell(node: NodeParts, worker_id: int) -> int | None:
    row = node.raft.state.tables.workers.get(worker_id)
    return row.spec.slots if row is not None and RESIZE_LABEL in row.spec.labels else None


class Report(Protocol):
    """The fields that all reports about a running job have."""

    @property
    def worker_id(self) -> str | None: ...

    @property
    def attempt(self) -> int | None: ...


def identify_report(node: NodeParts, job_id: int, request: Report) -> tuple[int, int]:
    """Returns the worker's id and the attempt of a report. The request may omit the attempt if
    that is unambiguous."""
    view = views.job(node.raft.state, job_id)
    if view is not None and not PRINCIPAL.get().sees(view.spec.queue):
        raise unknown_job(job_id)
    worker_id = 0 if request.worker_id is None else parse_worker_id(request.worker_id)
    attempt = _reported_attempt(node, job_id, request.attempt, worker_id)
    return worker_id, attempt


def _reported_attempt(node: NodeParts, job_id: int, attempt: int | None, worker_id: int) -> int:
    """Returns the attempt that a report refers to, which defaults to the running one.

    If a worker that was declared lost could still report on an earlier attempt, the request must
    name its attempt or its worker.
    """
    if attempt is not None:
        return attempt
    view = views.job(node.raft.state, job_id)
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


async def _reclaim(node: NodeParts, worker_id: int, job_id: int, attempt: int) -> None:
    """Gives a worker back the attempt whose result it sends after a silence. A worker that has been
    removed must register again instead."""
    is_registered = worker_id in node.raft.state.tables.workers
    if is_registered and not node.registry.runs(worker_id, job_id, attempt):
        await node.registry.reclaim(worker_id, worker_id, [(job_id, attempt)])


def require_current_attempt(node: NodeParts, job_id: int, refused: list[int]) -> None:
    if not refused:
        return
    if not views.was_issued(node.raft.state, job_id):
        raise unknown_job(job_id)
    raise ProblemError(
        "stale_attempt",
        f"this is no longer the current attempt of job {job_id}; the report was ignored",
    )


async def complete(node: NodeParts, job_id: int, request: CompleteRequest) -> None:
    output = None if request.output is UNSET else bytes(request.output)
    worker_id, attempt = identify_report(node, job_id, request)
    fault = OutputChecker(node.raft, node.settings.output_max_bytes).fault_of(job_id, output)
    if fault is not None:
        code = "payload_too_large" if fault.code == TOO_LARGE else "validation"
        raise ProblemError(code, fault.message, pointer="/output")
    types = request.output_types or None
    if types and (problem := problem_with_types(types)):
        raise ProblemError("validation", problem, pointer="/output_types")
    await _reclaim(node, worker_id, job_id, attempt)
    propose_final_measurement(node, worker_id, job_id, attempt, request)
    refused = await node.registry.complete(
        worker_id,
        [job_id],
        [attempt],
        [output],
        [truncate_log(request.log)],
        [types] if types else None,
    )
    require_current_attempt(node, job_id, refused)


async def complete_many(
    node: NodeParts, worker_id: int, request: CompleteManyRequest
) -> CompleteManyAnswer:
    """Commits the results that need no further handling, and leaves the others to `complete`."""
    require_visible_worker(node, worker_id)
    if worker_id not in node.raft.state.tables.workers:
        raise unknown_worker(worker_id)
    checker = OutputChecker(node.raft, node.settings.output_max_bytes)
    slicer = TimeSlicer(node.clock, is_urgent=True)
    reported: list[tuple[int, int]] = []
    attempts: dict[int, int] = {}
    outputs: list[bytes | None] = []
    logs: list[str | None] = []
    for each in request.jobs:
        job_id = parse_job_id(each.job_id)
        reported.append((job_id, each.attempt))
        output = None if each.output is UNSET else bytes(each.output)
        is_new = job_id not in attempts and _may_report(node, worker_id, job_id, each.attempt)
        if is_new and checker.fault_of(job_id, output) is None:
            attempts[job_id] = each.attempt
            outputs.append(output)
            logs.append(truncate_log(each.log))
        await slicer.step()
    if attempts:
        numbers = [*attempts.values()]
        for job_id in await node.registry.complete(worker_id, [*attempts], numbers, outputs, logs):
            del attempts[job_id]
    refused = [each for each in reported if each not in attempts.items()]
    return CompleteManyAnswer(await attempt_answers(node, refused))


def _may_report(node: NodeParts, worker_id: int, job_id: int, attempt: int) -> bool:
    if not node.registry.runs(worker_id, job_id, attempt):
        return False
    job = node.raft.state.tables.jobs.get(job_id)
    return job is not None and PRINCIPAL.get().sees(job.spec_row.spec.queue)


async def fail(node: NodeParts, job_id: int, request: FailRequest) -> None:
    worker_id, attempt = identify_report(node, job_id, request)
    error = AttemptError(
        job_id=job_id,
        attempt=attempt,
        error_type=request.error_type[:LABEL_CHARACTERS_MAX],
        error_message=request.error[:MESSAGE_CHARACTERS_MAX],
        retryable=request.retryable,
        log=truncate_log(request.log),
        retry_after_ms=None
        if request.retry_after_seconds is None
        else to_ms(request.retry_after_seconds),
        postpones=request.postpones,
        is_outage=request.is_outage,
        shares_call=request.shares_call,
        keeps_backoff=request.keeps_backoff,
    )
    await _reclaim(node, worker_id, job_id, attempt)
    propose_final_measurement(node, worker_id, job_id, attempt, request)
    refused = await node.registry.fail(worker_id, [error])
    require_current_attempt(node, job_id, refused)


def progress(node: NodeParts, job_id: int, request: ProgressRequest) -> None:
    worker_id, attempt = identify_report(node, job_id, request)
    item = (job_id, attempt, request.fraction, request.message)
    require_current_attempt(node, job_id, node.registry.progress(worker_id, [item]))


async def checkpoint(node: NodeParts, job_id_text: str, request: CheckpointRequest) -> None:
    state = bytes(request.checkpoint)
    if len(state) > CHECKPOINT_BYTES_MAX:
        detail = f"the checkpoint has {len(state)} bytes; {CHECKPOINT_BYTES_MAX} are allowed"
        raise ProblemError("payload_too_large", detail, pointer="/checkpoint")
    job_id = parse_job_id(job_id_text)
    worker_id, attempt = identify_report(node, job_id, request)
    item = (job_id, attempt, b"" if state == NULL_TEXT else state)
    refused = await node.registry.checkpoint(worker_id, [item])
    if refused and node.registry.runs(worker_id, job_id, attempt):
        # After a 503, a worker would repeat the request and hold back the attempt's failure.
        detail = (
            "the checkpoint was not saved, because the cluster has no room for it. The attempt "
            "continues, and the job keeps its previous checkpoint"
        )
        raise ProblemError("payload_too_large", detail, pointer="/checkpoint")
    require_current_attempt(node, job_id, refused)


def add_log(node: NodeParts, job_id: int, request: LogRequest) -> None:
    text = truncate_log(request.text) or ""
    worker_id, attempt = identify_report(node, job_id, request)
    refused = node.registry.log(worker_id, [(job_id, attempt, text, request.is_all)])
    require_current_attempt(node, job_id, refused)


def add_pieces(node: NodeParts, job_id: int, request: PiecesRequest) -> PiecesAnswer:
    streams = node.live.streams
    worker_id, attempt = identify_report(node, job_id, request)
    if not node.registry.runs(worker_id, job_id, attempt):
        if request.is_last:  # Readers who have all pieces of the ended attempt get no gap.
            streams.note_end(job_id, attempt, request.number - 1)
        require_current_attempt(node, job_id, [job_id])
    next_expected = streams.next_chunk_number(job_id, attempt)
    if next_expected < request.number and (request.oldest or request.number) < request.number:
        return PiecesAnswer(next_expected)
    step = b"" if request.step is UNSET else json.format(request.step, indent=-1)
    if len(step) > STEP_BYTES_MAX:
        detail = f"the name of a step may have {STEP_BYTES_MAX} bytes at most"
        raise ProblemError("validation", detail, pointer="/step")
    texts = [json.format(chunk, indent=-1) for chunk in request.pieces]
    item = PiecesItem(
        job_id=job_id,
        attempt=attempt,
        number=request.number,
        pieces=texts,
        step=step,
        restarts=request.restarts,
        is_last=request.is_last,
    )
    streams.add_chunks(worker_id, [item], node.data_keys)
    return PiecesAnswer(streams.next_chunk_number(job_id, attempt))


async def release(node: NodeParts, job_id: int, request: ReleaseRequest) -> None:
    worker_id, attempt = identify_report(node, job_id, request)
    propose_final_measurement(node, worker_id, job_id, attempt, request)
    refused = await node.registry.release(worker_id, [job_id], [attempt])
    require_current_attempt(node, job_id, refused)


async def attempts_of(node: NodeParts, held: Sequence[HeldAttempt]) -> list[tuple[int, int]]:
    """Parses attempts into (job id, attempt) pairs without blocking. Raises ProblemError."""
    slicer, found = TimeSlicer(node.clock, is_urgent=True), list[tuple[int, int]]()
    for start in range(0, len(held), ATTEMPTS_AT_ONCE):
        part = held[start : start + ATTEMPTS_AT_ONCE]
        found += [(parse_job_id(each.job_id), each.attempt) for each in part]
        await slicer.step()
    return found


async def attempt_answers(
    node: NodeParts, attempts: Sequence[tuple[int, int]]
) -> list[AttemptAnswer]:
    """Converts (job id, attempt) pairs to their API form without blocking the event loop."""
    slicer, answers = TimeSlicer(node.clock, is_urgent=True), list[AttemptAnswer]()
    for start in range(0, len(attempts), ATTEMPTS_AT_ONCE):
        part = attempts[start : start + ATTEMPTS_AT_ONCE]
        answers += [AttemptAnswer(str(job_id), attempt) for job_id, attempt in part]
        await slicer.step()
    return answers
