"""Runs the tries of a step, saves its outcome, and tracks the threads of cancelled steps."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import cached_property, partial
from typing import Any

from msgspec import Raw
from msgspec.structs import replace

from ...wire.durable import STEPS_MAX, StepView
from ...wire.durable_values import (
    DECLINED,
    KEY_READ,
    KEYLESS_RESULT,
    NO_KEY_READ,
    PUBLIC_ID_READ,
    RANDOM_RESULT,
    SETTLES_KEY,
    TIME_RESULT,
    RefusedResult,
)
from ...wire.moves import CompletedMove, FailedMove, TriedMove
from ..attempts.checkpoints import CheckpointRefused
from ..attempts.exception_reports import is_retry_later
from ..attempts.progress_timer import ProgressTimer
from . import refused_results, saved_errors, step_keys, stream_chunks
from . import step_names as names
from .attempt_status import POLL_SECONDS
from .calls_from_sync_functions import STOP_SECONDS
from .interruptible_thread_call import is_thread_stopped
from .mistakes import mistake
from .open_call import WAITS
from .rate_tokens import OwedToken
from .refused_results import Producer
from .step_result_encoding import StepRefused, encode_step_result
from .step_retries import Options, StepRetries
from .step_store_interface import NullStepStorage, confirm_ownership
from .step_threads import REINTERRUPT_SECONDS, STEP, StepThreads
lazy from .function_attempt import Function
lazy from .open_call import OpenCall

CUT_OFF_SECONDS = 5.0  # that a completed function waits for threads whose steps it has cut off

Call = Callable[[], Awaitable[Any]]


class StepRunner:
    """Runs the admitted steps of one attempt."""

    def __init__(self, function: Function) -> None:
        self._function = function
        self._context, self._journal = function.context, function.journal
        self._store = function.store
        self._threads: set[StepThreads] = set()  # of cancelled steps
        self._cancelled_steps: set[bytes] = set()  # They may have sent stream chunks.
        self._running_with_undo: set[bytes] = set()  # They postpone the job's deadline.
        self._capacity_checked_at = -math.inf
        self._has_begun_clean_up = False  # A step has begun after the stop.
        self.random_values = 0  # Later steps may use them as idempotency keys.

    async def run(  # noqa: PLR0912, PLR0915  (a helper would cost every step a call)
        self, step: OpenCall, call: Call, options: Options, record: StepView | None
    ) -> bytes:
        """Returns the saved result, or raises the saved error. `record` has the earlier tries."""
        function, key, journal = self._function, step.key, self._journal
        step.state = "running"
        if step.is_done_without_result:
            call = _no_result
        if self._context._progress_timer or options.progress_timeout_seconds:
            call = self._with_progress_timer(call, options.progress_timeout_seconds or math.inf)
        began = known = journal.seen + journal.own
        tries = StepRetries(self._context, key, options)
        is_first_try = record is None
        if record is not None or key in journal.first_names or key in self._cancelled_steps:
            await self._resume_step(step, tries, record)
            known = journal.known
        while True:
            if journal.room_pause_seconds or known >= STEPS_MAX or not self._store.is_held():
                await self._await_ownership_and_capacity(step)
            threads, text = StepThreads(key, self._context.is_stopped, step.has_undo), None
            self._has_begun_clean_up |= threads.began_after_stop
            if step.has_undo:
                self._postpone_deadline(key)
            token = STEP.set(threads)
            step.is_executing = True
            try:
                try:
                    try:
                        work, deferred = tries.begin(call, step.task), None
                        if step.has_undo and step.branch is not None:
                            value, deferred = await self._run_to_its_end(work)
                        else:
                            value = await work
                    except BaseException as error:
                        if self._context._cancelled and is_thread_stopped(error):
                            raise asyncio.CancelledError from error
                        raise
                    finally:
                        STEP.reset(token)
                        step.is_executing = False
                    if threads.is_saved_for_undo:  # The function must not get the result.
                        deferred = deferred or asyncio.CancelledError()
                except CheckpointRefused as error:
                    refused = refused_results.unfinished(Producer.of(step), error), b""
                    break
                except Exception as error:
                    if (failure := tries.failed(error, began)) is None:
                        raise
                    await threads.stop()  # Its time is up, but its thread may still run.
                    threads.has_read_key |= step.has_undo and self.random_values > 0
                    is_declined = (
                        is_first_try and isinstance(failure, FailedMove) and not failure.failures
                    )
                    is_declined = is_declined and not self._may_have_been_cut_off(key)
                    is_first_try = False
                    if (use := self._key_use(threads, began)) is not None:
                        await function.send_move(use)
                    if is_declined and not options.is_undo:
                        failure = replace(
                            failure, facts=(DECLINED if use is None else SETTLES_KEY,)
                        )
                    step.is_shielded |= step.has_undo and threads.has_read_key  # See `Undos`.
                    await self._save_failure(step, failure, error, tries)
                    known = journal.known
                    continue
                try:
                    text, step.result_types = encode_step_result(
                        value, key, step.codec, self._context._secrets, step.keeps
                    )
                    if step.has_undo:
                        function.undos.note_result(key, journal.known + 1, text, step.result_types)
                        if deferred is not None:
                            raise deferred
                    if self._context.has_sent and (chunks := self._context.sending) is not None:
                        # A replay of the step sends no chunks.
                        await self._context._while_paused(chunks.taken())
                    if function.decisions.are_unsaved and not (
                        self._context._cancelled or function.status.is_refused
                    ):
                        # A replay must not deliver the result first.
                        await function.decisions.save()
                    if function.unacknowledged:
                        function.unacknowledged.discard(key)
                    move = self._completion(step, threads, text, began, tries.seconds)
                    if options.is_undo:  # Only the HTTP route tells an undo from other steps.
                        move = replace(move, is_undo=True)
                        if key in function.undos.keyless:
                            move = replace(move, result_mark=KEYLESS_RESULT)
                        if key in function.undos.settling:
                            move = replace(move, facts=(SETTLES_KEY,))
                    elif options.is_random:
                        move = replace(move, result_mark=RANDOM_RESULT)
                    if step.kind == "value" or not self._context.max_retries:
                        move = self._note_progress(step, move)
                    await function.send_move(move, step)
                    if not self._context.has_saved_step:
                        self._context.has_saved_step = not self._context.is_stopped
                except StepRefused as error:
                    refused = refused_results.refusal_of(
                        Producer.of(step),
                        step.codec,
                        value,
                        error,
                        self._context._secrets,
                        step.keeps,
                    )
                    break
                return text
            except asyncio.CancelledError:
                is_unknown = text is None and not function.status.is_lost
                if is_unknown and (use := self._key_use(threads, began)) is not None:
                    function.background.keep(use.name, self._save_key_use(use))
                self._on_cancelled(step, threads, tries, began, text)
                raise
            finally:
                if step.has_undo:
                    self.restore_deadline(key)
        if isinstance(self._store, NullStepStorage):  # A direct call has no job to stop.
            raise StepRefused(refused[0].problem)
        saving = self._save_refused(step, threads, tries, began, *refused)
        function.background.keep(key, saving)
        step.state = "held"
        return await function.status.stop_after_running_steps(refused[0].problem)

    def _with_progress_timer(self, call: Call, seconds: float) -> Call:
        context = self._context
        if context._progress_timer is None:  # Only steps have a progress timeout.
            timer = ProgressTimer(math.inf, asyncio.get_running_loop().time)
            context._progress_timer = self._store.progress_timer = timer
        return partial(context._progress_timer.here().run_step, seconds, call)

    def _may_have_been_cut_off(self, key: bytes) -> bool:
        """Whether an earlier try may have ended without an outcome."""
        journal = self._journal
        return key in self._cancelled_steps or key in journal.key_uses or journal.was_interrupted

    def _postpone_deadline(self, key: bytes) -> None:
        self._running_with_undo.add(key)
        self._store.postpone_deadline(True)

    def restore_deadline(self, key: bytes) -> None:
        """Call it as soon as a try's outcome is saved. A later attempt can do the rest."""
        if key in self._running_with_undo:
            self._running_with_undo.remove(key)
            self._store.postpone_deadline(bool(self._running_with_undo))

    def _completion(
        self, step: OpenCall, threads: StepThreads, text: bytes, began: int, seconds: float
    ) -> CompletedMove:
        mark = PUBLIC_ID_READ if self._context._has_read_public_id else NO_KEY_READ
        if threads.has_read_key:
            mark = KEY_READ
        elif step.has_undo and self.random_values:
            mark = KEYLESS_RESULT
        return CompletedMove(
            name=step.key,
            value=Raw(text),
            began=began,
            seconds=seconds,
            result_mark=mark,
            types=step.result_types,
        )

    def _note_progress(self, step: OpenCall, move: CompletedMove) -> CompletedMove:
        """Lets a job without retries resume after this step. A time or random value is no progress
        and closes no circuit breaker, which the cluster learns from the returned move."""
        if step.kind != "value" and not self._has_begun_clean_up:
            self._context._note_resume_point()
        elif step.kind == "value" and move.result_mark == NO_KEY_READ:
            return replace(move, result_mark=TIME_RESULT)
        return move

    def _key_use(self, threads: StepThreads, began: int) -> CompletedMove | None:
        if not threads.has_read_key:
            return None
        return step_keys.note_use(self._journal, threads.key, began)

    async def _save_key_use(self, use: CompletedMove) -> None:
        await self._function.send_move(use)

    async def _run_to_its_end(self, work: Awaitable[Any]) -> tuple[Any, BaseException | None]:
        """Lets a try finish although the code cancels it, because only a result can be undone.
        Returns the result, and the cancellation that is still to be raised."""
        task, deferred = asyncio.ensure_future(work), None
        while not task.done():
            try:
                await asyncio.wait((task,))
            except asyncio.CancelledError as cancelled:
                deferred = cancelled
                if self._context.is_stopped:
                    task.cancel()
        if deferred is not None and (task.cancelled() or task.exception()):
            raise deferred
        return task.result(), deferred

    async def _save_failure(
        self, step: OpenCall, move: TriedMove | FailedMove, error: Exception, tries: StepRetries
    ) -> None:
        """Returns when the next try is due, or raises the copy that later attempts raise too."""
        answer = await self._function.send_move(move, step)
        if answer.uses_no_retry:
            tries.excuse(error)
        elif isinstance(move, FailedMove):
            assert isinstance(move.value, Raw)
            restored = saved_errors.restore_error(move.value)
            self._function.failures.final_errors.append(restored)
            self._function.failures.note_failed(step.key, restored)
            raise restored.with_traceback(error.__traceback__) from restored.__cause__
        stream_chunks.invalidate_chunks(self._context, step.key)
        step.failed_on = tries.failed_on
        due = self._store.time() + answer.seconds
        await self._wait_before_retry(
            step, due, must_suspend=answer.suspends, is_postponed=is_retry_later(error)
        )

    async def _save_refused(
        self,
        step: OpenCall,
        threads: StepThreads,
        tries: StepRetries,
        began: int,
        refusal: RefusedResult,
        text: bytes,
    ) -> None:
        """Saves that a step has run although its result was refused, so that no replay runs it
        again. If the job has no room even for that, it fails, because a stopped job is replayed."""
        function = self._function
        step.result_types = ""
        try:
            await function.decisions.save()
            await function.refusals.save(refusal, began)
            if not refusal.is_lost:
                try:
                    await self._save_result(step, threads, tries, began, text)
                    return
                except StepRefused as error:
                    lost = refused_results.lost_result(Producer.of(step), error)
                    await function.refusals.save(lost, began)
            if (use := self._key_use(threads, began)) is not None:
                await function.send_move(use)
        except StepRefused as error:
            function.status.halt(error)

    async def _resume_step(
        self, step: OpenCall, tries: StepRetries, record: StepView | None
    ) -> None:
        """Resumes a step that may have been tried before, perhaps under another name."""
        if step.key in self._cancelled_steps:
            stream_chunks.invalidate_chunks(self._context, step.key)
        for earlier in self._journal.earlier_names(step.key):  # Its stream chunks have these names.
            stream_chunks.invalidate_chunks(self._context, earlier)
        if record is not None:  # All tries so far have failed.
            saved = tries.resume_from(record.result)
            if saved.key_round not in (None, self._journal.restarts):
                self._context.log(
                    f"The payload has changed, so the completed step {names.format_key(step.key)} "
                    "runs again. Steps that have run keep their old idempotency keys."
                )
            step.failed_on = tries.failed_on
            due = self._journal.due_of(record) if record.due_seconds else 0.0
            await self._wait_before_retry(step, due, is_postponed=saved.is_postponed is True)

    async def _await_ownership_and_capacity(self, step: OpenCall) -> None:
        """Returns when this attempt certainly owns the job, and the cluster can save a result."""
        await self.wait_for_capacity(step)
        if self._journal.known >= STEPS_MAX and not self._function.undos.is_running:
            raise mistake(
                StepRefused(
                    f"Step {names.format_key(step.key)!r} was not started, because a job has at "
                    f"most {STEPS_MAX} steps and waits. Raise BeginAgain to restart the job "
                    "with an empty history."
                )
            )
        if not self._store.is_held():
            await confirm_ownership(self._store, self._function.send_move)

    @cached_property
    def _capacity_check_lock(self) -> asyncio.Lock:
        return asyncio.Lock()

    async def wait_for_capacity(self, call: OpenCall | None) -> None:
        """Waits until the cluster has room to save another step. Like any wait, this takes no slot,
        and the function may be suspended. Clean-up after a cancellation is not held back."""
        while (pause := self._journal.room_pause_seconds) and not self._context._cancelled:
            since = self._store.time()
            await self._function.waits.until(call, since + pause, is_imposed=True)
            async with self._capacity_check_lock:  # One request serves all parallel steps.
                if self._capacity_checked_at <= since:
                    await self._function.poll()
                    self._capacity_checked_at = self._store.time()

    async def _wait_before_retry(
        self, step: OpenCall, until: float, *, is_postponed: bool, must_suspend: bool = False
    ) -> None:
        if self._function.status.is_finishing:
            await self._function.status.refuse()
        self._function.undos.postpone_if_timed_out(step.key, until - self._store.time())
        await self._function.waits.until(
            step, until, must_suspend=must_suspend, is_imposed=not is_postponed
        )
        if self._journal.needs_tokens:
            await self._function.tokens.take(OwedToken(), step)

    # -- what goes on after a step is cancelled --------------------------------------------------

    def _on_cancelled(
        self,
        step: OpenCall,
        threads: StepThreads,
        tries: StepRetries,
        began: int,
        text: bytes | None,
    ) -> None:
        function, key = self._function, step.key
        self._cancelled_steps.add(key)
        has_calls = threads.calls and not self._context.is_stopped  # Else the worker awaits them.
        if text is not None and key in function.unacknowledged:
            step.result = _completed_record(step, text, began)
        elif (text is not None and not function.status.is_lost) or threads.left or has_calls:
            self._threads.add(threads)
            function.background.keep(key, self._save_late(step, threads, tries, began, text))

    async def _save_late(
        self,
        step: OpenCall,
        threads: StepThreads,
        tries: StepRetries,
        began: int,
        text: bytes | None,
    ) -> None:
        """Saves the result of a step whose call was cancelled, as soon as there is one. A refused
        result stops the job only if the code calls the step again, or its undo needs the result."""
        try:
            if running := threads.running:
                await asyncio.wait(running)
            if text is None:
                await threads.wait_for_calls()
        finally:
            self._threads.discard(threads)
        if text is None:
            if (returned := threads.result()) is None:
                return
            value = returned[0]
        try:
            if text is None:
                text, step.result_types = encode_step_result(
                    value, step.key, step.codec, self._context._secrets, step.keeps
                )
            await self._save_result(step, threads, tries, began, text)
        except StepRefused as error:
            if text is None:
                refusal, text = refused_results.refusal_of(
                    Producer.of(step), step.codec, value, error, self._context._secrets, step.keeps
                )
            else:
                refusal = refused_results.lost_result(Producer.of(step), error)
            if step.has_undo:
                self._function.status.halt_after_running_steps(refusal.problem)
            await self._save_refused(step, threads, tries, began, refusal, text)

    async def _save_result(
        self, step: OpenCall, threads: StepThreads, tries: StepRetries, began: int, text: bytes
    ) -> None:
        """Saves a result that the step's call does not return, for the next call with its name."""
        await stream_chunks.wait_for_acks(self._context)
        self._function.undos.note_result(step.key, self._journal.known + 1, text, step.result_types)
        await self._function.send_move(self._completion(step, threads, text, began, tries.seconds))
        self._journal.saved[step.key] = _completed_record(step, text, began)

    async def stop_threads(self) -> None:
        """Stops the threads of cancelled steps, because clean-up must not undo a running step."""
        while self._threads:
            await asyncio.wait(self._function.background.values(), timeout=STOP_SECONDS)
            for threads in self._threads:
                threads.interrupt()

    async def finish(self, *, has_failed: bool, gives_up: Callable[[], bool]) -> None:
        """Waits until the steps of a function that has returned or raised have ended and their
        results are saved, so that no later attempt overlaps them. No further call begins meanwhile.

        When the attempt is stopped, the steps are stopped, too. A cancellation does not end this
        method unless `gives_up` says so."""
        loop, context, function = asyncio.get_running_loop(), self._context, self._function
        if context.unawaited is not None and context.unawaited.may_begin():
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0)
        function.status.is_finishing = True
        # No attempt follows a completed one, so the wait for abandoned steps can be limited.
        give_up_at = math.inf if has_failed else loop.time() + CUT_OFF_SECONDS
        interrupt_at, is_stopped = math.inf, False
        while (function.open or function.background) and not gives_up():
            now = loop.time()
            if context._cancelled and not is_stopped:
                is_stopped, interrupt_at = True, now + STOP_SECONDS
            for call in function.open:
                is_idle = call.kind in WAITS or call.state == "waiting" or call.is_cut_off_again
                is_async = call.branch is not None or context.threads is None
                if is_idle or (is_stopped and (is_async or now >= interrupt_at)):
                    call.cancel_once()
            if now >= interrupt_at or (now >= give_up_at and not function.open):
                interrupt_at = now + REINTERRUPT_SECONDS
                for threads in self._threads:
                    threads.interrupt()
                if now >= give_up_at or (
                    function.status.is_lost and not self._threads and not function.open
                ):
                    return
            ends = [*(call.end() for call in function.open), *function.background.values()]
            seconds = min(max(min(interrupt_at, give_up_at) - now, POLL_SECONDS), STOP_SECONDS)
            with suppress(asyncio.CancelledError):
                await asyncio.wait(ends, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
                continue
            if not (is_stopped or context._cancelled):  # The event loop is shutting down.
                return


async def _no_result() -> None:
    """Stands in for a step that has already run."""


def _completed_record(step: OpenCall, text: bytes, began: int) -> StepView:
    types = step.result_types
    return StepView(None, "step", "completed", began=began, result=Raw(text), result_types=types)
