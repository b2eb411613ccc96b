"""Runs the attempts of a job for `eager`, through the worker's `Runner` and executors. The
in-memory node decides whether a failed attempt is retried."""

import asyncio
import inspect
import math
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from contextvars import Context as Variables
from functools import partial
from typing import Any, NamedTuple, NoReturn, Self

import msgspec
from msgspec import Raw

from ..application.attempts.exception_reports import exception_message
from ..application.context import current
from ..application.durable.calls_from_sync_functions import finish_from_thread
from ..application.durable.sleeps_and_waits import SECONDS_MIN
from ..application.durable.task_scope import call_unowned
from ..clients import payloads
from ..clients.texts.secret_masking import SecretMask
from ..errors import BeginAgain, ReplayDiverged
from ..executors import Tools, executor_in_process
from ..wire.durable import REPLAY_DIVERGED, MoveAnswer
from ..wire.moves import AgainMove, AnyMove, LeaveMove, LinkingMove
from ..wire.shard_rules import SPANS_SHARDS
from ..worker.report_queue import ReportQueue
from ..worker.runner import Runner
from ..worker.running_attempt import SUSPENDED, RunningAttempt
from .eager_event_loop import CallerThread, EagerLoop
from .memory_step_store import MemoryStepStore
from .run_single_attempt import END_SECONDS
from .stub_context import ContextStub
lazy from ..application.durable.child_calls import PreparedCall
lazy from ..application.tasks import Task
lazy from ..clients.job_request_builder import JobRequest
lazy from ..wire.frames.from_node import Assignment
lazy from ..wire.questions import Asked
lazy from .eager_mailbox import NodeMailbox
lazy from .eager_streams import RecordedStream

POSTPONED_MAX = 100  # After this many postponements, the job is assumed to wait forever.
PARKED_MS = 86_400_000  # The delay of a job that has reached POSTPONED_MAX.
CLOCK_SECONDS = 0.1  # The tolerance between two readings of a clock.


def ends_test(error: BaseException | None) -> bool:
    """Returns whether an exception is meant for the test and not for the job: Ctrl-C, or
    `pytest.fail` and its relatives."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(ends_test, error.exceptions))
    if isinstance(error, Exception):
        return False
    is_of_pytest = any(kind.__module__.startswith("_pytest") for kind in type(error).__mro__)
    return is_of_pytest or isinstance(error, KeyboardInterrupt)


class EagerRunner(Runner):
    """The worker's runner for one attempt, whose context keeps its steps in memory."""

    def __init__(self, task: Task[Any], context: ContextStub, loop: EagerLoop) -> None:
        self.context = context
        self.error: BaseException | None = None  # what has ended the attempt
        self.tools, self.reports = Tools(1), ReportQueue()
        self.tools.notify_shutdown()  # A batch must not wait for further jobs.
        threads = CallerThread(loop)
        # The coroutine of a decorated `async def` needs its submitter's loop to keep running.
        if not (threads.blocks_loop and inspect.iscoroutinefunction(inspect.unwrap(task.function))):
            self.tools._threads, self.tools.run_in_thread = threads, _call_and_finish
            threads.on_return = lambda: self._stop_timed_out(self._loop.time())
        super().__init__({task.name: executor_in_process(task, self.tools)}, self.reports, 1)
        self.store_large_output = _keep_in_memory

    def start_one(self, job: Assignment, variables: Variables) -> None:
        self.variables = variables
        self.start([job])
        run = self.running[job.job_id, job.attempt]
        run.created_context, self.context.stop_at = self.context, run.stop_at
        self.context._progress_timer = run.progress_timer

    async def finish_pending_steps(
        self, run: RunningAttempt, error: BaseException | None
    ) -> BaseException | None:
        context, recorder = self.context, self.context.recorder
        if not (context.has_steps and context.function().status.is_finishing):
            error = await super().finish_pending_steps(run, error)
        error = self.error = recorder.problem or error
        is_leaving = recorder.has_left or isinstance(error, BeginAgain)
        if ends_test(error) or (is_leaving and run.stop_reason is None):
            self._mark_stopping(run, SUSPENDED)  # There is no cluster that knows, so `Run` reports.
        return error

    def cancel_soon(self) -> None:
        """Cancels the attempt; from any thread."""
        with suppress(RuntimeError):  # The loop has ended.
            self._loop.call_soon_threadsafe(self.cancel, [self.context.key], context=Variables())

    async def close(self) -> None:
        loop = asyncio.get_running_loop()
        ending = {*self.abort(), *self.context.recorder.ending}
        await self.tools.close()
        if tasks := [task for task in ending if task.get_loop() is loop and not task.done()]:
            await asyncio.wait(tasks, timeout=END_SECONDS)


async def _keep_in_memory(key: object, output: bytes) -> bytes:
    return output


def _call_and_finish(function: Callable[[], Any]) -> Any:
    """Calls a plain function. Its steps run on a background loop, as in a pool process."""
    try:
        return function()
    finally:
        if (context := current()).threads is not None:
            finish_from_thread(context, sys.exception())


class CompletedAttempt(NamedTuple):
    output: bytes
    log: str | None
    types: str = ""


class FailedAttempt(NamedTuple):
    """A failed attempt. If `postpones` is set, the job only asked to run again later."""

    error_type: str
    error_message: str
    retryable: bool
    log: str | None
    retry_after_ms: int | None = None
    postpones: bool = False
    is_outage: bool = False
    shares_call: bool = False
    keeps_backoff: bool = False


EagerOutcome = CompletedAttempt | FailedAttempt | None  # None: the attempt was stopped
ShardFault = Callable[[LinkingMove], str]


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
        public_id_secret: str,
        stream: RecordedStream,
    ) -> None:
        self.stream = stream
        self.assignment = assignment  # The assignment of the latest attempt.
        self._task = task
        self._public_id_secret = public_id_secret
        self._payload = b""
        self._run_call = partial(run_call, self)
        self.undos: list[tuple[JobRequest, str]] = []  # Each with the id of the called job.
        self.called_ids: list[int] = []
        self.has_effects_outside_steps = False  # It has read its public id, or begun again.
        self._postponements = 0
        self.has_replayed = False  # The latest attempt began with saved steps.
        self.stop_message = ""  # Why the latest postponed attempt has stopped its job.
        self._context: ContextStub | None = None
        self._store, self._mailbox = EagerStepStore(), mailbox
        stream.saved_steps = partial(getattr, self._store, "ended")
        self._early_events = [*events]
        self._runner: EagerRunner | None = None
        self._is_dead_letter = False
        self.shard_fault: ShardFault | None = None  # It is set if the application has shards.
        self.read_metadata: Callable[[], Mapping[str, str]] = dict
        self.callers: list[Run] = []  # The functions that wait for this job.
        self.error: BaseException | None = None  # of the latest attempt
        self.mask = SecretMask()
        self.is_away = False  # The function is suspended until an event or an answer arrives.

    @property
    def is_parked(self) -> bool:
        """Whether the job's delay must not be skipped, because another attempt would make no
        progress. The function is then suspended, has stopped twice for the same reason, or the job
        was postponed `POSTPONED_MAX` times."""
        return self.is_away or self._postponements >= POSTPONED_MAX

    @property
    def used(self) -> Mapping[str, int]:
        """What the latest attempt has reported with `ctx.used`."""
        return {} if self._context is None else self._context.used_costs

    @property
    def moves(self) -> list[AnyMove]:
        return self._store.moves

    @property
    def is_function_on_this_loop(self) -> bool:
        context = self._context
        if context is None or not context.has_steps:
            return False
        return context.function().scope.loop is asyncio.get_running_loop()

    def _starts_undos_above(self) -> bool:
        """Returns whether the job's failure would undo the work of a caller or a workflow."""
        fit = self.assignment.fit
        return (fit is not None and fit.starts_undos) or any(map(Run._starts_undos, self.callers))

    def _starts_undos(self) -> bool:
        assert self._context is not None
        if not self._context.has_steps:
            return self._starts_undos_above()
        undos = self._context.function().undos
        if undos.is_running or self._context.is_cleaning_up:
            return False
        return undos.are_pending or self._starts_undos_above()

    async def attempt(self, payload: bytes, variables: Variables, loop: EagerLoop) -> EagerOutcome:
        """Runs one attempt. `payload` is the job's payload with its secrets filled in, and
        `variables` are the context variables that it starts with."""
        self._payload = self._payload or payload
        if self.is_away:  # the test has moved the clock to the end of the wait
            self._store.jump(self._store.away_seconds)
        self.is_away = self._is_dead_letter = False
        self._context = self._next_context()
        runner = self._runner = EagerRunner(self._task, self._context, loop)
        runner.reports.mask = self.mask
        has_steps = self.has_replayed = bool(self._store.ended or self._store.waiting)
        job = msgspec.structs.replace(self.assignment, payload=self._payload, has_steps=has_steps)
        if type(self._payload) is payloads.PayloadWithTypes:  # The function has begun again.
            job = msgspec.structs.replace(job, payload_types=self._payload.types)
        try:
            call_unowned(runner.start_one, job, variables)
            await runner.wait_idle()
        finally:
            self._runner, self.error = None, runner.error
            self.has_effects_outside_steps |= self._context._has_read_public_id
            await runner.close()
        return self._outcome(runner)

    def stop(self) -> None:
        """Stops the running attempt, because the job was cancelled."""
        if (runner := self._runner) is not None:
            runner.context.mark_stopped("cancelled")  # A plain function may be blocking the loop.
            runner.cancel_soon()

    async def stop_with(self, problem: str) -> NoReturn:
        """Stops the running function, whose called job has stopped. It is parked at once, because
        another attempt would call a new job."""
        assert self._context is not None
        self._postponements = POSTPONED_MAX
        self._context.function().status.halt(ReplayDiverged(problem))
        await asyncio.sleep(0)  # Receives the cancellation from `halt`.
        raise asyncio.CancelledError

    def end(self) -> None:
        """Records that the job is a dead letter. If it is retried, the failed step runs again."""
        self.is_away, self._postponements, self._is_dead_letter = False, 0, True
        finished_steps = self._store.ended
        while finished_steps and finished_steps[-1].status in ("failed", "retrying"):
            finished_steps.pop()

    def _outcome(self, runner: EagerRunner) -> EagerOutcome:
        """Returns what the runner has reported, or what a cluster would have recorded for it."""
        context, error = runner.context, runner.error
        if error is not None and ends_test(error):
            raise error
        for kind, (_, _, *fields) in runner.reports.take()[0]:
            if kind == "done":
                return CompletedAttempt(fields[0] or b"null", *fields[1:])
            if kind == "failed":
                failed = FailedAttempt(*fields)
                return self._postponed(failed) if failed.postpones else failed
        if context.stop_reason == "cancelled" and not context.is_cleaning_up:
            return None
        if context.recorder.has_left:
            self.is_away = True
            after_ms = math.ceil(self._store.away_seconds * 1000)
            return FailedAttempt(
                error_type="retry_later",
                error_message="waits",
                retryable=True,
                log=context.log_text(),
                retry_after_ms=after_ms,
                postpones=True,
            )
        if not isinstance(error, BeginAgain):
            return None
        text = self._task._encode_restart(error.payload)
        restart = AgainMove(value=Raw(text))
        if self.shard_fault and (fault := self.shard_fault(restart)):
            return FailedAttempt(SPANS_SHARDS, fault, False, context.log_text())
        self._payload = text
        self._store, self.undos = EagerStepStore.after(self._store), []
        self.has_effects_outside_steps = True
        self._mailbox.begin_again()
        message, log = exception_message(error), context.log_text()
        return self._postponed(
            FailedAttempt(
                error_type="retry_later",
                error_message=message,
                retryable=True,
                log=log,
                retry_after_ms=None,
                postpones=True,
            )
        )

    def _postponed(self, attempt: FailedAttempt) -> FailedAttempt:
        self._postponements += 1  # some functions never end
        stop_message = attempt.error_message if attempt.error_type == REPLAY_DIVERGED else ""
        if stop_message and stop_message == self.stop_message:  # Only other code would help.
            self._postponements = POSTPONED_MAX
        self.stop_message = stop_message
        return attempt._replace(retry_after_ms=PARKED_MS) if self.is_parked else attempt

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
        context._hides_logical_time = job.hides_logical_time
        context._has_no_job = False
        context._stops_for_result = job.fit is not None and job.fit.stops_for_result
        context._feeds_job = job.fit is not None and job.fit.feeds_job
        context._feeds_with_types = job.fit is not None and job.fit.feeds_with_types
        context.public_ids = self._public_id_secret or context.public_ids
        context.recorder.running_task = self._task
        context.recorder.stream = self.stream
        self.stream.attempt = job.attempt
        context.recorder.non_retryable = self._task.non_retryable
        self._store.mailbox = self._mailbox
        self._store.starts_undos = self._starts_undos_above
        self._store.shard_fault = self.shard_fault
        self._store.read_metadata = self.read_metadata
        context.recorder.store, self._store.run_call = self._store, self._run_call
        while self._early_events:
            self._store.send(*self._early_events.pop(0))
        return context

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

    def answer(self, number: int, value: msgspec.Raw, by: str) -> None:
        self._store.answer(number, value, by)
        self.is_away = False

    @property
    def waits_for(self) -> str:
        """The events and questions that the function waits for."""
        questions = self.questions
        return ", ".join(
            repr(questions[wait.number].text if wait.number in questions else wait.event)
            for wait in self._store.waiting
        )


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

    async def send_move(self, move: AnyMove) -> MoveAnswer:
        if isinstance(move, LeaveMove):
            first_timeout = min((self.due_of(wait) for wait in self.waiting), default=math.inf)
            seconds_left = first_timeout - self.time()
            # A wait whose time is up, such as one with `timeout=0`, does not wait for the test.
            is_for_event = SECONDS_MIN < seconds_left <= move.idle_seconds + CLOCK_SECONDS
            self.idle = "leave" if is_for_event else "jump"
        answer = await super().send_move(move)
        if isinstance(move, LeaveMove) and not answer.code:
            self._loop, self._listeners, self.away_seconds = None, [], move.idle_seconds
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
