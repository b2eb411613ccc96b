"""A signature as a job: what `apply_async` and its task say, in the words of the cluster."""

from __future__ import annotations

import logging
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

from ..errors import Unavailable
from ..outbox.submitting import submit_sync
from ..requests import JobRequest, job_request
from . import signals
from .canvas import Signature
from .exceptions import unreachable
from .lookup import tag_of
from .request import Message
from .result import AsyncResult
from .routes import priority_of, queue_name, route_of
from .serialization import encode
from .utils import uuid

if TYPE_CHECKING:
    from .app import Celery

logger = logging.getLogger("quorate.celery")

NO_LIMIT_SECONDS = 10 * 31_536_000.0  # Celery ends no task that names no time limit
LOSSES_MAX = 3  # of workers, for a task with `acks_late`
# What may be said of a job and has no counterpart in Celery.
OWN = frozenset(
    {
        *("key", "key_ttl", "on_conflict", "tags", "keys", "costs", "locks", "resources"),
        *("requires", "avoids", "prefers", "release", "depends_on", "description", "metadata"),
    }
)
KNOWN = frozenset(
    {
        *("countdown", "eta", "expires", "queue", "priority", "time_limit", "soft_time_limit"),
        *("headers", "ignore_result", "task_id", "root_id", "parent_id", "group_id"),
        *("link", "link_error", "outbox"),
    }
)
# They belong to a broker: the client connects, repeats and packs by itself.
UNUSED = frozenset(
    {
        *("retry", "retry_policy", "connection", "producer", "publisher", "compression"),
        *("add_to_parent", "shadow", "delivery_mode", "mandatory", "immediate", "reply_to"),
        *("router", "route_name", "chord", "argsrepr", "kwargsrepr", "backend", "result_cls"),
        *("MessageGroupId", "MessageDeduplicationId"),  # of Amazon SQS
    }
)

_told: set[str] = set()


def request_of(
    app: Celery, sig: Signature, message: Message, *, is_step: bool = False
) -> JobRequest:
    """Raises TypeError or ValueError for what no job can have."""
    options = job_options(app, sig, message, is_step=is_step)
    return job_request(str(sig.task), message, options)


def job_options(
    app: Celery, sig: Signature, message: Message, *, is_step: bool = False
) -> dict[str, Any]:
    """What is said of the job; `message` gets the rest."""
    name, options = str(sig.task), dict(sig.options)
    _check(name, options)
    task = app.tasks.get(name)
    own = {
        option: value
        for option in ("queue", "priority", "expires", "time_limit", "soft_time_limit")
        if (value := getattr(task, option, None)) is not None
    }
    given = {**own, **{option: value for option, value in options.items() if value is not None}}
    given = {**route_of(app, name, sig.args, sig.kwargs, given), **given}
    message.args, message.kwargs = encode(list(sig.args)), encode(dict(sig.kwargs))
    message.soft_time_limit = options.get("soft_time_limit")
    message.root_id, message.parent_id = given.get("root_id"), given.get("parent_id")
    message.group = given.get("group_id")
    if message.ignore_result is None:
        message.ignore_result = options.get("ignore_result")
    message.id = given.get("task_id") or (uuid() if given.get("outbox") is not None else None)
    message.headers = encode(_published(name, sig, message, given))
    tags = [*(given.get("tags") or ()), *([tag_of(message.id)] if message.id else ())]
    limit = given.get("time_limit") or app.conf.task_time_limit
    priority = given.get("priority", app.conf.task_default_priority)
    wanted: dict[str, Any] = {
        **{option: given[option] for option in OWN & given.keys()},
        "queue": queue_name(given.get("queue")) or app.conf.task_default_queue,
        "priority": priority_of(app, priority),
        "timeout": limit or NO_LIMIT_SECONDS,
        "max_retries": LOSSES_MAX if task is not None and task.is_acked_late else 0,
        "tags": tags or None,
    }
    wanted = {option: value for option, value in wanted.items() if value is not None}
    return {**wanted, **_times(app, given, is_step=is_step)}


def _check(name: str, options: dict[str, Any]) -> None:
    if options.get("serializer") not in (None, "json"):
        raise ValueError(f"{name}: serializer={options['serializer']!r}: tasks are sent as JSON")
    if (options.keys() & {"exchange", "routing_key"}) and not options.get("queue"):
        raise TypeError(f"{name}: there are no exchanges and routing keys: name a queue=")
    task_id = options.get("task_id")
    if task_id is not None and str(task_id).isdecimal():
        raise ValueError(f"{name}: a task_id of digits only could be that of another job")
    for option in sorted(UNUSED & options.keys() - _told):
        _told.add(option)
        logger.info("%s: %s= has no use here: there is no broker", name, option)
    strange = options.keys() - KNOWN - OWN - UNUSED - {"serializer", "exchange", "routing_key"}
    if strange:
        raise TypeError(f"{name}: apply_async knows no option {', '.join(sorted(strange))}")


def _times(app: Celery, given: dict[str, Any], *, is_step: bool) -> dict[str, Any]:
    """Those of a step count from when its turn comes; `graph.py` lets it wait."""
    times: dict[str, Any] = {}
    expires = given.get("expires")
    if not is_step:
        # What is over already runs at once, as with Celery.
        if given.get("countdown"):
            times["delay"] = max(given["countdown"], 0)
        elif given.get("eta") is not None and app.seconds_until(given["eta"]) > 0:
            times["run_at"] = app.aware(given["eta"])
    if expires is None:
        return times
    if isinstance(expires, timedelta):
        expires = expires.total_seconds()
    if isinstance(expires, (int, float)):
        if is_step:
            return {"queue_timeout": max(expires, 0.001)}
        expires = datetime.now(UTC) + timedelta(seconds=expires)
    if is_step:
        return {"queue_timeout": max(app.seconds_until(expires), 0.001)}
    return {**times, "expires_at": app.aware(expires)}


def _published(
    name: str, sig: Signature, message: Message, given: dict[str, Any]
) -> dict[str, Any]:
    """The headers, to which receivers of `before_task_publish` may add."""
    headers = dict(given.get("headers") or {})
    if not signals.before_task_publish.receivers:
        return headers
    message.id = message.id or uuid()  # whoever listens wants to know it
    known: dict[str, Any] = {
        "task": name,
        "id": message.id,
        "root_id": message.root_id or message.id,
    }
    known["parent_id"] = message.parent_id
    seen = {**known, **headers}
    signals.before_task_publish.send(
        name, body=(sig.args, sig.kwargs, {}), headers=seen, properties={}, exchange="",
        routing_key=given.get("queue"), declare=[], retry_policy={},
    )  # fmt: skip
    return {header: value for header, value in seen.items() if header not in known}


def submit(
    app: Celery, requests: list[JobRequest], messages: list[Message], outbox: Any = None
) -> list[AsyncResult]:
    """One round trip; into the outbox of a database, if one is given. Raises OperationalError if no
    node could be reached."""
    client, thread = app.scheduler.sync_parts()
    try:
        if outbox is not None and client.has_outbox:
            handles: list[Any] = [*submit_sync(requests, outbox)]
        elif len(requests) == 1:
            handles = [thread.call(client.submit_request(requests[0]))]
        else:
            handles = thread.call(client.submit_many(requests)) if requests else []
    except Unavailable as error:
        raise unreachable(error) from error
    results = []
    for request, message, handle in zip(requests, messages, handles, strict=True):
        task_id = message.id or handle.id
        results.append(AsyncResult(task_id, app=app, ignored=app.ignores(request.name, message)))
        if signals.after_task_publish.receivers:
            told = {"id": task_id, "task": request.name, **message.headers}
            body: Any = (message.args, message.kwargs, {})
            signals.after_task_publish.send(
                request.name, headers=told, body=body, exchange="", routing_key=request.queue
            )
    return results
