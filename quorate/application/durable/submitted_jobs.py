"""`ctx.submit`: submits a job once, and returns its handle without waiting for it.

The submission is a call whose wait ends in the log entry that creates the job. So the journal alone
prevents a second job, and nothing ties the job to its caller afterwards.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import msgspec

from ...clients.current_job import CURRENT
from ...clients.durations import Duration
from ...clients.handle import Handle
from ...clients.response_types import JobView
from ...clients.sync import SyncHandle
from ...errors import JobCancelled, JobFailed, JobSkipped, RetryLater, Unavailable
from ...wire import decoders
from ...wire.durable_values import CallOutcome
from ...wire.moves import CallMove
from .calls_from_sync_functions import ThreadWait, current_thread_wait
from .child_calls import PreparedCall, encode_call, run_in_process
from .step_names import Name
from .step_retries import Options
from .step_threads import STEP
lazy from ..app import Scheduler
lazy from ..context import Context
lazy from .function_attempt import Function

ONE_TRY = Options(max_retries=0, may_write_rows=False)
OUTAGE_PAUSE_SECONDS = 5.0


async def submit(
    function: Function, name: Name, asked: PreparedCall
) -> Handle[Any] | SyncHandle[Any]:
    job_id = await _submit_once(function, name, asked._replace(is_detached=True, undo=None))
    task = asked.task or function.context._task
    if task is None:
        raise TypeError("Outside a worker, ctx.submit needs the task itself instead of its name.")
    convert = None if asked.task is None else asked.task._result_converter()
    return handle_of(task.app, name, job_id, convert)


def handle_of(
    app: Scheduler, name: Name, job_id: str, convert: Callable[[Any], Any] | None
) -> Handle[Any] | SyncHandle[Any]:
    """Returns a handle of the kind that the calling code can use: async or blocking."""
    handle: Handle[Any] = SavingHandle(app.client, job_id, convert, _name=name)
    if current_thread_wait() is None:
        return handle
    client, thread = app.sync_parts()
    blocking: SavingSyncHandle[Any] = SavingSyncHandle(Handle(client, job_id, convert), thread)
    blocking._saving = handle
    return blocking


async def _submit_once(function: Function, name: Name, asked: PreparedCall) -> str:
    if function.store.is_alone:
        run = function.store.run_call or run_in_process
        job_id: str = await function.run(name, lambda: run(asked), str, ONE_TRY)
        return job_id
    function.has_reached_step = True
    record = await function.wait(name, CallMove(), partial(encode_call, asked))
    assert record is not None, "a call has no timeout"
    return decoders.decode(record.result, type=CallOutcome).id


def _context_between_steps() -> Context | None:
    get_context: Any = CURRENT.get(None)
    return None if get_context is None or STEP.get() is not None else get_context()


class SavingHandle[R](Handle[R], kw_only=True):
    """Saves the job's outcome as a step, because a replay may come after the job has expired."""

    _name: Name

    async def wait(self, timeout: Duration | None = None) -> JobView:
        if (context := _context_between_steps()) is None:
            return await super().wait(timeout)
        function = context.function()
        parts = self._name if isinstance(self._name, tuple) else (self._name,)
        name = function.numbered((*parts, "outcome"))
        saved = await function.run(name, lambda: self._outcome(timeout), Any, ONE_TRY)
        return decoders.decode(msgspec.json.encode(saved), type=JobView, strict=False)

    async def _outcome(self, timeout: Duration | None) -> Any:
        try:
            view = await super().wait(timeout)
        except Unavailable as error:
            raise RetryLater(OUTAGE_PAUSE_SECONDS, str(error)) from error
        return msgspec.json.decode(msgspec.json.encode(view)) | {"payload": None}

    async def result_in(self, view: JobView) -> R:
        try:
            return await super().result_in(view)
        except (JobFailed, JobCancelled, JobSkipped) as error:
            if (context := _context_between_steps()) is None:
                raise
            context.function().failures.fail_for_good(error)


class SavingSyncHandle[R](SyncHandle[R]):
    """`SavingHandle` for a plain function."""

    __slots__ = ("_saving",)

    _saving: Handle[R]

    def wait(self, timeout: Duration | None = None) -> JobView:
        return _blocking(self._saving.wait, super().wait, timeout)

    def result(self, timeout: Duration | None = None) -> R:
        return _blocking(self._saving.result, super().result, timeout)


def _blocking[T](
    saving: Callable[[Duration | None], Awaitable[T]],
    plain: Callable[[Duration | None], T],
    timeout: Duration | None,
) -> T:
    if (context := _context_between_steps()) is None:
        return plain(timeout)
    value: T = ThreadWait(context, partial(saving, timeout)).value()
    return value
