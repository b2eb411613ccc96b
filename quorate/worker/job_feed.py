"""A worker connection for a framework that runs the jobs itself, in its own threads or processes.

The feed uses the ordinary `WebSocketLink` and `ReportQueue`, so it follows the leader and resends
results like any worker. It replaces the runner: jobs go to a callback, and credit follows the
framework's prefetch limit instead of slots.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, Protocol

from ..clients.sync import LoopThread
from ..clients.transport import Transport
from ..errors import QuorateError
from ..executors.cpu_and_memory_metering import UsageMeter
from ..wire import frames
from ..wire.frames.from_node import Assignment
from .frame_decoding import REFERENCES, AttemptKey
from .link_interface import LinkParts, WorkerIdentity
from .report_queue import CheckpointOutbox, ReportQueue
from .runner import Runner
from .watchdog import Watchdog
from .websocket_link import WebSocketLink

logger = logging.getLogger("quorate.worker")

# With REFERENCES, the leader also sends payloads that merely look like references.
CAPABILITIES = (frames.MEMBERS, frames.CHECKPOINTS, frames.CAP_USAGE, *REFERENCES)
OFFER_DELAY_SECONDS = 0.02  # Changes within this time share one registration.
DELIVER_SECONDS = 30.0  # for the last results


class FeedListener(Protocol):
    """Receives what the cluster sends. The methods run on the feed's thread and must not block."""

    def on_jobs(self, jobs: Sequence[Assignment]) -> None: ...
    def on_withdrawn(self, key: AttemptKey, *, is_cancelled: bool) -> None:
        """The job was cancelled, or else given to another worker. It must still be ended."""

    def on_drain(self) -> None: ...
    def on_refused(self, error: BaseException) -> None:
        """The feed has stopped, usually because the cluster refuses to register it."""


class _Receiver(Runner):
    """Tracks the attempts that the framework holds."""

    def __init__(self, reports: ReportQueue, listener: FeedListener) -> None:
        super().__init__({}, reports, 0)
        self.held: set[AttemptKey] = set()
        self.prefetched: set[AttemptKey] = set()  # The held attempts that count against `slots`.
        self._listener = listener

    def held_attempts(self) -> list[AttemptKey]:
        return [*self.held]

    @property
    def free_slots(self) -> int:
        return self.slots - len(self.prefetched)

    def start(self, jobs: Sequence[Assignment]) -> None:
        new = []
        for job in jobs:
            if (key := (job.job_id, job.attempt)) in self.held or key in self._reports.held:
                self._reports.credit(1)
            else:
                self.held.add(key)
                self.prefetched.add(key)
                new.append(job)
        self._listener.on_jobs(new)

    def cancel(self, keys: Iterable[Sequence[int]]) -> None:
        self._withdraw(keys, is_cancelled=True)

    def stop(self, keys: Iterable[Sequence[int]], may_finish: Iterable[Sequence[int]] = ()) -> None:
        self._withdraw(keys, is_cancelled=True)

    def drop(self, keys: Iterable[Sequence[int]]) -> None:
        self._withdraw(keys, is_cancelled=False)

    def _withdraw(self, keys: Iterable[Sequence[int]], *, is_cancelled: bool) -> None:
        for job_id, attempt in keys:
            if (job_id, attempt) in self.held:
                self._listener.on_withdrawn((job_id, attempt), is_cancelled=is_cancelled)


class _PromptCheckpoints(CheckpointOutbox):
    """Sends each checkpoint at once."""

    def put(self, key: AttemptKey, state: bytes) -> None:
        self._latest[key], self._unsent[key] = state, None
        self.make_due()


class JobFeed:
    """One registered worker, whose connection runs on `thread`. Any other thread may call the
    methods, and only the constructor and `close` block.

    End each received job once, with `complete`, `fail`, `cancel` or `release`. With
    `has_watchdog`, a separate process keeps the worker alive while a job holds the GIL.
    """

    def __init__(
        self,
        thread: LoopThread,
        transport: Transport,
        listener: FeedListener,
        name: str,
        slots: int,
        *,
        has_watchdog: bool = False,
    ) -> None:
        self._thread, self._loop = thread, thread.loop
        self._transport, self._listener = transport, listener
        self._identity = WorkerIdentity(name, slots, [], [])
        self._calls = deque[tuple[Callable[..., None], tuple[Any, ...]]]()
        self._is_wake_pending = self._is_closing = False
        self._link: tuple[WebSocketLink, asyncio.Task[None]] | None = None
        self._offer_timer: asyncio.TimerHandle | None = None
        self._cancellations: set[asyncio.Task[None]] = set()
        self._cancelling = asyncio.Semaphore(8)
        self._watchdog = Watchdog()
        if has_watchdog:  # Under gevent, only the main thread can start a process.
            self._watchdog.start_process()
        thread.run(self._set_up(has_watchdog))

    async def _set_up(self, has_watchdog: bool) -> None:
        self._reports = ReportQueue()
        self._reports.checkpoints = _PromptCheckpoints(self._reports.wake)
        self._receiver = _Receiver(self._reports, self._listener)
        if has_watchdog:
            self._watchdog.start()

    @property
    def worker_id(self) -> str | None:
        return self._identity.worker_id

    def offer(self, queues: Sequence[str], tasks: Sequence[str]) -> None:
        """Sets the queues and tasks whose jobs the feed receives. It keeps the jobs that it has."""
        self._call(self._offer, [*queues], [*tasks])

    def set_prefetch(self, count: int) -> None:
        """Sets how many unacknowledged jobs the feed may hold."""
        self._call(self._set_prefetch, count)

    def is_in_doubt(self) -> bool:
        """Returns whether the cluster may have reassigned jobs without the feed's knowledge, as
        after a pause of the process. The feed then registers again, to find out."""
        if self._reports.steps.hold.is_unbroken(self._loop.time()):
            return False
        self._call(self._confirm)
        return True

    def acknowledge(self, key: AttemptKey, checkpoint: bytes, *, makes_room: bool = True) -> None:
        """Saves `checkpoint`, which the next attempt gets if this one is lost. With `makes_room`,
        the job no longer counts against the prefetch limit."""
        self._call(self._acknowledge, key, checkpoint, makes_room)

    def complete(self, key: AttemptKey, output: bytes | None) -> None:
        self._call(self._end, key, self._reports.add_success, output, None)

    def fail(self, key: AttemptKey, error_type: str, message: str, log: str | None = None) -> None:
        """Makes the job a dead letter, and deletes its checkpoint."""
        self._call(self._fail, key, error_type, message, log)

    def cancel(self, key: AttemptKey, reason: str) -> None:
        self._call(self._start_cancelling, key, reason)

    def release(self, key: AttemptKey) -> None:
        """Returns the job to its queue."""
        self._call(self._end, key, self._reports.released)

    def close(self) -> None:
        """Delivers the results and deregisters, which returns all other jobs to their queues."""
        self._thread.run(self._close())

    def _call(self, function: Callable[..., None], *arguments: Any) -> None:
        self._calls.append((function, arguments))
        if not self._is_wake_pending:
            self._is_wake_pending = True
            self._loop.call_soon_threadsafe(self._run_calls)

    # -- on the event loop -----------------------------------------------------------------------

    def _run_calls(self) -> None:
        self._is_wake_pending = False
        while self._calls:
            function, arguments = self._calls.popleft()
            function(*arguments)

    def _offer(self, queues: list[str], tasks: list[str]) -> None:
        identity = self._identity  # A registration needs a queue, but no task.
        identity.queues, identity.tasks = queues or identity.queues, tasks if queues else []
        if self._offer_timer is None and identity.queues:
            self._offer_timer = self._loop.call_later(OFFER_DELAY_SECONDS, self._connect)

    def _connect(self) -> None:
        """Opens a new connection, because each connection registers only once."""
        if self._offer_timer is not None:
            self._offer_timer.cancel()
        self._offer_timer = None
        if self._link is not None:
            self._link[1].cancel()
        parts = LinkParts(
            nodes=[*self._transport.nodes],
            identity=self._identity,
            runner=self._receiver,
            reports=self._reports,
            on_drain=self._listener.on_drain,
            on_registered=lambda: None,
            watchdog=self._watchdog,
            credentials=self._transport.credentials,
            usage=UsageMeter(),
            follow_members=self._transport._follow_members,
        )
        link = WebSocketLink(parts, [*CAPABILITIES, frames.BROKER])
        self._link = link, self._loop.create_task(link.run())
        self._link[1].add_done_callback(self._on_link_ended)

    def _confirm(self) -> None:
        lease = self._reports.steps.hold
        if lease.is_connected and not (self._is_closing or lease.is_unbroken(self._loop.time())):
            lease.lost()
            self._connect()

    def _on_link_ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._listener.on_refused(error)

    def _set_prefetch(self, count: int) -> None:
        self._reports.credit(count - self._receiver.slots)
        self._reports.wake.set()
        self._receiver.slots = count

    def _free(self, key: AttemptKey) -> None:
        if key in self._receiver.prefetched:
            self._receiver.prefetched.remove(key)
            self._reports.credit(1)

    def _acknowledge(self, key: AttemptKey, checkpoint: bytes, makes_room: bool = True) -> None:
        if key in self._receiver.held:
            if makes_room:
                self._free(key)
            self._reports.checkpoints.put(key, checkpoint)

    def _end(self, key: AttemptKey, report: Callable[..., None], *details: Any) -> None:
        if key in self._receiver.held:
            self._receiver.held.remove(key)
            self._free(key)
            report(key, *details)

    def _fail(self, key: AttemptKey, error_type: str, message: str, log: str | None) -> None:
        self._acknowledge(key, b"")
        self._end(key, self._reports.add_failure, error_type, message, False, log)

    def _start_cancelling(self, key: AttemptKey, reason: str) -> None:
        task = self._loop.create_task(self._cancel(key, reason))
        self._cancellations.add(task)
        task.add_done_callback(self._cancellations.discard)

    async def _cancel(self, key: AttemptKey, reason: str) -> None:
        async with self._cancelling:
            with suppress(QuorateError):  # If the job is still running, it becomes a dead letter.
                await self._transport.request("POST", f"/v1/jobs/{key[0]}/cancel")
        self._fail(key, "cancelled", reason, None)

    async def _close(self) -> None:
        self._is_closing = True
        self._run_calls()
        if self._offer_timer is not None:
            self._offer_timer.cancel()
        if self._link is not None and not self._link[1].done():
            link, task = self._link
            link.stop_taking()
            try:
                async with asyncio.timeout(DELIVER_SECONDS):
                    await asyncio.gather(*self._cancellations)
                    await self._reports.wait_empty()
            except TimeoutError:
                logger.warning(
                    "%d results could not be delivered before the worker stopped, so the cluster "
                    "treats their jobs as interrupted",
                    len(self._reports.held),
                )
            await link.leave()
            task.cancel()
            await asyncio.wait([task])
        await self._watchdog.close()
