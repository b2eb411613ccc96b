"""Runs the attempts of a job in the test's thread, for the fixture `eager`. The in-memory node
decides whether a failed attempt is retried."""

from __future__ import annotations

import asyncio
import inspect
import math
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, Self

import msgspec

from ..application.attempts.exception_reports import (
    exception_message,
    retry_after_ms,
    traceback_for_log,
    type_name,
)
from ..application.context import CURRENT
from ..application.durable.asyncio_hooks import observed
from ..application.durable.calls_from_sync_functions import finish_from_thread, run_to_end
from ..application.durable.child_calls import INHERITED, INHERITED_BY_DEFAULT
from ..application.durable.step_names import _PARTS
from ..application.durable.step_threads import STEP
from ..clients import payloads
from ..clients.wait_reports_for_deadlocks import LOCK_OWNERS
from ..errors import BeginAgain, NonRetryable, RetryLater
from ..wire.parsing.encoded_attributes import mark_explicit_null
from .memory_step_store import MemoryStepStore
from .run_single_attempt import run_in_own_task
from .stub_context import ContextStub, HasLeft

if TYPE_CHECKING:
    from ..application.durable.child_calls import PreparedCall
    from ..application.durable.step_store_interface import DurableRequest
    from ..application.tasks import Task
    from ..clients.job_request_builder import JobRequest
    from ..wire.durable import MoveAnswer
    from ..wire.frames.from_node import Assignment
    from ..wire.questions import Asked
    from .eager_mailbox import NodeMailbox

POSTPONED_MAX = 100  # After this many postponements, the job is assumed to wait forever.
PARKED_MS = 86_400_000  # The delay of a job that has reached POSTPONED_MAX.
CLOCK_SECONDS = 0.1  # The tolerance between two readings of a clock.


def has_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


@contextmanager
def without_loop() -> Iterator[None]:
    """Hides the running event loop inside the block. A worker runs synchronous functions without an
    event loop, and libraries rely on that."""
    loop = asyncio._get_running_loop()
    # Since Python 3.14, a thread has one current task for all loops. It would block a nested loop.
    task = None if loop is None else asyncio.current_task(loop)
    if task is not None:
        asyncio._leave_task(task.get_loop(), task)
    asyncio._set_running_loop(None)
    try:
        yield
    finally:
        asyncio._set_running_loop(loop)
        if task is not None:
            asyncio._enter_task(task.get_loop(), task)


class Exited(Exception):
    """Wraps a SystemExit that an async function raised. Unwrapped, the SystemExit would stop the
    test's event loop."""


def ends_test(error: BaseException) -> bool:
    """Returns whether an exception is meant for the test and not for the job: Ctrl-C, the
    cancellation of the caller, or `pytest.fail` and its relatives."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(ends_test, error.exceptions))
    if isinstance(error, asyncio.CancelledError):
        caller = asyncio.current_task() if has_loop() else None
        return caller is not None and caller.cancelling() > 0
    if isinstance(error, Exception):
        return False
    is_of_pytest = any(kind.__module__.startswith("_pytest") for kind in type(error).__mro__)
    return is_of_pytest or isinstance(error, KeyboardInterrupt | GeneratorExit)


class CompletedAttempt(NamedTuple):
    output: bytes
    log: str | None


class FailedAttempt(NamedTuple):
    """A failed attempt. If `postpones` is set, the job only asked to run again later."""

    error_type: str
    error_message: str
    retryable: bool
    log: str | None
    retry_after_ms: int | None = None
    postpones: bool = False


EagerOutcome = CompletedAttempt | FailedAttempt | None  # None: the attempt was stopped


class Run:
    """Runs the attempts of one job, and keeps the function's state between attempts.

    `events` are the events that were sent between the job's submission and its first attempt.
    `run_call` runs the job that a `ctx.call` submits.
    """

    def __init__(
        self,
        task: Task[Any],
        assignment: Assignment,
        events: Iterable[tuple[str, Any]],
        run_call: Callable[[Run, PreparedCall], Awaitable[Any]],
        mailbox: NodeMailbox,
    ) -> None:
        self.assignment = assignment  # The assignment of the latest attempt.
        self._task = task
        self._payload = b""
        self._run_call = partial(run_call, self)
        self.undos: list[tuple[JobRequest, str]] = []  # Each with the id of the called job.
        self._postponements = 0
        self._context: ContextStub | None = None
        self._store, self._mailbox = EagerStepStore(), mailbox
        self._early_events = [*events]
        self._interrupt: Callable[[], object] = lambda: None
        self._is_stopped = self._is_dead_letter = False
        self.is_away = False  # The function is suspended until an event or an answer arrives.

    @property
    def is_parked(self) -> bool:
        """Whether the job's delay must not be skipped, because another attempt would make no
        progress. The function is then suspended, or the job was postponed `POSTPONED_MAX` times."""
        return self.is_away or self._postponements >= POSTPONED_MAX

    async def attempt(self, payload: bytes) -> EagerOutcome:
        """Runs one attempt. `payload` is the job's payload with its secrets filled in."""
        self._payload = self._payload or payload
        if self.is_away:  # the test has moved the clock to the end of the wait
            self._store.jump(self._store.away_seconds)
        self.is_away = self._is_stopped = self._is_dead_letter = False
        context = self._context = self._next_context()
        # A job that is submitted inside a step of another job is not part of that step.
        step_token, parts_token, owners_token = STEP.set(None), _PARTS.set(()), LOCK_OWNERS.set(())
        inherited_token = INHERITED.set(INHERITED_BY_DEFAULT)
        try:
            outcome = await self._outcome(context)
        finally:
            INHERITED.reset(inherited_token)
            STEP.reset(step_token)
            _PARTS.reset(parts_token)
            LOCK_OWNERS.reset(owners_token)
            self._interrupt = lambda: None
        if self._is_stopped:
            return None
        if context.stop_at and time.monotonic() >= context.stop_at:
            message = f"ran longer than its timeout of {self.assignment.timeout_ms / 1000:g} s"
            return FailedAttempt(
                "timeout", message, "timeout" in self._task.repeats, context.log_text()
            )
        return outcome

    def stop(self) -> None:
        """Stops the running attempt, because the job was cancelled."""
        self._is_stopped = True
        self._interrupt()

    def end(self) -> None:
        """Records that the job is a dead letter. If it is retried, the failed step runs again."""
        self.is_away, self._postponements, self._is_dead_letter = False, 0, True
        finished_steps = self._store.ended
        while finished_steps and finished_steps[-1].status in ("failed", "retrying"):
            finished_steps.pop()

    async def _outcome(self, context: ContextStub) -> EagerOutcome:
        try:
            return CompletedAttempt(
                self._task._encode_result(await self._call(context)), context.log_text()
            )
        except HasLeft:
            self.is_away = True
            after_ms = math.ceil(self._store.away_seconds * 1000)
            return FailedAttempt("retry_later", "waits", True, context.log_text(), after_ms, True)
        except BeginAgain as again:
            payload = self._task._checked_payload(again.payload)
            self._payload = mark_explicit_null(payloads.encode_payload(payload))
            self._store, self.undos = EagerStepStore.after(self._store), []
            self._mailbox.begin_again()
            return self._postpone(context, again)
        except RetryLater as later:
            return self._postpone(context, later)
        except BaseException as caught:
            error = caught.args[0] if isinstance(caught, Exited) else caught
            if ends_test(error):
                raise
            is_final = isinstance(error, (NonRetryable, *self._task.non_retryable))
            is_final = is_final or (context.has_steps and context.function().has_raised(error))
            if trace := traceback_for_log(error):
                context.keep_log(trace)
            error_type = (
                "cancelled" if isinstance(error, asyncio.CancelledError) else type_name(error)
            )
            log = context.log_text()
            return FailedAttempt(
                error_type,
                exception_message(error) or error_type,
                not is_final,
                log,
                retry_after_ms(error),
            )

    def _postpone(self, context: ContextStub, error: BaseException) -> FailedAttempt:
        self._postponements += 1  # some functions never end
        after_ms = PARKED_MS if self.is_parked else retry_after_ms(error)
        return FailedAttempt(
            "retry_later", exception_message(error), True, context.log_text(), after_ms, True
        )

    def _next_context(self) -> ContextStub:
        job = self.assignment
        context = ContextStub(
            str(job.job_id),
            attempt=job.attempt,
            name=job.name,
            queue=job.queue,
            failures=job.failures,
            max_retries=job.max_retries,
            after=self._context,
        )
        context.logical_time = job.logical
        context.stop_at = time.monotonic() + job.timeout_ms / 1000 if job.timeout_ms else 0.0
        context.recorder.running_task = self._task
        context.recorder.non_retryable = self._task.non_retryable
        self._store.mailbox = self._mailbox
        context.recorder.store, self._store.run_call = self._store, self._run_call
        self._interrupt = context.request_stop
        while self._early_events:
            self._store.send(*self._early_events.pop(0))
        return context

    async def _await(self, work: Coroutine[Any, Any, Any], context: ContextStub) -> Any:
        """Awaits an async function, and cancels it if the job times out or is cancelled."""
        loop = asyncio.get_running_loop()
        seconds = context.stop_at - time.monotonic() if context.stop_at else None
        async with asyncio.timeout(seconds) as limit:

            def interrupt() -> None:
                context.request_stop()
                with suppress(RuntimeError):  # the function has ended in the meantime
                    limit.reschedule(0)

            self._interrupt = partial(loop.call_soon_threadsafe, interrupt)
            return await run_in_own_task(_run_and_finish(work, context), context)

    async def _call(self, context: ContextStub) -> Any:
        task, signature = self._task, self._task.signature()
        arguments = signature.bind(self._payload)
        if task.batch is not None:  # A batch that holds only this job.
            arguments = {name: [value] for name, value in arguments.items()}
        if signature.context is not None:
            arguments[signature.context] = context
        value = _call_function(task.app.hooks.wrap(task), arguments, context)
        if inspect.iscoroutine(value):
            run = self._await(value, context)
            value = await run if has_loop() else asyncio.run(run)
        if task.batch is None or value is None:
            return value
        (result,) = value
        if isinstance(result, Exception):
            raise result
        return result

    # -- events ----------------------------------------------------------------------------------

    def deliver_event(self, event: str, payload: Any) -> bool:
        """Gives an event to the function. Returns whether the function was waiting for it."""
        is_woken = not self._is_dead_letter and self._store.deliver_event(event, payload)
        self.is_away &= not is_woken
        return is_woken

    def check_mailbox(self) -> None:
        """Delivers new messages to the function. Also resets the count of postponements, because a
        function that restarts after each message is not stuck."""
        self._postponements = 0
        if not self._is_dead_letter and self._store.deliver_messages():
            self.is_away = False

    @property
    def questions(self) -> Mapping[int, Asked]:
        """The open questions of the function, by the number of their wait."""
        return {} if self._is_dead_letter else self._store.questions

    def answer(self, number: int, value: msgspec.Raw) -> None:
        self._store.answer(number, value)
        self.is_away = False

    @property
    def waits_for(self) -> str:
        """The events and questions that the function waits for."""
        questions = self.questions
        return ", ".join(
            repr(questions[wait.number].text if wait.number in questions else wait.event)
            for wait in self._store.waiting
        )


async def _run_and_finish(work: Coroutine[Any, Any, Any], context: ContextStub) -> Any:
    """Awaits the function. If it returns or raises BeginAgain, messages that went to cancelled
    receives are put back into the mailbox, as on a worker."""
    try:
        return await run_to_end(context, observed(context, work))
    except SystemExit as exiting:
        raise Exited(exiting) from None


def _call_function(function: Any, arguments: dict[str, Any], context: ContextStub) -> Any:
    """Calls the function. A synchronous function runs in this thread, so that it shares the test's
    database transaction."""
    token = CURRENT.set(lambda: context)
    try:
        if inspect.iscoroutinefunction(function):
            return function(**arguments)
        with without_loop():
            try:
                return function(**arguments)
            finally:
                finish_from_thread(context, sys.exception())
    finally:
        CURRENT.reset(token)
        context.recorder.raise_if_ended()


class EagerStepStore(MemoryStepStore):
    """A step store that skips sleeps, and suspends the function while it waits for an event that
    the test will send later."""

    def __init__(self) -> None:
        super().__init__()
        self._loop: asyncio.AbstractEventLoop | None = None  # None while the function is suspended.
        self.away_seconds = 0.0  # The time from the last suspension until the first wait times out.

    def time(self) -> float:
        """Returns the store's monotonic time in seconds. Unlike the base method, this needs no
        event loop, because the test moves the clock between attempts."""
        return time.monotonic() + self._skipped_seconds

    @classmethod
    def after(cls, store: MemoryStepStore) -> Self:
        """Returns the store for a function that restarts with BeginAgain."""
        new_store = cls()
        new_store.ended = store.take_unclaimed()
        for event in store.unread:
            new_store.send(event.name, event.payload)
        return new_store

    def listen(self, listener: Callable[[], None]) -> None:
        super().listen(listener)
        self._loop = asyncio.get_running_loop()

    async def send_move(self, move: DurableRequest) -> MoveAnswer:
        if move.kind == "leave":
            first_timeout = min((self.due_of(wait) for wait in self.waiting), default=math.inf)
            is_for_event = first_timeout <= self.time() + move.seconds + CLOCK_SECONDS
            self.idle = "leave" if is_for_event else "jump"
        answer = await super().send_move(move)
        if move.kind == "leave" and not answer.code:
            self._loop, self._listeners, self.away_seconds = None, [], move.seconds
        return answer

    def deliver_messages(self) -> bool:
        """Delivers new messages. Returns whether a waiting receive got a message."""
        loop = self._loop
        if loop is not None and loop.is_running() and loop is not asyncio.get_running_loop():
            loop.call_soon_threadsafe(self.check_mailbox)
            return False
        return self.check_mailbox()

    def deliver_event(self, event: str, payload: Any) -> bool:
        """Delivers an event. Returns whether the function was waiting for it."""
        loop = self._loop
        if loop is not None and loop.is_running() and loop is not asyncio.get_running_loop():
            loop.call_soon_threadsafe(self.send, event, payload)
            return False
        count = len(self.waiting)
        self.send(event, payload)
        return len(self.waiting) < count
