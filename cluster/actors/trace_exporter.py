"""Sends traces of finished jobs to a collector, with OTLP over HTTP.

Every node buffers recently finished jobs, and only the leader sends them. A new leader resends the
last few seconds. Span ids are derived from the job, so a resent span has the same id. The export is
best effort: a full buffer drops its oldest jobs.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any

import msgspec

from cluster.actors.actor import Actor
from cluster.consensus_settings import release
from cluster.machine.effects import Effects, Finished
from cluster.machine.jobs import lifecycle
from cluster.machine.shared_value_types import Attempt
from cluster.raft_state import RaftState
from cluster.settings import Settings
from quorate.wire.outgoing import Answer, NotAllowed, NotAnswered, Outgoing
from quorate.wire.parsing.retry_after import retry_after_seconds
from quorate.wire.parsing.trace_ids import ALL, JOB, is_recorded, seed_of, span_id, trace_id

SEND_S = 1.0
SECONDS = 10.0  # The request timeout.
JOBS_AT_ONCE = 100
REQUESTS_AT_ONCE = 5  # Per second. A busier cluster drops traces.
WAITING_MAX = 5_000  # Above this many buffered jobs, the oldest are dropped.
KEPT_MS = 10_000  # How long followers buffer a job.
# The limits of our own backoff and of Retry-After.
PAUSE_SECONDS_MAX, ASKED_SECONDS_MAX = 60.0, 3_600.0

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
        self._below = round(settings.traces_part * ALL)
        self._node = settings.name
        self._outgoing = Outgoing()
        self._ended: deque[Finished] = deque(maxlen=WAITING_MAX)
        self._is_failing = self._was_partly_refused = False
        self._pause_s = self._not_before_s = 0.0
        self.sent_total = 0
        raft.on_effects(self._on_effects, "jobs_finished")

    async def on_start(self) -> None:
        self._rest()

    async def on_stop(self) -> None:
        with suppress(Exception):  # A last flush, with a short timeout.
            async with asyncio.timeout(SEND_S):
                await self._send_batch()
        await self._outgoing.close()

    def _rest(self) -> None:
        self._call_in(SEND_S, self.tell, "send")

    def _on_effects(self, effects: Effects, index: int) -> None:
        """Buffer all failed jobs, and a sample of the others."""
        below = self._below
        self._ended += [
            each
            for each in effects.jobs_finished
            if is_recorded(each.job.id, below) or each.job.state == lifecycle.FAILED
        ]

    async def receive(self, message: Any) -> None:
        try:
            if self._raft.is_leader:
                for _ in range(REQUESTS_AT_ONCE):
                    if not await self._send_batch():
                        break
            else:
                self._forget()
        finally:
            self._rest()

    def _forget(self) -> None:
        before_ms = self._raft.state.now_ms - KEPT_MS
        while self._ended and self._ended[0].finished_ms < before_ms:
            self._ended.popleft()

    async def _send_batch(self) -> bool:
        """Send one batch. Return whether the caller may send another."""
        some = list(islice(self._ended, JOBS_AT_ONCE))
        now_s = asyncio.get_running_loop().time()
        if not some or not self._raft.is_leader or now_s < self._not_before_s:
            return False
        seed = seed_of(self._raft.consensus.cluster_id)
        body = request_of(some, seed, self._node, release())
        try:
            answer = await self._outgoing.send(
                "POST", self._url, data=body, headers={"Content-Type": "application/json"},
                seconds=SECONDS,
            )  # fmt: skip
        except (NotAllowed, NotAnswered) as error:
            return self._back_off(str(error))
        if answer.status in (429, 502, 503, 504):
            asked_s = retry_after_seconds(answer.headers.get("Retry-After"))
            return self._back_off(f"the collector responded with status {answer.status}", asked_s)
        self._pause_s = 0.0
        if answer.status >= 300:
            # A retry would fail too.
            self._warn(f"so they are dropped: the collector responded with status {answer.status}")
        else:
            if self._is_failing:
                self._is_failing = False
                log.info("the collector accepts traces again, so the export of traces has resumed")
            self._log_rejected_spans(answer)
        for each in some:
            if self._ended and self._ended[0] is each:  # Otherwise the full buffer has dropped it.
                self._ended.popleft()
        self.sent_total += len(some)
        return True

    def _back_off(self, why: str, asked_s: float | None = None) -> bool:
        """Log the failure, back off and return False. `asked_s` is the collector's Retry-After."""
        self._warn(f"so the traces of up to {WAITING_MAX} jobs are kept for a retry: {why}")
        self._pause_s = min(max(2 * self._pause_s, SEND_S), PAUSE_SECONDS_MAX)
        pause_s = self._pause_s if asked_s is None else min(asked_s, ASKED_SECONDS_MAX)
        self._not_before_s = asyncio.get_running_loop().time() + pause_s
        return False

    def _warn(self, what: str) -> None:
        if not self._is_failing:
            log.warning("traces cannot be exported, %s", what)
        self._is_failing = True

    def _log_rejected_spans(self, answer: Answer) -> None:
        """Log once if the collector accepts a request, but rejects some spans or sends a
        warning."""
        try:
            partly = msgspec.json.decode(answer.body or b"{}", type=_ExportResponse).partial_success
        except msgspec.MsgspecError:  # The response body is not essential.
            return
        is_refused = partly is not None and (partly.message or int(partly.refused or 0) > 0)
        if partly is not None and is_refused and not self._was_partly_refused:
            log.warning(
                "the export of traces partly failed: the collector refuses some traces (%s of "
                "this request): %.500s",
                partly.refused, partly.message or "it does not say why",
            )  # fmt: skip
        self._was_partly_refused = bool(is_refused)


# -- spans -----------------------------------------------------------------------------------------
# Converts a finished job to OpenTelemetry spans in OTLP JSON, and defines all attribute names.
#
# The root span covers the job from its submission to its end. Its children are the attempts and the
# waits before them.

INTERNAL, CONSUMER = 1, 5  # kinds of spans
OK, ERROR = 1, 2
TEXT_CHARACTERS_MAX = 1_000
NAMES = {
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
    about = {"system": "quorate", "queue": spec.queue, "job": str(job.id), "task": spec.name}
    error = finished.error_type if job.state == lifecycle.FAILED else ""
    attributes = {**about, "status": status, "error": error}
    if extra is not None:
        attributes["schedule"] = extra.schedule_id
    yield _span(
        seed, job.id, JOB, spec.name, INTERNAL, job.created_ms, finished.finished_ms, attributes,
        finished.error_message,
    )  # fmt: skip
    free_ms = job.created_ms
    for each in _attempts(finished):
        yield _span(
            seed, job.id, f"wait {each.number}", "wait", INTERNAL, free_ms, each.started_ms, about
        )
        details = {
            **about, "operation": "process", "attempt": each.number, "worker": f"w{each.worker_id}",
            "error": each.error_type,
        }  # fmt: skip
        yield _span(
            seed, job.id, each.number, f"attempt {each.number}", CONSUMER, each.started_ms,
            each.ended_ms, details, each.error_message,
        )  # fmt: skip
        free_ms = each.ended_ms


def _attempts(finished: Finished) -> Iterator[Attempt]:
    job = finished.job
    past = (job.extra.attempts if job.extra is not None else None) or ()
    yield from (each for each in past if each.started_ms)
    if job.started_ms and all(each.number != job.attempt for each in past):
        is_bad = job.state == lifecycle.FAILED
        yield Attempt(
            job.attempt, job.worker_id, job.started_ms, finished.finished_ms, "",
            finished.error_type if is_bad else "", finished.error_message if is_bad else "",
        )  # fmt: skip


def _span(
    seed: str, job_id: int, part: str | int, name: str, kind: int, start_ms: int, end_ms: int,
    about: dict[str, Any], message: str = "",
) -> Span:  # fmt: skip
    found: Span = {
        "traceId": trace_id(seed, job_id),
        "spanId": span_id(seed, job_id, part),
        "name": name,
        "kind": kind,
        "startTimeUnixNano": f"{start_ms}000000",
        "endTimeUnixNano": f"{max(end_ms, start_ms)}000000",
        "attributes": [_attribute(NAMES[key], value) for key, value in about.items() if value],
    }
    if part != JOB:
        found["parentSpanId"] = span_id(seed, job_id, JOB)
    if about.get("error"):
        found["status"] = {"code": ERROR, "message": message[:TEXT_CHARACTERS_MAX]}
    return found


def _attribute(name: str, value: str | int) -> dict[str, Any]:
    kind = "intValue" if isinstance(value, int) else "stringValue"
    return {"key": name, "value": {kind: str(value)}}


def request_of(finished: Iterable[Finished], seed: str, node: str, release: str) -> bytes:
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
