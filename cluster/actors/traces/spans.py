"""Converts a finished job to OpenTelemetry spans in OTLP JSON, and defines all attribute names.

The root span covers the job from its submission to its end. Its children are the attempts and the
waits before them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import msgspec

from cluster.machine.effects import Finished
from cluster.machine.jobs import lifecycle
from cluster.machine.shared_value_types import Attempt
from quorate.wire.parsing.trace_ids import JOB, span_id, trace_id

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
    spec, status = job.kind.spec, lifecycle.STATUS[job.state]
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
