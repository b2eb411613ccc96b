"""Commits the results that one worker reports, in order and one command at a time.

Frames that arrive while a command is in flight share the next command, and each frame gets its own
acknowledgement. Successes, the common case, need no task or future of their own. They join
the worker's earlier successes while the leader has not logged those yet.
"""

import asyncio
from collections.abc import Callable, Sequence

from cluster.actors.errors import OutcomeUnknown, Overloaded
from cluster.actors.workers.completion_merging import DEFERRED_JOBS_MAX, CompletionReport
from cluster.actors.workers.connection_types import AttemptError
from cluster.actors.workers.registry import WorkerRegistry
from cluster.services.jobs.output_limits import OutputChecker, OutputRejection, output_rejection
from cluster.services.workers import reports
from cluster.services.workers.record_cpu_and_memory import StreamMeasurements
from cluster.services.workers.reports import ResultFrame
from quorate.wire.frames import encode
from quorate.wire.frames.from_node import Ack
from quorate.wire.frames.from_worker import Completed, Failed, Held, Released
from quorate.wire.parsing.nesting_depth import SHALLOW_BYTES
from quorate.wire.parsing.value_types import problem_with_types

RESULTS_MERGED_MAX = 5_000  # items in one command, unless a single frame has more
FRAME_RESULTS_MAX = 16_384  # the most that our workers send; larger frames are split
ENDS_MAX = 1_000  # failures or released jobs per command, because each is handled individually
OVERLOAD_TRIES_MAX = 50
OVERLOAD_PAUSE_SECONDS = 0.1
SCANNED_AT_ONCE_BYTES = 256 << 10  # output bytes checked between yields: about 6 ms at worst


class ResultCommitter:
    """Commits and acknowledges the results of one worker connection, in order. `has_ended` means
    that it commits no more, because a commit failed or `stop` was called."""

    def __init__(
        self,
        registry: WorkerRegistry,
        worker_id: int,
        outputs: OutputChecker,
        send_frame: Callable[[bytes], None],
        on_failure: Callable[[Exception], None],
    ) -> None:
        """Sets up the commits for one connection. `send_frame` sends a frame to the worker.
        `on_failure` is called once if a commit fails."""
        self.unacknowledged = 0
        self.has_ended = False
        self.is_worker_stopping = False  # It may exit before it can send its results again.
        self.measurements: StreamMeasurements | None = (
            None  # set once the worker sends measurements
        )
        self._registry = registry
        self._worker_id = worker_id
        self._outputs = outputs
        self._output_max_bytes = outputs.bytes_max
        self._send_frame = send_frame
        self._on_failure = on_failure
        # None stands for an empty list, so idle connections give the garbage collector less to
        # scan.
        self._waiting: list[ResultFrame] | None = None
        self._in_flight: Sequence[ResultFrame] = ()  # the frames whose command is being committed
        self._refused: list[int] | None = None  # stale ids from earlier parts of a split frame
        self._tries_left = 0
        self._retry: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None
        self._progress: asyncio.Future[None] | None = None

    def add(self, frame: ResultFrame) -> None:
        if self.has_ended:
            return
        self.unacknowledged += len(frame.ids)
        items_max = FRAME_RESULTS_MAX if isinstance(frame, Completed) else ENDS_MAX
        for part in reports.split_frame(frame, items_max):
            if not self._in_flight:
                self._start_commit((part,))
            elif self._waiting is not None:
                self._waiting.append(part)
            elif not self._join_open_report(part):
                self._waiting = [part]

    def _join_open_report(self, frame: ResultFrame) -> bool:
        """Adds successes to this worker's queued report. Returns False if that is impossible."""
        completions = self._registry.completions
        if not completions.has_open_report(self):
            return False
        is_small = self.unacknowledged <= DEFERRED_JOBS_MAX
        if not (is_small and isinstance(frame, Completed)) or self._needs_slow_check(frame):
            completions.hurry()  # The frame must not wait for a deferred report.
            return False
        if self.measurements is not None:
            self.measurements.flush_before_results(frame.job_ids)
            if not completions.has_open_report(self):
                return False  # The measurements have filled the command.
        self._in_flight = (*self._in_flight, frame)
        completions.add(self._build_report(frame, may_defer=frame.credit > 0))
        return True

    async def wait_for_progress(self) -> None:
        """Waits until more results are committed or a commit has failed."""
        self._registry.completions.hurry()
        if self._progress is None:
            self._progress = asyncio.get_running_loop().create_future()
        await asyncio.shield(self._progress)

    def stop(self) -> None:
        """Stops committing and acknowledging. The command in flight may still be committed."""
        self.has_ended = True
        self._waiting = None
        if self._in_flight:
            self._registry.completions.hurry()
        if self._retry is not None:
            self._retry.cancel()
        if self._task is not None:
            self._task.cancel()

    # -- one command after the other -------------------------------------------------------------

    def _commit_waiting(self, waiting: list[ResultFrame]) -> None:
        """Proposes the oldest waiting frame and the following frames of its type, up to a limit."""
        kind, items, count = type(waiting[0]), 0, 0
        items_max = RESULTS_MERGED_MAX if kind is Completed else ENDS_MAX
        for frame in waiting:
            if type(frame) is not kind or (count and items >= items_max):
                break
            items += len(frame.ids)
            count += 1
        self._waiting = waiting[count:] or None
        self._start_commit(waiting[:count])

    def _start_commit(self, frames: Sequence[ResultFrame]) -> None:
        self._in_flight = frames
        self._tries_left = OVERLOAD_TRIES_MAX
        self._propose()

    def _propose(self) -> None:
        self._tries_left -= 1
        successes = _merge_successes(self._in_flight)
        if successes is None or self._needs_slow_check(successes):
            self._task = asyncio.create_task(self._commit_in_task(self._in_flight))
            return
        if self.measurements is not None:
            self.measurements.flush_before_results(successes.job_ids)
        # A worker that keeps the jobs' slots may be waiting for the acknowledgement.
        may_defer = self._in_flight[-1].credit > 0 and self._waiting is None
        try:
            self._registry.completions.add(self._build_report(successes, may_defer=may_defer))
        except Exception as error:
            self.on_failed(error)

    def _build_report(self, successes: Completed, *, may_defer: bool = False) -> CompletionReport:
        """Builds a report whose callback is this committer, so `on_applied` follows the commit."""
        logs = successes.logs
        if logs and sum(map(len, filter(None, logs))) > reports.LOG_CHARACTERS_MAX:
            logs = [reports.truncate_log(text) for text in logs]
        return CompletionReport(
            self._worker_id,
            successes.job_ids,
            successes.attempts,
            successes.outputs,
            logs,
            self,
            may_defer,
            successes.output_types,
        )

    def on_applied(self, refused: list[int]) -> None:
        """Acknowledges the committed frames and starts the next. `refused` lists stale job ids."""
        frames, self._in_flight = self._in_flight, ()
        if self.has_ended:
            return
        stale = set(refused)
        for frame in frames:
            ids = frame.ids
            self.unacknowledged -= len(ids)
            stale_ids = [job_id for job_id in ids if job_id in stale] if stale else []
            if self._refused:
                stale_ids = self._refused + stale_ids
            if frame.seq == reports.PARTIAL_SEQ:
                self._refused = stale_ids or None
            else:
                self._refused = None
                self._send_frame(encode(Ack(frame.seq, stale_ids)))
        self._notify_progress()
        if self._waiting is not None:
            self._commit_waiting(self._waiting)

    def on_failed(self, error: Exception) -> None:
        """Handles a failed proposal: retries it if the proposer was overloaded, or else stops."""
        if self.has_ended:
            return
        # Attempt numbers make it safe to repeat a command that may have been committed.
        must_repeat = self.is_worker_stopping and isinstance(error, OutcomeUnknown)
        if (must_repeat or isinstance(error, Overloaded)) and self._tries_left > 0:
            loop = asyncio.get_running_loop()
            self._retry = loop.call_later(OVERLOAD_PAUSE_SECONDS, self._propose)
            return
        self.has_ended = True
        self._notify_progress()
        self._on_failure(error)

    def _notify_progress(self) -> None:
        progress, self._progress = self._progress, None
        if progress is not None and not progress.done():
            progress.set_result(None)

    # -- what is rare ----------------------------------------------------------------------------

    def _needs_slow_check(self, successes: Completed) -> bool:
        """Returns whether the slow path is needed: an output is invalid or slow to check."""
        if successes.output_types and _faults_of_types(successes):
            return True
        if not successes.outputs:
            return False
        sizes = [len(output) for output in successes.outputs if output]
        if max(sizes, default=0) <= min(SHALLOW_BYTES, self._output_max_bytes):
            return False
        return sum(sizes) > SCANNED_AT_ONCE_BYTES or any(
            output_rejection(output, self._output_max_bytes) for output in successes.outputs
        )

    async def _commit_in_task(self, frames: Sequence[ResultFrame]) -> None:
        try:
            refused = await self._commit(frames)
        except Exception as error:  # The worker waits for a response, whatever the error.
            self.on_failed(error)
        else:
            self.on_applied(refused)

    async def _commit(self, frames: Sequence[ResultFrame]) -> list[int]:
        """Commits frames of one type and returns the ids of the rejected jobs."""
        registry, worker_id = self._registry, self._worker_id
        errors: list[AttemptError] = []
        released: list[Held] = []
        for frame in frames:
            if self.measurements is not None:
                self.measurements.flush_before_results(frame.ids)
            match frame:
                case Failed():
                    errors += [reports.to_attempt_error(item) for item in frame.items]
                case Released():
                    released += frame.items
        if errors:
            return await registry.fail(worker_id, errors)
        if released:
            return await registry.release(
                worker_id, [h.job_id for h in released], [h.attempt for h in released]
            )
        successes = _merge_successes(frames)
        return await self._commit_successes(successes) if successes is not None else []

    async def _commit_successes(self, successes: Completed) -> list[int]:
        """Commits successes. A job with an invalid output fails permanently; the others
        complete."""
        faults = await self._faults(successes)
        refused = []
        if faults:
            refused = await self._registry.fail(self._worker_id, _errors(successes, faults))
        valid_report = self._build_report(
            successes.only([i for i in range(len(successes.job_ids)) if i not in faults])
        )
        if not valid_report.job_ids:
            return refused
        return refused + await self._registry.complete(
            valid_report.worker_id,
            valid_report.job_ids,
            valid_report.attempts,
            valid_report.outputs,
            valid_report.logs,
            valid_report.output_types,
        )

    async def _faults(self, successes: Completed) -> dict[int, OutputRejection]:
        """Checks the outputs without blocking, and returns the faults by index."""
        faults = _faults_of_types(successes)
        checked_bytes = 0
        for index, output in enumerate(successes.outputs or ()):
            checked_bytes += len(output or b"")
            if checked_bytes > SCANNED_AT_ONCE_BYTES:
                await asyncio.sleep(0)
                checked_bytes = len(output or b"")
            fault = self._outputs.fault_of(successes.job_ids[index], output)
            if fault is not None:
                faults[index] = fault
        return faults


def _faults_of_types(successes: Completed) -> dict[int, OutputRejection]:
    all_types = successes.output_types or ()
    problems = {types: problem_with_types(types) for types in {*all_types} if types}
    return {
        index: OutputRejection("validation", problems[types])
        for index, types in enumerate(all_types)
        if types and problems[types]
    }


def _merge_successes(frames: Sequence[ResultFrame]) -> Completed | None:
    """Merges the `Completed` frames into one. Returns None if there are no successes."""
    successes = [frame for frame in frames if isinstance(frame, Completed)]
    combined = reports.merge_completed(successes) if successes else None
    return combined if combined is not None and combined.job_ids else None


def _errors(successes: Completed, faults: dict[int, OutputRejection]) -> list[AttemptError]:
    return [
        AttemptError(
            job_id=successes.job_ids[i],
            attempt=successes.attempts[i],
            error_type=fault.code,
            error_message=fault.message,
            retryable=False,
            log=reports.truncate_log(successes.logs[i]) if successes.logs else None,
        )
        for i, fault in faults.items()
    ]
