"""Stores the task states that the status of a job cannot express.

A state is a dict with the key `state`, and with `meta` or `error`. It is stored in one of three
places:

* In the output of a completed job, if the task did not simply return: it raised Ignore, stopped its
  chain, was replaced or was found to be revoked.
* In the log of an attempt, for the arguments of an exception and the reason for a retry.
* In a record, if the task has no job: its chain failed earlier, or it was revoked in advance.
  A record is a cancelled job of the task `celery.state` that has the tags of the task ids.

The record of a revocation is a delayed job instead, because a backup without history has only
unfinished jobs. The worker that applies the revocation cancels the record. Otherwise the record
runs after `REVOCATION_DAYS`, and does nothing.

The newest job with the tag of a task id decides that task's state. Searching by tag is slow, so a
record that matters to a task which is found without a search has the task id as its unique key.
"""

from __future__ import annotations

import hashlib
import logging
import re
import sys
from collections.abc import Coroutine, Sequence
from contextlib import nullcontext, suppress
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

from ... import outside_tenant
from ...aliases import current_name, stored_name
from ...clients.job_request_builder import JobRequest, job_request
from ...clients.response_types import JobView
from ...errors import AccessDenied, Conflict, QuorateError, Unavailable
from ...wire import decoders
from ...wire.parsing.job_fields import TAGS_MAX
from ...wire.parsing.size_limits import PROGRESS_CHARS_MAX
from . import states
from . import task_ids as ids
from .exceptions import (
    ChordError,
    EncodeError,
    OperationalError,
    TaskRevokedError,
    exception_of,
    unreachable,
)
from .request import STATE, Message
from .routes import queue_name, route_of
from .serialization import TYPE, VALUE, decode, encode

if TYPE_CHECKING:
    from ...application.context import Context
    from .app import Celery
    from .canvas_submission import WorkerSender


T = TypeVar("T")
State = dict[str, Any]

MOVED = "MOVED"  # A newer job has taken over the task id.
DAY_SECONDS = 86_400
REVOCATION_DAYS = 30
LOG_PREFIX = "celery state: "
LOG_CHARS_MAX = 8_000  # The traceback has to fit into the log as well.


def state_of(state: str, value: Any) -> State:
    if isinstance(value, BaseException):
        return {"state": state, "error": error_fields(value)}
    return {"state": state, "meta": encode(value)}


def value_in(state: State) -> Any:
    """Returns the exception or the value of a state."""
    if "error" in state:
        return error_from(state["error"])
    meta = decode(state.get("meta"))
    if state["state"] not in states.PROPAGATE_STATES:
        return meta
    # A task has reported its own failure. Celery expects these fields then.
    fields = meta if isinstance(meta, dict) and "exc_type" in meta else {"exc_message": meta}
    message = fields.get("exc_message")
    args = message if isinstance(message, list) else [message]
    name = fields.get("exc_type", "Exception")
    return error_from({"type": name, "module": fields.get("exc_module"), "args": encode(args)})


def error_fields(error: BaseException) -> dict[str, Any]:
    error_class, args = type(error), []
    for each in error.args:
        try:
            args.append(encode(each))
        except (EncodeError, RecursionError):
            args.append(repr(each))
    fields: dict[str, Any] = {
        "type": error_class.__qualname__,
        "module": stored_name(error_class.__module__),
        "args": args,
    }
    if isinstance(error, ChordError) and error.__cause__ is not None:
        fields["cause"] = error_fields(error.__cause__)
    return fields


def error_from(fields: dict[str, Any]) -> BaseException:
    """Rebuilds an exception as Celery does, by calling its class with its `args`. No module is
    imported for this; an unknown class is replaced by a new one of the same name."""
    name, args = str(fields["type"]).rpartition(".")[2], decode(fields["args"])
    error_class: Any = sys.modules.get(current_name(fields.get("module") or "builtins"))
    for part in str(fields["type"]).split("."):
        error_class = getattr(error_class, part, None)
    if not (isinstance(error_class, type) and issubclass(error_class, Exception)):
        error_class = type(
            name, (Exception,), {"__module__": fields.get("module") or stored_name(__name__)}
        )
    try:
        error: BaseException = error_class(*args)
    except Exception:  # The constructor takes other arguments than it keeps in `args`.
        text = f"{name}({', '.join(map(repr, args))})"
        error_class = type(
            name,
            (error_class,),
            {"__module__": error_class.__module__, "__str__": lambda self: text},
        )
        error = error_class.__new__(error_class)
        error.args = tuple(args)
    if "cause" in fields:
        error.__cause__ = error_from(fields["cause"])
    return error


def as_output(state: State) -> Any:
    """Wraps a state as a job output. No return value looks like this, because `encode` escapes the
    key `__type__`."""
    return {TYPE: STATE, VALUE: state}


def state_in_output(output: Any) -> State | None:
    return output[VALUE] if isinstance(output, dict) and output.get(TYPE) == STATE else None


def log_state(context: Context, state: str, error: BaseException) -> None:
    """Writes a state to the job's log. If the exception is too large for the log, readers get only
    its type and message."""
    text = msgspec.json.encode(state_of(state, error)).decode()
    if len(text) > LOG_CHARS_MAX:
        text = msgspec.json.encode(state_of(state, None)).decode() if state == states.RETRY else ""
    if text:
        context.log(LOG_PREFIX + text)


def _revocation_key(task_id: str, queue: str) -> str:
    return "revoked-" + hashlib.sha256(f"{queue} {task_id}".encode()).hexdigest()[:32]


class Store:
    """Reads the jobs of Celery tasks, and writes state records (see the module docstring).

    A worker that serves several tenants passes `tenant_prefix`.
    """

    def __init__(self, app: Celery, queue: str | None = None, tenant_prefix: str = "") -> None:
        self.app = app
        self.client, self._thread = app.scheduler.sync_parts()
        self._queue = queue or app.conf.task_default_queue
        self._prefix = tenant_prefix

    def run(self, work: Coroutine[Any, Any, T], *, on_loop: bool = False) -> T:
        """Runs a coroutine of the client, and blocks until it returns.

        Pass `on_loop` for a coroutine that uses asyncio itself and so needs an event loop. Raises
        OperationalError if the cluster cannot be reached.
        """
        try:
            return self._thread.run(work) if on_loop else self._thread.call(work)
        except Unavailable as error:
            raise unreachable(error) from error

    async def write(self, task_ids: Sequence[str], state: State, key_days: int = 0) -> str:
        """Stores a record and returns its job id. With `key_days`, `has_record` finds the record
        for so many days; that takes exactly one task id."""
        options: dict[str, Any] = {"queue": self._queue, "delay": DAY_SECONDS}
        if key_days:
            options |= {"key": task_ids[0], "key_ttl": key_days * DAY_SECONDS}
            options["on_conflict"] = "replace"
        tags = [*map(ids.task_tag, task_ids)]
        requests = [
            job_request(
                STATE, Message(kwargs=state), options | {"tags": tags[offset : offset + TAGS_MAX]}
            )
            for offset in range(0, len(tags) or 1, TAGS_MAX)
        ]
        handles = await self.client.submit_many(requests)
        for handle in handles:
            with suppress(Conflict):
                await self.client.jobs.cancel(handle.id)
        return handles[0].id

    async def write_revocation(self, task_id: str, state: State) -> None:
        """Stores a revocation in this store's queue. A worker whose key is limited to other queues
        cannot see it there, so with access control the other Celery queues get a copy."""
        seconds = REVOCATION_DAYS * DAY_SECONDS

        def request(queue: str) -> JobRequest:
            options = {"queue": queue, "delay": seconds, "tags": [ids.task_tag(task_id)]}
            options |= {"key": _revocation_key(task_id, queue), "key_ttl": seconds}
            return job_request(STATE, Message(kwargs=state), options | {"on_conflict": "replace"})

        try:
            await self.client.submit_request(request(self._queue))
        except AccessDenied as error:
            raise AccessDenied(
                f"Task {task_id} was not revoked. It is running or has no job yet, so revoking it "
                f"needs an API key that may submit to the queue {self._queue!r}: {error}",
                status=error.status,
            ) from error
        if self.client.transport.credentials.key() is None:
            return
        for queue in sorted(await self._celery_queues() - {self._queue, "*"}):
            with suppress(AccessDenied):  # A key cannot revoke the tasks of other teams' queues.
                await self.client.submit_request(request(queue))

    async def _celery_queues(self) -> set[str]:
        """Returns the queues that the application names, and those that Celery workers serve
        now."""
        from .worker_setup import queues_of

        app = self.app
        queues = {app.conf.task_default_queue, *queues_of(app)}
        for name, task in app.tasks.items():
            with suppress(LookupError, TypeError, ValueError):  # A router may need the arguments.
                queues.add(queue_name(task.queue or route_of(app, name, (), {}, {}).get("queue")))
        try:
            workers = await self.client.workers.list()
        except QuorateError as error:
            if error.status not in (0, 403) or isinstance(error, Unavailable):
                raise
            workers = []  # The key may not list workers, or the cluster is that of a test.
        queues.update(queue for each in workers if STATE in each.tasks for queue in each.queues)
        return queues - {None, ""}

    async def release_revocation(self, task_id: str) -> None:
        """Moves the records of an applied revocation from the replicated state to the history."""
        with suppress(QuorateError):  # A record that remains ends by itself.
            for job in await self.jobs_of(task_id):
                if job.name == STATE and not job.finished:
                    await self.client.jobs.cancel(job.job_id)

    async def _has_revocation(self, task_id: str) -> bool:
        """Returns whether a revocation record exists for the task.

        It searches the job's queue and the default queue, where every revocation in advance is
        stored.
        """
        since = datetime.now(UTC) - timedelta(days=REVOCATION_DAYS)  # Older records have expired.
        for queue in dict.fromkeys((self._queue, self.app.conf.task_default_queue)):
            key = _revocation_key(task_id, queue)
            try:
                records = (await self.client.jobs.list(name=STATE, queue=queue, key=key)).items
                if any(each.finished_at is None or each.finished_at > since for each in records):
                    return True
            except AccessDenied:
                if queue == self._queue:
                    raise
        return False

    async def has_record(self, task_id: str) -> bool:
        return bool((await self.client.jobs.list(name=STATE, key=task_id)).items)

    async def jobs_of(self, task_id: str) -> list[JobView]:
        """Returns the latest jobs and records of a task, newest first."""
        with outside_tenant() if self._prefix else nullcontext():  # to get full queue names
            page = await self.client.jobs.list(tag=ids.task_tag(task_id), limit=100)
        return [job for job in page.items if job.queue.startswith(self._prefix)]

    async def is_revoked(self, task_id: str, job_id: str) -> bool:
        """Returns whether the task was revoked while this job could not be cancelled. An older
        revocation is used up once a job has followed it, so a task id can be used again."""
        # The unique keys of a tenant cannot be read from outside the tenant.
        if not self._prefix and not await self._has_revocation(task_id):
            return False
        others = [job for job in await self.jobs_of(task_id) if job.job_id != job_id]
        if not others or others[0].name != STATE:
            return False
        return bool((await self.record_in(others[0])).get("state") == states.REVOKED)

    async def message_in(self, job: JobView) -> Message:
        """Returns the job's message. It is empty if the key may not see payloads, or the job is not
        a Celery task."""
        try:
            return decoders.convert(await self.client.large_outputs.load(job.payload), Message)
        except msgspec.ValidationError:
            return Message()

    async def record_in(self, job: JobView) -> State:
        if job.payload is None:
            await self.client.transport.require_shown(job.job_id)
        return (await self.message_in(job)).kwargs

    async def log_of(self, job: JobView) -> tuple[State | None, str]:
        """Returns the last state in the job's log, and the log of the last attempt."""
        try:
            logs = await self.client.jobs.logs(job.job_id)
        except AccessDenied:
            return None, ""
        attempt_logs = [
            each for each in logs if job.status != "failed" or each.attempt == job.attempt
        ]
        lines = re.findall(
            rf"^{LOG_PREFIX}(.*)$", "\n".join(each.text for each in attempt_logs), re.M
        )
        state = None
        with suppress(IndexError, msgspec.DecodeError):
            state = decoders.decode(lines[-1], type=State)
        return state, attempt_logs[-1].text if attempt_logs else ""

    async def failure_of(self, job: JobView) -> State:
        """Returns the state of a job that has ended without completing."""
        if job.status != "failed" or job.error_type == states.EXPIRED:
            reason = states.EXPIRED if job.error_type == states.EXPIRED else "revoked"
            return state_of(states.REVOKED, TaskRevokedError(reason))
        state, log = await self.log_of(job)
        if state is None or state["state"] != states.FAILURE:
            name = job.error_type or ""
            modules = re.findall(rf"^([\w.]+)\.{re.escape(name)}(?::|$)", log, re.M)[-1:]
            modules += self.app.modules_of(job.name)
            state = state_of(states.FAILURE, exception_of(name, job.error_message or "", modules))
        _, marker, rest = log.rpartition("Traceback (most recent call last)")
        return {**state, "traceback": marker + rest if marker else None}


# -- update state ----------------------------------------------------------------------------------
# Implements `update_state` by storing the state and its `meta` in the job's progress.

logger = logging.getLogger("quorate.celery")


def report_state(sender: WorkerSender, state: str, meta: Any) -> None:
    """Reports a state. A state that is too large for the progress is stored in a record."""
    fields = state_of(state, meta)
    text = msgspec.json.encode(fields).decode()
    if len(text) > PROGRESS_CHARS_MAX:
        try:
            fields = {"state": state, "record": sender.store.run(sender.store.write([], fields))}
        except (QuorateError, OperationalError) as error:  # A report must not fail the task.
            logger.warning(
                "The meta data of update_state(state=%s) could not be stored: %s", state, error
            )
            fields = state_of(state, None)
        text = msgspec.json.encode(fields).decode()
    sender.context.progress(_fraction(meta), text)


def _fraction(meta: Any) -> float | None:
    """Returns the progress for the dashboard, if `meta` has `total` and `current` or `done`."""
    if isinstance(meta, dict):
        current, total = meta.get("current", meta.get("done")), meta.get("total")
        if isinstance(current, (int, float)) and isinstance(total, (int, float)) and total > 0:
            return current / total
    return None


def state_from_progress(message: str | None) -> dict[str, Any] | None:
    """Returns the state that `update_state` has stored, or None for any other progress message."""
    try:
        fields = msgspec.json.decode(message or "")
    except msgspec.DecodeError:
        return None
    is_state = isinstance(fields, dict) and len(fields) == 2 and "state" in fields
    return fields if is_state else None
