"""The record of a running attempt.

Most jobs never use their Context, so it is created lazily.
"""

import asyncio
import threading

import msgspec

from ..application.attempts.log_and_print_capture import flush_partial_line
from ..application.attempts.progress_timer import ProgressTimer
from ..application.context import Context, Port, PublicIds, StopReason
from ..executors import Executor
from ..wire.contracts import FitCheck
from ..wire.schedule_logical_time import LogicalTime
from .frame_decoding import AttemptKey

# The reasons for stopping an attempt. Each is reported differently.
CANCELLED, TIMEOUT, RELEASED, STALE = "cancelled", "timeout", "released", "stale"
SUSPENDED = "left"  # The durable function is suspended, and the cluster knows it.
STOPPED = "stopped"  # Another run waits for this one to end, so its end is not reported early.
# The value of `ctx.stop_reason` for each reason.
STOP_REASONS: dict[str, StopReason] = {
    CANCELLED: "cancelled",
    STOPPED: "cancelled",
    TIMEOUT: "timeout",
    RELEASED: "shutdown",
    STALE: "lost",
    SUSPENDED: "waiting",
}

_context_lock = threading.Lock()  # The job's thread and the worker may both ask for the Context.


class JobDefinition(msgspec.Struct):
    """The data that the jobs of one assignment batch share."""

    name: str
    queue: str
    timeout_ms: int
    max_retries: int
    executor: Executor
    port: Port
    has_references: bool = False  # payloads may refer to secrets, large outputs or a trace
    logical: LogicalTime | None = None
    public_ids: PublicIds | None = None
    fit: FitCheck | None = None
    needs_preparation: bool = False  # There are references, factories, types or another contract.
    has_locks: bool = False
    overtime_ms: int = 0  # by which the job's deadline has shortened `timeout_ms`
    hides_logical_time: bool = False
    payload_types: str = ""
    progress_timeout_ms: int = 0

    @property
    def may_leave_early(self) -> bool:
        """Whether a shutdown hands a job back that can resume, instead of waiting for its end. That
        would stop the other jobs of its batch."""
        task = self.executor.task
        is_batched = task is not None and task.batch is not None
        return "shutdown" in self.executor.repeats and not is_batched


class RunningAttempt(msgspec.Struct, eq=False):
    """The runner's record of one attempt. It is a Struct for speed, as there is one per job."""

    key: AttemptKey
    definition: JobDefinition
    payload: bytes
    failures: int
    stop_at: float  # on the loop's clock; 0 = never
    checkpoint: bytes = b""  # left by an earlier attempt
    has_steps: bool = False  # An earlier attempt has saved steps.
    task: asyncio.Task[None] | None = None
    started: bool = False
    stop_reason: str | None = None
    stop_since: float = 0.0
    last_interrupt_at: float = 0.0
    is_late: bool = False  # Its time to stop voluntarily is over.
    is_hung: bool = False  # Interruptions have no effect.
    interrupted: bool = False
    is_reported: bool = False  # Its result was reported, but it still takes the slot.
    created_context: Context | None = None  # None until the job first uses its `Context`.
    origin: str = ""  # the trace in which the job was submitted
    may_finish: bool = False  # It was asked to stop, but only its timeout interrupts it.
    is_deadline_postponed: bool = False  # `stop_at` includes the overtime.
    saved_result: bytes | None = None  # An earlier attempt's result, which was refused then.
    resolved_payload: bytes | None = None  # kept if the job may still be refused
    progress_timer: ProgressTimer | None = None
    has_stalled: bool = False  # It has timed out by that timer.

    @property
    def is_leaving_by_itself(self) -> bool:
        """Whether its code has learnt that it should leave early, and the worker waits for that."""
        return self.stop_reason == RELEASED and self.may_finish

    def context(self) -> Context:
        """Returns the attempt's Context, creating it on first use. It is thread-safe."""
        if self.created_context is None:
            with _context_lock:
                if self.created_context is None:
                    self.created_context = self._create_context()
        return self.created_context

    def _create_context(self) -> Context:
        (job_id, attempt), definition = self.key, self.definition
        context = definition.executor.context(
            job_id,
            attempt,
            definition.name,
            queue=definition.queue,
            failures=self.failures,
            max_retries=definition.max_retries,
            stop_at=self.stop_at,
            port=definition.port,
            checkpoint=self.checkpoint,
            origin=self.origin,
        )
        context.logical_time = definition.logical
        context._hides_logical_time = definition.hides_logical_time
        if definition.fit is not None:
            context._feeds_job = definition.fit.feeds_job
            context._feeds_with_types = definition.fit.feeds_with_types
            context._stops_for_result = definition.fit.stops_for_result
        context.public_ids = definition.public_ids
        context._progress_timer = self.progress_timer
        if self.stop_reason is not None:
            context.mark_stopped(STOP_REASONS[self.stop_reason])
        if self.has_steps:
            context.function().expects_past = context._has_resume_point = True
        return context

    def is_failed_step(self, error: BaseException) -> bool:
        """Returns whether this is the saved, final error of a step, which a retry would only
        replay."""
        return (
            self.created_context is not None
            and self.created_context.has_steps
            and self.created_context.function().failures.has_raised(error)
        )

    @property
    def output_types(self) -> str:
        return "" if self.created_context is None else self.created_context._output_types

    def log_text(self) -> str | None:
        """Returns the log of this attempt, or None if nothing was written."""
        if self.created_context is None:
            return None
        flush_partial_line(self.created_context)
        return self.created_context.log_text()
