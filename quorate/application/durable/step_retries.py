"""Retries of one step. Each step counts its own failures, and saves each before the next try.

An outage error uses no retry while the breaker is open, except in an undo or in the clean-up of a
cancelled function. A function that cannot be suspended, as inside `asyncio.timeout`, then tries the
step again on its worker after each probe pause.
"""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
from msgspec import Raw

from ...errors import NonRetryable
from ...wire import decoders
from ...wire.durable_values import FailedOn, RepeatState, RetryState
from ...wire.moves import FailedMove, TriedMove
from ...wire.parsing.job_fields import RetryRequest
from ...wire.retry_backoff import retry_delay_ms
from ..attempts.exception_reports import (
    exception_message,
    is_retry_later,
    requested_delay,
    type_name,
)
from . import saved_errors
from . import step_names as names
from .calls_from_sync_functions import WrongCall
from .mistakes import as_bug
lazy from ...clients.job_request_builder import Retry

if TYPE_CHECKING:
    from ..context import Context


class Options(NamedTuple):
    """The options of a single step; see `Context.with_options`."""

    max_retries: int | None = None
    timeout_seconds: float | None = None
    undo: Callable[[Any], Callable[[], Awaitable[Any]]] | None = None  # It binds the result.
    kind: str = "step"  # "value" for a step without an effect, such as `ctx.now`
    undo_retries: int | None = None
    is_undo: bool = False
    is_random: bool = False  # A retry with another payload keeps the result.
    may_write_rows: bool = True  # False for a step that runs none of the user's code.
    retry: RetryRequest | None = None  # None stands for the job's backoff.
    progress_timeout_seconds: float | None = None


NO_OPTIONS = Options()
# The delay between the tries of an undo doubles from a second to an hour. They last about a day.
UNDO_RETRIES = 35
UNDO_BACKOFF = RetryRequest(max_seconds=3_600.0, jitter=False)
_rng = random.SystemRandom()  # A seed in the user's code must not synchronise the workers.


def backoff_of(retry: Retry | str | Mapping[str, Any]) -> RetryRequest:
    """Validates the option `retry` of a step, which has the same forms as that of a job."""
    if isinstance(retry, str):
        retry = {"strategy": retry}
    try:
        fields = dict(retry) if isinstance(retry, Mapping) else msgspec.to_builtins(retry)
        backoff = decoders.convert(fields, RetryRequest)
    except (msgspec.ValidationError, TypeError) as error:
        raise as_bug(
            WrongCall(
                f'The retry of a step is invalid ({error}). Write retry="fixed", or '
                'retry=Retry(strategy="exponential", base_seconds=5, max_seconds=600).'
            )
        ) from None
    if backoff.max_seconds < backoff.base_seconds:
        raise as_bug(
            WrongCall(
                f"The retry of a step has max_seconds={backoff.max_seconds:g}, which is less than "
                "its base_seconds. Pass a larger max_seconds."
            )
        )
    return backoff


class StepRetries(msgspec.Struct):
    """Counts the tries of one step, and applies the job's retry policy or the step's options."""

    _context: Context
    _key: bytes
    _options: Options
    _count: int = 0
    _began_at: float = 0.0
    _cancellations: int = 0  # that its task had received before the latest try began
    failed_on: FailedOn | None = None

    def resume_from(self, saved: Raw) -> RepeatState:
        """Restores the number of tries that earlier attempts have saved."""
        state = decoders.decode(saved, type=RepeatState)
        self._count = state.tries
        if state.failed_on is not msgspec.UNSET:
            self.failed_on = state.failed_on
        return state

    @property
    def seconds(self) -> float:
        """The seconds since the latest try began."""
        return time.monotonic() - self._began_at

    def begin(self, call: Callable[[], Awaitable[Any]], task: asyncio.Task[Any]) -> Awaitable[Any]:
        """Starts a try, with the step's timeout. `task` is the current task."""
        self._began_at = time.monotonic()
        self._cancellations = task.cancelling()
        if self._options.timeout_seconds is None:
            return call()
        return _with_timeout(self._options.timeout_seconds, call)

    def failed(self, error: Exception, began: int) -> TriedMove | FailedMove | None:
        """Returns the move that records a failed try. Returns None if the try was being cancelled,
        whatever it raised, and then the step runs again later."""
        if _cancellations() > self._cancellations:
            if self._context._cancelled:
                raise asyncio.CancelledError from error
            return None
        is_counted = not is_retry_later(error)
        self._count += is_counted
        max_retries = self._options.max_retries
        if max_retries is None:
            max_retries = self._context.max_retries
        is_final = isinstance(error, (NonRetryable, *self._context.non_retryable))
        is_outage = is_counted and self._context._is_outage(error)
        after_ms, keeps_backoff = requested_delay(error)
        pause = None if after_ms is None else after_ms / 1000
        if is_final or (is_counted and self._count > max_retries):
            step = names.format_key(self._key)
            saved = saved_errors.encode_error(error, step, is_outage=is_outage)
            failures = 0 if is_final else max_retries + 1
            return FailedMove(
                name=self._key,
                value=saved,
                began=began,
                seconds=self.seconds,
                failures=failures,
                pause=pause,
            )
        message, kind = exception_message(error), type_name(error)
        self._context.log(
            f"step {names.format_key(self._key)} "
            + (f"failed, try {self._count}: {kind}: " if is_counted else "is postponed: ")
            + message
        )
        state = RetryState(self._count, kind, message, is_outage or msgspec.UNSET)
        if self._options.retry is not None and (pause is None or keeps_backoff):
            pause = max(self._backoff_seconds(self._options.retry), pause or 0.0)
        elif keeps_backoff:
            state.keeps_backoff = True
        if is_counted:
            self._note_worker(is_last=self._count >= max_retries)
        else:
            state.is_postponed = True
        state.failed_on = self.failed_on or msgspec.UNSET
        encoded = Raw(msgspec.json.encode(state))
        return TriedMove(
            name=self._key,
            value=encoded,
            began=began,
            seconds=self.seconds,
            failures=self._count,
            pause=pause,
        )

    def _backoff_seconds(self, retry: RetryRequest) -> float:
        base_ms = round(retry.base_seconds * 1000)
        max_ms = round(retry.max_seconds * 1000)
        delay_ms = retry_delay_ms(retry.strategy, self._count, base_ms, max_ms, retry.jitter, _rng)
        return delay_ms / 1000

    def _note_worker(self, *, is_last: bool) -> None:
        if worker_id := self._context.worker_id:  # A direct call has no worker.
            earlier = FailedOn(self.failed_on.workers if self.failed_on else ())
            self.failed_on = earlier.merged(FailedOn((worker_id,), is_last))

    def excuse(self, error: Exception) -> None:
        """Takes back the count of the latest try, which the cluster has excused."""
        self._count -= 1
        self._context.log(
            f"step {names.format_key(self._key)} met an open circuit breaker or ran above an "
            f"adaptive concurrency limit, so its {type_name(error)} uses no retry"
        )


def _cancellations() -> int:
    task = asyncio.current_task()
    return 0 if task is None else task.cancelling()


async def _with_timeout(seconds: float, call: Callable[[], Awaitable[Any]]) -> Any:
    async with asyncio.timeout(seconds):
        return await call()
