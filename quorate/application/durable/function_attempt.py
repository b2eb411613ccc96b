"""The engine of one attempt of a durable function: it replays saved steps and runs new ones."""

from __future__ import annotations

import asyncio
import gc
import math
import sys
import time
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from contextvars import Context as Variables
from datetime import datetime
from functools import cached_property, partial
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

import msgspec
from msgspec import Raw
from msgspec.structs import replace

from ...clients import payloads, secret_reference
from ...clients.durations import Duration, signed_seconds, to_seconds
from ...errors import BeginAgain, NonRetryable
from ...wire.durable import CLEAN_UP_NAME, CUT_OFF, STEPS_MAX, MoveAnswer, StepView
from ...wire.parsing.flags_encoded_as_whitespace import mark_explicit_null
from . import asyncio_timeouts, cancel_handler_detection, saved_errors, stream_chunks
from . import step_names as names
from .asyncio_timeouts import AsyncioTimeout
from .calls_from_sync_functions import STOP_SECONDS, current_thread_wait
from .idle_detection import coroutine_chain
from .recorded_cancels_and_timeouts import (
    BEGAN_AFTER_TIMER,
    ERROR_OUTSIDE_STEPS,
    JOB_CANCELLED,
    TIMED_OUT,
    TOOK_OVER,
    SavedInterruption,
)
from .replay_order import ITERATIONS, ITERATIONS_MAX, ReplayQueue, yield_to_loop
from .step_journal import OLDER_MESSAGE, SLEEP_RESULT, StepJournal
from .step_names import Name, StepNameError
from .step_result_encoding import (
    StepRefused,
    decode_step_result,
    encode_step_result,
    result_decoder,
)
from .step_retries import NO_OPTIONS, Options, StepRetries
from .step_store_interface import (
    JOB_LOST_CODES,
    OWNERSHIP_CHECK,
    DurableRequest,
    Store,
    confirm_ownership,
)
from .step_threads import REINTERRUPT_SECONDS, STEP, StepThreads
from .waits_and_suspension import OpenWaits

if TYPE_CHECKING:
    from ..context import Context

# Error codes which mean that the cluster has no capacity for the step or call right now.
CAPACITY_CODES = (
    "steps_full",
    "queue_full",
    "memory_full",
    "too_busy",
    "quota_exceeded",
    "overloaded",
)
FULL_PAUSE_SECONDS = 5.0
ENDS = ("completed", "failed", "slept", "missed")  # moves that deliver a result to the code
# The delay before a call of a stopped function is refused, because the code may retry in a loop.
REFUSED_SECONDS = 0.1
SECONDS_MIN = 0.001  # the shortest timeout of a wait
NUMBERS = 1_000_000  # the range of wait numbers that each attempt has
CLOCK_SECONDS = 0.005  # by which the clocks of node and worker may disagree about a sleep
EARLY_SECONDS = 1e-5  # by which rounding may make a timer fire early
STUCK_SECONDS = 0.1  # until the first check whether anything will cut a replayed call off again
STUCK_SECONDS_MAX = 5.0
CUT_OFF_SECONDS = 5.0  # that a completed function waits for threads whose steps it has cut off

Call = Callable[[], Awaitable[Any]]


class Event(NamedTuple):
    """A named event that `ctx.event` has received."""

    name: str
    payload: Any


class Function:
    """Runs and replays the steps and waits of one attempt. It lives on the worker's event loop."""

    def __init__(self, context: Context, store: Store) -> None:
        self._context = context
        self.store = store
        self.used: set[bytes] = set()
        self._journal = StepJournal(store)
        self._tasks: set[asyncio.Task[None]] = set()  # The loop holds only weak references.
        self.timers = asyncio_timeouts.AsyncioTimeouts()
        self._replay_queue = ReplayQueue(
            self._journal.saved, self._journal.unprompted, self.timers.resume
        )
        self._live_queue = ReplayQueue({})  # Orders the new results of concurrent calls.
        self._has_read_journal = False
        self._began_at = time.monotonic()
        self._iterations_left = (
            0  # Not 0: the code may still be reacting to its last call or result.
        )
        self._saving_error: asyncio.Task[None] | None = None  # See `ERROR_OUTSIDE_STEPS`.
        # Results that the store has not acknowledged yet.
        self._pending_saves: dict[bytes, asyncio.Future[None]] = {}
        self._capacity_checked_at = -math.inf
        self._last_wait_number = context.attempt * NUMBERS
        self.calls = 0  # How many calls have begun.
        self._open: dict[_Call, None] = {}  # The calls that have not ended.
        self._last_received = 0  # The number of the last result that the code has received.
        self._unsaved_decisions: list[SavedInterruption] = []  # Made, but not saved yet.
        self._decision_saver: asyncio.Task[None] | None = None  # Saves them.
        # By its key, each timer of a task that awaits open calls, with those calls.
        self._calls_by_timer: dict[object, tuple[AsyncioTimeout, dict[_Call, None]]] = {}
        self._detached: dict[_Call, None] = {}  # Open calls that the function does not await yet.
        self._watched_main: asyncio.Task[Any] | None = None  # The main task, once it made a call.
        self._newly_awaited_tasks: set[asyncio.Task[Any]] = (
            set()
        )  # Tasks that may be under new timers.
        self._replayed_cancellations: set[asyncio.Future[None]] = (
            set()
        )  # Calls that await their cut-off.
        self._sleeps: dict[
            _Call, tuple[float, int]
        ] = {}  # Earliest end, and `_last_received` then.
        # Work that continues for cancelled calls: a running thread, or a request in flight.
        self._background_work: dict[bytes, asyncio.Task[None]] = {}
        self._threads: set[StepThreads] = set()  # of those calls
        self._unacknowledged: set[bytes] = (
            set()
        )  # Names of cancelled calls whose last move was sent.
        self._cancelled_waits: dict[
            bytes, None
        ] = {}  # Cancelled waits, which may have received events.
        self._cancelled_steps: set[bytes] = set()  # They may have sent stream chunks.
        self._is_finishing = False  # The function has returned or raised.
        self._has_clean_up = False
        self._clean_up_announcer: asyncio.Task[None] | None = (
            None  # Tells the cluster about the clean-up.
        )
        self._cancelling: asyncio.Task[None] | None = None  # While a cancellation spreads.
        self._is_cancel_replayed = False  # The recorded cancellation awaits its turn.
        self._cancelled_task: asyncio.Task[Any] | None = None
        self._receives: dict[bytes, _Call] = {}  # Waits for messages that have not returned.
        self._event_waits: dict[bytes, _Call] = {}  # Waits for named events that have not returned.
        self._unclaimed_messages: frozenset[int] = (
            frozenset()
        )  # Message ids, as reported to the cluster.
        # For each receive that has rejected a message: the wait at which it goes on if it is
        # cancelled and called again.
        self.next_receives: dict[bytes, Name] = {}
        # Counters for `now`, `uuid` and `random` without a name.
        self._name_counters: dict[bytes, int] = {}
        self._patches: dict[bytes, bool] = {}
        self._final_errors: list[BaseException] = []  # The final errors of steps.
        self._is_replay_over = False  # The replay is over, and new work has begun.
        self._buffered_log_lines: list[str] = []  # Log lines that may be repeats; see `silences`.
        self.expects_past = False  # The job has saved steps that were not read yet.
        self.waits = OpenWaits(context, self, store)
        store.listen(self._on_store_update)

    # -- journal and replay state ----------------------------------------------------------------

    @cached_property
    def _poll_lock(self) -> asyncio.Lock:
        return asyncio.Lock()

    @cached_property
    def _capacity_check_lock(self) -> asyncio.Lock:
        return asyncio.Lock()

    async def poll(self) -> None:
        """Reads new journal records, and wakes the waits that they end."""
        async with self._poll_lock:
            # Earlier results, which a replay would deliver first too.
            earlier_saves: list[asyncio.Future[None]] = []
            for key, is_external in await self._journal.poll():
                if key in self._pending_saves:
                    earlier_saves.append(self._pending_saves[key])
                elif is_external:
                    if earlier_saves:
                        await asyncio.wait(earlier_saves)
                    self.waits.wake(key)
        if self._cancelled_waits:
            self._report_unclaimed()
        if self._is_cancel_due:
            self._spawn(self._cancel_when_possible())

    def _on_store_update(self) -> None:
        self.waits.wake_due()
        self._spawn(self.poll())

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Runs work in a background task outside the function's context. Its error is not
        logged."""
        task = asyncio.get_running_loop().create_task(work, context=Variables())
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            task.exception()

    @property
    def open(self) -> int:
        """The number of `ctx` calls that have started and not ended."""
        return len(self._open)

    @property
    def known(self) -> int:
        """The number of finished journal records that this attempt knows of."""
        return self._journal.seen + self._journal.own

    @property
    def ended_waits(self) -> int:
        """The number of waits that were ended from outside, for example by an event or a child
        job."""
        return self._journal.ended_waits

    def silences(self, line: str = "") -> bool:
        """Returns whether a log line must be suppressed, because the function is replaying and has
        logged it before. A line after the last saved step may be new, so it is buffered for
        `held`."""
        if self._is_replay_over or not (
            self._journal.seen > self._journal.inherited or self.expects_past
        ):
            return False
        if line and self._journal.saved.keys() <= self._cancelled_waits.keys():
            self._buffered_log_lines.append(line)
        return True

    def held(self) -> list[str]:
        """Returns and clears the log lines that were buffered during the replay because they may be
        new. The caller adds them to the job's log."""
        held, self._buffered_log_lines = self._buffered_log_lines, []
        return held

    # -- calls -----------------------------------------------------------------------------------

    def _begin(self, name: Name, kind: str) -> _Call:
        """Registers a new durable call, or raises StepNameError if its name is in use. The caller
        must then await `_enter`, and finally close the call, usually by `async with`."""
        key = names.key_of(name)
        if key in self.used and not self._is_refused:
            raise StepNameError(
                f"two steps are named {names.format_key(key)!r}: results are saved by name, so "
                'make each name unique by including its item, as in ("mail", address)'
            )
        call = _Call(self, key, kind, kind != "step")
        self.used.add(key)
        self.calls += 1
        call.is_unprompted = bool(self._open) and not self._iterations_left
        self._open[call] = None
        return call

    def _expect_reaction(self) -> None:
        """Starts a window of a few event loop iterations in which a new call or cancellation counts
        as caused by the last call or result. Outside it, a timer or I/O must be the cause."""
        if not self._iterations_left:
            asyncio.get_running_loop().call_soon(self._count_iteration, context=Variables())
        self._iterations_left = ITERATIONS_MAX

    def _count_iteration(self) -> None:
        self._iterations_left -= 1
        if self._iterations_left:
            asyncio.get_running_loop().call_soon(self._count_iteration, context=Variables())

    def _can_use_fast_path(self, step: _Call) -> bool:
        """Returns whether a step can take the fast path for sequential code: the main task runs it,
        no other call is open, and no replay, race or cancellation is in progress. The fast path
        skips `_enter`, `_take_record` and `_prepare_new_work`, which would only record the step's
        task. This method records the task instead.

        Invariant: this method tests every condition under which those three methods do more."""
        journal, task = self._journal, self._watched_main
        if (
            not self._is_replay_over
            or task is not asyncio.current_task()
            or task is None
            or len(self._open) > 1
            or journal.saved
            or journal.unprompted
            or journal.cancellation
            or (journal.decisions and journal.decisions.get(step.key))
            or self._replay_queue.is_giving
            or self._background_work
            or self._calls_by_timer
            or self._sleeps
            or self._unsaved_decisions
            or self._decision_saver
            or self._cancelled_waits
            or self._is_finishing
            or self.waits.has_left
            or self._context.cancelled
            or asyncio_timeouts.may_be_awaited(task)
            or isinstance(sys.exception(), GeneratorExit)
        ):
            return False
        if not self.store.is_alone:
            outermost_frame = getattr(task.get_coro(), "cr_frame", None)
            # The two frames below this one are those of `run` and of its caller in this package.
            has_clean_up, step.is_clean_up = cancel_handler_detection.stack_clean_up(
                sys._getframe(3), outermost_frame
            )
            if has_clean_up:
                self._has_clean_up = True
            if step.is_clean_up or (self._has_clean_up and not journal.has_clean_up):
                return False
        step.runner = step.task = task
        return True

    async def _enter(self, call: _Call) -> None:
        """Prepares a durable call: reads the step journal if necessary, and replays the
        cancellations and timeouts that earlier attempts recorded for the call."""
        if isinstance(sys.exception(), GeneratorExit):
            raise GeneratorExit  # The worker is gone, and Python is closing the coroutine.
        if self._is_refused:
            await self._refuse()
        self._inspect_caller(call)
        if call.task is not self._watched_main or len(self._open) > 1:
            self._expect_reaction()
        if not self._has_read_journal:
            await self.read_journal()
        if self._journal.unprompted:
            is_new = call.key not in self._journal.saved and call.key not in self._journal.opened
            if self._replay_queue.began(call.key, is_new=is_new):
                call.is_unprompted = False  # That is recorded already.
        while decisions := self._journal.decisions.get(call.key):
            await self._replay_decisions(call, decisions)
        if call.key in self._background_work:
            # A step never runs concurrently with itself.
            await asyncio.wait((self._background_work[call.key],))

    async def read_journal(self) -> None:
        """Reads the step journal that earlier attempts have saved."""
        await self._journal.ready()
        self.waits.holds = self._journal.holds
        if not (self._journal.seen or self._journal.opened):
            await self._wait_for_capacity()  # The remaining room is for functions that have begun.
        for key in self._journal.unclaimed:
            self._cancelled_waits[key] = None
        self._has_read_journal = True
        if self.expects_past:
            self.expects_past = False
            if self._journal.seen > self._journal.inherited:
                self._buffered_log_lines = []
            elif self._journal.inherited and not self._journal.opened:  # This round has only begun.
                for line in self.held():
                    self._context.log(line)

    async def _wait_for_capacity(self) -> None:
        """Waits until the cluster has room to save another step. Like any wait, this takes no slot,
        and the function may be suspended. Clean-up after a cancellation is not held back."""
        while (pause := self._journal.room_pause_seconds) and not self._context.cancelled:
            since = self.store.time()
            await self.waits.until(since + pause)
            async with self._capacity_check_lock:  # One request serves all parallel steps.
                if self._capacity_checked_at <= since:
                    await self.poll()
                    self._capacity_checked_at = self.store.time()

    @property
    def _is_lost(self) -> bool:
        return self.waits.has_left or self._context.stop_reason == "lost"

    @property
    def _is_refused(self) -> bool:
        """Whether new durable calls are refused, because the function has ended, is suspended or is
        interrupted. After an interruption, `finally` must not run its steps, because the next
        attempt continues inside the `try`."""
        if self._is_finishing or self.waits.has_left:
            return True
        return self._context.cancelled and self._context.will_resume

    async def _refuse(self) -> NoReturn:
        if not self._is_finishing:
            await asyncio.sleep(REFUSED_SECONDS)
        raise asyncio.CancelledError(
            "another attempt continues this job, so this attempt is cancelled"
        )

    def _take_record(self, call: _Call) -> StepView | None:
        """Takes the saved record of this call, if there is one, and checks its kind."""
        if (record := self._journal.saved.pop(call.key, None)) is None:
            return None
        key, kind = call.key, call.kind
        call.result = record
        saved_kind = record.kind if record.kind in ("step", "sleep") else "wait"
        if saved_kind != kind:
            raise StepRefused(
                f"{names.format_key(key)!r} was the name of a {saved_kind} in an earlier attempt "
                f"of this job, and is the name of a {kind} now: give the {kind} a name of "
                "its own"
            )
        return record

    def _request_replay_turn(self, call: _Call, position: float) -> asyncio.Future[None]:
        """Returns a future that is done when the replay reaches `position`. Pauses the call's
        timers."""
        if call.task is not None:
            asyncio.get_running_loop().call_soon(self.timers.pause, call.task, context=Variables())
        return self._replay_queue.turn(position)

    async def _replay(self, call: _Call, position: float) -> None:
        """Returns when the code is to receive the saved result of this call."""
        await self._request_replay_turn(call, position)
        journal = self._journal
        if self._is_cancel_due and journal.last_step < journal.cancellation < position:
            await self._cancel_at(call)  # The wait has ended only after the cancellation.
        self._last_received = max(self._last_received, int(position))

    async def _prepare_new_work(self, call: _Call) -> None:
        """Waits until a call that has no saved result may start. The replay must be over, and the
        cancellations and timeouts that have led to the call must be saved."""
        self._note_unprompted(call)
        if self._journal.saved or self._replay_queue.is_giving:
            await self._replay_queue.over()
        if len(self._open) > 1:
            await yield_to_loop(ITERATIONS)  # Calls that the code has just cancelled notice it.
        if self._calls_by_timer:
            for timer, calls in [*self._calls_by_timer.values()]:
                if timer.has_expired():
                    self._note_expired(next(iter(calls)))
        if self._sleeps:
            await self._await_due_sleeps()
        if self._journal.cancellation:
            await self._cancel_at(call)
        if self._has_clean_up and not self._journal.has_clean_up:
            self._clean_up_announcer = self._clean_up_announcer or self._spawn(
                self._announce_clean_up()
            )
            await asyncio.wait((self._clean_up_announcer,))
        await self._save_outside_error(call)
        if self._unsaved_decisions or self._decision_saver is not None:
            await self.save_decisions()
        if self._is_refused and not (self._is_finishing and call.kind == "step"):
            await self._refuse()
        if self._cancelled_waits:
            self._report_unclaimed()
        if not self._is_replay_over:
            self._is_replay_over = True
            self._buffered_log_lines.clear()

    async def _await_due_sleeps(self) -> None:
        """Waits for the concurrent sleeps that may already be due, before new work starts. If a
        sleep's end was not saved, a replay orders it among the results by the node's clock. Without
        this wait, the code could act on a result that a replay delivers only after the sleep."""
        now = self.store.time() + CLOCK_SECONDS
        due = [
            call.ended()
            for call, (earliest, received) in self._sleeps.items()
            if earliest <= now and received != self._last_received
        ]
        if due:
            await asyncio.wait(due)
            await yield_to_loop(3 * ITERATIONS)  # The code may cancel the caller now.

    # -- decisions -------------------------------------------------------------------------------

    def _record_decision(self, kind: str, call: _Call) -> SavedInterruption:
        decision = SavedInterruption(kind, msgspec.json.decode(call.key), after=self._last_received)
        self._unsaved_decisions.append(decision)
        return decision

    @property
    def _age(self) -> float:
        return round(time.monotonic() - self._began_at, 3) + SECONDS_MIN

    def _note_unprompted(self, call: _Call) -> None:
        if call.is_unprompted and self._may_have_raced(call):
            self._record_decision(BEGAN_AFTER_TIMER, call).seconds = self._age

    def _may_have_raced(self, call: _Call) -> bool:
        """Returns whether this call may depend on a race: the code might not have made it if
        another open call had ended first. That is unlikely for a call in a background task while
        the function awaits other calls."""
        if call.task is None or self._unsaved_decisions or self._is_finishing:
            return False
        if self._calls_by_timer and any(
            timer.has_expired() for timer, _ in self._calls_by_timer.values()
        ):
            return False  # That timer is recorded.
        if call not in self._detached:
            # The main task may have made a call a turn before this task began.
            return not any(
                each.runner is self._watched_main for each in self._open if each is not call
            )
        return len(self._detached) > 1

    async def _save_outside_error(self, call: _Call) -> None:
        """Saves the exception that triggered this clean-up call, if it was raised outside steps and
        so would not recur in a replay. The cluster can then refuse a retry that skips undone
        steps."""
        context, error, call.handled = self._context, call.handled, None
        if error is None:
            return
        is_cut_off = isinstance(error.__cause__ or error, asyncio.CancelledError)
        if context.is_cleaning_up or (is_cut_off and not context.is_stopped) or self._is_refused:
            return
        if (
            self._journal.has_outside_error
            or self.has_raised(error)
            or isinstance(error, BeginAgain)
        ):
            return
        if self._saving_error is None:
            saved = saved_errors.encode_error(error, ERROR_OUTSIDE_STEPS)
            move = DurableRequest("failed", names.key_of(ERROR_OUTSIDE_STEPS), saved, self.known)
            self._saving_error = self._spawn(self._send_separately(move))
            is_final = isinstance(error, (NonRetryable, *context.non_retryable))
            if not is_final and context.failures < context.max_retries:
                self._is_replay_over = True
                context.log(
                    f"The clean-up step {names.format_key(call.key)!r} runs because of a "
                    f"{type(error).__name__} outside steps. If the job is retried, the retry will "
                    "skip it and the steps that it has undone. To prevent that, raise "
                    "NonRetryable, or move the code that failed into a step."
                )
        await asyncio.wait((self._saving_error,))

    async def _send_separately(self, move: DurableRequest) -> None:
        await self.send_move(move, is_result=False)

    @property
    def has_unsaved_decisions(self) -> bool:
        return bool(self._unsaved_decisions) or self._decision_saver is not None

    async def save_decisions(self) -> None:
        """Saves the pending decisions (records of cancelled calls and expired timers), and waits
        until all are saved."""
        while self.has_unsaved_decisions:
            deciding = self._decision_saver = self._decision_saver or self._spawn(
                self._save_decisions()
            )
            await asyncio.wait((deciding,))
            deciding.result()

    async def _save_decisions(self) -> None:
        await asyncio.sleep(0)  # `_note_timer` has run.
        decisions, self._unsaved_decisions = self._unsaved_decisions, []
        try:
            await asyncio.gather(
                *(self.send_move(each.as_move(), is_result=False) for each in decisions)
            )
        except BaseException:
            self._unsaved_decisions[:0] = decisions  # Nothing may go on without them.
            raise
        finally:
            self._decision_saver = None

    def _inspect_caller(self, call: _Call) -> None:
        """Inspects the calling code for clean-up blocks and for `asyncio.wait`."""
        task, thread_wait = asyncio.current_task(), current_thread_wait()
        assert task is not None
        call.runner = task
        if thread_wait is None:
            call.task = task
            if task is not self._watched_main or asyncio_timeouts.may_be_awaited(task):
                self._inspect_awaiters(call, task)
        if not self.store.is_alone:
            # The frames of this method and of `_enter` have no clean-up and are never the last.
            # A frame that held itself in a variable would also be left to the garbage collector.
            top = sys._getframe(2) if thread_wait is None else thread_wait.frame
            outermost_frame = getattr(task.get_coro(), "cr_frame", None)
            has_clean_up, is_running = cancel_handler_detection.stack_clean_up(top, outermost_frame)
            if has_clean_up:
                self._has_clean_up = True
            if is_running:
                call.is_clean_up = True
                handled = sys.exception() if thread_wait is None else thread_wait.handled
                call.handled = handled or call.handled

    def _inspect_awaiters(self, call: _Call, task: asyncio.Task[Any]) -> None:
        """Finds the timers and the clean-up of the tasks that await the task of this call."""
        is_new_task = not asyncio_timeouts.is_watched(task)
        if (
            is_new_task
            and task is self._context.main_task
            and not asyncio_timeouts.may_be_awaited(task)
        ):
            asyncio_timeouts.watch(task, self._task_awaited, self._wait_timed_out)
            self._watched_main = task
            return
        awaiters = self._find_timers(call)
        for awaiter in [task, *awaiters] if is_new_task else ():
            asyncio_timeouts.watch(awaiter, self._task_awaited, self._wait_timed_out)
        if not self.store.is_alone:
            for awaiter in awaiters:
                self._inspect_awaiter(call, awaiter)
        if not awaiters and task is self._context.main_task:
            self._watched_main = task

    def _inspect_awaiter(self, call: _Call, awaiter: asyncio.Task[Any]) -> None:
        """Marks a call as clean-up if a `finally` block or the like awaits its task, for example
        through `gather`."""
        for coroutine in coroutine_chain(awaiter):
            if frame := getattr(coroutine, "cr_frame", None) or getattr(
                coroutine, "ag_frame", None
            ):
                has_clean_up, is_running = cancel_handler_detection.frame_clean_up(frame)
                self._has_clean_up = self._has_clean_up or has_clean_up
                if is_running:
                    call.is_clean_up = True
                    # The exception that a suspended coroutine handles is its last referent.
                    if isinstance(handled := gc.get_referents(coroutine)[-1], BaseException):
                        call.handled = handled

    def _find_timers(self, call: _Call) -> list[asyncio.Task[Any]]:
        """Finds the asyncio timeouts of the tasks that await this call's task, and appends them to
        `call.timers`. Returns those tasks. Saved decisions refer to timers by their position in
        that list, so none is ever removed."""
        assert call.task is not None
        awaiters = asyncio_timeouts.with_awaiters(call.task)[1:]
        if awaiters:
            call.awaiters = call.awaiters.union(awaiters)
        if self._context.main_task in (call.task, *awaiters):
            self._detached.pop(call, None)
        else:
            self._detached[call] = None
        for timer in self.timers.of_tasks(awaiters):
            calls = self._calls_by_timer.setdefault(timer.key, (timer, {}))[1]
            if call not in calls:
                calls[call] = None
                call.timers += (timer,)
        return awaiters

    def _forget_timers(self, call: _Call) -> None:
        # The code that has made this call may await another one by now, under the same timers.
        for other in [*self._detached]:
            self._find_timers(other)
        for timer in call.timers:
            calls = self._calls_by_timer.get(timer.key, (timer, {}))[1]
            calls.pop(call, None)
            if not calls:
                self._calls_by_timer.pop(timer.key, None)

    def _task_awaited(self, task: asyncio.Task[Any]) -> None:
        """Handles the start of a wait for `task`, by scheduling a search for new timeouts around
        the open calls. The search is deferred because the awaiting code has not suspended yet."""
        if self._open and not task.get_loop().is_closed():
            if not self._newly_awaited_tasks:
                task.get_loop().call_soon(self._find_new_timers, context=Variables())
            self._newly_awaited_tasks.add(task)

    def _find_new_timers(self) -> None:
        tasks, self._newly_awaited_tasks = self._newly_awaited_tasks, set()
        for call in self._open:
            if call.task in tasks or not tasks.isdisjoint(call.awaiters):
                for awaiter in self._find_timers(call):
                    if not asyncio_timeouts.is_watched(awaiter):
                        asyncio_timeouts.watch(awaiter, self._task_awaited, self._wait_timed_out)

    def _wait_timed_out(self, key: object) -> None:
        if key not in self.timers.recorded and key in self._calls_by_timer:
            self.timers.recorded.add(key)
            call = next(iter(self._calls_by_timer[key][1]))
            self._record_timeout(call, [[timer.key for timer in call.timers].index(key)])

    def _note_expired(self, call: _Call) -> None:
        """Records timers that have expired without cancelling this call, as around `shield`."""
        if positions := self.timers.claim(call.timers):
            self._record_timeout(call, positions)

    def _record_timeout(self, call: _Call, positions: list[int]) -> None:
        if not self._is_finishing and not self._context.is_stopped:
            decision = self._record_decision(TIMED_OUT, call)
            decision.outer_timers, decision.is_late = positions, call not in self._open
            if call.returned:  # The timer has expired while that result was on its way.
                decision.after = min(decision.after, call.returned - 1)

    def _close_timers(self, call: _Call, *, has_returned: bool) -> None:
        """Releases the timers of an ended call after a delay, because the tasks that await it
        notice its end a few event loop iterations later."""
        if has_returned:
            call.returned = self._last_received
            self._note_expired(call)
        asyncio_timeouts.pause_briefly(call.timers, partial(self._forget_timers, call))

    def _on_call_cancelled(self, call: _Call) -> bool:
        """Handles the cancellation of a durable call. If the function's own code caused it, for
        example by a timeout, it is recorded for replays. Returns whether the caller must yield to
        the event loop, so that the timer that caused it can be identified."""
        key = call.key
        self.used.discard(key)
        if call.result is not None and call.kind != "sleep":
            self._journal.saved[key] = call.result  # For the next call with this name.
        if key in self._unacknowledged:
            self._unacknowledged.discard(key)
            if key not in self._background_work:
                self._keep_in_background(key, self._flush())
        if self._is_finishing or self.waits.has_left or self._context.is_stopped:
            return False
        if call.kind == "wait":
            self._cancelled_waits[key] = None
        if call.is_cut_off_again:
            return False
        if number := call.wait or self._journal.opened.pop(key, (0, 0.0))[0]:
            self._keep_in_background(key, self._flush(DurableRequest("close", key, wait=number)))
        decision = self._record_decision(CUT_OFF, call)
        if call.is_unprompted:
            decision.seconds = self._age
        if call.task is not None:
            loop = asyncio.get_running_loop()
            loop.call_soon(self._note_timer, decision, call, context=Variables())
        return call.task is not None

    def _note_timer(self, decision: SavedInterruption, call: _Call) -> None:
        assert call.task is not None
        if call.task.done():
            return
        known_keys = {timer.key for timer in call.timers}
        awaiter_timers = self.timers.of_tasks(asyncio_timeouts.with_awaiters(call.task)[1:])
        outer = [*call.timers, *(timer for timer in awaiter_timers if timer.key not in known_keys)]
        decision.outer_timers = self.timers.claim(outer)
        decision.timers = self.timers.claim(self.timers.of_tasks([call.task]))
        if decision.timers or decision.outer_timers:
            decision.seconds = 0.0

    async def _replay_decisions(self, call: _Call, recorded: deque[SavedInterruption]) -> None:
        """Replays the cancellation and the timeouts (decisions) that an earlier attempt saved for
        this call. Decisions after a cancellation belong to the next call with the same name."""
        seconds = 0.0
        while recorded and (not call.is_cut_off_again or recorded[0].is_late):
            decision = recorded.popleft()
            seconds = max(seconds, decision.wait_seconds)
            call.is_cut_off_again = call.is_cut_off_again or decision.kind == CUT_OFF
            # This also happens if an earlier decision has ended the call by then.
            turn = self._request_replay_turn(call, decision.place)
            turn.add_done_callback(
                partial(self._apply_decision, call, decision), context=Variables()
            )
            self._is_cancel_replayed = self._is_cancel_replayed or decision.kind == JOB_CANCELLED
        if call.is_cut_off_again:
            await self._await_recorded_cancel(call, seconds)

    def _apply_decision(self, call: _Call, decision: SavedInterruption, _: object) -> None:
        if decision.kind == JOB_CANCELLED:
            self._cancel(None)
        elif call.task is not None and (decision.timers or decision.outer_timers):
            self._spawn(self._fire_timers(call, call.task, decision))

    async def _fire_timers(
        self, call: _Call, task: asyncio.Task[Any], decision: SavedInterruption
    ) -> None:
        for _ in range(ITERATIONS_MAX):  # The code may still be on its way to the timer.
            if call not in self._open or max(decision.outer_timers, default=-1) < len(call.timers):
                break
            self._find_timers(call)
            await asyncio.sleep(0)
        task_timers = self.timers.of_tasks([task]) if call in self._open else []
        for timers, positions in (
            (call.timers, decision.outer_timers),
            (task_timers, decision.timers),
        ):
            for position in positions:
                if position < len(timers):
                    self.timers.fire(timers[position])

    async def _await_recorded_cancel(self, call: _Call, seconds: float) -> None:
        """Waits for the cancellation that an earlier attempt recorded for this call. Returns if
        nothing is left that could cancel it, as after a deploy that removed a timeout, or after the
        retry of a concurrent step that had failed. A timer that cannot be seen, such as that of
        `call_later`, gets `seconds` to expire."""
        loop, pause = asyncio.get_running_loop(), max(STUCK_SECONDS, seconds)
        call.is_idle = True
        while True:
            check: asyncio.Future[None] = loop.create_future()
            timer = loop.call_later(pause, self._check_stuck, check, context=Variables())
            self._replayed_cancellations.add(check)
            try:
                await check
            except _NotStuck:
                pause = min(2 * pause, STUCK_SECONDS_MAX)
            else:
                call.is_cut_off_again = call.is_idle = False
                return
            finally:
                self._replayed_cancellations.discard(check)
                timer.cancel()

    def _check_stuck(self, check: asyncio.Future[None]) -> None:
        if check.done():
            return
        is_idle = not (
            self._replay_queue.is_giving or self._live_queue.is_giving or self._background_work
        )
        if is_idle and self.waits.is_all_waiting(self._replayed_cancellations):
            check.set_result(None)
        else:
            check.set_exception(_NotStuck())

    # -- what goes on after a call is cancelled --------------------------------------------------

    def _keep_in_background(self, key: bytes, work: Coroutine[Any, Any, None]) -> None:
        def forget(task: asyncio.Task[None]) -> None:
            if self._background_work.get(key) is task:
                del self._background_work[key]

        self._background_work[key] = self._spawn(work)
        self._background_work[key].add_done_callback(forget)

    def _flush(self, move: DurableRequest = OWNERSHIP_CHECK) -> Coroutine[Any, Any, None]:
        """Sends a move at once, and returns a coroutine that waits for the response. Responses are
        ordered, so the default no-op move waits until all earlier moves are answered."""
        answer = asyncio.ensure_future(self.store.send_move(move))

        async def wait() -> None:
            await answer

        return wait()

    async def _save_late(
        self, key: bytes, threads: StepThreads, tries: StepRetries, began: int, text: bytes | None
    ) -> None:
        """Saves the result of a step whose call was cancelled, as soon as there is one."""
        self._threads.add(threads)
        try:
            if running := threads.running:
                await asyncio.wait(running)
        finally:
            self._threads.discard(threads)
        if text is None:
            if (returned := threads.result()) is None:
                return
            text = encode_step_result(returned[0], key)
        await stream_chunks.wait_for_acks(self._context)
        await self.send_move(
            DurableRequest("completed", key, Raw(text), began, tries.seconds), is_result=False
        )
        self._journal.saved[key] = _completed_record(text, began)

    @property
    def is_busy(self) -> bool:
        """Whether work for cancelled calls is still running outside the function's own tasks."""
        return bool(self._background_work)

    @property
    def is_unfinished(self) -> bool:
        """Whether a durable call is still open, or background work of a cancelled call still
        runs."""
        return bool(self._open or self._background_work)

    @property
    def needs_finish(self) -> bool:
        """Whether `finish` has work to do after the function's end: open calls, clean-up, or
        messages and events to give back."""
        return (
            self.is_unfinished
            or bool(self._receives or self._event_waits)
            or self._context.is_cleaning_up
            or bool(self._journal.unclaimed or self._cancelled_waits)
        )

    async def finish(
        self, error: BaseException | None, gives_up: Callable[[], bool] = lambda: False
    ) -> None:
        """Winds up open steps and waits after the function has returned, or has raised `error`."""
        unawaited = self._context.unawaited
        if not self.needs_finish and (unawaited is None or not unawaited.may_begin()):
            self._is_finishing = True
            return
        if self._context.is_cleaning_up:
            with suppress(asyncio.CancelledError):  # The attempt is stopped, or leaves its worker.
                await self._clean_up_branches()
        await self._finish_steps(has_failed=error is not None, gives_up=gives_up)
        is_last = error is None or isinstance(error, BeginAgain) or self._context.is_cleaning_up
        if is_last and not gives_up():
            await self._return_unconsumed(begins_again=isinstance(error, BeginAgain))

    async def _clean_up_branches(self) -> None:
        """Cancels the function's remaining concurrent asyncio tasks after its job was cancelled,
        and waits for their clean-up. This is needed because `gather` raises when its first task has
        cleaned up, and `asyncio.wait` cancels none of its tasks."""
        if (task := self._cancelled_task) is asyncio.current_task() and task is not None:
            task.uncancel()
        while self._context.is_cleaning_up:
            await yield_to_loop(ITERATIONS_MAX)
            branches = {call.runner: call for call in self._open if call.runner is not None}
            if not branches:
                return
            for branch, call in branches.items():
                if not (call.is_clean_up or branch.cancelling()):
                    call.cancel_once()
            await asyncio.wait(branches)

    async def _finish_steps(self, *, has_failed: bool, gives_up: Callable[[], bool]) -> None:
        """Waits until the steps of a function that has returned or raised have ended and their
        results are saved, so that no later attempt overlaps them. No further call begins meanwhile.

        When the attempt is stopped, the steps are stopped, too. A cancellation does not end this
        method unless `gives_up` says so."""
        loop, context = asyncio.get_running_loop(), self._context
        if context.unawaited is not None and context.unawaited.may_begin():
            with suppress(asyncio.CancelledError):
                await yield_to_loop(ITERATIONS)
        self._is_finishing = True
        # No attempt follows a completed one, so the wait for abandoned steps can be limited.
        give_up_at = math.inf if has_failed else loop.time() + CUT_OFF_SECONDS
        interrupt_at, is_stopped = math.inf, False
        while self.is_unfinished and not gives_up():
            now = loop.time()
            if context.cancelled and not is_stopped:
                is_stopped, interrupt_at = True, now + STOP_SECONDS
            for call in self._open:
                if call.is_idle or (is_stopped and (call.task is not None or now >= interrupt_at)):
                    call.cancel_once()
            if now >= interrupt_at or (now >= give_up_at and not self._open):
                interrupt_at = now + REINTERRUPT_SECONDS
                for threads in self._threads:
                    threads.interrupt()
                if now >= give_up_at or (self._is_lost and not self._threads and not self._open):
                    return
            ends = [*(call.ended() for call in self._open), *self._background_work.values()]
            seconds = min(max(min(interrupt_at, give_up_at) - now, STUCK_SECONDS), STOP_SECONDS)
            with suppress(asyncio.CancelledError):
                await asyncio.wait(ends, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
                continue
            if not (is_stopped or context.cancelled):  # The event loop is shutting down.
                return

    # -- cancellation of the job -----------------------------------------------------------------

    async def _announce_clean_up(self) -> None:
        """Tells the cluster that the function has clean-up steps to run when its job is cancelled.
        A cluster below feature level 12 refuses this, and then cancels the job at once."""
        with suppress(StepRefused):
            await self.send_move(
                DurableRequest("clean_up", CLEAN_UP_NAME, began=self.known), is_result=False
            )
        self._journal.has_clean_up = True

    @property
    def _is_cancel_due(self) -> bool:
        """Whether the job is cancelled, and the cancellation must be raised in the code now because
        no replay will raise it."""
        if not self._journal.cancellation or self._context.cancelled or self._is_finishing:
            return False
        if self._is_cancel_replayed:
            return False
        decisions = (each for recorded in self._journal.decisions.values() for each in recorded)
        return self._is_replay_over or all(each.kind != JOB_CANCELLED for each in decisions)

    async def _cancel_when_possible(self) -> None:
        """Delivers the job's cancellation once no replay or clean-up is in progress. It waits up to
        STOP_SECONDS for an open durable call, so that a replay can cancel at the same point."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + STOP_SECONDS
        while self._is_cancel_due:
            await self._replay_queue.over()
            await self._live_queue.over()
            await self._await_clean_up()
            if not self._is_cancel_due:
                return
            if self._open or loop.time() >= deadline:
                self._cancel(next(iter(self._open), None))
            await asyncio.sleep(STUCK_SECONDS)

    async def _cancel_at(self, call: _Call) -> None:
        """Raises the job's cancellation before this call starts new work, unless the call is
        clean-up."""
        if not (self._context.cancelled or self._is_finishing or call.is_clean_up):
            call.is_idle, was_idle = True, call.is_idle
            await self._await_clean_up()
            call.is_idle = was_idle
            self._cancel(call)
        if self._cancelling is not None:
            await asyncio.wait((self._cancelling,))
        if self._context.is_cleaning_up:
            if (task := self._cancelled_task) is asyncio.current_task() and task is not None:
                self._cancelled_task = None
                task.uncancel()  # Otherwise the function could not leave during a long clean-up.
            await self._stop_threads()
            if self._cancelled_waits:
                await self._await_stopping_calls()

    async def _await_clean_up(self) -> None:
        """Waits for running `finally` blocks, which a cancellation must not cut short."""
        while running := [call.ended() for call in self._open if call.is_clean_up]:
            if self._context.cancelled:
                return
            await asyncio.wait(running)
            await yield_to_loop(ITERATIONS_MAX)  # Its next call begins.

    async def _stop_threads(self) -> None:
        """Stops the threads of cancelled steps, because clean-up must not undo a running step."""
        while self._threads:
            await asyncio.wait(self._background_work.values(), timeout=STOP_SECONDS)
            for threads in self._threads:
                threads.interrupt()

    async def _await_stopping_calls(self) -> None:
        """Waits for the called jobs that are being stopped. The clean-up must not compensate for a
        called job that is still running. The function's wait for that job is closed, so nothing
        reports its end, and this method polls."""
        if closing := [
            self._background_work[key]
            for key in self._cancelled_waits
            if key in self._background_work
        ]:
            await asyncio.wait(closing)
        await self.poll()
        pause = STUCK_SECONDS
        while self._journal.has_stopping_calls and self._context.is_cleaning_up:
            await self.waits.until(self.store.time() + pause)
            pause = min(2 * pause, STUCK_SECONDS_MAX)
            await self.poll()

    def _cancel(self, call: _Call | None) -> None:
        """Raises the cancellation in the function's code."""
        if self._context.cancelled or self._is_finishing:
            return
        if call is not None:
            self._record_decision(JOB_CANCELLED, call)
        self._context.begin_clean_up()
        self._cancelled_task = self._context.main_task
        if self._cancelled_task is not None:
            self._cancelled_task.cancel()
        self._cancelling = self._spawn(yield_to_loop(ITERATIONS_MAX))

    # -- names and moves -------------------------------------------------------------------------

    def rename(self, old: Name, new: Name) -> None:
        """Makes the results saved as `old` available as `new`; see `Context.renamed`."""
        self._journal.rename(old, new)

    def step_key(self) -> str:
        """Returns the idempotency key of the running step; see `Context.step_key`. The key depends
        on the job's creation time, because job ids can recur after a restore."""
        step = STEP.get()
        if step is None:
            raise LookupError(
                "step_key is only available inside a step. Read it in the function that you "
                "pass to ctx.run()."
            )
        job = f"{self._context.job_id} {self._journal.created_at} {self._journal.restarts} "
        identity = job.encode() + self._journal.first_name(step.key)
        return blake2b(identity, digest_size=16).hexdigest()

    async def begin_again(self, payload: Any) -> MoveAnswer:
        """Ends the attempt, and asks the cluster to restart the job with this payload
        (`BeginAgain`)."""
        value = Raw(
            mark_explicit_null(secret_reference.resolved_payload(payloads.encode_payload(payload)))
        )
        return await self.store.send_move(DurableRequest("again", value=value))

    def fail_for_good(self, error: BaseException) -> NoReturn:
        """Raises an error that every later attempt would raise too, and marks it as final."""
        self._final_errors.append(error)
        raise error

    def has_raised(self, error: BaseException) -> bool:
        """Returns whether this is the final error of a step, so that retrying the job cannot
        help."""
        if isinstance(error, BaseExceptionGroup):
            return any(map(self.has_raised, error.exceptions))
        return any(error is each for each in self._final_errors)

    async def send_move(self, move: DurableRequest, *, is_result: bool = True) -> MoveAnswer:
        """Sends a move to the store, and retries while the cluster is full. Raises StepRefused if
        the refusal is permanent. `is_result=False` means that no code waits for the saved value."""
        while True:
            if self.waits.has_left or self._context.stop_reason == "lost":
                await self._refuse()
            is_end = is_result and move.kind in ENDS
            is_concurrent = is_end and len(self._open) > 1
            try:
                answer = await (self._save(move) if is_concurrent else self.store.send_move(move))
                if not answer.code or answer.code == "news":
                    if not (number := answer.number):
                        return answer
                    self._journal.room_pause_seconds = answer.room_pause_seconds
                    has_missed = self._journal.note_saved(number)
                    if is_end:
                        if has_missed and (is_concurrent or self._has_clean_up):
                            with self._live_queue.keeping(number):  # Later results wait.
                                await self.poll()
                        if (
                            len(self._open) > 1 or self._live_queue.is_giving
                        ):  # `_has_concurrent_calls`
                            await self._live_queue.turn(number)
                        self._last_received = max(self._last_received, number)
                    return answer
            except asyncio.CancelledError:
                self._unacknowledged.add(move.name)  # It reaches the store all the same.
                raise
            if answer.code in CAPACITY_CODES:
                await self._pause_after_refusal(move)
                continue
            if answer.code == "again":  # Another move in the same request was refused.
                continue
            if answer.code in JOB_LOST_CODES:
                # The worker will learn that it has lost the job.
                await self._context.wait_cancelled()
                raise asyncio.CancelledError(answer.detail)
            raise StepRefused(
                f"the cluster refused the step {names.format_key(move.name)!r}: {answer.detail}"
            )

    async def _pause_after_refusal(self, move: DurableRequest) -> None:
        """Pauses before a retry. The function frees its slot, as the jobs that fill the cluster may
        need it."""
        if move.kind == "call":
            await self.waits.until(self.store.time() + FULL_PAUSE_SECONDS)
            return
        self._context.waits(+1)
        try:
            await asyncio.sleep(FULL_PAUSE_SECONDS)  # A result would be lost if the function left.
        finally:
            self._context.waits(-1)

    async def _save(self, move: DurableRequest) -> MoveAnswer:
        saved = self._pending_saves[move.name] = asyncio.get_running_loop().create_future()
        try:
            return await self.store.send_move(move)
        finally:
            self._pending_saves.pop(move.name, None)
            saved.set_result(None)

    @property
    def _has_concurrent_calls(self) -> bool:
        """Whether other calls are in progress. Concurrent results are delivered in their saved
        order, a few loop iterations apart, so that a race has the same winner in later attempts."""
        return len(self._open) > 1 or self._live_queue.is_giving

    # -- steps -----------------------------------------------------------------------------------

    async def run(self, name: Name, call: Call, returns: Any, options: Options = NO_OPTIONS) -> Any:
        """Runs `call` as a step, or returns the result that an earlier attempt has saved."""
        if (enclosing_step := STEP.get()) is not None:
            enclosing_step.has_nested_steps = True
            return await call()  # A nested step is part of the enclosing step.
        step = self._begin(name, "step")
        if self._can_use_fast_path(step):
            try:  # This is `async with step`, without its two coroutines.
                value = await self._run_with_retries(
                    step, call, result_decoder(returns), options, None
                )
            except BaseException as error:
                await step.__aexit__(type(error))
                raise
            step.close(None)
            return value
        async with step:
            await self._enter(step)
            decode = result_decoder(returns)
            record = self._take_record(step)
            if record is None or record.status == "retrying":
                await self._prepare_new_work(step)
                return await self._run_with_retries(step, call, decode, options, record)
            await self._replay(step, record.number)
            if record.status == "failed":
                self.fail_for_good(saved_errors.restore_error(record.result))
            return decode_step_result(decode, bytes(record.result), step.key)

    async def _run_with_retries(
        self,
        step: _Call,
        call: Call,
        decode: payloads.Decoder,
        options: Options,
        record: StepView | None,
    ) -> Any:
        key, journal, task = step.key, self._journal, step.runner
        assert task is not None
        began = journal.seen + journal.own
        tries = StepRetries(self._context, key, options)
        if record is not None or key in journal.first_names or key in self._cancelled_steps:
            await self._resume_step(step, tries, record)
        while True:
            is_near_limit = journal.room_pause_seconds or journal.seen + journal.own >= STEPS_MAX
            if is_near_limit or not self.store.is_held():
                await self._await_ownership_and_capacity(step)
            threads, text = StepThreads(key), None
            token = STEP.set(threads)
            try:
                try:
                    value = await tries.begin(call, task)
                except Exception as error:
                    move = tries.failed(error, began)
                    if move is None:
                        raise
                    await threads.stop()  # Its time is up, but its thread may still run.
                    answer = await self.send_move(move)
                    if move.kind == "failed":
                        assert isinstance(move.value, Raw)
                        restored_error = saved_errors.restore_error(
                            move.value
                        )  # the copy that later attempts raise
                        self._final_errors.append(restored_error)
                        raise restored_error.with_traceback(
                            error.__traceback__
                        ) from restored_error.__cause__
                    stream_chunks.invalidate_chunks(self._context, key)
                    await self._wait_before_retry(step, self.store.time() + answer.seconds)
                    continue
                finally:
                    STEP.reset(token)
                text = encode_step_result(value, key)
                if self._context.has_sent and (chunks := self._context.sending) is not None:
                    await chunks.taken()  # A replay of the step sends no chunks.
                if self._unacknowledged:
                    self._unacknowledged.discard(key)
                await self.send_move(
                    DurableRequest("completed", key, Raw(text), began, tries.seconds)
                )
            except asyncio.CancelledError:
                self._cancelled_steps.add(key)
                if text is not None and key in self._unacknowledged:
                    step.result = _completed_record(text, began)
                elif (text is not None and not self._is_lost) or threads.left:
                    self._threads.add(threads)
                    self._keep_in_background(key, self._save_late(key, threads, tries, began, text))
                raise
            return decode_step_result(decode, text, key)

    async def _resume_step(self, step: _Call, tries: StepRetries, record: StepView | None) -> None:
        """Resumes a step that may have been tried before, perhaps under another name."""
        if step.key in self._cancelled_steps:
            stream_chunks.invalidate_chunks(self._context, step.key)
        for earlier in self._journal.earlier_names(step.key):  # Its stream chunks have these names.
            stream_chunks.invalidate_chunks(self._context, earlier)
        if record is not None:  # All tries so far have failed.
            tries.resume_from(record.result)
            await self._wait_before_retry(
                step, self._journal.due_of(record) if record.due_seconds else 0.0
            )

    async def _await_ownership_and_capacity(self, step: _Call) -> None:
        """Returns when this attempt certainly owns the job, and the cluster can save a result."""
        if self._journal.room_pause_seconds:
            step.is_idle = True
            await self._wait_for_capacity()
            step.is_idle = False
        if self.known >= STEPS_MAX:
            raise StepRefused(
                f"Step {names.format_key(step.key)!r} was not started, because a job has at "
                f"most {STEPS_MAX} steps and waits. Raise BeginAgain to restart the job "
                "with an empty history."
            )
        if not self.store.is_held():
            await confirm_ownership(self.store, self.send_move)

    async def _wait_before_retry(self, step: _Call, until: float) -> None:
        """Waits between two tries of a step."""
        step.is_idle = True
        if self._is_finishing:
            await self._refuse()
        await self.waits.until(until)
        step.is_idle = False

    async def value(
        self, kind: str, name: Name | None, make: Callable[[], Any], returns: Any
    ) -> Any:
        """Runs `make` as a step, so that a replay gets the same time, UUID or random number.
        Without a `name`, the step is named by `kind` and a counter."""

        async def call() -> Any:
            return make()

        return await self.run(self.numbered(kind) if name is None else name, call, returns)

    def numbered(self, kind: Name) -> Name:
        """Generates a name for an unnamed step from `kind` and a counter, such as `("now", 3)`.
        Calls inside a step are not counted."""
        if STEP.get() is not None:
            return kind
        counter_key = names.key_of(kind)
        self._name_counters[counter_key] = self._name_counters.get(counter_key, 0) + 1
        return *(kind if isinstance(kind, tuple) else (kind,)), self._name_counters[counter_key]

    def has_saved(self, name: Name) -> bool:
        """Returns whether an earlier attempt has saved this step, and the replay has not reached
        it."""
        return names.key_of(name) in self._journal.saved

    def has_continued_without(self, step: Name, wait: Name, found: StepView) -> bool:
        """Returns whether an earlier attempt certainly received `found`, the result of `wait`, and
        then continued without running `step`. Later saved steps do not prove that if the wait was
        cancelled, or if they may belong to a concurrent task."""
        journal, key = self._journal, names.key_of(step)
        if (
            self._is_replay_over
            or self._open
            or journal.last_step <= found.number
            or key in journal.saved
        ):
            return False
        return key not in journal.decisions and names.key_of(wait) not in journal.decisions

    def send_in_background(self, move: DurableRequest) -> None:
        """Sends an idempotent move without waiting. The attempt does not end before the
        response."""
        if not self._is_lost:
            self._keep_in_background(move.name, self._flush(move))

    def _report_unclaimed(self) -> None:
        """Tells the cluster which messages were delivered to a `ctx.receive` that was cancelled, so
        that the code never saw them. They count as undelivered if the job is cancelled, which the
        function may never learn."""
        if self.store.is_alone:
            return
        saved = self._journal.saved
        held = (saved[key].message_id for key in self._cancelled_waits if key in saved)
        reported, self._unclaimed_messages = (
            self._unclaimed_messages,
            frozenset(int(each) for each in held if each),
        )
        if (
            not reported <= self._unclaimed_messages
        ):  # A receive has taken one over: 0 withdraws all reports.
            self.send_in_background(DurableRequest("give_back", wait=0))
            reported = frozenset()
        for message_id in sorted(self._unclaimed_messages - reported):
            self.send_in_background(DurableRequest("give_back", wait=message_id))

    async def _return_unconsumed(self, *, begins_again: bool) -> None:
        """Gives back the messages and events that only cancelled waits received, after the function
        has returned or raised `BeginAgain`. No replay follows that could consume them. Messages
        become unread again, and events are kept for the restarted function."""
        receives, self._receives = self._receives, {}
        if begins_again:
            receives |= self._event_waits
        if not (receives or self._cancelled_waits) or self._is_lost:
            return
        for key, call in receives.items():  # An open receive could take a message at any time.
            number = call.wait or self._journal.opened.get(key, (0, 0.0))[0]
            if number and (key not in self._cancelled_waits or key in self._journal.opened):
                await self.store.send_move(DurableRequest("close", key, wait=number))
        if receives:
            await self.poll()
        for key in {**receives, **self._cancelled_waits}:
            if (record := self._journal.saved.get(key)) is None:
                continue
            if record.message_id:
                await self.store.send_move(
                    DurableRequest("give_back", key, wait=int(record.message_id))
                )
            elif begins_again and record.kind == "event" and record.status == "completed":
                number = self._journal.origins.get(record.number, record.number)
                await self.store.send_move(DurableRequest("give_back", key, known=number))

    async def patched(self, name: Name) -> bool:
        """Returns whether the job takes the new code path; see `Context.patched`. Only True is
        saved. False follows from later records in the journal, which every attempt sees."""
        if STEP.get() is not None:
            raise StepNameError(
                f"ctx.patched({name!r}) was called inside a step. A step runs either the old or "
                "the new code as a whole, so call ctx.patched() between steps."
            )
        full_name = ("patched", *(name if isinstance(name, tuple) else (name,)))
        key = names.key_of(full_name)
        if not self._has_read_journal:
            await self.read_journal()
        if key not in self._patches:
            self._patches[key] = key in self._journal.saved or not self._has_unreplayed_steps()
        if self._patches[key] and key not in self.used:
            self._patches[key] = await self.value("patched", full_name, lambda: True, bool)
        return self._patches[key]

    def _has_unreplayed_steps(self) -> bool:
        """Returns whether earlier attempts have saved something that the replay has not reached
        yet."""
        journal, reached = self._journal, self._last_received
        if self._is_replay_over:
            return False
        unreplayed = [key for key, item in journal.saved.items() if item.number > reached]
        unreplayed += [
            key
            for key, recorded in journal.decisions.items()
            if recorded and recorded[0].place > reached
        ]
        unreplayed += journal.opened
        return any(key not in self.used and key not in self._cancelled_waits for key in unreplayed)

    # -- waits -----------------------------------------------------------------------------------

    async def sleep(self, name: Name, duration: Duration | datetime) -> None:
        """Starts or replays a durable sleep; see `Context.sleep`."""
        self._refuse_in_step(name)
        if isinstance(duration, datetime):
            duration = max((duration - self.store.now()).total_seconds(), 0.0)
        # A duration that is computed from the clock is negative in a replay, which does not use it.
        seconds = signed_seconds(duration)
        async with self._begin(name, "sleep") as call:
            key = call.key
            await self._enter(call)
            record = self._take_record(call)
            if record is not None and record.status != "waiting":
                await self._replay(call, self._journal.place_of(record))
                return
            if record is None:
                seconds = to_seconds(duration)
            was_concurrent = record is not None or len(self._open) > 1
            await self._prepare_new_work(call)
            calls, began = self.calls, self.known
            if record is None:
                self._sleeps[call] = self.store.time() + seconds, self._last_received
                await self.send_move(DurableRequest("sleep", key, began=began, seconds=seconds))
                due = self.store.time() + seconds
            else:
                due = self._journal.due_of(record)
                self._sleeps[call] = due - self._journal.read_seconds, self._last_received
            await self.waits.until(due)
            # With concurrent calls, the order of results matters.
            if was_concurrent or self.calls != calls:
                await self.send_move(DurableRequest("slept", key, Raw(SLEEP_RESULT), began))

    async def event(self, name: Name, events: tuple[str, ...], timeout: Duration) -> Event | None:
        """Waits durably for one of `events`, or returns None after `timeout`; see
        `Context.event`."""
        record = await self.wait(
            name, DurableRequest("wait", seconds=wait_timeout_seconds(timeout), events=events)
        )
        if record is None:
            return None
        return Event(record.event or "", msgspec.json.decode(record.result))

    async def wait(
        self, name: Name, wanted: DurableRequest, value: Callable[[], Awaitable[Raw]] | None = None
    ) -> StepView | None:
        """Opens or replays a wait, and returns the record that ends it, or None after its timeout.

        `wanted` describes the wait, and `seconds=0` in it means no timeout. `value` computes an
        expensive `wanted.value`, and is not called in a replay.
        """
        self._refuse_in_step(name)
        async with self._begin(name, "wait") as call:
            if wanted.kind == "receive":
                self._receives[call.key] = call
            elif wanted.events:
                self._event_waits[call.key] = call
            await self._enter(call)
            if (
                call.key in self._cancelled_waits
            ):  # Its earlier wait may have ended before it was closed.
                await self.poll()
            record = self._take_record(call)
            if record is None:
                await self._prepare_new_work(call)
                record = await self._wait_for(call, wanted, value)
            else:
                await self._replay(call, record.number)
            self._cancelled_waits.pop(call.key, None)
            self._receives.pop(call.key, None)
            self._event_waits.pop(call.key, None)
            if self._unclaimed_messages:
                self._report_unclaimed()
        return None if record is None or record.status == "missed" else record

    async def _wait_for(
        self, call: _Call, move: DurableRequest, value: Callable[[], Awaitable[Raw]] | None
    ) -> StepView | None:
        key = call.key
        call.wait, due = self._journal.opened.pop(key, (0, math.inf))
        if not call.wait:
            if self._cancelled_waits and (record := await self._take_over(call, move)) is not None:
                return record
            to_seconds(move.seconds)
            if value is not None:
                move = replace(move, value=await value())
            self._last_wait_number = call.wait = self._last_wait_number + 1
            await self.send_move(replace(move, name=key, began=self.known, wait=call.wait))
            due = self.store.time() + (move.seconds or math.inf)
        return await self._await_wait_result(call, due)

    async def _take_over(self, call: _Call, move: DurableRequest) -> StepView | None:
        """Passes an event or message that a cancelled wait received on to this wait, and returns
        its record, or None if none matches. A cancelled wait must not consume anything."""
        if not move.events:
            return None
        saved, candidates = self._journal.saved, await self._cancelled_waits_for(move)
        if candidates and move.kind == "receive":
            held = {saved[key].event for key in candidates}
            if other_topics := tuple(topic for topic in move.events if topic not in held):
                self._fetch_oldest_message(other_topics)
                candidates = await self._cancelled_waits_for(move)
        if not candidates:
            return None
        source = min(candidates, key=lambda key: int(saved[key].message_id or saved[key].number))
        del self._cancelled_waits[source]
        record = call.result = saved.pop(source)
        call_name, source_name = msgspec.json.decode(call.key), msgspec.json.decode(source)
        await self.send_move(
            SavedInterruption(TOOK_OVER, call_name, source=source_name, after=self.known).as_move()
        )
        return record

    async def _cancelled_waits_for(self, move: DurableRequest) -> list[bytes]:
        """Returns the cancelled waits that hold an event or message which this wait accepts."""
        saved = self._journal.saved
        if unknown := [
            key for key in self._cancelled_waits if key not in saved and key not in self.used
        ]:
            if closing := [
                self._background_work[key] for key in unknown if key in self._background_work
            ]:
                await asyncio.wait(closing)
            await self.poll()
            for key in unknown:
                if key not in saved and key not in self.used and key not in self._background_work:
                    self._cancelled_waits.pop(key, None)
        candidates = [key for key in self._cancelled_waits if key in saved and key not in self.used]
        return [key for key in candidates if _satisfies(saved[key], move)]

    def _fetch_oldest_message(self, topics: tuple[str, ...]) -> None:
        """Fetches the oldest unread message of these topics, by opening a receive and cancelling it
        at once. `_take_over` can then choose the oldest of all messages that cancelled receives
        hold."""
        self._last_wait_number = number = self._last_wait_number + 1
        key = names.key_of((OLDER_MESSAGE, number))
        self._cancelled_waits[key] = None
        self.send_in_background(
            DurableRequest(
                "receive", key, began=self.known, seconds=SECONDS_MIN, events=topics, wait=number
            )
        )
        self.send_in_background(DurableRequest("close", key, wait=number))

    async def _await_wait_result(self, call: _Call, due: float) -> StepView | None:
        key = call.key
        while (record := self._journal.saved.pop(key, None)) is None:
            await self.waits.until(due, key)
            if key in self._journal.saved or self.store.time() + EARLY_SECONDS < due:
                continue
            answer = await self.send_move(
                DurableRequest("missed", key, began=self.known, wait=call.wait)
            )
            if answer.code != "news":
                return None
            await self.poll()  # The result arrived at the last moment.
            if key not in self._journal.saved:
                raise StepRefused(
                    "the durable function cannot continue, because the cluster reported a "
                    f"result for the wait {names.format_key(key)!r} but no longer has a "
                    "record of it"
                )
        call.result = record
        if self._has_concurrent_calls:
            await self._live_queue.turn(record.number)
        self._last_received = max(self._last_received, record.number)
        return record

    def _refuse_in_step(self, name: Name) -> None:
        if STEP.get() is not None:
            raise StepNameError(
                f"{name!r} waits within a step, which would run again after the wait: "
                "move the wait between steps"
            )


class _NotStuck(Exception):
    """Tells a replayed call to keep waiting for the cancellation that an earlier attempt recorded,
    because work that is still running may cause it."""


class _Call(msgspec.Struct, eq=False):
    """One open durable call: a step, sleep or wait. The name of a cancelled call can be reused."""

    _function: Function
    key: bytes
    kind: str
    is_idle: bool  # No step runs, so nothing is lost if it is cancelled.
    runner: asyncio.Task[Any] | None = None
    task: asyncio.Task[Any] | None = None  # `runner`, unless that only serves a thread.
    awaiters: frozenset[asyncio.Task[Any]] = frozenset()  # The tasks that have waited for it.
    timers: tuple[AsyncioTimeout, ...] = ()  # The timers under which they wait.
    is_clean_up: bool = False  # It is made in a `finally` block or the like.
    handled: BaseException | None = None  # The exception for which that block runs.
    is_unprompted: bool = False  # It began, or was cancelled, when no result had just arrived.
    is_cut_off_again: bool = False  # Its cancellation is recorded already.
    result: StepView | None = None  # Saved, but not received by the code yet.
    returned: int = 0  # The number of the result that it has returned.
    wait: int = 0  # The number of the wait that is open for it at the cluster.
    _ended: asyncio.Future[None] | None = None
    _is_cancelled: bool = False

    def ended(self) -> asyncio.Future[None]:
        if self._ended is None:
            self._ended = asyncio.get_running_loop().create_future()
        return self._ended

    def cancel_once(self) -> None:
        if not self._is_cancelled and self.runner is not None:
            self._is_cancelled = True
            self.runner.cancel()

    def close(self, kind: type[BaseException] | None) -> None:
        """Closes the call. `kind` is the type of the exception that has ended the call."""
        function = self._function
        del function._open[self]
        if function._sleeps:
            function._sleeps.pop(self, None)
        if function._detached:
            function._detached.pop(self, None)
        if kind is GeneratorExit:
            return
        if kind is not None or function._open:
            self.is_unprompted = not function._iterations_left
            function._expect_reaction()
        if self._ended is not None:
            self._ended.set_result(None)
        if self.timers:
            function._close_timers(self, has_returned=kind is None or issubclass(kind, Exception))

    async def __aenter__(self) -> _Call:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.close(kind)
        is_cancelled = kind is not None and issubclass(kind, asyncio.CancelledError)
        if is_cancelled and self._function._on_call_cancelled(self):
            await asyncio.sleep(0)  # The timers of a task are visible while it is suspended.


def _completed_record(text: bytes, began: int) -> StepView:
    return StepView(None, "step", "completed", began=began, result=Raw(text))


def _satisfies(record: StepView, move: DurableRequest) -> bool:
    """Returns whether the record that ended one wait also satisfies the wait `move`."""
    kind = "message" if move.kind == "receive" else "event"
    return record.kind == kind and record.status == "completed" and record.event in move.events


def wait_timeout_seconds(timeout: Duration) -> float:
    """Converts the timeout of a wait to seconds. Raises StepRefused if it is not finite."""
    if timeout is None or timeout == math.inf:
        raise StepRefused(
            f'a wait needs a finite timeout such as "30d", not {timeout!r}. It returns '
            "None if nothing has arrived by then"
        )
    seconds = signed_seconds(timeout)
    # A negative timeout is an error only for a new wait. A replay may compute one from the clock.
    return seconds if seconds < 0 else max(to_seconds(seconds), SECONDS_MIN)
