"""Sends traces of finished jobs to a collector, with OTLP over HTTP.

Every node buffers recently finished jobs, and only the leader sends them. A new leader resends the
last few seconds. Span ids are derived from the job, so a resent span has the same id. The export is
best effort: a full buffer drops its oldest jobs.
"""

import asyncio
import logging
import os
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any

import msgspec

from cluster.actors.actor import Actor
from cluster.machine.effects import Effects, Finished
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import Attempt
from cluster.raft_state import RaftState
from cluster.settings import Settings
from cluster.settings.otlp_headers import collector_headers
from cluster.startup.consensus_settings import release
from quorate.system.outgoing import Answer, NotAllowed, NotAnswered, Outgoing
from quorate.wire import decoders
from quorate.wire.parsing.retry_after import retry_after_seconds
from quorate.wire.parsing.trace_ids import (
    ALL,
    JOB_SPAN,
    is_sampled,
    span_id,
    trace_id,
    trace_seed_of,
)

SEND_S = 1.0
REQUEST_TIMEOUT_S = 10.0  # The request timeout.
JOBS_AT_ONCE = 100
REQUESTS_AT_ONCE = 5  # Per second. A busier cluster drops traces.
WAITING_MAX = 5_000  # Above this many buffered jobs, the oldest are dropped.
FOLLOWER_BUFFER_MS = 10_000  # How long followers buffer a job.
# The limits of our own backoff and of Retry-After.
PAUSE_SECONDS_MAX, RETRY_AFTER_SECONDS_MAX = 60.0, 3_600.0

log = logging.getLogger("quorate.traces")


class _PartialSuccess(msgspec.Struct):
    # OTLP sends int64 as a string.
    refused: int | str = msgspec.field(default=0, name="rejectedSpans")
    message: str = msgspec.field(default="", name="errorMessage")


class _ExportResponse(msgspec.Struct):
    """The collector's response to a batch of spans (OTLP's ExportTraceServiceResponse)."""

    partial_success: _PartialSuccess | None = msgspec.field(default=None, name="partialSuccess")


class TraceExporter(Actor):
    name = "traces"

    def __init__(self, raft: RaftState, settings: Settings) -> None:
        super().__init__()
        self._raft = raft
        self._url = f"{settings.traces_to.rstrip('/')}/v1/traces"
        self._headers = collector_headers(os.environ)
        self._sample_threshold = round(settings.traces_part * ALL)
        self._node = settings.name
        self._outgoing = Outgoing()
        self._buffer: deque[Finished] = deque(maxlen=WAITING_MAX)
        self._is_failing = self._was_partly_refused = False
        self._pause_s = self._not_before_s = 0.0
        self.sent_total = 0
        raft.on_effects(self._on_effects, "jobs_finished")

    async def on_start(self) -> None:
        self._schedule_send()

    async def on_stop(self) -> None:
        with suppress(Exception):  # A last flush, with a short timeout.
            async with asyncio.timeout(SEND_S):
                await self._send_batch()
        await self._outgoing.close()

    def _schedule_send(self) -> None:
        self._call_in(SEND_S, self.tell, "send")

    def _on_effects(self, effects: Effects, index: int) -> None:
        """Buffer all failed jobs, and a sample of the others."""
        sample_threshold = self._sample_threshold
        self._buffer += [
            each
            for each in effects.jobs_finished
            if is_sampled(each.job.id, sample_threshold) or each.job.state == lifecycle.FAILED
        ]

    async def receive(self, message: Any) -> None:
        try:
            if self._raft.is_leader:
                for _ in range(REQUESTS_AT_ONCE):
                    if not await self._send_batch():
                        break
            else:
                self._drop_expired()
        finally:
            self._schedule_send()

    def _drop_expired(self) -> None:
        before_ms = self._raft.state.now_ms - FOLLOWER_BUFFER_MS
        while self._buffer and self._buffer[0].finished_ms < before_ms:
            self._buffer.popleft()

    async def _send_batch(self) -> bool:
        """Send one batch. Return whether the caller may send another."""
        batch = list(islice(self._buffer, JOBS_AT_ONCE))
        now_s = asyncio.get_running_loop().time()
        if not batch or not self._raft.is_leader or now_s < self._not_before_s:
            return False
        seed = trace_seed_of(self._raft.consensus.cluster_id)
        body = encode_otlp_request(batch, seed, self._node, release())
        try:
            response = await self._outgoing.send(
                "POST",
                self._url,
                data=body,
                headers={**self._headers, "content-type": "application/json"},
                seconds=REQUEST_TIMEOUT_S,
                follows=not self._headers,  # A redirect could take an API key to another host.
            )
        except (NotAllowed, NotAnswered) as error:
            return self._back_off(str(error))
        if response.status in (429, 502, 503, 504):
            retry_after_s = retry_after_seconds(response.headers.get("Retry-After"))
            return self._back_off(
                f"the collector responded with status {response.status}", retry_after_s
            )
        self._pause_s = 0.0
        if response.status >= 300:
            # A retry would fail too.
            self._warn(
                f"so they are dropped: the collector responded with status {response.status}"
            )
        else:
            if self._is_failing:
                self._is_failing = False
                log.info("the collector accepts traces again, so the export of traces has resumed")
            self._log_rejected_spans(response)
        for each in batch:
            if (
                self._buffer and self._buffer[0] is each
            ):  # Otherwise the full buffer has dropped it.
                self._buffer.popleft()
        self.sent_total += len(batch)
        return True

    def _back_off(self, why: str, retry_after_s: float | None = None) -> bool:
        """Log the failure, back off and return False. `retry_after_s` is the collector's
        Retry-After."""
        self._warn(f"so the traces of up to {WAITING_MAX} jobs are kept for a retry: {why}")
        self._pause_s = min(max(2 * self._pause_s, SEND_S), PAUSE_SECONDS_MAX)
        pause_s = (
            self._pause_s if retry_after_s is None else min(retry_after_s, RETRY_AFTER_SECONDS_MAX)
        )
        self._not_before_s = asyncio.get_running_loop().time() + pause_s
        return False

    def _warn(self, what: str) -> None:
        if not self._is_failing:
            log.warning("traces cannot be exported, %s", what)
        self._is_failing = True

    def _log_rejected_spans(self, response: Answer) -> None:
        """Log once if the collector accepts a request, but rejects some spans or sends a
        warning."""
        try:
            partial_success = decoders.decode(
                response.body or b"{}", type=_ExportResponse
            ).partial_success
        except msgspec.MsgspecError:  # The response body is not essential.
            return
        is_refused = partial_success is not None and (
            partial_success.message or int(partial_success.refused or 0) > 0
        )
        if partial_success is not None and is_refused and not self._was_partly_refused:
            log.warning(
                "the export of traces partly failed: the collector refuses some traces (%s of "
                "this request): %.500s",
                partial_success.refused,
                partial_success.message or "it does not say why",
            )
        self._was_partly_refused = bool(is_refused)


# -- spans -----------------------------------------------------------------------------------------
# Converts a finished job to OpenTelemetry spans in OTLP JSON, and defines all attribute names.
#
# The root span covers the job from its submission to its end. Its children are the attempts and the
# waits before them.

INTERNAL, CONSUMER = 1, 5  # kinds of spans
OK, ERROR = 1, 2
TEXT_CHARACTERS_MAX = 1_000
ATTRIBUTE_NAMES = {
    "system": "messaging.system",
    "operation": "messaging.operation.type",
    "queue": "messaging.destination.name",
    "job": "messaging.message.id",
    "error": "error.type",
    "task": "quorate.task",
    "attempt": "quorate.attempt",
    "worker": "quorate.worker",
    "schedule": "quorate.schedule",
    "status": "quorate.status",
}

Span = dict[str, Any]
_encode = msgspec.json.encode


def spans_of(finished: Finished, seed: str) -> Iterator[Span]:
    job, extra = finished.job, finished.job.extra
    spec, status = job.spec_row.spec, lifecycle.STATUS[job.state]
    attributes_by_key = {
        "system": "quorate",
        "queue": spec.queue,
        "job": str(job.id),
        "task": spec.name,
    }
    error = finished.error_type if job.state == lifecycle.FAILED else ""
    attributes = {**attributes_by_key, "status": status, "error": error}
    if extra is not None:
        attributes["schedule"] = extra.schedule_id
    yield _span(
        seed=seed,
        job_id=job.id,
        part=JOB_SPAN,
        name=spec.name,
        kind=INTERNAL,
        start_ms=job.created_ms,
        end_ms=finished.finished_ms,
        attributes_by_key=attributes,
        message=finished.error_message,
    )
    wait_start_ms = job.created_ms
    for each in _attempts(finished):
        yield _span(
            seed=seed,
            job_id=job.id,
            part=f"wait {each.number}",
            name="wait",
            kind=INTERNAL,
            start_ms=wait_start_ms,
            end_ms=each.started_ms,
            attributes_by_key=attributes_by_key,
        )
        details = {
            **attributes_by_key,
            "operation": "process",
            "attempt": each.number,
            "worker": f"w{each.worker_id}",
            "error": each.error_type,
        }
        yield _span(
            seed=seed,
            job_id=job.id,
            part=each.number,
            name=f"attempt {each.number}",
            kind=CONSUMER,
            start_ms=each.started_ms,
            end_ms=each.ended_ms,
            attributes_by_key=details,
            message=each.error_message,
        )
        wait_start_ms = each.ended_ms


def _attempts(finished: Finished) -> Iterator[Attempt]:
    job = finished.job
    past = (job.extra.attempts if job.extra is not None else None) or ()
    yield from (each for each in past if each.started_ms)
    if job.started_ms and all(each.number != job.attempt for each in past):
        has_failed = job.state == lifecycle.FAILED
        yield Attempt(
            number=job.attempt,
            worker_id=job.worker_id,
            started_ms=job.started_ms,
            ended_ms=finished.finished_ms,
            outcome="",
            error_type=finished.error_type if has_failed else "",
            error_message=finished.error_message if has_failed else "",
        )


def _span(
    seed: str,
    job_id: int,
    part: str | int,
    name: str,
    kind: int,
    start_ms: int,
    end_ms: int,
    attributes_by_key: dict[str, Any],
    message: str = "",
) -> Span:
    span: Span = {
        "traceId": trace_id(seed, job_id),
        "spanId": span_id(seed, job_id, part),
        "name": name,
        "kind": kind,
        "startTimeUnixNano": f"{start_ms}000000",
        "endTimeUnixNano": f"{max(end_ms, start_ms)}000000",
        "attributes": [
            _attribute(ATTRIBUTE_NAMES[key], value)
            for key, value in attributes_by_key.items()
            if value
        ],
    }
    if part != JOB_SPAN:
        span["parentSpanId"] = span_id(seed, job_id, JOB_SPAN)
    if attributes_by_key.get("error"):
        span["status"] = {"code": ERROR, "message": message[:TEXT_CHARACTERS_MAX]}
    return span


def _attribute(name: str, value: str | int) -> dict[str, Any]:
    kind = "intValue" if isinstance(value, int) else "stringValue"
    return {"key": name, "value": {kind: str(value)}}


def encode_otlp_request(finished: Iterable[Finished], seed: str, node: str, release: str) -> bytes:
    """Encode the jobs as an OTLP ExportTraceServiceRequest."""
    spans: Sequence[Span] = [span for each in finished for span in spans_of(each, seed)]
    resource = [_attribute("service.name", "quorate"), _attribute("service.instance.id", node)]
    scope = {"name": "quorate", "version": release}
    return _encode(
        {
            "resourceSpans": [
                {
                    "resource": {"attributes": resource},
                    "scopeSpans": [{"scope": scope, "spans": spans}],
                }
            ]
        }
    )
