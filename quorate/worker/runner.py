"""Runs assigned jobs in slots, and turns the end of each attempt into at most one result.

One periodic sweep enforces all timeouts, instead of a timer per job. The runner does no network
I/O.
"""

import asyncio
import logging
import math
import signal
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import repeat
from pathlib import Path
from types import FrameType

from ..application.attempts.progress_timer import ProgressTimer
from ..application.context import PublicIds
from ..executors import Executor, cpu_and_memory_metering
from ..wire.frames.from_node import Assignment, HomogeneousJobs
from ..wire.parsing.fast_byte_search import any_contains
from ..wire.parsing.size_limits import NO_TIMEOUT_SECONDS
from ..wire.schedule_logical_time import LogicalTime
from .frame_decoding import AttemptKey
from .job_asyncio_tasks import AttemptTasks
from .large_output_store import MARKS
from .report_queue import ReportQueue
from .running_attempt import (
    CANCELLED,
    RELEASED,
    STALE,
    STOP_REASONS,
    STOPPED,
    TIMEOUT,
    JobDefinition,
    RunningAttempt,
)
from .step_store import WorkerStepStore

logger = logging.getLogger("quorate.worker")

SWEEP_SECONDS = 0.05  # precision of timeouts
COOPERATIVE_SECONDS = 2.0  # how long a job that was asked to stop has before it is interrupted
REINTERRUPT_SECONDS = 5.0  # between further interruptions
HUNG_SECONDS = 30.0  # A job that still runs so long after its stop counts as hung.
BLOCKED_SECONDS = 1.0
ASK_TO_LEAVE_SECONDS = 1.0
HAND_OVER_SECONDS = 2.0  # If the loop is blocked so long, unstarted jobs are handed back.


ALARM_SECONDS = 1.0
WORKER_SOURCE_PATHS = (
    str(Path(__file__).parent),
    cpu_and_memory_metering.__file__,
)  # `cpu_and_memory_metering` wraps each step of a job.


class Runner(AttemptTasks):
    """Manages the slots of one worker. It is the `Port` of every Context that it creates."""

    def __init__(self, executors: Mapping[str, Executor], outbox: ReportQueue, slots: int) -> None:
        super().__init__(outbox, self.release_slots)
        self.slots = slots
        self.public_ids: PublicIds = {}  # The link sets them for the jobs that it starts next.
        self._restart_tasks = set()
        outbox.stream_chunks.is_running = lambda key: key in self.running
        self._released_slots = 0
        self._next_stop_at = math.inf  # No timeout expires before this time.
        self._executors = executors
        self._sweep_due = 0.0
        self._sweep_timer: asyncio.TimerHandle | None = None
        self._alarm: LoopAlarm | None = None
        self._hand_over: Callable[[list[AttemptKey]], None] = lambda keys: None
        self._blocking_task_name = ""  # the name of the task that the alarm found blocking the loop
        self.ask_to_leave_at = math.inf  # A shutdown sets it.
        self._is_releasing = False  # The worker is handing all of its jobs back.
        self.on_hung: Callable[[RunningAttempt], None] = self.abandon
        self.extend_deadline: Callable[[float], None] = lambda _: None  # receives new deadlines

    def guard_loop(self, hand_over: Callable[[list[AttemptKey]], None]) -> None:
        """Enforces timeouts even on coroutines that block the loop. `hand_over` receives the
        attempts that cannot start meanwhile. Call it on the main thread."""
        self._hand_over = hand_over
        self._alarm = LoopAlarm(self._is_out_of_time)

    def _is_out_of_time(self, task: asyncio.Task[None]) -> bool:
        """Returns whether the task's job has timed out. The alarm calls it while the task blocks
        the loop.

        It runs in a signal handler, which may have interrupted the holder of any lock. So it only
        sets attributes and writes to pipes, and never creates a Context, logs or imports.
        """
        now = self._loop.time()
        if now - self._sweep_due > HAND_OVER_SECONDS:
            self._release_unstarted()
        for run in self.running.values():
            if run.task is task and run.started:
                self._blocking_task_name = run.definition.name
                has_stalled = _is_stalled(run)
                if has_stalled or (run.stop_at and now >= run.stop_at):
                    if run.stop_reason is None:
                        run.has_stalled = has_stalled
                        self._mark_stopping(run, TIMEOUT)
                        if (context := run.created_context) is not None:
                            context.mark_stopped("timeout")
                            self._loop.call_soon_threadsafe(context.request_stop, "timeout")
                    return True
        return False

    def _release_unstarted(self) -> None:
        """Hands back the unstarted jobs for other workers. They end here without running."""
        unstarted = [run for run in self.running.values() if not (run.started or run.stop_reason)]
        for run in unstarted:
            self._mark_stopping(run, RELEASED)
        if unstarted:
            self._hand_over([run.key for run in unstarted])

    # -- taking work ---------------------------------------------------------------------------

    @property
    def free_slots(self) -> int:
        """The number of free slots. It is negative if waiting jobs have resumed in reused slots."""
        return self.slots - self.running_count + self._released_slots if self.accepting else 0

    def held_attempts(self) -> list[AttemptKey]:
        """Returns the attempts that have not ended, which a new registration claims."""
        return [*self.running]

    def release_slots(self, count: int) -> None:
        """Frees `count` slots of running jobs that are waiting. A negative count reclaims slots."""
        self._released_slots += count
        if self.accepting:
            self._reports.credit(count)
        if count > 0 and self._changed is not None:
            self._changed.set()

    def resize(self, slots: int) -> None:
        """Changes the number of slots. It grants no credit, because the leader corrects that."""
        self.slots = slots
        if self._changed is not None:
            self._changed.set()

    def start(self, jobs: Sequence[Assignment]) -> None:
        """Starts these jobs. A duplicate is ignored, and its credit is returned."""
        has_references = _have_references([job.payload for job in jobs])
        for job in jobs:
            key = job.job_id, job.attempt
            self._queue_attempts(
                job,
                (key,),
                (job.payload,),
                (job.failures,),
                has_references,
                job.checkpoint,
                job.has_steps,
                job.logical,
                job.has_locks,
                job.overtime_ms,
                job.hides_logical_time,
            )
        self._start_task_and_timer()  # Continues in `AttemptTasks._run_queued`.

    def start_homogeneous(self, jobs: HomogeneousJobs) -> None:
        """Starts a homogeneous batch: jobs with the same task and options."""
        keys = zip(jobs.job_ids, jobs.attempts, strict=True)
        failures = jobs.failures or repeat(0)
        self._queue_attempts(jobs, keys, jobs.payloads, failures, _have_references(jobs.payloads))
        self._start_task_and_timer()

    def _queue_attempts(
        self,
        options: Assignment | HomogeneousJobs,
        keys: Iterable[AttemptKey],
        payloads: Sequence[bytes],
        failures: Iterable[int],
        has_references: bool,
        checkpoint: bytes = b"",
        has_steps: bool = False,
        logical: LogicalTime | None = None,
        has_locks: bool = False,
        overtime_ms: int = 0,
        hides_logical_time: bool = False,
    ) -> None:
        """Queues attempts that share their task and options, for `AttemptTasks._run_attempt`.
        `failures` has the number of earlier failures of each job, and may be an infinite
        iterator."""
        executor = self._executors.get(options.name)
        if executor is None:
            self._refuse_unknown([*keys], options.name)
            return
        # The timeout already accounts for the job's deadline, so the wall clock is not needed.
        timeout_ms = options.timeout_ms
        if executor.fallback_timeout_ms and timeout_ms >= NO_TIMEOUT_SECONDS * 1000:
            timeout_ms = executor.fallback_timeout_ms
        stop_at = self._loop.time() + timeout_ms / 1000 if timeout_ms else 0.0
        if 0 < stop_at < self._next_stop_at:
            self._next_stop_at = stop_at
        self.extend_deadline(stop_at or math.inf)
        fixer = None if executor.task is None else executor.task._fixer
        has_factories = fixer is not None and fixer.has_factories
        is_changed = options.fit is not None and options.fit.is_changed
        definition = JobDefinition(
            options.name,
            options.queue,
            timeout_ms,
            options.max_retries,
            executor,
            self,
            has_references,
            logical,
            self.public_ids,
            options.fit,
            has_references or has_factories or is_changed or options.payload_types != "",
            has_locks,
            overtime_ms,
            hides_logical_time,
            options.payload_types,
            options.progress_timeout_ms,
        )
        running, unacknowledged = self._running, self._reports.held
        launch = self._run_in_own_task if executor.waits else self._queue.append
        for key, payload, failure_count in zip(keys, payloads, failures):  # noqa: B905
            if key in running or key in unacknowledged:
                self._reports.credit(1)
                continue
            run = RunningAttempt(
                key, definition, payload or b"", failure_count, stop_at, checkpoint, has_steps
            )
            if options.progress_timeout_ms:
                timer = ProgressTimer(options.progress_timeout_ms / 1000, self._job_time)
                run.progress_timer = timer
                self._next_stop_at = min(self._next_stop_at, timer.due_at)
            running[key] = run
            launch(run)

    def _job_time(self) -> float:
        """Returns the time by which jobs time out; from any thread."""
        return self._loop.time()

    def _start_task_and_timer(self) -> None:
        """Starts the asyncio task that runs queued attempts, and the timer that checks timeouts."""
        if self._queue and self._next_task is None:
            self._next_task = self._create_shared_task()
        if self._sweep_timer is None and self._running:
            self._sweep_due = self._loop.time() + SWEEP_SECONDS
            self._sweep_timer = self._loop.call_later(SWEEP_SECONDS, self._sweep)
            if self._alarm is not None:
                self._alarm.postpone()

    def _refuse_unknown(self, keys: Sequence[AttemptKey], name: str) -> None:
        for key in keys:
            if key not in self._reports.held:
                self._outcomes.refuse_unknown(key, name, self._executors)
        if self.accepting:
            self._reports.credit(len(keys))

    # -- stopping ------------------------------------------------------------------------------

    def cancel(self, keys: Iterable[Sequence[int]]) -> None:
        """Stops attempts that the cluster has cancelled. They report no result."""
        self._stop_keys(keys, CANCELLED)

    def stop(self, keys: Iterable[Sequence[int]], may_finish: Iterable[Sequence[int]] = ()) -> None:
        """Stops these attempts, which still report how they ended. Plain functions in `may_finish`
        are not interrupted, because only a completed call is undone."""
        self._stop_keys(keys, STOPPED)
        for job_id, attempt in may_finish:
            run = self.running.get((job_id, attempt))
            if run is None:
                continue
            if run.stop_reason == STOPPED and not run.interrupted:
                run.may_finish = run.definition.executor.is_plain and not self._is_releasing

    def drop(self, keys: Iterable[Sequence[int]]) -> None:
        """Stops attempts whose jobs were reassigned, and drops their results."""
        self._stop_keys(keys, STALE)

    def release_all(self) -> None:
        """Stops all running jobs and hands them back."""
        self._is_releasing = True
        for run in list(self.running.values()):
            self._stop(run, RELEASED)

    def _stop_keys(self, keys: Iterable[Sequence[int]], reason: str) -> None:
        for job_id, attempt in keys:
            run = self.running.get((job_id, attempt))
            if run is not None:
                self._stop(run, reason)

    def _stop(self, run: RunningAttempt, reason: str, *, interrupts: bool = True) -> None:
        run.may_finish = False
        if run.stop_reason is not None:
            # The first reason decides the result, unless no result is wanted any more.
            if reason in (CANCELLED, STALE):
                run.stop_reason = reason
            return
        self._mark_stopping(run, reason)
        is_listening = run.context().request_stop(STOP_REASONS[reason])
        if interrupts and not is_listening and not run.definition.executor.stops_cooperatively:
            self._interrupt(run)

    def _interrupt(self, run: RunningAttempt) -> None:
        """Cancels the task once, because a second cancellation would cut its clean-up short.

        An unstarted task is not cancelled: its coroutine would never run, and so never free its
        slot.
        """
        if run.task is not None and run.started and not run.interrupted:
            run.interrupted = True
            run.context()._note_interruption()
            run.task.cancel()

    def abandon(self, run: RunningAttempt) -> None:
        """Reports the end of an attempt that does not stop. It keeps its slot until it really
        ends."""
        _kill_processes(run)
        if run.is_reported or run.stop_reason == STOPPED:
            return
        if run.stop_reason == RELEASED:
            run.is_reported = True
            self._outcomes.hand_back(run)
        else:
            self._outcomes.report_outcome(run, None, asyncio.CancelledError())

    def abandon_all(self) -> None:
        """Abandons all attempts that have not stopped, because the process is about to exit."""
        for run in list(self._stopping.values()):
            self.abandon(run)

    def _sweep(self) -> None:
        """Stops the attempts that have timed out, and interrupts those that ignore their stop."""
        now = self._loop.time()
        self._warn_if_blocked(now)
        for run in [run for run in self._stopping.values() if run.started]:
            if run.may_finish and now < (run.stop_at or math.inf) and not _is_stalled(run):
                run.stop_since = run.last_interrupt_at = now  # Its time to stop has not begun yet.
            elif not run.is_late and now - run.stop_since >= COOPERATIVE_SECONDS:
                run.is_late = True
                self._reports.overrun(run.key)
                self._interrupt(run)
                _stop_processes(run)
            elif now - run.last_interrupt_at >= REINTERRUPT_SECONDS:
                self._interrupt_again(run, now)
        if now >= self._next_stop_at:
            self._stop_timed_out(now)
        if now >= self.ask_to_leave_at:
            self._ask_to_leave(now)
        if self._alarm is not None:
            self._alarm.postpone() if self.running_count else self._alarm.disarm()
        self._sweep_timer = (
            self._loop.call_later(SWEEP_SECONDS, self._sweep) if self.running_count else None
        )

    def postpone_deadline(self, key: AttemptKey, is_postponed: bool) -> None:
        """While a step that has an undo runs, only the attempt's own timeout stops it. Afterwards,
        the job's deadline applies again, even if it has passed."""
        run = self.running.get(key)
        if run is None or not (run.stop_at and run.definition.overtime_ms):
            return
        if run.stop_reason is not None or run.is_deadline_postponed == is_postponed:
            return
        definition = run.definition  # A job with a deadline has its own.
        change_ms = definition.overtime_ms if is_postponed else -definition.overtime_ms
        run.is_deadline_postponed = is_postponed
        run.stop_at += change_ms / 1000
        definition.timeout_ms += change_ms
        self._next_stop_at = min(self._next_stop_at, run.stop_at)
        self.extend_deadline(run.stop_at)

    def _stop_timed_out(self, now: float) -> None:
        self._next_stop_at = math.inf
        for run in list(self.running.values()):
            if run.stop_reason is not None:
                continue
            stop_at = run.stop_at or math.inf
            if (timer := run.progress_timer) is not None and now < stop_at:
                stop_at = min(stop_at, timer.next_check_at())
                run.has_stalled = now >= stop_at
            if now >= stop_at:
                self._stop(run, TIMEOUT)
            else:
                self._next_stop_at = min(self._next_stop_at, stop_at)

    def _ask_to_leave(self, now: float) -> None:
        """Lets each job decide whether it leaves the stopping worker."""
        self.ask_to_leave_at = now + ASK_TO_LEAVE_SECONDS
        for run in list(self.running.values()):
            is_awaited = run.stop_reason is None or run.is_leaving_by_itself
            if is_awaited and run.created_context is not None:
                run.created_context._ask_to_leave()

    def _warn_if_blocked(self, now: float) -> None:
        """Warns about a blocked loop, which delays heartbeats and can cost the worker its jobs."""
        blocked_seconds = now - self._sweep_due
        if blocked_seconds > BLOCKED_SECONDS:
            names = {run.definition.name for run in self.running.values()}
            for timer in filter(None, [run.progress_timer for run in self.running.values()]):
                timer.excuse(blocked_seconds)
            suspects = ", ".join(["a job that has ended", *sorted(names)])
            logger.warning(
                "the event loop was blocked for %.1f s by %s, or the host is busy. Put blocking "
                "code in a plain function (def). If it holds the GIL, declare the task with "
                'kind="process"',
                blocked_seconds,
                self._blocking_task_name or f"one of: {suspects}",
            )
        self._blocking_task_name = ""
        self._sweep_due = now + SWEEP_SECONDS

    def _interrupt_again(self, run: RunningAttempt, now: float) -> None:
        """Interrupts an attempt again. It still counts as running, so that no retry runs
        concurrently."""
        if run.key[0] in run.definition.executor.staying:
            return
        if run.last_interrupt_at == run.stop_since:
            logger.warning(
                "job %s (%s) was told to stop, but is still running",
                run.key[0],
                run.definition.name,
            )
        run.last_interrupt_at = now
        if not run.is_hung and now - run.stop_since >= HUNG_SECONDS:
            run.is_hung = True
            logger.error(
                "job %s (%s) hangs: it is still running %g s after it was told to stop, so the "
                'worker restarts or gives up that slot. Use kind="process" for a task that may '
                "have to be killed",
                run.key[0],
                run.definition.name,
                HUNG_SECONDS,
            )
            self.on_hung(run)
            if self._changed is not None:
                self._changed.set()
        if run.task is not None:
            run.task.cancel()
        _stop_processes(run)

    # -- leaving -------------------------------------------------------------------------------

    def stop_accepting(self) -> None:
        """Starts no more jobs, grants no more credit, and sets `shutdown_requested`."""
        self.accepting = False
        self.shutdown_requested = True
        self.hurry_functions()

    def abort(self) -> list[asyncio.Task[None]]:
        """Cancels all attempts without reporting results. Returns the cancelled tasks."""
        running = self.running.values()
        self._is_aborted = True
        self._queue.clear()
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        if self._alarm is not None:  # Its timer would survive even an `exec`.
            self._alarm.close()
        tasks = [*filter(None, [self._next_task])]
        for run in running:
            run.is_reported = True  # It has not failed, and runs again elsewhere.
            _kill_processes(run)
            tasks += [run.task] if run.task is not None else []
        for task in tasks:
            task.cancel()
        return tasks

    def unanswered_moves(self) -> dict[AttemptKey, int] | None:
        """Returns the number of each attempt's last move, if every attempt is a durable function
        that runs no step and waits for an answer of the cluster. Otherwise returns None."""
        numbers = {}
        for key, run in self.running.items():
            context = run.created_context
            store = None if context is None else context._store
            if context is None or not isinstance(store, WorkerStepStore):
                return None
            calls = () if context._function is None else context._function.open
            if any(call.is_executing for call in calls) or not store.awaits_answer:
                return None
            numbers[key] = store.number
        return numbers

    async def wait_idle(self) -> None:
        """Returns once no job runs, apart from hung ones."""
        while any(not run.is_hung for run in self._running.values()):
            await self.wait_change()

    async def wait_change(self) -> None:
        """Returns when the next job ends."""
        if self._changed is None or self._changed.is_set():
            self._changed = asyncio.Event()
        await self._changed.wait()

    def resend_reports(self) -> None:
        """Queues the progress and logs of all running jobs again, for a new leader."""
        texts: dict[AttemptKey, str] = {}
        for key, run in self.running.items():
            if run.created_context is None:
                continue
            if run.created_context.told_progress is not None:
                self._reports.progress(key, *run.created_context.told_progress)
            if text := run.created_context.log_text():
                texts[key] = text
        self._reports.resend_logs(texts)


def _is_stalled(run: RunningAttempt) -> bool:
    timer = run.progress_timer
    return timer is not None and timer.clock() >= timer.due_at


def _have_references(payloads: Iterable[bytes]) -> bool:
    """Returns whether any payload may refer to a secret, a large output or a trace."""
    return any_contains(filter(None, payloads), *MARKS)


def _stop_processes(run: RunningAttempt) -> None:
    """Ends the attempt's processes. A thread that waits for one cannot be interrupted before."""
    if run.created_context is not None and run.created_context.processes is not None:
        run.created_context.processes.stop()


def _kill_processes(run: RunningAttempt) -> None:
    if run.created_context is not None and run.created_context.processes is not None:
        run.created_context.processes.kill()


class LoopAlarm:
    """A SIGALRM timer that interrupts a coroutine which blocks the event loop beyond its
    timeout. Use it only on the main thread.

    A blocked loop cannot cancel anything, but a signal still interrupts `time.sleep`, a blocked
    socket or a runaway regular expression. Only C code that never checks for signals keeps
    running.
    """

    def __init__(self, is_out_of_time: Callable[[asyncio.Task[None]], bool]) -> None:
        """Sets up the alarm. `is_out_of_time` tells whether the job of the running task has
        exceeded its timeout."""
        self._is_out_of_time = is_out_of_time
        self._handler = self._on_alarm
        self._previous_handler = signal.signal(signal.SIGALRM, self._handler)

    def postpone(self) -> None:
        """Restarts the timer, because the loop is responsive."""
        # A task has installed its own handler.
        if signal.getsignal(signal.SIGALRM) is not self._handler:
            signal.signal(signal.SIGALRM, self._handler)
        signal.setitimer(signal.ITIMER_REAL, ALARM_SECONDS, ALARM_SECONDS)

    def disarm(self) -> None:
        """Stops the timer while no job runs."""
        signal.setitimer(signal.ITIMER_REAL, 0)

    def close(self) -> None:
        """Restores the previous signal handler."""
        self.disarm()
        signal.signal(signal.SIGALRM, self._previous_handler or signal.SIG_DFL)

    def _on_alarm(self, number: int, frame: FrameType | None) -> None:
        if frame is None or frame.f_code.co_filename.startswith(WORKER_SOURCE_PATHS):
            return  # the job has returned already
        try:
            task = asyncio.current_task()
        except RuntimeError:  # between two turns of the loop
            return
        if task is not None and self._is_out_of_time(task):
            raise asyncio.CancelledError(
                "the task was cancelled, because it blocked the event loop beyond its timeout"
            )
