"""The Sentry integration. It reports failed jobs, tagged with task, id, attempt and queue, and
records each attempt as a span in the trace of the request that submitted the job.

    sentry_sdk.init(..., integrations=[QuorateIntegration()])
"""

import inspect
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial, wraps
from typing import Any, cast

import sentry_sdk
from sentry_sdk.crons import capture_checkin
from sentry_sdk.integrations import DidNotEnable, Integration
from sentry_sdk.scope import add_global_event_processor
from sentry_sdk.utils import event_from_exception

from ... import ThreadStopped
from ...application.context import Context, current
from ...errors import QuorateError, RetryLater
from ...extend import Outcome, Watcher, app_of, has_seen_stop, mask_secrets, watch
lazy from ...application.app import Scheduler
lazy from ...application.tasks import Task
lazy from ...clients.job_request_builder import JobRequest
lazy from ...wire.jobs import JobView, TimelineEvent

ORIGIN = "auto.queue.quorate"
# Trace flags for each sampling decision of Sentry. The last leaves the decision to the worker.
FLAGS = {"1": "01", "0": "00", "": "02"}
FAILURE_EVENTS = ("failed", "timeout")  # in a job's timeline


class QuorateIntegration(Integration):
    """Reports failed jobs and traces to Sentry.

    Args:
        retried: Report every failed attempt, instead of only the final one.
    """

    identifier = "quorate"

    def __init__(self, *, retried: bool = False) -> None:
        self.retried = retried

    @staticmethod
    def setup_once() -> None:
        """Installs the integration. Sentry calls this method."""
        if sentry_sdk.VERSION.startswith(("1.", "2.")):
            raise DidNotEnable("QuorateIntegration needs sentry-sdk 3 or newer")
        add_global_event_processor(_without_logged_failure)
        watch(_Sentry())


def monitor[F: Callable[..., Any]](
    monitor_slug: str, monitor_config: Any = None
) -> Callable[[F], F]:
    """Reports a task's runs to a cron monitor of Sentry. Put it below `@app.task`.

    It takes the arguments of `sentry_sdk.monitor`. Unlike that decorator, it keeps one check-in
    open while the job sleeps, is postponed or moves to another worker.
    """
    if not isinstance(monitor_slug, str):
        raise TypeError('monitor takes the slug of a Sentry monitor: write @monitor("nightly")')

    def decorate(function: F) -> F:
        @wraps(function)
        async def run_async(*args: Any, **kwargs: Any) -> Any:
            context = _context_for(monitor_slug)
            events: Sequence[TimelineEvent] = ()
            if (app := _app_to_ask(context)) is not None:
                with suppress(QuorateError):
                    events = await app.client.jobs.timeline(context.job_id, consistency="leader")
            with _check_in(monitor_slug, monitor_config, context, events):
                return await function(*args, **kwargs)

        @wraps(function)
        def run(*args: Any, **kwargs: Any) -> Any:
            context = _context_for(monitor_slug)
            events: Sequence[TimelineEvent] = ()
            if (app := _app_to_ask(context)) is not None:
                with suppress(QuorateError):
                    events = app.client_sync.jobs.timeline(context.job_id, consistency="leader")
            with _check_in(monitor_slug, monitor_config, context, events):
                return function(*args, **kwargs)

        return cast("F", run_async if inspect.iscoroutinefunction(function) else run)

    return decorate


def _context_for(slug: str) -> Context:
    try:
        return current()
    except LookupError:  # The task is called as a plain function.
        return Context(0, 1, slug)


def _app_to_ask(context: Context) -> Scheduler | None:
    """Returns the job's application if `failures` may not count all failed attempts, as after a
    retry by hand. Only the cluster can tell such an attempt from one that follows a wait."""
    return app_of(context) if context.attempt > context.failures + 1 else None


@contextmanager
def _check_in(
    slug: str, config: Any, context: Context, events: Sequence[TimelineEvent]
) -> Iterator[None]:
    # All attempts up to the next failure derive the same id, so they update one check-in.
    run = f"{slug} {context.find_public_id() or context.job_id} {context.failures}"
    failed = [each.attempt or 0 for each in events if each.event in FAILURE_EVENTS]
    if max(failed, default=0) > context.failures:
        run += f" {max(failed)}"
    check_in_id = uuid.uuid5(uuid.NAMESPACE_OID, run).hex
    report = partial(capture_checkin, slug, check_in_id, monitor_config=config)
    report(status="in_progress")
    try:
        yield
        if has_seen_stop() and context.stop_reason == "shutdown":
            raise ThreadStopped
    except BaseException as error:
        is_interrupted = context.will_resume and context.stop_reason != "timeout"
        if not (is_interrupted or isinstance(error, RetryLater)):
            report(status="error")
        raise
    report(status="ok")


def _integration() -> QuorateIntegration | None:
    found: QuorateIntegration | None = sentry_sdk.get_client().get_integration(QuorateIntegration)
    return found


class _Sentry(Watcher):
    def traceparent(self) -> str:
        """Returns the current trace as a W3C traceparent. Sentry's format has no version, and may
        omit the last field."""
        if _integration() is None or not (text := sentry_sdk.get_traceparent()):
            return ""
        trace_id, span_id, sampled = (*text.split("-"), "")[:3]
        return f"00-{trace_id}-{span_id}-{FLAGS[sampled]}"

    @contextmanager
    def submitting(self, requests: Sequence[JobRequest]) -> Iterator[None]:
        """Records the submission as a span, but only inside an existing trace."""
        if _integration() is None or sentry_sdk.get_current_span() is None:
            yield
            return
        names = ", ".join(dict.fromkeys(request.name for request in requests))
        attributes = {
            "messaging.destination.name": requests[0].queue or "default" if requests else ""
        }
        with _span("queue.publish", names[:200], attributes):
            yield

    @contextmanager
    def running(self, context: Context, task: Task[Any]) -> Iterator[None]:
        integration = _integration()
        if integration is None:
            yield
            return
        with _scope(context):
            attributes = {
                "messaging.message.id": context.job_id,
                "messaging.destination.name": context.queue,
                "messaging.message.retry.count": context.failures,
            }
            with _span("queue.process", context.name, attributes, is_root=True):
                try:
                    yield
                except BaseException as error:
                    outcome = self.outcome_of(context, error, task)
                    if _is_issue(integration, outcome):
                        _capture(context, error)
                    raise

    def failed(self, context: Context, error_type: str, message: str, outcome: Outcome) -> None:
        integration = _integration()
        if integration is None or not _is_issue(integration, outcome):
            return
        with _scope(context):
            sentry_sdk.capture_event(_event_of(context.name, error_type, message))

    def lost(self, job: JobView) -> None:
        if _integration() is None:
            return
        event = _event_of(job.name, job.error_type or "", job.error_message or "")
        # All workers derive the same id, by which Sentry recognises a duplicate.
        event["event_id"] = uuid.uuid5(uuid.NAMESPACE_OID, f"{job.id} {job.finished_at}").hex
        event["timestamp"] = job.finished_at
        event["transaction"] = job.name
        with sentry_sdk.isolation_scope() as scope:
            scope.clear_breadcrumbs()
            scope.set_tags(
                {"task": job.name, "job_id": job.id, "attempt": job.attempt, "queue": job.queue}
            )
            sentry_sdk.capture_event(event)
        sentry_sdk.flush()


def _event_of(task: str, error_type: str, message: str) -> Any:
    value = {"type": error_type, "value": message, "mechanism": MECHANISM}
    return {"level": "error", "exception": {"values": [value]}, "fingerprint": [task, error_type]}


def _without_logged_failure(event: Any, hint: dict[str, Any]) -> Any:
    """Drops the event that `LoggingIntegration` may create from the worker's own log line about a
    failed attempt."""
    return None if Watcher.is_failure_record(hint.get("log_record")) else event


MECHANISM = {"type": "quorate", "handled": False}


def _is_issue(integration: QuorateIntegration, outcome: Outcome) -> bool:
    return outcome == "failed" or (outcome == "retried" and integration.retried)


@contextmanager
def _scope(context: Context) -> Iterator[None]:
    """Opens a Sentry scope for one attempt, in the trace of the job's submitter."""
    with sentry_sdk.isolation_scope() as scope:
        scope.clear_breadcrumbs()
        scope.set_tags(
            {
                "task": context.name,
                "job_id": context.job_id,
                "attempt": context.attempt,
                "queue": context.queue,
            }
        )
        scope.add_event_processor(lambda event, hint: mask_secrets(event))
        current_scope = sentry_sdk.get_current_scope()
        current_scope.span = None  # Drop a span inherited from the worker's startup.
        current_scope.set_transaction_name(context.name, source="task")
        for each in (scope, current_scope):
            each.set_new_propagation_context()
            if header := _header(context):
                each.generate_propagation_context({"sentry-trace": header})
        yield


def _header(context: Context) -> str:
    """Returns the attempt's `sentry-trace` header, or "" to start a new trace."""
    if not context.traceparent:
        return ""
    _, trace_id, span_id, flags = (context.origin or context.traceparent).split("-")
    if flags == FLAGS[""]:
        return f"{trace_id}-{span_id}"
    return f"{trace_id}-{span_id}-{int(flags, 16) & 1}"


def _span(operation: str, name: str, attributes: dict[str, Any], *, is_root: bool = False) -> Any:
    """Returns a new Sentry span as a context manager. `is_root` makes it this process's root
    span in the trace."""
    attributes = {"messaging.system": "quorate", **attributes}
    attributes |= {"sentry.op": operation, "sentry.origin": ORIGIN}
    if not is_root:
        return sentry_sdk.start_span(name=name, attributes=attributes)
    attributes["sentry.segment.name.source"] = "task"
    return sentry_sdk.start_span(name=name, attributes=attributes, parent_span=None)


def _capture(context: Context, error: BaseException) -> None:
    if context.stop_reason == "timeout":
        timeout_error = TimeoutError(f"{context.name} ran longer than its timeout")
        timeout_error.__cause__, error = error, timeout_error.with_traceback(error.__traceback__)
    event, hint = event_from_exception(error, mechanism=MECHANISM)
    sentry_sdk.capture_event(event, hint=hint)
