"""The long-poll twin of the stream: plain HTTP requests, for proxies that break WebSockets.

Any node answers, so it needs no leader; every result is one request, repeated until a node has
answered for it. Slower by design: use the stream where it works.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import Any

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from ..clients.texts.masking import masked
from ..clients.transport import Transport
from ..clients.views import read
from ..errors import (
    AccessDenied,
    Conflict,
    NotFound,
    PayloadTooLarge,
    QuorateError,
    Unavailable,
    ValidationError,
    WorkerRefused,
)
from ..wire.frames.from_node import Assignment
from ..wire.parsing.origins import with_origin
from ..wire.parsing.payload import given
from ..wire.workers import (
    AssignmentAnswer,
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
from .frames import Key
from .link import LinkParts
from .pieces import PiecePoster
from .report_queue import Result
from .trouble import Trouble
from .waking import wake

logger = logging.getLogger("quorate.worker")

POLL_SECONDS = 10.0
POLL_JOBS_MAX = 1000
PAUSE_SECONDS = 0.5  # after an answer that makes no sense, so that nothing spins
DENIED_PAUSE_SECONDS = 2.0  # until the key is shown again that was not good before
REPORTS_AT_ONCE = 16
NOTHING = msgspec.Raw(b"null")
VERBS = {  # by what is said
    CompleteRequest: "complete",
    FailRequest: "fail",
    ReleaseRequest: "release",
    CheckpointRequest: "checkpoint",
    ProgressRequest: "progress",
    LogRequest: "log",
}
Ending = CompleteRequest | FailRequest | ReleaseRequest
Report = Ending | CheckpointRequest | ProgressRequest | LogRequest


def _assignment(job: AssignmentAnswer) -> Assignment:
    """The same job as the stream would push it."""
    payload = bytes(job.payload)
    payload = given(payload) if job.has_payload else payload
    return Assignment(
        job_id=int(job.job_id),
        attempt=job.attempt,
        name=job.name,
        queue=job.queue,
        payload=with_origin(payload, job.traceparent) if job.traceparent else payload,
        timeout_ms=round(job.timeout_seconds * 1000),
        deadline_ms=round(job.deadline.timestamp() * 1000) if job.deadline else 0,
        failures=job.failures,
        max_retries=job.max_retries,
        checkpoint=b"" if job.checkpoint in (UNSET, NOTHING) else bytes(job.checkpoint),
    )


class PollLink:
    """One worker that asks for its jobs."""

    def __init__(self, parts: LinkParts) -> None:
        self._parts = parts
        self._trouble = Trouble()
        self._transport = Transport(
            parts.nodes,
            retry_seconds=30.0,
            on_trouble=self._trouble.met,
            credentials=parts.credentials,
        )
        self._pieces = PiecePoster(parts.outbox.pieces, parts.outbox.mask.json, self._put_pieces)
        self._ttl_seconds = 10.0
        self._draining = asyncio.Event()
        self._reports = asyncio.Semaphore(REPORTS_AT_ONCE)
        self._reporting: set[asyncio.Task[None]] = set()
        self._registering = asyncio.Lock()
        self._loops: list[asyncio.Task[None]] = []
        self._tells_overruns = True
        self._beats_early = asyncio.Event()

    async def run(self) -> None:
        """See Link."""
        await self._register()
        self._parts.outbox.restart((), 0)
        loop = asyncio.get_running_loop()
        self._loops = [
            loop.create_task(self._forever(step))
            for step in (self._poll, self._heartbeat, self._report)
        ]
        try:
            await asyncio.gather(*self._loops)
        except asyncio.CancelledError:
            if not any(part.cancelled() for part in self._loops):
                raise
        finally:
            for part in (*self._loops, *self._reporting):
                part.cancel()
            try:  # the worker may cancel this once more
                await asyncio.gather(*self._loops, *self._reporting, return_exceptions=True)
            finally:
                await self._transport.close()

    def stop_taking(self) -> None:
        """See Link."""
        self._draining.set()

    async def leave(self) -> None:
        """See Link."""
        worker_id, self._parts.identity.worker_id = self._parts.identity.worker_id, None
        self._transport.retry_seconds = 3.0
        try:
            if worker_id is not None:
                await self._transport.request("DELETE", f"/v1/workers/{worker_id}")
        except QuorateError as error:
            logger.warning("left without a goodbye: %s", error)
        for part in self._loops:
            part.cancel()

    async def _forever(self, step: Any) -> None:
        """Repeats one duty through every failure but a final refusal."""
        while True:
            try:
                await step()
            except NotFound:
                await self._register()  # forgotten after a long silence
            except WorkerRefused:
                raise
            except Unavailable:
                await asyncio.sleep(PAUSE_SECONDS)  # the transport has said why
            except AccessDenied as error:
                self._trouble.met(error.message)  # jobs still run, and a key can be renewed
                await asyncio.sleep(DENIED_PAUSE_SECONDS)
            except QuorateError as error:
                logger.info("%s", error)
                await asyncio.sleep(PAUSE_SECONDS)

    async def _register(self) -> None:
        identity = self._parts.identity
        before = identity.worker_id
        async with self._registering:
            if identity.worker_id != before:
                return  # another duty was faster
            body = WorkerRequest(
                name=identity.name, slots=identity.slots, queues=identity.queues,
                tasks=identity.tasks, labels=identity.labels,
            )  # fmt: skip
            while True:
                try:
                    raw = await self._transport.request(
                        "POST", "/v1/workers", msgspec.json.encode(body)
                    )
                    break
                except ValidationError as error:
                    raise WorkerRefused(error.message, code=error.code) from error
                except AccessDenied as error:
                    if before is None:
                        raise WorkerRefused(error.message, code=error.code) from error
                    self._trouble.met(error.message)  # jobs still run, and a key can be renewed
                    await asyncio.sleep(DENIED_PAUSE_SECONDS)
                except QuorateError as error:
                    self._trouble.met(str(error))
                    await asyncio.sleep(PAUSE_SECONDS)
            self._trouble.over()
            welcome = read(raw.body, RegisteredAnswer)
            identity.worker_id = self._parts.runner.worker_id = welcome.worker_id
            self._ttl_seconds = max(0.3, welcome.ttl_seconds)
            self._parts.watchdog.registered(
                welcome.worker_id,
                self._transport.nodes,
                self._ttl_seconds,
                self._parts.credentials.key(),
            )
            nodes = ", ".join(map(masked, self._parts.nodes))
            logger.info("worker %s polls %s", welcome.worker_id, nodes)
            self._parts.on_registered()

    def _path(self, verb: str) -> str:
        return f"/v1/workers/{self._parts.identity.worker_id}/{verb}"

    async def _poll(self) -> None:
        runner = self._parts.runner
        if self._draining.is_set() or runner.free_slots <= 0:
            await runner.wait_change()
            return
        body = PollRequest(min(runner.free_slots, POLL_JOBS_MAX), POLL_SECONDS)
        asking = asyncio.ensure_future(
            self._transport.request(
                "POST",
                self._path("poll"),
                msgspec.json.encode(body),
                replayable=False,
                answer_seconds=POLL_SECONDS + 10.0,
            )
        )
        draining = asyncio.ensure_future(self._draining.wait())
        try:
            await asyncio.wait((asking, draining), return_when=asyncio.FIRST_COMPLETED)
        finally:
            draining.cancel()
            if not asking.done():
                # Jobs that were assigned to this very request come back by our next heartbeat,
                # which does not name them, or by our leaving.
                asking.cancel()
        if asking.done() and not asking.cancelled():
            polled = read(asking.result().body, PollAnswer)
            runner.start([*map(_assignment, polled.jobs)])

    async def _heartbeat(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(self._ttl_seconds / 3):
                await self._beats_early.wait()
        self._beats_early.clear()
        runner, outbox = self._parts.runner, self._parts.outbox
        held = dict.fromkeys([*runner.running, *outbox.held])
        over = outbox.overrunning if self._tells_overruns else ()
        body = HeartbeatRequest(
            running=[HeldAttempt(str(job_id), attempt) for job_id, attempt in held],
            over=[HeldAttempt(str(job_id), attempt) for job_id, attempt in over],
        )
        asked_at = asyncio.get_running_loop().time()
        try:
            response = await self._transport.request(
                "POST", self._path("heartbeat"), msgspec.json.encode(body)
            )
        except ValidationError:
            if not body.over:
                raise
            self._tells_overruns = False  # a node of an earlier release
            return
        self._trouble.over()
        beat = read(response.body, HeartbeatAnswer)
        runner.cancel([(int(item.job_id), item.attempt) for item in beat.cancel])
        runner.stop(
            [(int(item.job_id), item.attempt) for item in beat.stop],
            [(int(item.job_id), item.attempt) for item in beat.may_finish],
        )
        outbox.steps.hold.confirmed(asked_at, self._ttl_seconds)
        wake(runner.running, [(int(item.job_id), item.attempt) for item in beat.woken])
        if beat.tell_again:
            outbox.pieces.say_again()
            runner.report_again()
        if beat.drain:
            self._parts.on_drain()

    async def _report(self) -> None:
        outbox = self._parts.outbox
        await outbox.wake.wait()
        if outbox.take_overruns():
            self._beats_early.set()
        self._pieces.begin()
        results, progress, lines = outbox.take()
        said = [
            self._report_live(job_id, CheckpointRequest(msgspec.Raw(state), attempt=attempt))
            for job_id, attempt, state in outbox.checkpoints.take(outbox.held)
        ]
        await asyncio.gather(*said)  # before the results, which may be of the same attempts
        for result in results:
            await self._reports.acquire()
            self._spawn(self._report_one(result))
        for (job_id, attempt), (fraction, message) in progress.items():
            await self._reports.acquire()
            shown = ProgressRequest(attempt, fraction=fraction, message=message)
            self._spawn(self._report_live(job_id, shown))
        for (job_id, attempt), said_now in lines.items():
            await self._reports.acquire()
            self._spawn(self._report_live(job_id, LogRequest(**said_now, attempt=attempt)))

    def _spawn(self, work: Any) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._reporting.add(task)
        task.add_done_callback(self._reported)

    def _reported(self, task: asyncio.Task[None]) -> None:
        self._reporting.discard(task)
        self._reports.release()

    async def _report_one(self, result: Result) -> None:
        """Says one result until some node has answered for it."""
        await self._pieces.end(result.key)
        whole = report = self._measured(
            _report_of(result, self._parts.identity.worker_id), result.key
        )
        while True:
            try:
                await self._put(result.key[0], report)
            except Unavailable as error:
                logger.info("result of job %s waits: %s", result.key[0], error)
                continue
            except AccessDenied as error:
                self._trouble.met(error.message)  # the key has ended, not what the job has done
                await asyncio.sleep(DENIED_PAUSE_SECONDS)
                continue
            except (Conflict, NotFound):
                pass  # another attempt holds the job by now, or it is gone
            except QuorateError as error:
                plain = _as_at_first(report)
                if isinstance(error, ValidationError) and plain != report:
                    report = plain
                    continue
                logger.error("result of job %s was refused: %s", result.key[0], error)
                if isinstance(whole, CompleteRequest) and not isinstance(report, FailRequest):
                    # Without any result the job would run again and again.
                    report = _refused(whole, error)
                    continue
            self._parts.outbox.settle(result.key)
            return

    def _measured(self, report: Ending, key: Key) -> Ending:
        used = self._parts.outbox.measures.of(key)
        if used is None:
            return report
        cpu_us, memory_bytes, slotless_ms, took_ms = used
        return replace(
            report,
            cpu_seconds=cpu_us / 1e6 or None,
            memory_bytes=memory_bytes or None,
            slotless_seconds=slotless_ms / 1e3 or None,
            took_seconds=took_ms / 1e3 or None,
        )

    async def _report_live(self, job_id: int, report: Report) -> None:
        """What is shown while the job runs. It may be lost."""
        try:
            await self._put(job_id, report)
        except QuorateError as error:
            logger.debug("%s of job %s was not taken: %s", VERBS[type(report)], job_id, error)

    async def _put_pieces(self, job_id: int, said: PiecesRequest) -> PiecesAnswer:
        path, body = f"/v1/jobs/{job_id}/pieces", msgspec.json.encode(said)
        return read((await self._transport.request("PUT", path, body)).body, PiecesAnswer)

    async def _put(self, job_id: int, report: Report) -> None:
        path = f"/v1/jobs/{job_id}/{VERBS[type(report)]}"
        await self._transport.request("PUT", path, msgspec.json.encode(report))


def _refused(completion: CompleteRequest, error: QuorateError) -> FailRequest:
    """What is said instead of a success that the cluster does not keep."""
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
        return CompleteRequest(attempt, output=output, worker_id=worker_id, log=item[3] or None)
    return FailRequest(
        item[3],
        attempt=attempt,
        error_type=item[2],
        retryable=item[4],
        log=item[5] or None,
        retry_after_seconds=item[6] / 1000 if len(item) > 6 else None,
        postpones=len(item) > 7,
    )


def _as_at_first(report: Ending) -> Ending:
    """Without the fields that a node of the first release refuses."""
    unknown = "cpu_seconds", "memory_bytes", "slotless_seconds", "took_seconds"
    report = replace(report, **dict.fromkeys(unknown))
    if isinstance(report, CompleteRequest):
        return replace(report, log=None)
    if isinstance(report, FailRequest):
        return replace(report, log=None, retry_after_seconds=None, postpones=False)
    return report
