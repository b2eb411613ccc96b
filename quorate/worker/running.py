"""One attempt in its slot, and the Context that its task may ask for.

Most jobs never look at their Context, so it is made when somebody does.
"""

from __future__ import annotations

import asyncio
import threading

import msgspec

from ..application.attempts.job_logging import close_line
from ..application.context import Context, Port, StopReason
from ..executors import Executor
from .frames import Key

# Why a job was told to stop; each has its own end.
CANCELLED, TIMEOUT, RELEASED, STALE = "cancelled", "timeout", "released", "stale"
LEFT = "left"  # to wait without a worker; the cluster knows it
STOPPED = "stopped"  # another run waits until this one has really ended: nothing is said before
# The same as `ctx.stop_reason` tells it.
TOLD: dict[str, StopReason] = {
    CANCELLED: "cancelled",
    STOPPED: "cancelled",
    TIMEOUT: "timeout",
    RELEASED: "shutdown",
    STALE: "lost",
    LEFT: "waiting",
}

_making = threading.Lock()  # a job's own thread may ask at the moment the worker stops it


class Kind(msgspec.Struct):
    """What jobs of one kind have in common."""

    name: str
    queue: str
    timeout_ms: int
    max_retries: int
    executor: Executor
    port: Port
    has_references: bool = False  # payloads may refer to secrets, large outputs or a trace


class Running(msgspec.Struct, eq=False):
    """What the runner knows of an attempt. A Struct, because one is made per job."""

    key: Key
    kind: Kind
    payload: bytes
    failures: int
    stop_at: float  # on the loop's clock; 0 = never
    checkpoint: bytes = b""  # left by an earlier attempt
    has_steps: bool = False  # saved by one
    task: asyncio.Task[None] | None = None
    started: bool = False
    stop_reason: str | None = None
    stop_since: float = 0.0
    insisted_at: float = 0.0
    is_late: bool = False  # it has had its time to stop
    is_hung: bool = False  # it obeys nothing
    interrupted: bool = False
    settled: bool = False  # its result was given already, though it still takes the slot
    made: Context | None = None
    origin: str = ""  # the trace in which the job was submitted
    may_finish: bool = False  # It was asked to stop, but only its timeout interrupts it.

    def context(self) -> Context:
        """The one Context of this attempt; from any thread."""
        if self.made is None:
            with _making:
                if self.made is None:
                    self.made = self._make()
        return self.made

    def _make(self) -> Context:
        (job_id, attempt), kind = self.key, self.kind
        context = kind.executor.context(
            job_id,
            attempt,
            kind.name,
            queue=kind.queue,
            failures=self.failures,
            max_retries=kind.max_retries,
            stop_at=self.stop_at,
            port=kind.port,
            checkpoint=self.checkpoint,
            origin=self.origin,
        )
        if self.has_steps:
            context.function().expects_past = True
        return context

    def is_failed_step(self, error: BaseException) -> bool:
        """Whether a step has failed with it for good, which another attempt would find saved."""
        return (
            self.made is not None and self.made.has_steps and self.made.function().has_raised(error)
        )

    def log_text(self) -> str | None:
        """The kept log of this attempt, None when nothing was written."""
        if self.made is None:
            return None
        close_line(self.made)
        return self.made.log_text()
