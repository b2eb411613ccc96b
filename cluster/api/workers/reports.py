"""What one worker reports, on its way into the log: in order, one command at a time.

Frames that arrive while a command is in flight share the next one; each gets its own answer.
Successes, which are nearly all, go without a task and a future of their own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from cluster.actors.services import AttemptError, Overloaded
from cluster.actors.workers.completions import Report
from cluster.actors.workers.registry import WorkerRegistry
from cluster.api.jobs.outputs import Fault, Outputs, fault_of
from cluster.api.workers import frames
from cluster.api.workers.frames import Results
from cluster.api.workers.measures import StreamMeasures
from quorate.wire.frames import encode
from quorate.wire.frames.from_node import Ack
from quorate.wire.frames.from_worker import Completed, Failed, Held, Released
from quorate.wire.parsing.nesting import SHALLOW_BYTES

RESULTS_MERGED_MAX = 5_000  # items in one command, unless a single frame has more
FRAME_RESULTS_MAX = 16_384  # what workers of ours send at a time; others are booked in parts
ENDS_MAX = 1_000  # failures, or jobs that are handed back, in one command: each is a case by itself
OVERLOAD_TRIES_MAX = 50
OVERLOAD_PAUSE_SECONDS = 0.1
LOOKED_AT_ONCE_BYTES = 256 << 10  # of outputs; the loop waits about 6 ms for the costliest


class ReportIntake:
    """The results of one connection. `items` counts those without an answer; `has_ended` means that
    no more are booked, as one could not be."""

    def __init__(
        self,
        registry: WorkerRegistry,
        worker_id: int,
        outputs: Outputs,
        put: Callable[[bytes], None],
        ended: Callable[[Exception], None],
    ) -> None:
        """`put` takes frames to the worker, `ended` is told once why results are not booked."""
        self.items = 0
        self.has_ended = False
        self.measures: StreamMeasures | None = None  # if the worker has said any
        self._registry = registry
        self._worker_id = worker_id
        self._outputs = outputs
        self._output_max_bytes = outputs.bytes_max
        self._put = put
        self._ended = ended
        # Empty ones are nothing, as many connections wait for long and a list for each that lives
        # that long is one more for the collector to look at.
        self._waiting: list[Results] | None = None
        self._taken: Sequence[Results] = ()  # in flight
        self._refused: list[int] | None = None  # of the frame whose first parts are booked
        self._tries_left = 0
        self._retry: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None
        self._moved: asyncio.Future[None] | None = None

    def add(self, frame: Results) -> None:
        if self.has_ended:
            return
        self.items += len(frame.ids)
        items_max = FRAME_RESULTS_MAX if isinstance(frame, Completed) else ENDS_MAX
        for part in frames.parts(frame, items_max):
            if not self._taken:
                self._begin((part,))
            elif self._waiting is None:
                self._waiting = [part]
            else:
                self._waiting.append(part)

    async def moved(self) -> None:
        """Until some more were booked, or none will be."""
        if self._moved is None:
            self._moved = asyncio.get_running_loop().create_future()
        await asyncio.shield(self._moved)

    def stop(self) -> None:
        """Nobody is told any more; what is in flight may be booked or not."""
        self.has_ended = True
        self._waiting = None
        if self._retry is not None:
            self._retry.cancel()
        if self._task is not None:
            self._task.cancel()

    # -- one command after the other -------------------------------------------------------------

    def _next(self, waiting: list[Results]) -> None:
        """The oldest frame and those of its kind that follow, up to a bound."""
        kind, items, count = type(waiting[0]), 0, 0
        items_max = RESULTS_MERGED_MAX if kind is Completed else ENDS_MAX
        for frame in waiting:
            if type(frame) is not kind or (count and items >= items_max):
                break
            items += len(frame.ids)
            count += 1
        self._waiting = waiting[count:] or None
        self._begin(waiting[:count])

    def _begin(self, frames_taken: Sequence[Results]) -> None:
        self._taken = frames_taken
        self._tries_left = OVERLOAD_TRIES_MAX
        self._propose()

    def _propose(self) -> None:
        self._tries_left -= 1
        done = _joined(self._taken)
        if done is None or self._has_fault(done):
            self._task = asyncio.create_task(self._by_hand(self._taken))
            return
        if self.measures is not None:
            self.measures.before_ends(done.job_ids)
        try:
            self._registry.completions.add(self._report(done))
        except Exception as error:
            self.failed(error)

    def _report(self, done: Completed) -> Report:
        logs = done.logs and [frames.cut_log(text) for text in done.logs]
        return Report(self._worker_id, done.job_ids, done.attempts, done.outputs, logs, self)

    def booked(self, refused: list[int]) -> None:
        """All that is in flight, but for these."""
        taken, self._taken = self._taken, ()
        if self.has_ended:
            return
        stale = set(refused)
        for frame in taken:
            ids = frame.ids
            self.items -= len(ids)
            mine = [job_id for job_id in ids if job_id in stale] if stale else []
            if self._refused:
                mine = self._refused + mine
            if frame.seq == frames.PART:
                self._refused = mine or None
            else:
                self._refused = None
                self._put(encode(Ack(frame.seq, mine)))
        self._tell_moved()
        if self._waiting is not None:
            self._next(self._waiting)

    def failed(self, error: Exception) -> None:
        """Tried again if nothing was proposed for want of room."""
        if self.has_ended:
            return
        if isinstance(error, Overloaded) and self._tries_left > 0:
            loop = asyncio.get_running_loop()
            self._retry = loop.call_later(OVERLOAD_PAUSE_SECONDS, self._propose)
            return
        self.has_ended = True
        self._tell_moved()
        self._ended(error)

    def _tell_moved(self) -> None:
        moved, self._moved = self._moved, None
        if moved is not None and not moved.done():
            moved.set_result(None)

    # -- what is rare ----------------------------------------------------------------------------

    def _has_fault(self, done: Completed) -> bool:
        """Whether an output is not kept, or that takes long to find out."""
        if not done.outputs:
            return False
        sizes = [len(output) for output in done.outputs if output]
        if max(sizes, default=0) <= min(SHALLOW_BYTES, self._output_max_bytes):
            return False
        return sum(sizes) > LOOKED_AT_ONCE_BYTES or any(
            fault_of(output, self._output_max_bytes) for output in done.outputs
        )

    async def _by_hand(self, taken: Sequence[Results]) -> None:
        try:
            refused = await self._commit(taken)
        except Exception as error:  # whatever it is, the worker waits for an answer
            self.failed(error)
        else:
            self.booked(refused)

    async def _commit(self, taken: Sequence[Results]) -> list[int]:
        """One command for frames of one kind. Returns the refused ids."""
        registry, worker_id = self._registry, self._worker_id
        errors: list[AttemptError] = []
        held: list[Held] = []
        for frame in taken:
            if self.measures is not None:
                self.measures.before_ends(frame.ids)
            match frame:
                case Failed():
                    errors += [frames.error_of(item) for item in frame.items]
                case Released():
                    held += frame.items
        if errors:
            return await registry.fail(worker_id, errors)
        if held:
            return await registry.release(
                worker_id, [h.job_id for h in held], [h.attempt for h in held]
            )
        done = _joined(taken)
        return await self._commit_kept(done) if done is not None else []

    async def _commit_kept(self, done: Completed) -> list[int]:
        """An output that is not kept fails its job for good, and no other one."""
        faults = await self._faults(done)
        refused = []
        if faults:
            refused = await self._registry.fail(self._worker_id, _errors(done, faults))
        rest = self._report(done.only([i for i in range(len(done.job_ids)) if i not in faults]))
        if not rest.job_ids:
            return refused
        return refused + await self._registry.complete(
            rest.worker_id, rest.job_ids, rest.attempts, rest.outputs, rest.logs
        )

    async def _faults(self, done: Completed) -> dict[int, Fault]:
        """By their index; others may run in between."""
        faults: dict[int, Fault] = {}
        looked_at = 0
        for index, output in enumerate(done.outputs or ()):
            looked_at += len(output or b"")
            if looked_at > LOOKED_AT_ONCE_BYTES:
                await asyncio.sleep(0)
                looked_at = len(output or b"")
            fault = self._outputs.fault_of(done.job_ids[index], output)
            if fault is not None:
                faults[index] = fault
        return faults


def _joined(taken: Sequence[Results]) -> Completed | None:
    """Successes as one; None if there are none, or other results."""
    done = [frame for frame in taken if isinstance(frame, Completed)]
    whole = frames.joined(done) if done else None
    return whole if whole is not None and whole.job_ids else None


def _errors(done: Completed, faults: dict[int, Fault]) -> list[AttemptError]:
    return [
        AttemptError(
            done.job_ids[i], done.attempts[i], fault.code, fault.message, False,
            frames.cut_log(done.logs[i]) if done.logs else None,
        )
        for i, fault in faults.items()
    ]  # fmt: skip
