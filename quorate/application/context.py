"""What a running job may know and say: its identity, its fence, progress, log and cancellation.

A Context never talks to the network; it hands everything to its port (the worker), so the same
class serves real runs, plain calls and tests.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection
from contextvars import ContextVar
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Literal, Protocol, cast

from ..clients import current_job
from ..clients.current_job import comes_first, waiting_for_others
from ..wire.parsing.traces import traceparent
from .attempts.job_log import LOG_BYTES_MAX, BoundedLog, JobLogger
from .durable.calls import Calls

if TYPE_CHECKING:
    from ..clients.offspring import Offspring
    from ..errors import RetryLater
    from .attempts.steps import Step, WorkDone
    from .durable.function import Function
    from .durable.plain import Threads
    from .durable.sending import Sending
    from .durable.store import Store
    from .durable.unawaited import Unawaited

__all__ = [
    "LOG_BYTES_MAX",
    "BoundedLog",
    "Context",
    "JobLogger",
    "comes_first",
    "current",
    "waiting_for_others",
]

StopReason = Literal["timeout", "cancelled", "shutdown", "lost", "waiting"]

PROGRESS_CHARS_MAX = 1000
WAITING_MAX = 1_000  # jobs of a worker that wait for others and hold no slot
CROWD = 100  # of them: what jobs submit there from then on comes first


class Port(Protocol):
    """What a Context needs from whoever runs the job. By itself it listens to nothing."""

    worker_id: str = ""
    shutdown_requested: bool = False

    def report_progress(
        self, context: Context, fraction: float | None, message: str | None
    ) -> None:
        return

    def report_log(self, context: Context, text: str) -> None:
        return

    def save_checkpoint(self, context: Context, state: bytes) -> None:
        return

    def report_used(self, context: Context, name: str, amount: int) -> None:
        return

    def report_measured(self, context: Context, cpu_us: int, memory_bytes: int) -> None:
        return


class InProcess(Protocol):
    """The worker's side of a durable function that runs in a pool process."""

    def look(self) -> None:
        """Tells the process to check whether one of its waits is over."""


class _NoPort(Port):
    """The port of a context outside any worker: a plain call."""


class Context(Calls):
    """One attempt of one job, as its task sees it."""

    __slots__ = (
        "_cancelled",
        "_function",
        "_left",
        "_log",
        "_logger",
        "_port",
        "_store",
        "_waiters",
        "_work_done",
        "attempt",
        "failures",
        "has_sent",
        "in_process",
        "is_cleaning_up",
        "job_number",
        "max_retries",
        "name",
        "offspring",
        "origin",
        "queue",
        "stop_at",
        "stop_reason",
        "threads",
        "told_progress",
        "unawaited",
    )

    def __init__(
        self,
        job_number: int,
        attempt: int,
        name: str,
        *,
        queue: str = "default",
        failures: int = 0,
        max_retries: int = 0,
        stop_at: float = 0.0,
        port: Port | None = None,
        checkpoint: bytes = b"",
        origin: str = "",
    ) -> None:
        self.job_number = job_number
        self.attempt = attempt
        self.name = name
        self.queue = queue
        self.failures = failures
        self.max_retries = max_retries
        self.stop_at = stop_at  # on the monotonic clock; 0 = none
        self.origin = origin  # the span that submitted the job, as W3C Trace Context has it
        self._port: Port = port or _NoPort()
        self._cancelled = False
        # Why `cancelled` is true: "timeout", "cancelled", "shutdown" (the job is handed back) or
        # "lost" (another worker has it by now), "waiting" (it begins anew when its wait is over).
        self.stop_reason: StopReason | None = None
        # The job was cancelled, but its function keeps the attempt to run its clean-up steps.
        self.is_cleaning_up = False
        self.has_sent = False  # Whether `sending` can have anything.
        self._left = checkpoint
        self._work_done: WorkDone | None = None
        self._function: Function | None = None
        self._store: Store | None = None
        self.threads: Threads | None = None  # that wait for calls
        self.unawaited: Unawaited | None = None  # calls that may have been forgotten
        self.in_process: InProcess | None = None  # The steps of a function in a pool process.
        self._waiters: list[asyncio.Future[None]] | None = None
        self.offspring: dict[Any, Offspring] = {}  # by how it is ended
        self._log: BoundedLog | None = None
        self._logger: JobLogger | None = None
        self.told_progress: tuple[float | None, str | None] | None = None  # the latest

    @property
    def job_id(self) -> str:
        """The id under which every other part of the system knows this job."""
        return str(self.job_number)

    @property
    def key(self) -> tuple[int, int]:
        """This attempt, by its numbers."""
        return self.job_number, self.attempt

    @property
    def fence(self) -> tuple[str, int]:
        """(job_id, attempt): pass it to outside systems so that they can refuse older attempts."""
        return self.job_id, self.attempt

    @property
    def worker_id(self) -> str:
        """The worker that runs this attempt; empty outside a worker."""
        return self._port.worker_id

    @property
    def trace_seed(self) -> str:
        """Empty where the cluster sends no traces."""
        return getattr(self._port, "trace_seed", "")

    @property
    def trace_below(self) -> int:
        """Which part of the jobs the cluster sends traces of, as its nodes say it."""
        return getattr(self._port, "trace_below", 0)

    @property
    def traceparent(self) -> str:
        """The parent of the task's own spans, as W3C Trace Context has it: the span of this attempt
        where the cluster sends traces, else the one that submitted the job, if that is known."""
        seed = self.trace_seed
        if not seed:
            return self.origin
        return traceparent(seed, self.job_number, self.attempt, self.trace_below)

    @property
    def deadline(self) -> datetime | None:
        """When this attempt will be stopped, or None."""
        if not self.stop_at:
            return None
        return datetime.fromtimestamp(time.time() + self.stop_at - time.monotonic(), UTC)

    @property
    def cancelled(self) -> bool:
        """True once the job has to stop: cancelled, out of time, or handed back."""
        return self._cancelled

    @property
    def is_stopped(self) -> bool:
        """Whether the worker is ending this attempt. A clean-up is not limited in this way."""
        return self._cancelled and not self.is_cleaning_up

    @property
    def will_resume(self) -> bool:
        """Whether the attempt was stopped and a later one continues the function."""
        reason = self.stop_reason
        if reason not in ("shutdown", "timeout"):
            return reason in ("lost", "waiting")
        repeats = getattr(self._port, "repeats_of", None)
        if repeats is not None and reason not in repeats(self):
            return False
        return reason == "shutdown" or self.failures < self.max_retries

    @property
    def main_task(self) -> asyncio.Task[Any] | None:
        """The asyncio task of an async function at a worker."""
        find = getattr(self._port, "task_of", None)
        return None if find is None else find(self)

    @property
    def shutdown_requested(self) -> bool:
        """True once the worker wants to stop; a long job may save its work and return."""
        return self._port.shutdown_requested

    @property
    def logger(self) -> JobLogger:
        """A `logging` adapter that also writes to the job's log."""
        if self._logger is None:
            self._logger = JobLogger(self)
        return self._logger

    async def wait_cancelled(self) -> None:
        """Returns once `cancelled` is True. Call it on the worker's event loop only."""
        if self._cancelled:
            return
        waiter = asyncio.get_running_loop().create_future()
        if self._waiters is None:
            self._waiters = []
        self._waiters.append(waiter)
        await waiter

    def progress(self, fraction: float | None = None, message: str | None = None) -> None:
        """Reports how far the job is (0..1) and what it is doing; cheap, the latest one wins."""
        if fraction is not None:
            fraction = min(1.0, max(0.0, float(fraction)))
        if message is not None:
            message = message[:PROGRESS_CHARS_MAX]
        if self._function is not None and self._function.silences():
            return
        self.told_progress = fraction, message
        self._port.report_progress(self, fraction, message)

    def used(self, key: str, amount: int) -> None:
        """Corrects what the job costs under the rate of its key: `ctx.used("tokens", 3100)`. Said
        again, the last one counts."""
        if not isinstance(amount, int) or amount < 0:
            raise ValueError(f"a cost is a whole number from 0 on, not {amount!r}")
        self._port.report_used(self, key, amount)

    def has_used(self, cpu_us: int, memory_bytes: int) -> None:
        """For whoever runs the job, at its end."""
        self._port.report_measured(self, cpu_us, memory_bytes)

    @property
    def last_checkpoint(self) -> Any:
        """What this job has given to `checkpoint` last, in whichever attempt; None at first."""
        return self._done().state

    def checkpoint(self, state: Any) -> None:
        """Keeps where the work is, for the next attempt on any worker: JSON, at most 16 KiB. Cheap:
        the latest one goes to the cluster once a second, and before the result."""
        self._done().keep(state)

    def step(self, name: str) -> Step:
        """A part of the job that is done once, whatever becomes of attempts; see `Step`."""
        return self._done().step(name)

    def function(self) -> Function:
        """For steps and waits; on the event loop."""
        if self._function is None:
            from .durable.function import Function

            self._function = Function(self, self.step_store())
        return self._function

    def step_store(self) -> Store:
        """Where its steps are saved."""
        if self._store is None:
            from .durable.store import NoStore

            make = getattr(self._port, "store_of", None)
            self._store = NoStore() if make is None else make(self)
        return self._store

    @property
    def refusal(self) -> RetryLater | None:
        """Why its steps could not begin, and when to try again. Whatever the function has made of
        that is no result."""
        return None if self._store is None else self._store.refusal

    @property
    def has_steps(self) -> bool:
        return self._function is not None

    @property
    def non_retryable(self) -> tuple[type[BaseException], ...]:
        """Exceptions after which the task is not to be tried again."""
        told = getattr(self._port, "non_retryable_of", None)
        return () if told is None else told(self)

    @property
    def is_full(self) -> bool:
        """Whether as many jobs wait at this worker as may do so without a slot."""
        return getattr(self._port, "is_full", False)

    def begin_again(self, payload: Any) -> bool:
        """See `BeginAgain`. False where nobody can have the job do that."""
        begin = getattr(self._port, "begin_again", None)
        return begin is not None and begin(self, payload)

    def leave(self, tasks: list[asyncio.Task[Any]]) -> None:
        """Nothing is to be done here for long, and the cluster knows it: ends these tasks."""
        if (leave := getattr(self._port, "leave", None)) is not None:
            leave(self, tasks)

    def joined(self) -> Collection[asyncio.Future[Any]] | None:
        """For a function that may leave: the end of its own thread, if that waits for a call of
        this context. None: the thread is busy, and no task tells so."""
        return ()

    @property
    def event_loop(self) -> asyncio.AbstractEventLoop | None:
        """On which the calls of its threads go on; None outside of a worker."""
        return getattr(self._port, "event_loop", None)

    def keep_work(self, state: bytes) -> None:
        """A checkpoint as it is stored."""
        self._port.save_checkpoint(self, state)

    def hurry_checkpoint(self) -> None:
        """The latest one goes to the cluster at once, with the lines that were logged before it."""
        if (hurry := getattr(self._port, "hurry_checkpoint", None)) is not None:
            hurry()

    def _done(self) -> WorkDone:
        if self._work_done is None:
            from .attempts.steps import WorkDone

            self._work_done = WorkDone(self._left, self.keep_work)
        return self._work_done

    @property
    def left(self) -> bytes:
        """What an earlier attempt has left, as it is stored."""
        return self._left

    def send(self, piece: Any) -> Awaitable[None]:
        """Gives a part of the result, any JSON, to whoever reads `job.stream()`, at once. In async
        functions await it: it waits while the job is ahead of the cluster."""
        from .durable.sending import send

        return send(self, piece)

    def pass_piece(self, step: bytes, text: bytes | None) -> Awaitable[None]:
        """A piece as it is sent. Outside of a worker nobody reads it."""
        from .durable.sending import DONE

        self.has_sent = True
        send = getattr(self._port, "send_piece", None)
        return DONE if send is None else send(self, step, text)

    @property
    def sending(self) -> Sending | None:
        """What this attempt has sent; None if that is nothing."""
        find = getattr(self._port, "sending_of", None)
        return None if find is None else find(self)

    def log(self, *parts: object) -> None:
        """Adds a line to the job's log; the last 16 KiB of an attempt are kept."""
        text = " ".join(str(part) for part in parts)
        if self._function is not None and self._function.silences(text):
            return
        self.keep_log(text)
        self._port.report_log(self, text)

    def keep_log(self, text: str) -> None:
        """Adds to the durable log only, without a live line."""
        if self._log is None:
            self._log = BoundedLog()
        for line in () if self._function is None else self._function.held():
            self._log.append(line)
        self._log.append(text)

    def log_text(self) -> str | None:
        """The kept log of this attempt, None when nothing was written."""
        if self._function is not None and (held := self._function.held()):
            self.keep_log("\n".join(held))
        return None if self._log is None else self._log.text()

    def waits(self, more: int) -> None:
        """For handles: the job waits for one more other job, or for one fewer (-1)."""
        if (report := getattr(self._port, "report_waiting", None)) is not None:
            report(self, more)

    @property
    def keeps_slot(self) -> bool:
        """Whether nobody gets the job's slot while it waits for others: it runs in a process."""
        return not hasattr(self._port, "report_waiting")

    @property
    def is_crowded(self) -> bool:
        """Whether many jobs wait for others at this worker."""
        return getattr(self._port, "is_crowded", False)

    def begin_clean_up(self) -> None:
        """The function has found out that its job is cancelled. On the event loop only."""
        if not self._cancelled:
            self.request_stop("cancelled")
            self.is_cleaning_up = True

    def request_stop(self, reason: StopReason = "cancelled") -> bool:
        """Raises the flag and wakes `wait_cancelled`; True if someone was waiting there.

        For the worker; on its event loop only."""
        self.stop_reason = reason if self.is_cleaning_up else self.stop_reason or reason
        self.is_cleaning_up = False
        self._cancelled = True
        for started in [*self.offspring.values()] if self.stop_reason == "cancelled" else ():
            started.end()
        waiting = [waiter for waiter in self._waiters or () if not waiter.done()]
        for waiter in waiting:
            waiter.set_result(None)
        self._waiters = None
        if self.threads is not None:
            self.threads.stop()
        return bool(waiting)


GetContext = Callable[[], Context]  # makes the Context when it is asked for the first time

# Whoever runs a job sets it to a full Context.
CURRENT = cast("ContextVar[GetContext]", current_job.CURRENT)


def current() -> Context:
    """The Context of the job that runs here, however deep. LookupError outside of a job."""
    try:
        get_context = CURRENT.get()
    except LookupError:
        raise LookupError(
            "no job is running here: a worker calls the task (in a test, run_task does), and a "
            "thread that a task began itself needs to be given its ctx"
        ) from None
    return get_context()
