"""Translates one task call into a job request."""

from __future__ import annotations

import logging
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

from ...clients.job_request_builder import JobRequest, job_request
from ...wire.parsing.size_limits import NO_TIMEOUT_SECONDS
from . import signals
from . import task_ids as ids
from .canvas import Signature, listed
from .canvas_to_steps import stored_links
from .request import ON_FAILURE, PROTOCOL, Message
from .routes import priority_of, queue_name, route_of
from .serialization import encode
from .task_contracts import framework_call
from .utils import uuid

if TYPE_CHECKING:
    from .app import Celery

logger = logging.getLogger("quorate.celery")

NO_LIMIT_SECONDS = NO_TIMEOUT_SECONDS  # Celery has no default time limit.
EXPIRY_MARGIN = timedelta(milliseconds=500)
LOSSES_MAX = 3  # How often a task with `acks_late` runs again after its worker is lost.
# Quorate's own job options, which `apply_async` accepts in addition to Celery's.
OWN = frozenset(
    {
        *("key", "key_ttl", "on_conflict", "tags", "keys", "costs", "locks", "resources"),
        *("requires", "avoids", "prefers", "release", "depends_on", "description", "metadata"),
    }
)
# These apply to one submission, and not to its retries.
ONCE = frozenset({"key", "key_ttl", "on_conflict", "depends_on"})
KNOWN = frozenset(
    {
        *("countdown", "eta", "expires", "queue", "priority", "time_limit", "soft_time_limit"),
        *("headers", "ignore_result", "task_id", "root_id", "parent_id", "group_id"),
        *("link", "link_error", "outbox", "group_index", "retries", "replaced_task_nesting"),
    }
)
# The task finds these in `request.properties`.
PROPERTIES = frozenset({"app_id", "user_id", "message_id", "correlation_id"})
# These options configure the broker or the transport, and are ignored.
UNUSED = frozenset(
    {
        *("retry", "retry_policy", "connection", "producer", "publisher", "compression"),
        *("add_to_parent", "shadow", "delivery_mode", "mandatory", "immediate", "reply_to"),
        *("router", "route_name", "chord", "argsrepr", "kwargsrepr", "backend", "result_cls"),
        *("MessageGroupId", "MessageDeduplicationId"),  # options of Amazon SQS
    }
)

_logged_options: set[str] = set()


def request_of(
    app: Celery, sig: Signature, message: Message, tenant_prefix: str = ""
) -> JobRequest:
    """Builds the request for a task that is being sent now, and completes `message`. Raises
    TypeError or ValueError for options that no job can have."""
    options = job_options(app, sig, message)
    if signals.before_task_publish.receivers:
        _before_publish(sig, message)
    if message.id is None and sig.options.get("outbox") is not None:
        message.id = uuid()  # The job gets its id only after the transaction has been committed.
    if message.id is None:
        message.nonce = ids.nonce(sig.task, options.get("key"))
    else:
        options["tags"] = [*options.get("tags", ()), ids.task_tag(message.id)]
    request = job_of(str(sig.task), message, options, tenant_prefix)
    if sig.contract:
        request.contract = sig.contract
    elif (task := app.tasks.get(request.name)) is not None:
        request.contract = framework_call(task).contract_for(sig.args, sig.kwargs)
    return request


def job_of(name: str, message: Message, options: dict[str, Any], tenant_prefix: str) -> JobRequest:
    """Builds the job request for a message. It adds the tenant prefix, and the chord tag and
    failure handler that the message's canvas needs.
    """
    canvas = message.canvas
    options = {**options, "queue": tenant_prefix + options["queue"]}
    tags = [ids.chord_tag(canvas.member.chord)] if canvas.member else []
    if tags:
        options["tags"] = [*options.get("tags", ()), *tags]
    if canvas.chain or canvas.errbacks:
        options["on_failure"] = _failure_handler(options["queue"], tags)
    return job_request(name, message, options)


def internal_options(queue: str) -> dict[str, Any]:
    """Returns the options of the internal jobs that advance a canvas. These jobs are short and safe
    to repeat.
    """
    return {"queue": queue, "priority": 1, "max_retries": LOSSES_MAX, "timeout": NO_LIMIT_SECONDS}


def _failure_handler(queue: str, tags: list[str]) -> JobRequest:
    """Returns the `on_failure` job, which the cluster submits after any failure of the task,
    including the loss of its worker.
    """
    options = {**internal_options(queue), "tags": tags or None}
    return job_request(ON_FAILURE, {"protocol": PROTOCOL}, options)


def options_of(app: Celery, sig: Signature) -> dict[str, Any]:
    """Returns the validated options of the call, completed by those of the task and its route."""
    name = str(sig.task)
    _check(name, sig.options)
    task = app.tasks.get(name)
    options = {
        option: value
        for option in ("queue", "priority", "expires", "time_limit", "soft_time_limit")
        if (value := getattr(task, option, None)) is not None
    }
    if task is not None:  # As in Celery, the settings are defaults for registered tasks only.
        for option in ("time_limit", "soft_time_limit"):
            if (limit := app.conf[f"task_{option}"]) is not None:
                options.setdefault(option, limit)
    options |= {option: value for option, value in sig.options.items() if value is not None}
    options = {**route_of(app, name, sig.args, sig.kwargs, options), **options}
    options["queue"] = queue_name(options.get("queue")) or app.conf.task_default_queue
    return options


def job_options(
    app: Celery, sig: Signature, message: Message, *, is_scheduled: bool = False
) -> dict[str, Any]:
    """Returns the job's options, and writes the rest of the task call into `message`.

    No Celery signal is sent. `is_scheduled` means that the job belongs to a schedule, so its times
    count from each run.
    """
    call_options, task = options_of(app, sig), app.tasks.get(str(sig.task))
    args, kwargs = list(sig.args), dict(sig.kwargs)
    if getattr(task, "pydantic", False):
        args, kwargs = (
            [*map(_dump_model, args)],
            {name: _dump_model(v) for name, v in kwargs.items()},
        )
    message.protocol = PROTOCOL
    message.args, message.kwargs = encode(args), encode(kwargs)
    message.id, message.group = call_options.get("task_id"), call_options.get("group_id")
    for field in ("root_id", "parent_id", "group_index", "ignore_result", "queue"):
        setattr(message, field, call_options.get(field))
    message.retries = call_options.get("retries", 0)
    message.replaced_task_nesting = call_options.get("replaced_task_nesting", 0)
    message.headers = encode(call_options.get("headers") or {})
    message.properties = encode(
        {name: call_options[name] for name in PROPERTIES & call_options.keys()}
    )
    message.priority = call_options.get("priority", app.conf.task_default_priority)
    message.time_limit = call_options.get("time_limit")
    message.soft_time_limit = call_options.get("soft_time_limit")
    native_options = {option: call_options[option] for option in OWN & call_options.keys()}
    message.job_options = encode(
        {option: native_options[option] for option in native_options.keys() - ONCE}
    )
    if listed(call_options.get("link")) or listed(call_options.get("link_error")):
        canvas = message.before = message.canvas
        canvas.callbacks = stored_links(call_options.get("link"))
        canvas.errbacks = stored_links(call_options.get("link_error"))
    options: dict[str, Any] = {
        **native_options,
        "queue": call_options["queue"],
        "priority": priority_of(app, message.priority),
        "timeout": message.time_limit or NO_LIMIT_SECONDS,
        "max_retries": LOSSES_MAX if task is not None and task.is_acked_late else 0,
    }
    options = {option: value for option, value in options.items() if value is not None}
    return options | (
        _schedule_timing_options(app, call_options, message)
        if is_scheduled
        else _timing_options(app, call_options, message)
    )


def _dump_model(value: Any) -> Any:
    return value.model_dump(mode="json") if hasattr(type(value), "model_dump") else value


def _check(name: str, options: dict[str, Any]) -> None:
    if options.get("serializer") not in (None, "json"):
        raise ValueError(
            f"task {name}: serializer={options['serializer']!r} is not supported, because tasks "
            "are sent as JSON. Remove the option"
        )
    if (options.keys() & {"exchange", "routing_key"}) and not options.get("queue"):
        raise TypeError(
            f"task {name}: exchanges and routing keys are not supported. Name the queue with queue="
        )
    for option in sorted(UNUSED & options.keys() - _logged_options):
        _logged_options.add(option)
        logger.info("task %s: the option %s= is ignored, because there is no broker", name, option)
    unknown = options.keys() - KNOWN - OWN - UNUSED - PROPERTIES
    unknown -= {"serializer", "exchange", "routing_key"}
    if unknown:
        raise TypeError(
            f"task {name}: apply_async does not support the option {', '.join(sorted(unknown))}"
        )


def _seconds(value: float | timedelta) -> float:
    return value.total_seconds() if isinstance(value, timedelta) else value


def _timing_options(app: Celery, call_options: dict[str, Any], message: Message) -> dict[str, Any]:
    """Returns the timing options of the job. A task whose time has passed runs at once, as in
    Celery."""
    times: dict[str, Any] = {}
    now = due = datetime.now(UTC)
    if call_options.get("countdown"):
        times["delay"] = max(_seconds(call_options["countdown"]), 0)
        due = now + timedelta(seconds=times["delay"])
        message.eta = due.isoformat()
    elif call_options.get("eta") is not None:
        eta = app.aware(call_options["eta"])
        message.eta = eta.isoformat()
        if eta > now:
            times["run_at"] = due = eta
    if (expires := call_options.get("expires")) is not None:
        if isinstance(expires, (int, float, timedelta)):
            expires = now + timedelta(seconds=_seconds(expires))
        expires = app.aware(expires)
        message.expires = expires.isoformat()
        # The cluster refuses a job that expires before it is due. The worker revokes such a task.
        if expires > due + EXPIRY_MARGIN:
            times["expires_at"] = expires
    return times


def _schedule_timing_options(
    app: Celery, call_options: dict[str, Any], message: Message
) -> dict[str, Any]:
    if (expires := call_options.get("expires")) is None:
        return {}
    is_relative = isinstance(expires, (int, float, timedelta))
    seconds = _seconds(expires) if is_relative else app.seconds_until(expires)
    if is_relative:  # Older workers would refuse a new field of the message.
        message.job_options["expires"] = seconds
    else:
        message.expires = app.aware(expires).isoformat()
    return {"queue_timeout": max(seconds, 0.001)}


def _standard_headers(name: str, message: Message, task_id: str | None) -> dict[str, Any]:
    return {
        "lang": "py", "task": name, "id": task_id, "root_id": message.root_id or task_id,
        "parent_id": message.parent_id, "group": message.group, "eta": message.eta,
        "expires": message.expires, "retries": message.retries,
        "timelimit": [message.time_limit, message.soft_time_limit],
        "ignore_result": bool(message.ignore_result),
    }  # fmt: skip


def _before_publish(sig: Signature, message: Message) -> None:
    """Sends the signal `before_task_publish`, whose receivers see the task id and may add
    headers."""
    message.id = message.id or uuid()
    standard = _standard_headers(sig.task, message, message.id)
    headers = {**standard, **(sig.options.get("headers") or {})}
    signals.before_task_publish.send(
        sig.task, body=(sig.args, sig.kwargs, {}), headers=headers, properties={}, exchange="",
        routing_key=message.queue, declare=[], retry_policy={},
    )  # fmt: skip
    message.headers = encode({name: v for name, v in headers.items() if name not in standard})


def after_publish(name: str, message: Message, task_id: str) -> None:
    if signals.after_task_publish.receivers:
        headers = {**_standard_headers(name, message, task_id), **message.headers}
        body: Any = (message.args, message.kwargs, {})
        signals.after_task_publish.send(
            name, headers=headers, body=body, exchange="", routing_key=message.queue
        )
