"""The context of a task in a test: it keeps what the job says, and what its steps have saved."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import msgspec

from ..application.context import Context, StopReason
from ..application.durable import idle_detection as idle
from ..application.durable.stream_chunks import DONE

if TYPE_CHECKING:
    from collections.abc import Awaitable, Collection, Iterable

    from ..application.durable.function_attempt import Function
    from .memory_mailbox import MemoryMailbox
    from .memory_store import MemoryStore
    from .mocked_steps import Script

Task = asyncio.Task[Any]

AT_ONCE_SECONDS = 1.0  # a test can wait for that


# What keeps a function at its worker while it waits: timers of its own, which end with it.
class Timer(NamedTuple):
    """`place`: where the code stands that waits under it."""

    seconds: float
    place: str


def first_timer(tasks: Iterable[asyncio.Task[Any]]) -> Timer:
    """The one that ends next; it is not always known when."""
    now = asyncio.get_running_loop().time()
    found = Timer(math.inf, "")
    for task in tasks:
        for step in idle.steps_of(task):
            if step is None:
                continue
            timers = [held for held in idle.variables_of(step) if idle.has_timer(held)]
            if timers:
                found = min(found, Timer(min(map(_when, timers)) - now, _place(step)))
    return found


def _when(held: Any) -> float:
    owner = getattr(held, "__self__", held)
    when = getattr(owner, "when", None)
    return float(when()) if callable(when) else math.inf


def _place(step: Any) -> str:
    frame = getattr(step, "cr_frame", None) or getattr(step, "ag_frame", None) or step.gi_frame
    code = frame.f_code
    return f"{Path(code.co_filename).name}:{frame.f_lineno} in {code.co_name}"


class NotDurable(AssertionError):
    """The function would not survive what a durable one has to."""


class HasLeft(Exception):
    """The function waits, without a worker, until its next attempt."""


class RecordingPort:
    """Keeps what a job says instead of sending it."""

    def __init__(self, worker_id: str) -> None:
        self.worker_id = worker_id
        self.non_retryable: tuple[type[BaseException], ...] = ()
        self.shutdown_requested = False
        self.progress: list[tuple[float | None, str | None]] = []
        self.lines: list[str] = []
        self.checkpoints: list[bytes] = []
        self.used: dict[str, int] = {}  # by key
        self.pieces: list[Any] = []
        self.submitted: list[str] = []  # between steps, so that it is done again: where, and what
        self.event_loop: asyncio.AbstractEventLoop | None = None  # for the calls of threads
        self.store: MemoryStore | None = None
        self.stays_seconds_max = math.inf  # for so long a function may wait under its own timers
        self.script: Script | None = None
        self.has_left = False
        self.ending: list[Task] = []  # since the function has left
        self.problem: Exception | None = None  # why the test cannot go on

    def report_progress(
        self, context: Context, fraction: float | None, message: str | None
    ) -> None:
        self.progress.append((fraction, message))

    def report_measured(self, context: Context, cpu_us: int, memory_bytes: int) -> None:
        """No test depends on how busy its machine is."""

    def report_log(self, context: Context, text: str) -> None:
        self.lines.append(text)

    def save_checkpoint(self, context: Context, state: bytes) -> None:
        self.checkpoints.append(state)

    def send_piece(self, context: Context, step: bytes, text: bytes | None) -> Awaitable[None]:
        if text is not None:
            self.pieces.append(msgspec.json.decode(text))
        return DONE

    def report_used(self, context: Context, name: str, amount: int) -> None:
        self.used[name] = amount

    def non_retryable_of(self, context: Context) -> tuple[type[BaseException], ...]:
        return self.non_retryable

    def leave(self, context: Context, tasks: Iterable[Task]) -> None:
        """The function waits without a worker from now on."""
        self.has_left = True
        self._end(context, tasks)

    def stay(self, context: Context, tasks: Iterable[Task], seconds: float) -> None:
        """It would wait for so long, but timers of its own keep it at its worker."""
        assert self.store is not None
        timer = first_timer(tasks)
        if seconds <= min(timer.seconds, self.stays_seconds_max):
            self.store.jump(seconds)
        elif timer.seconds > AT_ONCE_SECONDS:
            self.problem = NotDurable(
                f"{timer.place} waits under a timer of its own, such as asyncio.timeout, which "
                "keeps the function at its worker, and ends with it. Give the time to the wait, as "
                'in ctx.event("paid", timeout="2d")'
            )
            self._end(context, tasks)

    def tell_end(self) -> None:
        """Raises what has ended the attempt, whatever the function has made of that."""
        if self.problem is not None:
            raise self.problem from None
        if self.has_left:
            raise HasLeft from None

    def _end(self, context: Context, tasks: Iterable[Task]) -> None:
        self.ending = [*tasks]
        context.request_stop("waiting")
        for task in self.ending:
            task.cancel()


class ContextStub(Context):
    """A Context whose reports can be read: `reports` and `lines`. `after`: the one of an earlier
    attempt, whose checkpoint and steps this one finds, and whose log is kept."""

    __slots__ = ("recorder",)

    def __init__(
        self,
        job_id: str = "1",
        *,
        attempt: int = 1,
        name: str = "test",
        queue: str = "default",
        failures: int = 0,
        max_retries: int = 3,
        worker_id: str = "w0",
        after: ContextStub | None = None,
    ) -> None:
        self.recorder = RecordingPort(worker_id)
        left = [after.left, *after.checkpoints] if after is not None else []
        if after is not None:
            self.recorder.store, self.recorder.script = after.recorder.store, after.recorder.script
            if self.recorder.store is not None and after.log_text():
                self.recorder.store.logged.append(after.attempt)
        super().__init__(
            int(job_id),
            attempt,
            name,
            queue=queue,
            failures=failures,
            max_retries=max_retries,
            port=self.recorder,
            checkpoint=left[-1] if left else b"",
        )

    @property
    def reports(self) -> list[tuple[float | None, str | None]]:
        """Every progress report, oldest first."""
        return self.recorder.progress

    @property
    def lines(self) -> list[str]:
        """Every log line, oldest first."""
        return self.recorder.lines

    @property
    def checkpoints(self) -> list[bytes]:
        """Every checkpoint as it is stored, oldest first."""
        return self.recorder.checkpoints

    @property
    def pieces(self) -> list[Any]:
        """What the job has given to `send`, oldest first."""
        return self.recorder.pieces

    @property
    def used_costs(self) -> dict[str, int]:
        """What the job has said that it used, by key."""
        return self.recorder.used

    def joined(self) -> Collection[asyncio.Future[Any]]:
        return () if self.threads is None else self.threads.joined() or ()

    @property
    def store(self) -> MemoryStore:
        """What steps have saved; its clock jumps over what the function waits for."""
        if self.recorder.store is None:
            from .memory_store import MemoryStore

            self.recorder.store = MemoryStore()
        return self.recorder.store

    @property
    def mailbox(self) -> MemoryMailbox:
        """Put messages here before the task runs. Afterwards it has the replies and the state."""
        return cast("MemoryMailbox", self.store.mailbox)

    def unused_events(self) -> str:
        """Those that were sent, and that the function has not waited for; empty if there are
        none."""
        store = self.recorder.store
        names = [repr(event.name) for event in (() if store is None else store.unread)]
        return f"the function has not waited for the events {', '.join(names)}" if names else ""

    def function(self) -> Function:
        """For steps and waits."""
        if self._function is None:
            from .mocked_steps import Script, ScriptedFunction

            script = self.recorder.script or Script({}, {})
            self._function = ScriptedFunction(self, self.store, script)
            self.store.on_stay = partial(self.recorder.stay, self)
        return self._function

    def cancel(self, reason: StopReason = "cancelled") -> None:
        """What the job sees when it is cancelled, or has to stop for another reason."""
        self.request_stop(reason)

    def request_shutdown(self) -> None:
        """What the job sees when its worker wants to stop."""
        self.recorder.shutdown_requested = True
