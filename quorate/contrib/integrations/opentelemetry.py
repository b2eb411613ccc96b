"""The OpenTelemetry integration. It records each submission and its attempts as spans of one trace,
and measures attempt durations, following the semantic conventions for messaging.

    quorate.integrations.opentelemetry.instrument()
"""

import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from opentelemetry import metrics, trace
from opentelemetry.context import Context as Parent
from opentelemetry.trace import Link, Span, SpanKind, Status, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from ... import __version__
from ...application.context import Context
from ...extend import Outcome, Watcher, mask_secrets, watch
from . import opentelemetry_baggage
lazy from ...application.tasks import Task
lazy from ...clients.job_request_builder import JobRequest

NAME = "quorate"
BAD: tuple[Outcome, ...] = ("failed", "retried")
_propagator = TraceContextTextMapPropagator()
_BAGGAGE_HEADER: ContextVar[str] = ContextVar("quorate_baggage", default="")


def instrument(
    *, tracer_provider: Any = None, meter_provider: Any = None, baggage: Sequence[str] = ()
) -> None:
    """Enables tracing and metrics for this process.

    Args:
        tracer_provider: The provider of spans. The default is the global one, even if set later.
        meter_provider: The provider of metrics, with the same default.
        baggage: The names of the baggage entries that jobs get from their submitter. The cluster
            stores and shows their values as the job's metadata.
    """
    if isinstance(baggage, str | bool) or not all(isinstance(name, str) for name in baggage):
        raise TypeError('baggage takes the names of the entries: write baggage=["tenant"]')
    watch(_OpenTelemetry(tracer_provider, meter_provider, tuple(baggage)), is_first=True)


def _parent(traceparent: str) -> Parent:
    """Returns the parent context for a traceparent. An empty traceparent starts a new trace."""
    return _propagator.extract({"traceparent": traceparent}, Parent())


class _OpenTelemetry(Watcher):
    def __init__(self, tracer_provider: Any, meter_provider: Any, baggage: Sequence[str]) -> None:
        self._baggage = baggage
        self._tracer = trace.get_tracer(NAME, __version__, tracer_provider)
        self._duration = metrics.get_meter(NAME, __version__, meter_provider).create_histogram(
            "messaging.process.duration",
            unit="s",
            description="How long attempts of jobs take.",
            explicit_bucket_boundaries_advisory=[
                0.005,
                0.01,
                0.025,
                0.05,
                0.1,
                0.25,
                0.5,
                1,
                2.5,
                5,
                10,
                60,
                300,
                1800,
            ],
        )

    def traceparent(self) -> str:
        carrier: dict[str, str] = {}
        _propagator.inject(carrier)
        return carrier.get("traceparent", "")

    def job_metadata(self) -> dict[str, str]:
        return opentelemetry_baggage.as_metadata(self._baggage) if self._baggage else {}

    async def prepare_attempt(self, context: Context, task: Task[Any]) -> None:
        if self._reads_baggage(task):
            _BAGGAGE_HEADER.set("")  # The read may fail.
            reading = opentelemetry_baggage.read_header(task.app.client, context.job_id)
            _BAGGAGE_HEADER.set(await reading)

    def prepare_attempt_sync(self, context: Context, task: Task[Any]) -> None:
        if self._reads_baggage(task):
            _BAGGAGE_HEADER.set("")
            client, thread = task.app.sync_parts()
            reading = opentelemetry_baggage.read_header(client, context.job_id)
            _BAGGAGE_HEADER.set(thread.run(reading))

    def _reads_baggage(self, task: Task[Any]) -> bool:
        """A batch has many submitters, so it gets no baggage."""
        return bool(self._baggage) and task.batch is None

    @contextmanager
    def submitting(self, requests: Sequence[JobRequest]) -> Iterator[None]:
        names = list(dict.fromkeys(request.name for request in requests))
        attributes: dict[str, Any] = {
            "messaging.system": NAME,
            "messaging.operation.name": "send",
            "messaging.operation.type": "send",
            "messaging.destination.name": (requests[0].queue or "default") if requests else "",
            "quorate.task": names[0] if len(names) == 1 else names,
        }
        if len(requests) > 1:
            attributes["messaging.batch.message_count"] = len(requests)
        name = f"send {names[0]}" if len(names) == 1 else "send"
        with self._tracer.start_as_current_span(
            name, kind=SpanKind.PRODUCER, attributes=attributes
        ):
            yield

    @contextmanager
    def running(self, context: Context, task: Task[Any]) -> Iterator[None]:
        attributes = {
            "messaging.system": NAME,
            "messaging.operation.name": "process",
            "messaging.operation.type": "process",
            "messaging.destination.name": context.queue,
            "messaging.message.id": context.job_id,
            "quorate.task": context.name,
            "quorate.attempt": context.attempt,
        }
        links = []
        if context.origin and context.traceparent != context.origin:  # the cluster sends a trace
            cluster_span_context = trace.get_current_span(
                _parent(context.traceparent)
            ).get_span_context()
            links.append(Link(cluster_span_context))
        submitter = _parent(context.origin or context.traceparent)
        header = _BAGGAGE_HEADER.get() if self._reads_baggage(task) else ""
        with (
            opentelemetry_baggage.restored(self._baggage, header, submitter) as parent,
            self._tracer.start_as_current_span(
                f"process {context.name}",
                parent,
                SpanKind.CONSUMER,
                attributes,
                links,
                record_exception=False,
                set_status_on_exception=False,
            ) as span,
        ):
            try:
                yield
            except BaseException as error:
                outcome = self.outcome_of(context, error, task)
                span.set_attribute("quorate.outcome", outcome)
                if outcome in BAD:
                    _record_exception(span, error)
                raise

    def ended(self, name: str, queue: str, seconds: float, outcome: Outcome) -> None:
        attributes = {
            "messaging.system": NAME,
            "messaging.operation.name": "process",
            "messaging.destination.name": queue,
            "quorate.task": name,
            "quorate.outcome": outcome,
        }
        self._duration.record(seconds, attributes)


def _record_exception(span: Span, error: BaseException) -> None:
    """Records an exception on the span, with the job's secrets masked."""
    text = mask_secrets(str(error))
    trace_text = mask_secrets("".join(traceback.format_exception(error)))
    span.record_exception(error, {"exception.message": text, "exception.stacktrace": trace_text})
    span.set_attribute("error.type", type(error).__qualname__)
    span.set_status(Status(StatusCode.ERROR, text))
