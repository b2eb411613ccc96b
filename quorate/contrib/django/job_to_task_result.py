"""Converts a Quorate job to Django's `TaskResult`."""

import builtins
import re
from collections.abc import Sequence
from typing import Any

import msgspec
from django.tasks import TaskResult, TaskResultStatus
from django.tasks.base import TaskError
from django.tasks.exceptions import TaskResultDoesNotExist

from ...clients.client import Client
from ...clients.response_types import JobView, TimelineEvent
from ...errors import AccessDenied
from ...wire import decoders
from ...wire.parsing.logged_tracebacks import last_traceback
from .task_payloads_and_discovery import Call, as_called

STATUSES = {
    "pending": TaskResultStatus.READY,
    "running": TaskResultStatus.RUNNING,
    "completed": TaskResultStatus.SUCCESSFUL,
}  # all others have failed
ENDS = frozenset({"failed", "lost", "cancelled", "skipped", "timeout"})


def result(task: Any, backend: str, result_id: str, call: Call, **known: Any) -> Any:
    """Builds a `TaskResult`. Raises TypeError if an argument is not JSON serialisable."""
    fields: dict[str, Any] = {
        "status": TaskResultStatus.READY,
        "enqueued_at": call.enqueued_at,
        "started_at": None,
        "last_attempted_at": None,
        "finished_at": None,
        "errors": [],
        "worker_ids": [],
        **known,
    }
    return TaskResult(
        task=task, id=result_id, args=call.args, kwargs=call.kwargs, backend=backend, **fields
    )


async def result_of(client: Client, view: JobView, task: Any, backend: str) -> Any:
    """Builds the `TaskResult` of a job. Raises TaskResultDoesNotExist if this backend did not
    enqueue it, and AccessDenied if the API key may not see payloads."""
    if view.payload is None:
        await client.transport.require_shown(view.id)
    try:
        # A schedule may have submitted it without arguments.
        call = decoders.convert({} if view.payload is None else view.payload, Call, strict=False)
    except msgspec.ValidationError:
        raise TaskResultDoesNotExist(
            f"job {view.id} was not submitted by Django, so it has no Django task result"
        ) from None
    if call.backend != backend:
        raise TaskResultDoesNotExist(
            f"job {view.id} was submitted through the backend {call.backend!r}, so this backend "
            "has no result for it"
        )
    events: Sequence[TimelineEvent] = ()
    if view.attempt > 1 or view.status not in STATUSES:
        events = await client.jobs.timeline(view.id)
    starts = [event for event in events if event.event == "started"]
    task_result = result(
        as_called(task, call, view.queue, backend),
        backend,
        call.id or view.id,
        call,
        status=STATUSES.get(view.status, TaskResultStatus.FAILED),
        enqueued_at=call.enqueued_at or view.created_at,
        started_at=starts[0].at if starts else view.started_at,
        last_attempted_at=starts[-1].at if starts else view.started_at,
        finished_at=view.finished_at,
        errors=await _errors(client, view, events),
        worker_ids=[event.worker_id or "" for event in starts]
        or ([view.worker_id] if view.worker_id else []),
    )
    if view.status == "completed":
        output = await client.large_outputs.load(view.output, is_needed=True)
        object.__setattr__(task_result, "_return_value", output)
    return task_result


async def _errors(client: Client, view: JobView, events: Sequence[TimelineEvent]) -> list[Any]:
    """Returns a `TaskError` for each failed attempt, or for the event that ended the job without an
    attempt.
    """
    ends = [each for each in events if each.event in ENDS]
    if not ends:
        return []
    try:
        logs = {entry.attempt: entry.text for entry in await client.jobs.logs(view.id)}
    except AccessDenied:  # The API key may not see logs.
        logs = {}
    return [_error(each.detail or each.event, logs.get(each.attempt or 0, "")) for each in ends]


def _error(detail: str, log: str) -> Any:
    """Builds the `TaskError` of a failed attempt.

    `detail` starts with the exception's class name. The dotted path of that class is taken from the
    traceback at the end of `log`.
    """
    name, _, message = detail.partition(": ")
    path = f"builtins.{name}" if hasattr(builtins, name) else "quorate.errors.JobFailed"
    class_paths = re.findall(rf"^((?:\w+\.)*{re.escape(name)})(?::|$)", log, re.MULTILINE)
    if class_paths and "." in class_paths[-1]:
        path = class_paths[-1]
    elif name == "timeout":
        path = "builtins.TimeoutError"
    traceback = last_traceback(log) or f"{name}: {message}\n"
    return TaskError(exception_class_path=path, traceback=traceback)
