"""The long-polling link, which uses plain HTTP requests for proxies that break WebSockets.

Any node can answer, so it does not need to find the leader. Each result is one request, which is
repeated until a node answers. This is slower than the stream.
"""

import asyncio
import logging
from contextlib import suppress
from typing import Any

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from ..clients.response_types import read
from ..clients.texts.secret_masking import mask_urls
from ..errors import (
    AccessDenied,
    Conflict,
    NotFound,
    PayloadTooLarge,
    QueueFull,
    QuorateError,
    Unavailable,
    ValidationError,
    WorkerRefused,
)
from ..wire.frames import ALL_REPORTS, PROGRESS_TIMEOUTS, RESIZE, TYPES, WAKING
from ..wire.frames.from_node import Assignment
from ..wire.frames.from_worker import AttemptUsage, FailedItem
from ..wire.parsing.encoded_attributes import mark_explicit_null, with_traceparent
from ..wire.schedule_logical_time import LogicalTime
from ..wire.workers import (
    AssignmentAnswer,
    CheckpointRequest,
    CompleteRequest,
    FailRequest,
    HeartbeatAnswer,
    HeartbeatRequest,
    HeldAttempt,
    HeldUsage,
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
from .connection_failure_logging import OutageLog
from .frame_decoding import REFERENCES, AttemptKey
from .function_wakeups import wake_durable_functions
from .link_interface import LEAVE_SECONDS, LinkParts
from .node_transport import NodeTransport, ProxyAnswered
from .report_queue import Result
from .stream_chunk_sender import ChunkPoster

logger = logging.getLogger("quorate.worker")

POLL_SECONDS = 10.0
POLL_JOBS_MAX = 1000
REGISTERING_SECONDS = 1.0  # how long a leaving worker waits for a registration that is under way
PAUSE_SECONDS = 0.5  # after an error, to avoid a busy loop
DENIED_PAUSE_SECONDS = 2.0  # before a refused key is tried again
REPORTS_AT_ONCE = 16
NOTHING = msgspec.Raw(b"null")
VERBS = {  # the last path segment, by request type
    CompleteRequest: "complete",
    FailRequest: "fail",
    ReleaseRequest: "release",
    ProgressRequest: "progress",
    LogRequest: "log",
}
Ending = CompleteRequest | FailRequest | ReleaseRequest
Report = Ending | ProgressRequest | LogRequest


def _assignment(job: AssignmentAnswer) -> Assignment:
    """Converts a polled job to the form in which the stream delivers it."""
    payload = bytes(job.payload)
    payload = mark_explicit_null(payload) if job.has_payload else payload
    return Assignment(
        job_id=int(job.job_id),
        attempt=job.attempt,
        name=job.name,
        queue=job.queue,
        payload=with_traceparent(payload, job.traceparent) if job.traceparent else payload,
        timeout_ms=round(job.timeout_seconds * 1000),
        deadline_ms=round(job.deadline.timestamp() * 1000) if job.deadline else 0,
        failures=job.failures,
        max_retries=job.max_retries,
        checkpoint=b"" if job.checkpoint in (UNSET, NOTHING) else bytes(job.checkpoint),
        has_steps=job.has_steps is True,
        logical=None if job.logical_time is UNSET else LogicalTime.read(job.logical_time),
        fit=None if job.fit is UNSET else job.fit,
        has_locks=job.has_locks is True,
        overtime_ms=0 if job.overtime_seconds is UNSET else round(job.overtime_seconds * 1000),
        hides_logical_time=job.hides_logical_time is True,
        payload_types=job.payload_types or "",
        progress_timeout_ms=round((job.progress_timeout_seconds or 0) * 1000),
    )


def _held_usage(usage: AttemptUsage) -> HeldUsage:
    return HeldUsage(str(usage.job_id), usage.attempt, usage.cpu_us / 1e6, usage.memory_bytes)


class PollLink:
    """A `Link` that polls for jobs over HTTP."""

    def __init__(self, parts: LinkParts) -> None:
        self._parts = parts
        self._outage_log = OutageLog()
        self._transport = NodeTransport(
            parts.nodes,
            retry_seconds=30.0,
            on_trouble=self._outage_log.record_failure,
            credentials=parts.credentials,
            follow_members=parts.follow_members,
        )
        self._chunk_poster = ChunkPoster(parts.reports.stream_chunks, self._put_chunks)
        self._ttl_seconds = 10.0
        self._is_draining = False
        self._poll_outdated = asyncio.Event()  # The open poll asks for the wrong number of jobs.
        self._leaving = False
        self._report_slots = asyncio.Semaphore(REPORTS_AT_ONCE)
        self._report_tasks: set[asyncio.Task[None]] = set()
        self._unsent_checkpoints: dict[AttemptKey, bytes] = {}
        self._checkpoint_tasks: dict[AttemptKey, asyncio.Task[None]] = {}
        self._unwanted: set[AttemptKey] = set()  # The last heartbeat's answer cancelled these.
        self._register_lock = asyncio.Lock()
        self._loops: list[asyncio.Task[None]] = []
        self._heartbeat_now = asyncio.Event()

    async def run(self) -> None:
        """Registers the worker, and then polls, sends heartbeats and reports until `leave`."""
        await self._register(self._parts.identity.worker_id)
        self._parts.reports.restart((), 0)
        loop = asyncio.get_running_loop()
        self._loops = [
            loop.create_task(self._repeat_forever(step))
            for step in (self._poll, self._poll_for_news, self._heartbeat, self._report)
        ]
        try:
            await asyncio.gather(*self._loops)
        except asyncio.CancelledError:
            if not any(task.cancelled() for task in self._loops):
                raise
        finally:
            tasks = (*self._loops, *self._report_tasks, *self._checkpoint_tasks.values())
            for task in tasks:
                task.cancel()
            try:  # the worker may cancel this once more
                await asyncio.gather(*tasks, return_exceptions=True)
            finally:
                await self._transport.close()

    def stop_taking(self) -> None:
        """Stops polling for jobs."""
        self._is_draining = True
        self._poll_outdated.set()

    async def leave(self) -> None:
        """Deregisters the worker and ends `run`."""
        self._leaving = True
        with suppress(TimeoutError):
            async with asyncio.timeout(REGISTERING_SECONDS), self._register_lock:
                pass
        worker_id = self._parts.identity.worker_id
        self._transport.retry_seconds = LEAVE_SECONDS
        try:
            # The deregistration could overtake a result, and would then requeue a finished job.
            if worker_id is not None and not self._parts.reports.held:
                await self._transport.request("DELETE", f"/v1/workers/{worker_id}")
        except QuorateError as error:
            logger.warning(
                "the worker stopped without deregistering, because the request failed: %s", error
            )
        self._parts.identity.worker_id = None
        for task in self._loops:
            task.cancel()

    async def _repeat_forever(self, step: Any) -> None:
        """Repeats `step` forever, despite any error other than WorkerRefused."""
        while True:
            worker_id = self._parts.identity.worker_id
            try:
                await step()
            except NotFound:  # The cluster dropped the worker after a long silence.
                await self._register(worker_id)
            except WorkerRefused:
                raise
            except Unavailable:
                await asyncio.sleep(PAUSE_SECONDS)  # The transport has logged the reason.
            except AccessDenied as error:
                # jobs still run, and a key can be renewed
                self._outage_log.record_failure(error.message)
                await asyncio.sleep(DENIED_PAUSE_SECONDS)
            except QuorateError as error:
                logger.info("%s", error)
                await asyncio.sleep(PAUSE_SECONDS)

    async def _register(self, previous_id: str | None) -> None:
        identity = self._parts.identity
        async with self._register_lock:
            if identity.worker_id != previous_id or self._leaving:
                return  # Another loop has registered already, or no registration is needed.
            body = WorkerRequest(
                name=identity.name,
                slots=identity.slots,
                queues=identity.queues,
                tasks=identity.tasks,
                labels=identity.labels,
                speaks=[*REFERENCES, ALL_REPORTS, TYPES, WAKING, RESIZE, PROGRESS_TIMEOUTS],
            )
            if previous_id is not None and (held := self._held_attempts()):
                body = replace(body, lost_as=previous_id, running=held)
            while True:
                try:
                    response = await self._transport.request(
                        "POST", "/v1/workers", msgspec.json.encode(body)
                    )
                    break
                except ValidationError as error:
                    raise WorkerRefused(error.message, code=error.code) from error
                except AccessDenied as error:
                    if previous_id is None:
                        raise WorkerRefused(error.message, code=error.code) from error
                    # jobs still run, and a key can be renewed
                    self._outage_log.record_failure(error.message)
                    await asyncio.sleep(DENIED_PAUSE_SECONDS)
                except QuorateError as error:
                    self._outage_log.record_failure(str(error))
                    await asyncio.sleep(PAUSE_SECONDS)
            self._outage_log.end_outage()
            registration = read(response.body, RegisteredAnswer)
            identity.worker_id = self._parts.runner.worker_id = registration.worker_id
            self._ttl_seconds = max(0.3, registration.ttl_seconds)
            lease = self._parts.reports.steps.hold
            if previous_id is None:
                lease.confirmed(asyncio.get_running_loop().time(), self._ttl_seconds)
            else:
                lease.lost()  # The next heartbeat tells which attempts the worker has kept.
            self._parts.watchdog.registered(
                registration.worker_id,
                self._transport.nodes,
                self._ttl_seconds,
                self._parts.credentials.key(),
            )
            nodes = ", ".join(map(mask_urls, self._parts.nodes))
            logger.info("worker %s polls %s for jobs", registration.worker_id, nodes)
            self._parts.on_registered()

    def _held_attempts(self) -> list[HeldAttempt]:
        held = dict.fromkeys([*self._parts.runner.running, *self._parts.reports.held])
        return [HeldAttempt(str(job_id), attempt) for job_id, attempt in held]

    async def _has_new_id(self, worker_id: str | None) -> bool:
        """Returns whether the worker was declared lost under this id and has registered again,
        which may have given it its attempts back."""
        if worker_id == self._parts.identity.worker_id:
            try:
                await self._transport.request("GET", f"/v1/workers/{worker_id}")
            except NotFound:
                await self._register(worker_id)
            except QuorateError:
                return False
        return self._parts.identity.worker_id not in (None, worker_id)

    def _path(self, verb: str) -> str:
        return f"/v1/workers/{self._parts.identity.worker_id}/{verb}"

    async def _poll(self) -> None:
        runner = self._parts.runner
        if self._is_draining or runner.free_slots <= 0:
            await runner.wait_change()
            return
        self._poll_outdated.clear()
        poll_request = asyncio.ensure_future(self._send_poll(min(runner.free_slots, POLL_JOBS_MAX)))
        outdated = asyncio.ensure_future(self._poll_outdated.wait())
        try:
            await asyncio.wait((poll_request, outdated), return_when=asyncio.FIRST_COMPLETED)
        finally:
            outdated.cancel()
            if not poll_request.done():
                # If jobs were assigned to this request, the cluster takes them back when the next
                # heartbeat omits them, or when the worker deregisters.
                poll_request.cancel()
        if poll_request.done() and not poll_request.cancelled():
            polled = poll_request.result()
            runner.public_ids = {
                int(job.job_id): job.public_id for job in polled.jobs if job.public_id
            }
            runner.start([*map(_assignment, polled.jobs)])

    async def _poll_for_news(self) -> None:
        """Keeps a poll open even while the worker is full or drains."""
        await self._send_poll(0)

    async def _send_poll(self, jobs_max: int) -> PollAnswer:
        """Polls, and acts on the news in the response."""
        response = await self._transport.request(
            "POST",
            self._path("poll"),
            msgspec.json.encode(PollRequest(jobs_max, POLL_SECONDS)),
            replayable=False,
            answer_seconds=POLL_SECONDS + 10.0,
        )
        polled = read(response.body, PollAnswer)
        woken = [(int(item.job_id), item.attempt) for item in polled.woken or ()]
        wake_durable_functions(self._parts.runner.running, woken)
        if polled.heartbeat_now:
            self._heartbeat_now.set()
        return polled

    async def _heartbeat(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(self._ttl_seconds / 3):
                await self._heartbeat_now.wait()
        self._heartbeat_now.clear()
        runner, reports = self._parts.runner, self._parts.reports
        body = HeartbeatRequest(
            running=self._held_attempts(),
            over=[HeldAttempt(str(job_id), attempt) for job_id, attempt in reports.overrunning],
        )
        sent_at, meter = asyncio.get_running_loop().time(), self._parts.usage
        if meter is not None and (usage := meter.read()) is not None:
            body = msgspec.structs.replace(body, cpu_cores=usage[0], memory_bytes=usage[1])
        if self._parts.job_meters:
            body = replace(body, job_usage=[*map(_held_usage, self._parts.job_meters.read())])
        response = await self._transport.request(
            "POST", self._path("heartbeat"), msgspec.json.encode(body), may_arrive_late=True
        )
        self._outage_log.end_outage()
        instructions = read(response.body, HeartbeatAnswer)
        cancelled = [(int(item.job_id), item.attempt) for item in instructions.cancel]
        self._unwanted = set(cancelled)
        runner.cancel(cancelled)
        runner.stop(
            [(int(item.job_id), item.attempt) for item in instructions.stop],
            [(int(item.job_id), item.attempt) for item in instructions.may_finish],
        )
        reports.steps.hold.confirmed(sent_at, self._ttl_seconds)
        wake_durable_functions(
            runner.running, [(int(item.job_id), item.attempt) for item in instructions.woken]
        )
        if instructions.tell_again or response.is_repeated:  # The leader asks only once.
            reports.stream_chunks.resend()
            runner.resend_reports()
        if instructions.slots and instructions.slots != runner.slots:
            self._parts.on_resize(instructions.slots)
            self._poll_outdated.set()
        if instructions.drain:
            self._parts.on_drain()

    async def _report(self) -> None:
        reports = self._parts.reports
        await reports.wake.wait()
        if reports.take_overruns():
            self._heartbeat_now.set()
        self._chunk_poster.begin()
        results, progress, lines = reports.take()
        for job_id, attempt, state in reports.checkpoints.take(reports.held):
            key = job_id, attempt
            self._unsent_checkpoints[key] = state
            if key not in self._checkpoint_tasks:
                self._checkpoint_tasks[key] = asyncio.create_task(self._send_checkpoints(key))
        for result in results:
            await self._report_slots.acquire()
            self._spawn(self._report_one(result))
        for (job_id, attempt), (fraction, message) in progress.items():
            await self._report_slots.acquire()
            progress_request = ProgressRequest(attempt, fraction=fraction, message=message)
            self._spawn(self._report_live(job_id, progress_request))
        for (job_id, attempt), log_fields in lines.items():
            await self._report_slots.acquire()
            self._spawn(self._report_live(job_id, LogRequest(**log_fields, attempt=attempt)))

    def _spawn(self, work: Any) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._report_tasks.add(task)
        task.add_done_callback(self._on_report_done)

    def _on_report_done(self, task: asyncio.Task[None]) -> None:
        self._report_tasks.discard(task)
        self._report_slots.release()

    async def _send_checkpoints(self, key: AttemptKey) -> None:
        """Sends the attempt's latest checkpoint until a node has answered, or the attempt has ended
        and the transport has given up."""
        try:
            while (state := self._unsent_checkpoints.pop(key, None)) is not None:
                body = msgspec.json.encode(CheckpointRequest(msgspec.Raw(state), attempt=key[1]))
                try:
                    await self._transport.request("PUT", f"/v1/jobs/{key[0]}/checkpoint", body)
                except QuorateError as error:
                    logger.debug("the checkpoint of job %s was not saved: %s", key[0], error)
                    is_transient = isinstance(error, Unavailable | AccessDenied | QueueFull)
                    if is_transient and key in self._parts.runner.running:
                        self._unsent_checkpoints.setdefault(key, state)
                        await asyncio.sleep(PAUSE_SECONDS)
        finally:
            del self._checkpoint_tasks[key]

    async def _let_other_reports_pass(self) -> None:
        """Pauses without a report slot, because a proxy may refuse some results for good."""
        self._report_slots.release()
        await asyncio.sleep(PAUSE_SECONDS)
        await self._report_slots.acquire()

    async def _report_one(self, result: Result) -> None:
        """Sends one result, and retries until a node has answered."""
        await self._chunk_poster.end(result.key)
        if result.kind != "done" and (saving := self._checkpoint_tasks.get(result.key)):
            await saving  # The next attempt resumes from the checkpoint.
        report = self._with_usage(_report_of(result, self._parts.identity.worker_id), result.key)
        while True:
            try:
                await self._put(result.key[0], report)
            except (Unavailable, QueueFull) as error:
                logger.info("the result of job %s is not delivered yet: %s", result.key[0], error)
                if result.key not in self._unwanted:
                    await self._let_other_reports_pass()
                    continue
            except AccessDenied as error:
                # The key has expired, but the result is still valid.
                self._outage_log.record_failure(error.message)
                await asyncio.sleep(DENIED_PAUSE_SECONDS)
                continue
            except Conflict:  # Another attempt holds the job by now, or the worker was lost.
                if await self._has_new_id(report.worker_id):
                    report = replace(report, worker_id=self._parts.identity.worker_id)
                    continue
            except NotFound:
                pass
            except QuorateError as error:
                logger.error(
                    "the cluster refused the result that this worker reported for job %s: %s",
                    result.key[0],
                    error,
                )
                if isinstance(report, CompleteRequest):
                    # Without any result the job would run again and again.
                    report = _failure_for_refusal(report, error)
                    continue
            self._parts.reports.release_acknowledged(result.key)
            return

    def _with_usage(self, report: Ending, key: AttemptKey) -> Ending:
        usage = self._parts.reports.measures.of(key)
        if usage is None:
            return report
        return replace(
            report,
            cpu_seconds=usage.cpu_us / 1e6 or None,
            memory_bytes=usage.memory_bytes or None,
            slotless_seconds=usage.slotless_ms / 1e3 or None,
            took_seconds=usage.took_ms / 1e3 or None,
            killed_children=usage.killed_children,
            read_public_id=usage.read_public_id,
            saw_stop=usage.saw_stop,
        )

    async def _report_live(self, job_id: int, report: Report) -> None:
        """Sends a progress report or log line. A failure is ignored."""
        try:
            await self._put(job_id, report)
        except QuorateError as error:
            logger.debug(
                "the cluster did not accept the %s report of job %s: %s",
                VERBS[type(report)],
                job_id,
                error,
            )

    async def _put_chunks(self, job_id: int, request: PiecesRequest) -> PiecesAnswer:
        path, body = f"/v1/jobs/{job_id}/pieces", msgspec.json.encode(request)
        try:
            return read((await self._transport.request("PUT", path, body)).body, PiecesAnswer)
        except ProxyAnswered as error:
            if (job_id, request.attempt) in self._parts.runner.running:
                raise
            raise QuorateError(error.message) from None  # The result must not wait for ever.

    async def _put(self, job_id: int, report: Report) -> None:
        path = f"/v1/jobs/{job_id}/{VERBS[type(report)]}"
        response = await self._transport.request_briefly(
            "PUT", path, msgspec.json.encode(report), may_arrive_late=isinstance(report, Ending)
        )
        if response.status != 204:
            raise ProxyAnswered(f"a proxy answered a report with HTTP status {response.status}")


def _failure_for_refusal(completion: CompleteRequest, error: QuorateError) -> FailRequest:
    """Returns the failure that is reported in place of a result that the cluster has refused."""
    return FailRequest(
        str(error),
        attempt=completion.attempt,
        error_type="output_too_large" if isinstance(error, PayloadTooLarge) else error.code,
        retryable=False,
        worker_id=completion.worker_id,
        log=completion.log,
    )


def _report_of(result: Result, worker_id: str | None) -> Ending:
    item = result.item
    attempt: int = item[1]
    if result.kind == "released":
        return ReleaseRequest(attempt)
    if result.kind == "done":
        output = UNSET if item[2] is None else msgspec.Raw(item[2])
        request = CompleteRequest(attempt, output=output, worker_id=worker_id, log=item[3] or None)
        return replace(request, output_types=item[4]) if item[4:] else request
    failure = FailedItem(*item)
    after_ms = failure.retry_after_ms
    return FailRequest(
        failure.error_message,
        attempt=attempt,
        error_type=failure.error_type,
        retryable=failure.retryable,
        log=failure.log or None,
        retry_after_seconds=None if after_ms is None else after_ms / 1000,
        postpones=failure.postpones,
        is_outage=failure.is_outage,
        shares_call=failure.shares_call,
        keeps_backoff=failure.keeps_backoff,
    )
