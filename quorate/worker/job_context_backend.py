"""`JobPort` passes the progress, logs, checkpoints and stream chunks of running jobs from their
`Context` to the worker. Any thread may call it."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from ..application.context import MANY_WAITING_JOBS, WAITING_MAX, Context
from ..application.durable.stream_chunks import DONE, ChunkBuffer
from .actual_cost_reporting import CostReporter
from .report_queue import ReportQueue

if TYPE_CHECKING:
    from .frame_decoding import Key

logger = logging.getLogger("quorate.worker")


class JobPort:
    """The worker's implementation of a Context's `Port`. It lives on the event loop, and calls
    `lend` when waiting jobs free or reclaim slots."""

    def __init__(self, outbox: ReportQueue, lend: Callable[[int], None]) -> None:
        self.worker_id = self.trace_seed = ""
        self.trace_below = 0
        self.shutdown_requested = False
        self.costs: CostReporter | None = None
        self._outbox = outbox
        self.event_loop = self._loop = asyncio.get_running_loop()
        self._thread_id = threading.get_ident()
        self._lend = lend
        self._waiting: dict[Key, int] = {}  # the number of open waits of each waiting job
        self._waits_since: dict[Key, float] = {}

    def report_progress(
        self, context: Context, fraction: float | None, message: str | None
    ) -> None:
        """Queues a progress report; from any thread."""
        self._on_loop(lambda: self._outbox.progress(context.key, fraction, message))

    def save_checkpoint(self, context: Context, state: bytes) -> None:
        """Queues a checkpoint; from any thread."""
        self._on_loop(lambda: self._outbox.checkpoint(context.key, state))

    def hurry_checkpoint(self) -> None:
        """Sends the checkpoints at once, so that they arrive with the log lines that they belong
        to."""
        self._on_loop(self._outbox.checkpoints.hurry)

    def report_used(self, context: Context, name: str, amount: int) -> None:
        """Reports the job's actual cost; from any thread."""
        if (costs := self.costs) is not None:
            self._on_loop(lambda: costs.report(context.key, name, amount))

    def report_measured(self, context: Context, cpu_us: int, memory_bytes: int) -> None:
        """Queues the attempt's resource usage, just before its end; from any thread."""
        self._on_loop(lambda: self._outbox.measures.put(context.key, cpu_us, memory_bytes))

    def report_log(self, context: Context, text: str) -> None:
        """Queues a live log line; from any thread."""
        self._on_loop(lambda: self._outbox.log(context.key, text))

    def send_chunk(self, context: Context, step: bytes, text: bytes | None) -> Awaitable[None]:
        """Queues a stream chunk. If the buffer is full, a thread blocks here, and a caller on the
        event loop gets an awaitable."""
        sending = self._outbox.pieces.of(context.key, self._on_loop)
        sending.put(step, text)
        if sending.has_room:
            return DONE
        if threading.get_ident() == self._thread_id:
            return sending.room()
        sending.wait_room(context)
        return DONE

    def sending_of(self, context: Context) -> ChunkBuffer | None:
        return self._outbox.pieces.find(context.key)

    def report_waiting(self, context: Context, more: int) -> None:
        """Counts a wait that begins (+1) or ends (-1). A waiting job frees its slot, because the
        jobs that it waits for may need it."""
        self._on_loop(lambda: self._wait(context.key, more))

    @property
    def is_crowded(self) -> bool:
        """Whether at least MANY_WAITING_JOBS jobs are waiting. Any thread may read it."""
        return len(self._waiting) >= MANY_WAITING_JOBS

    def _wait(self, key: Key, more: int) -> None:
        before = len(self._waiting)
        count = self._waiting.pop(key, 0) + more
        if count:
            self._waiting[key] = count
            self._waits_since.setdefault(key, self._loop.time())
        elif since := self._waits_since.pop(key, None):
            self._outbox.measures.put_slotless(key, self._loop.time() - since)
        after = len(self._waiting)
        if before == WAITING_MAX < after:
            logger.warning(
                "%d jobs on this worker wait for other jobs. Further waiting jobs keep their "
                "slots, which can cause a deadlock. Use a workflow, which holds no slots",
                before,
            )
        if change := min(after, WAITING_MAX) - min(before, WAITING_MAX):
            self._lend(change)

    def _on_loop(self, call: Callable[[], None]) -> None:
        if threading.get_ident() == self._thread_id:
            call()
        elif not self._loop.is_closed():
            self._loop.call_soon_threadsafe(call)
