"""Runs a task once with its hooks and signals, in a worker or eagerly.

A job runs again only if its task asks for a retry. The job's checkpoint holds the number of retries
and any changed arguments. A retry that changes more than that continues in a new job. If one run
asks for several retries, one of them continues the job, and each other one gets its own job.

If the cluster cannot accept the successors of a task that has returned, the checkpoint holds the
result. The following attempts only send the successors, and do not call the task.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import signal
import threading
import time
import traceback
from collections.abc import Callable
from copy import deepcopy
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from ...application.context import Context, current
from ...errors import RETRY_LATER_SECONDS_MAX, QuorateError, RetryLater
from ...extend import ThreadCall
from ...wire import decoders
from ...wire.parsing.size_limits import CHECKPOINT_BYTES_MAX
from . import canvas_to_steps as plans
from . import internal_canvas_jobs, signals, states
from . import states_beyond_job_status as records
from . import task_ids as ids
from .canvas_submission import WorkerSender, is_temporary
from .conf import SOFT_TIME_LIMIT_FLAG
from .exceptions import (
    EncodeError,
    Ignore,
    OperationalError,
    Reject,
    Retry,
    SoftTimeLimitExceeded,
    TaskRevokedError,
    exception_of,
)
from .request import Message, Request, running
from .serialization import decode, encode

if TYPE_CHECKING:
    from .app.task import Task
    from .canvas import Signature

logger = logging.getLogger("quorate.celery")

REQUEUE_SECONDS = 1.0
SOON_SECONDS = 1.0
DEFER_SECONDS_MAX = 3_600.0  # The longest wait of a finished task to send its successors.


class Replaced(BaseException):
    """Ends a task whose replacement has already run. `value` is the replacement's result."""

    def __init__(self, value: Any) -> None:
        self.value = value


class ExceptionInfo:
    """An exception with its traceback, which Celery's hooks and signals receive as `einfo`."""

    def __init__(self, error: BaseException) -> None:
        self.exception, self.type = error, type(error)
        self.tb = error.__traceback__
        self.traceback = "".join(traceback.format_exception(error))

    def __str__(self) -> str:
        return self.traceback


class Outcome(msgspec.Struct):
    """The outcome of one run. `value` is the return value or the exception."""

    state: str
    value: Any = None
    info: ExceptionInfo | None = None


# A task has returned because its worker stops. Only `task_postrun` is sent, for clean-up.
CUT_SHORT = Outcome(states.REJECTED)


def execute(
    task: Task, request: Request, on_return: Callable[[Any], None] | None = None
) -> Outcome:
    """Calls the task function with its hooks and signals. `on_return` gets the return value before
    the hooks do; if it raises, the task has failed."""
    with running(task, request):
        args, kwargs, task_id = request.args, request.kwargs, request.id or ""
        details = {"task_id": task_id, "task": task, "args": args, "kwargs": kwargs}
        signals.task_prerun.send(task, **details)
        outcome = _call(task, request)
        if outcome.state == states.SUCCESS and _is_cut_short(request):
            outcome = CUT_SHORT
        if on_return is not None and outcome.state == states.SUCCESS:
            try:
                on_return(outcome.value)
            except Exception as error:
                outcome = Outcome(states.FAILURE, error, ExceptionInfo(error))
        signal_outcome(task, request, outcome)
        value, info = outcome.value, outcome.info
        if outcome.state in (states.SUCCESS, states.FAILURE):
            _call_hook(
                request, task.after_return, outcome.state, value, task_id, args, kwargs, info
            )
        signals.task_postrun.send(task, **details, retval=value, state=outcome.state)
        return outcome


def _is_cut_short(request: Request) -> bool:
    """Returns whether the worker discards the result of a task that has just returned."""
    if request.is_eager or request.requested_retries:  # A retry is a continuation.
        return False
    return current().is_cut_short


def _call_hook(request: Request, hook: Callable[..., Any], *args: Any) -> None:
    """Calls a hook of the task. In a worker, an exception in the hook is logged and does not change
    the task's outcome."""
    try:
        hook(*args)
    except Exception as error:
        if request.is_eager:
            raise
        if error in request.requested_retries:
            return
        logger.exception(
            "A Celery handler of task %s[%s], such as on_failure, raised an exception.",
            request.task,
            request.id,
        )


def _call(task: Task, request: Request) -> Outcome:
    def call() -> Any:
        task.before_start(request.id or "", request.args, request.kwargs)
        return function(*request.args, **request.kwargs)

    has_default_call = type(task).__call__ is _default_call_method()
    request.is_entered = has_default_call
    function: Callable[..., Any] = task.run if has_default_call else task
    limit = request.soft_time_limit or task.soft_time_limit or task.app.conf.task_soft_time_limit
    try:
        value = call_within(limit or task.app.conf.get(SOFT_TIME_LIMIT_FLAG), call)
        if inspect.iscoroutine(value):  # Celery cannot run these
            value = asyncio.run(value)
        if request.wanted_retry is not None:
            raise request.wanted_retry
        return Outcome(states.SUCCESS, value)
    except Replaced as replaced:
        return Outcome(states.SUCCESS, replaced.value)
    except Ignore as error:
        return Outcome(states.IGNORED, error)
    except Reject as error:
        return Outcome(states.REJECTED, error)
    except RetryLater as error:  # Celery's Retry is one
        return Outcome(states.RETRY, error, ExceptionInfo(error))
    except Exception as error:
        return Outcome(states.FAILURE, error, ExceptionInfo(error))


def _default_call_method() -> Any:
    from .app.task import Task

    return Task.__call__


def signal_outcome(task: Task, request: Request, outcome: Outcome) -> None:
    """Calls the hooks and sends the signals that belong to the outcome."""
    value, info, task_id = outcome.value, outcome.info, request.id or ""
    args, kwargs = request.args, request.kwargs
    if not request.is_eager and outcome.state in (states.SUCCESS, states.FAILURE, states.RETRY):
        request.outcome = outcome
    if outcome.state == states.SUCCESS:
        _call_hook(request, task.on_success, value, task_id, args, kwargs)
        signals.task_success.send(task, result=value)
    elif outcome.state == states.RETRY:
        reason = getattr(value, "exc", None) or value
        _call_hook(request, task.on_retry, reason, task_id, args, kwargs, info)
        signals.task_retry.send(task, request=request, reason=value, einfo=info)
    elif outcome.state == states.FAILURE and info is not None:
        _call_hook(request, task.on_failure, value, task_id, args, kwargs, info)
        signals.task_failure.send(
            task, task_id=task_id, exception=value, args=args, kwargs=kwargs,
            traceback=value.__traceback__, einfo=info,
        )  # fmt: skip


# -- in a worker -----------------------------------------------------------------------------------


class Returned(msgspec.Struct, omit_defaults=True):
    """The encoded result of a task whose successors have not been sent yet."""

    value: Any
    at: float  # When the task returned, in seconds since 1970.
    # These are set only if the task has changed them in its request.
    callbacks: list[Any] | None = None
    chain: list[Any] | None = None


class RetryCheckpoint(msgspec.Struct, omit_defaults=True):
    """The checkpoint that a job leaves for its next attempt. `args` and `kwargs` are set only if a
    retry has changed them.
    """

    retries: int = 0
    until: float = 0.0  # When the retry is due, in seconds since 1970.
    args: list[Any] | None = None
    kwargs: dict[str, Any] | None = None
    is_long: bool = True  # The pause may be longer than the cluster postpones a job at a time.
    attempt: int = 0  # The attempt that ended on purpose. Any but the next one is a redelivery.
    returned: Returned | None = None


def work(task: Task, message: Message) -> Any:
    """Runs one attempt of a job. The cluster stores what this function returns or raises."""
    context = current()
    sender = WorkerSender(task.app, context, message)
    if task.name in internal_canvas_jobs.INTERNAL:
        return internal_canvas_jobs.run(task.name, sender)
    raw_checkpoint = context.last_checkpoint
    checkpoint = (
        decoders.convert(raw_checkpoint, RetryCheckpoint)
        if isinstance(raw_checkpoint, dict)
        else RetryCheckpoint()  # The job has no checkpoint, or the task has saved its own.
    )
    if checkpoint.is_long and checkpoint.until - time.time() > SOON_SECONDS:
        checkpoint.attempt = context.attempt
        context.checkpoint(msgspec.to_builtins(checkpoint))
        raise RetryLater(
            checkpoint.until - time.time(),
            "The task's retry has a long countdown and is not due yet, so the job is deferred "
            "again.",
        )
    request = request_of_job(task, message, context, checkpoint)
    request.sender = sender
    sender.begin_run(checkpoint.retries)
    if checkpoint.returned is not None:
        return _resume(task, sender, request, checkpoint)
    if message.about is not None:
        if (errback_args := _errback_arguments(task, message)) is None:
            return None
        request.args = (*errback_args, *request.args)
    if not message.is_workflow_step and (reason := _revocation_reason(sender, request)):
        revoked = records.state_of(states.REVOKED, TaskRevokedError(reason))
        internal_canvas_jobs.end_chain(sender, message, revoked)
        if reason != states.EXPIRED:
            sender.store.run(sender.store.release_revocation(request.id or ""))
        is_expired = reason == states.EXPIRED
        signals.task_revoked.send(
            task, request=request, terminated=False, signum=None, expired=is_expired
        )
        return records.as_output(revoked)
    signals.task_received.send(task, request=request)
    return _run(task, sender, request, checkpoint)


def _run(task: Task, sender: WorkerSender, request: Request, checkpoint: RetryCheckpoint) -> Any:
    """Calls the task, and translates its outcome into the job's output or exception."""
    message, context = sender.message, sender.context
    output = deferral = None

    def on_return(value: Any) -> None:
        nonlocal output, deferral
        request.stored_result = encode(value) if _stores_result(task, message) else None
        output = _output(message, request, request.stored_result)
        try:
            sender.send_successors(request, value, waits=False)
        except (QuorateError, OperationalError) as error:
            if not is_temporary(error):
                raise
            if _save_result(sender, request, value, checkpoint):
                deferral = _deferral(error)
            else:
                sender.send_successors(request, value)

    outcome = execute(task, request, on_return)
    if outcome is CUT_SHORT:
        return None
    if request.requested_retries:
        outcome = _settle_retries(sender, request, outcome)
    value = outcome.value
    if deferral is not None:
        raise deferral
    if outcome.state == states.SUCCESS:
        return output
    if outcome.state == states.IGNORED and message.is_workflow_step:
        return _custom_outcome(request)
    if isinstance(value, Retry):
        _retry(task, sender, request, value, checkpoint)
    elif outcome.state == states.REJECTED and value.requeue:
        raise RetryLater(REQUEUE_SECONDS, f"the task raised Reject and is requeued: {value.reason}")
    if request.is_replaced:
        return records.as_output({"state": records.MOVED})
    if outcome.state == states.IGNORED:
        return records.as_output(records.state_of(*request.custom_state or (states.PENDING, None)))
    if outcome.state != states.RETRY:
        records.log_state(context, states.FAILURE, value)
    raise value


def _settle_retries(sender: WorkerSender, request: Request, outcome: Outcome) -> Outcome:
    """Chooses the retry that continues this job, submits the others, and returns the outcome."""
    if outcome.state in (states.FAILURE, states.IGNORED) and not request.is_replaced:
        outcome = Outcome(states.RETRY, request.requested_retries[-1])
    for retry in request.requested_retries:
        if retry is not outcome.value:
            sig = retry.sig.clone(countdown=retry.when, retries=request.retries + 1)
            sender.retry_separately(request, sig)
    return outcome


def _output(message: Message, request: Request, result: Any) -> Any:
    """Returns the job's output for an encoded result. It also shows whether the task stopped its
    chain."""
    if message.canvas.chain and not request.chain:
        return records.as_output({"state": states.SUCCESS, "meta": result})
    return result


def _save_result(
    sender: WorkerSender, request: Request, value: Any, checkpoint: RetryCheckpoint
) -> bool:
    """Saves the result in the checkpoint. Returns False if it does not fit there."""
    canvas = sender.message.canvas
    try:
        returned = Returned(encode(value), time.time())
        if (request.callbacks or []) != decode(canvas.callbacks):
            returned.callbacks = plans.stored_links(request.callbacks)
        if (request.chain or []) != decode(canvas.chain[::-1]):
            returned.chain = plans.stored_links(request.chain)
        sender.context.checkpoint(msgspec.to_builtins(replace(checkpoint, returned=returned)))
    except (EncodeError, ValueError):  # CheckpointTooLarge is a ValueError.
        return False
    return True


def _deferral(error: Exception) -> RetryLater:
    reason = f"The task has returned, and its next steps will be submitted later: {error}"
    return RetryLater(getattr(error, "retry_after", REQUEUE_SECONDS), reason)


def _resume(task: Task, sender: WorkerSender, request: Request, checkpoint: RetryCheckpoint) -> Any:
    """Sends the successors of a task that has returned in an earlier attempt."""
    returned, checkpoint.returned = checkpoint.returned, None
    assert returned is not None
    if returned.callbacks is not None:
        request.callbacks = decode(returned.callbacks)
    if returned.chain is not None:
        request.chain = decode(returned.chain)
    try:
        sender.send_successors(request, decode(returned.value), waits=False)
    except (QuorateError, OperationalError) as error:
        if is_temporary(error) and time.time() - returned.at < DEFER_SECONDS_MAX:
            raise _deferral(error) from error
        sender.context.checkpoint(msgspec.to_builtins(checkpoint))  # A replay calls the task again.
        raise
    is_stored = _stores_result(task, sender.message)
    return _output(sender.message, request, returned.value if is_stored else None)


def _stores_result(task: Task, message: Message) -> bool:
    """Returns whether the task's result must be stored. A canvas needs the results of its tasks
    even if the tasks ignore them."""
    if message.canvas.member or message.canvas.chain:
        return True
    ignores = message.ignore_result
    return not (task.ignores_result if ignores is None else ignores)


def _revocation_reason(sender: WorkerSender, request: Request) -> str | None:
    """Returns why the task must not run (it has expired or was revoked), or None.

    This check covers the revocations that the cluster cannot apply by itself.
    """
    expires = sender.message.expires
    if expires and datetime.fromisoformat(expires) <= datetime.now(UTC):
        return states.EXPIRED
    if sender.message.may_be_revoked or sender.context.attempt > 1:
        store = sender.store
        with internal_canvas_jobs.waiting_for_cluster():
            if store.run(store.is_revoked(request.id or "", sender.context.job_id)):
                return "revoked"
    return None


def request_of_job(
    task: Task, message: Message, context: Context, kept: RetryCheckpoint
) -> Request:
    args, kwargs = _arguments(task, message, kept)
    task_id, canvas = ids.task_id_of(message, context.job_id), message.canvas
    hard_limit, soft_limit = (
        message.time_limit,
        message.soft_time_limit,
    )  # As in Celery, only the sender's.
    delivery_info = {
        "exchange": "",
        "routing_key": message.queue or context.queue,
        "priority": message.priority or 0,
        "redelivered": context.attempt > kept.attempt + 1,
    }
    return Request(
        id=task_id,
        args=args,
        kwargs=kwargs,
        retries=kept.retries or message.retries,
        called_directly=False,
        headers=decode(message.headers) or None,
        properties={
            "correlation_id": task_id,
            "priority": message.priority or 0,
            **decode(message.properties),
        },
        delivery_info=delivery_info,
        hostname=context.worker_id,
        root_id=message.root_id or task_id,
        parent_id=message.parent_id,
        group=message.group,
        group_index=message.group_index,
        correlation_id=task_id,
        eta=datetime.fromtimestamp(kept.until, UTC).isoformat() if kept.until else message.eta,
        expires=_expiry(message, context),
        priority=message.priority,
        timelimit=[hard_limit, soft_limit],
        time_limit=hard_limit,
        soft_time_limit=soft_limit,
        ignore_result=message.ignore_result,
        replaced_task_nesting=message.replaced_task_nesting,
        chain=decode(canvas.chain[::-1]) or None,  # Celery keeps the next task last.
        callbacks=decode(canvas.callbacks) or None,
        errbacks=decode(canvas.errbacks) or None,
        chord={"header": canvas.member.chord} if canvas.member else None,
        task=task.name,
    )


def _expiry(message: Message, context: Context) -> str | None:
    """Returns `request.expires`. For a run of a schedule, it counts from the scheduled time."""
    if (seconds := message.job_options.get("expires")) is None:
        return message.expires
    start = context.nominal_at or datetime.now(UTC)
    return (start.astimezone(UTC) + timedelta(seconds=seconds)).isoformat()


def _arguments(
    task: Task, message: Message, checkpoint: RetryCheckpoint
) -> tuple[list[Any], dict[str, Any]]:
    if checkpoint.args is not None:
        return decode(checkpoint.args), decode(checkpoint.kwargs or {})
    if message.event is not None:  # A webhook or an event rule has submitted the job.
        fields = {"event": message.event, "body": deepcopy(message.body)}
        fields |= {"headers": message.headers} if message.headers else {}
        try:
            task.check_arguments((), fields)
        except TypeError:
            return [*fields.values()], {}
        return [], fields
    args = internal_canvas_jobs.with_chord_results(task.app, decode(message.all_args))
    return args, decode(message.kwargs)


def _changes_arguments(
    task: Task, message: Message, request: Request, sig: Signature, checkpoint: RetryCheckpoint
) -> bool:
    """Returns whether a retry has other arguments than the stored ones. The request cannot show
    that, because the task may have changed its arguments in place."""
    if message.about is not None:  # The first arguments of this errback cannot be encoded.
        return (list(sig.args), sig.kwargs) != (list(request.args), request.kwargs)
    new, stored = ([*sig.args], sig.kwargs), _arguments(task, message, checkpoint)
    return msgspec.json.encode(encode(new)) != msgspec.json.encode(encode(stored))


def _retry(
    task: Task, sender: WorkerSender, request: Request, retry: Retry, checkpoint: RetryCheckpoint
) -> None:
    """Prepares the next attempt of this job, or sends a new job if the retry needs one."""
    context, when = sender.context, retry.when or 0
    if isinstance(when, datetime):
        when = sender.app.seconds_until(when)
    seconds = when.total_seconds() if isinstance(when, timedelta) else float(when)
    retry.retry_after_seconds = max(seconds, 0)
    next_checkpoint = RetryCheckpoint(
        request.retries + 1, time.time() + seconds, checkpoint.args, checkpoint.kwargs
    )
    next_checkpoint.attempt, next_checkpoint.is_long = (
        context.attempt,
        seconds > RETRY_LATER_SECONDS_MAX,
    )
    if (sig := retry.sig) is not None:
        if _changes_arguments(task, sender.message, request, sig, checkpoint):
            next_checkpoint.args, next_checkpoint.kwargs = encode(sig.args), encode(sig.kwargs)
        is_large = len(msgspec.json.encode(next_checkpoint)) > CHECKPOINT_BYTES_MAX - 1024
        has_changed = sig.options or (request.headers or {}) != decode(sender.message.headers)
        if (has_changed or is_large) and not sender.message.is_workflow_step:
            error = records.error_fields(retry.exc or retry)
            sender.retry(
                request, sig.clone(countdown=seconds, retries=next_checkpoint.retries), error
            )
            return
    context.checkpoint(msgspec.to_builtins(next_checkpoint))
    records.log_state(context, states.RETRY, retry.exc or retry)


# -- steps of workflows, which is how protocol 1 ran canvases --------------------------------------


def _custom_outcome(request: Request) -> Any:
    """Returns or raises the final state that a task set with `update_state` before Ignore."""
    state, meta = request.custom_state or ("", None)
    if state not in states.EXCEPTION_STATES:
        return encode(meta) if state == states.SUCCESS else None
    details = meta if isinstance(meta, dict) else {"exc_message": meta}
    text = details.get("exc_message")
    text = "".join(map(str, text)) if isinstance(text, (list, tuple)) else str(text or state)
    raise exception_of(str(details.get("exc_type") or "Ignore"), text)


def _errback_arguments(task: Task, message: Message) -> tuple[Any, ...] | None:
    """Returns the arguments of an errback: the id of the failed task, or the request, the exception
    and the traceback. Returns None if the task was revoked instead."""
    failed_job = message.about or {}
    error_type = failed_job.get("error_type") or ""
    if failed_job.get("status") != "failed" or error_type == states.EXPIRED:
        return None
    if message.is_immutable:
        return ()
    task_id = message.parent_id or str(failed_job.get("id"))
    if not task.takes_failure_details(message.args, message.kwargs):
        return (task_id,)
    error = exception_of(error_type, failed_job.get("error_message") or "", [task.run.__module__])
    request = Request(id=task_id, task=failed_job.get("name"), called_directly=False)
    return request, error, failed_job.get("traceback")


def call_within(seconds: float | None, function: Callable[[], Any]) -> Any:
    """Enforces a soft time limit: calls the function, and raises SoftTimeLimitExceeded inside it
    after `seconds`.

    In the main thread, as in a pool process, a signal raises the exception and also interrupts a
    blocking call. In other threads, the exception is raised at the next Python instruction.
    """
    if not seconds:
        return function()
    if threading.current_thread() is threading.main_thread() and hasattr(signal, "setitimer"):
        return _call_with_alarm(seconds, function)
    call = ThreadCall(function, SoftTimeLimitExceeded)
    timer = threading.Timer(seconds, call.interrupt)
    timer.daemon = True
    timer.start()
    try:
        return call()
    finally:
        timer.cancel()


def _call_with_alarm(seconds: float, function: Callable[[], Any]) -> Any:
    def on_alarm(signum: int, frame: Any) -> None:
        raise SoftTimeLimitExceeded

    previous_handler = signal.signal(signal.SIGALRM, on_alarm)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        return function()
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous_handler)
