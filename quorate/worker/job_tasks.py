"""Runs jobs in asyncio tasks, so that `asyncio.timeout`, task groups and aiohttp find the current
task they need.

A function that is known to wait gets a task for each of its jobs. One that has never waited is not
worth that: its jobs share a task, one after the other, until one waits after all or leaves
something behind. Of those that came together, most are never looked at: see `burst.py`.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import closing
from contextvars import Context as Variables
from contextvars import copy_context
from typing import Any, cast

from .. import payloads
from ..attempts import forks
from ..context import CURRENT, Context
from ..executors.async_function import AsyncFunction
from ..watchers import WATCHERS
from ..wire.parsing.origins import split_origin
from .burst import Burst
from .common_task import CommonTask
from .endings import Endings
from .frames import Key
from .function_port import FunctionPort
from .output_store import ASKED_BYTES_MIN, bounded
from .report_queue import ReportQueue
from .running import Running

SLICE_SECONDS = 0.005  # of jobs that do not wait; then results and heartbeats get their turn


class JobTasks(FunctionPort):
    """What has begun here, or waits for its turn in a shared task."""

    def __init__(self, outbox: ReportQueue, lend: Callable[[int], None]) -> None:
        super().__init__(outbox, lend)
        self.accepting = True
        self.finished_count = 0
        self._running: dict[Key, Running] = {}
        self._stopping: dict[Key, Running] = {}  # what was told to stop and has not ended
        self._endings = Endings(outbox)
        self._variables = copy_context()  # what every job finds, whatever others have set
        self._queue: deque[Running | Burst] = deque()
        self._bursts: list[Burst] = []  # with jobs that have no `Running` and have not ended
        self._burst: Burst | None = None  # one of whose jobs has begun and not ended
        self._spare: asyncio.Task[None] | None = None  # takes from the queue when its turn comes
        self._changed: asyncio.Event | None = None
        # A payload with what it refers to, and what the cluster gets of a large output.
        self.fill: Callable[[Key, bytes], Awaitable[bytes]] | None = None
        self.keep: Callable[[Key, bytes], Awaitable[bytes]] | None = None

    @property
    def running(self) -> dict[Key, Running]:
        """By attempt. On the event loop's thread only."""
        if self._bursts:
            self._part_bursts()
        return self._running

    @property
    def running_count(self) -> int:
        """From any thread."""
        return len(self._running) + sum([burst.unended for burst in [*self._bursts]])

    def last_stop_at(self) -> float:
        """When the last of what runs is out of time; 0 if nothing does."""
        runs: list[Running | Burst] = [*self._running.values(), *self._bursts]
        return max([run.stop_at or math.inf for run in runs], default=0.0)

    def _part_bursts(self) -> None:
        """Somebody looks at what runs, or a job has waited: each goes its own way from here on."""
        queued = [*self._queue]
        self._queue.clear()
        if self._burst is not None:
            self._own(self._burst, self._burst.begun - 1)
            queued.insert(0, self._burst)
            self._burst = None
        for each in queued:
            if isinstance(each, Burst):
                rest = each.take_rest()
                self._running.update((run.key, run) for run in rest)
                self._queue.extend(rest)
            else:
                self._queue.append(each)
        self._bursts.clear()

    def _own(self, burst: Burst, place: int) -> Running:
        """The `Running` of the job that has begun. All before it have ended."""
        self._report(burst, place)
        run = burst.run_of(place)
        if burst.told == place:
            burst.told += 1
            burst.asked = run.started = True
            run.task = burst.task
            self._running[run.key] = run
        return run

    def _report(self, burst: Burst, end: int) -> None:
        """All before that place have completed."""
        first = burst.told
        if first < end:
            burst.told = end
            outputs = burst.take_outputs(first, end)
            ended = burst.job_ids[first:end], burst.attempts[first:end]
            self._outbox.done_alike(*ended, outputs, frees_slots=self.accepting)
            self.finished_count += end - first
            if self._changed is not None:
                self._changed.set()

    def _run_alone(self, run: Running) -> None:
        variables, get_context = self._variables.copy(), run.context
        variables.run(CURRENT.set, get_context)
        work = self._run(run, get_context)
        if self._loop.get_task_factory() is not None:
            work = _in_turn(work)
        run.task = self._loop.create_task(work, context=variables)

    def _new_spare(self) -> asyncio.Task[None]:
        variables = self._variables.copy()
        work = self._run_queued(variables)
        if self._loop.get_task_factory() is None:
            return CommonTask(work, loop=self._loop, context=variables)
        return self._loop.create_task(_in_turn(work), context=variables)

    async def _run_queued(self, variables: Variables) -> None:
        """Runs queued jobs until one of them has waited, or has left something behind.

        While anything is queued a spare task is scheduled, so this one may end at any time."""
        self._spare = None
        if self._burst is not None:  # the job that has begun waits
            self._part_bursts()
        task, queue = cast(CommonTask, asyncio.current_task(self._loop)), self._queue
        # What a task factory of the user's has made runs one job: it does not tell what is tied.
        slice_end = -math.inf
        if isinstance(task, CommonTask):
            slice_end, task.is_tied = self._loop.time() + SLICE_SECONDS, False
        run: Running | Burst | None
        answer: Awaitable[Any] | None
        spare: asyncio.Task[None] | None
        while queue:
            run, answer = queue.popleft(), None
            if isinstance(run, Burst):
                spare = self._spare = self._spare or self._new_spare()
                run, answer, before = await self._run_burst(run, task, variables, slice_end)
            elif run.kind.executor.waits:
                self._run_alone(run)
                continue
            else:
                if queue and self._spare is None:
                    self._spare = self._new_spare()
                spare = self._spare
                run.task = task
                CURRENT.set(run.context)
                before = variables.copy()
            if run is not None:
                await self._run(run, run.context, answer)
                if spare is None:
                    return  # it was the last one, and may have waited
                if spare is not self._spare:
                    run.kind.executor.waits = True
                    return
            try:  # whether the next job finds the task as this one did
                if self._loop.time() > slice_end or task.is_tied or variables != before:
                    return
            except Exception:  # values of the user's that cannot be compared have been set
                return

    async def _run_burst(
        self, burst: Burst, task: CommonTask, variables: Variables, slice_end: float
    ) -> tuple[Running | None, Awaitable[Any] | None, Variables]:
        """Runs its jobs as long as they end without a word. Else: the one that did not, with what
        it has returned or raised. Then the variables as the last one has found them."""
        start, time = burst.kind.executor.start, self._loop.time
        read, function = burst.kind.executor.direct or (None, _answer)
        copy = variables.copy
        self._burst, burst.task, burst.asked = burst, task, False
        before = variables
        for payload, get_context in burst.jobs:
            CURRENT.set(get_context)
            before = copy()
            value = argument = error = None
            try:
                if read is None:
                    value = await start(payload, get_context)
                else:
                    argument = read(payload)
                    value = await function(argument)
            except BaseException as caught:  # sys.exit() in a task must not end the worker
                if self._is_collected(caught, task):
                    raise
                error = caught
            try:  # whether the next job finds the task as this one did
                is_left = time() > slice_end or task.is_tied or variables != before
            except BaseException:  # values of the user's that cannot be compared have been set
                is_left = True
            is_told = value is None or burst.keep(get_context.__self__, value)
            # This comes last: if the loop was blocked, a signal may have asked until this moment.
            if burst.asked or error is not None or forks.is_child or not is_told:
                forks.end_child(error)
                run = self._own(burst, get_context.__self__)
                self._leave(burst)
                has_begun = read is None or argument is not None
                return run, _answer(value, error) if has_begun else None, before
            if is_left:
                break
        self._report(burst, burst.begun)
        self._leave(burst)
        return None, None, before

    def _leave(self, burst: Burst) -> None:
        burst.task = None
        if self._burst is burst:
            self._burst = None
        if burst.told < len(burst.job_ids):
            self._queue.appendleft(burst)
        elif burst in self._bursts:
            self._bursts.remove(burst)

    def _is_collected(self, error: BaseException, task: asyncio.Task[None] | None) -> bool:
        """The job has not raised it: its event loop is gone, and Python clears up behind it."""
        return isinstance(error, GeneratorExit) and asyncio.current_task(self._loop) is not task

    async def _run(
        self,
        run: Running,
        get_context: Callable[[], Context],
        answer: Awaitable[Any] | None = None,
    ) -> None:
        """`answer`: of one that has ended, and nobody knows yet."""
        run.started = True
        kind, begun_at = run.kind, self._loop.time() if WATCHERS else 0.0
        output: bytes | None = None
        error: BaseException | None = None
        try:
            if answer is None:
                if run.stop_reason is not None:  # told to stop before the first step
                    raise asyncio.CancelledError
                is_ready = not (kind.has_references or run.has_steps)
                payload = run.payload if is_ready else await self._prepared(run)
                value = await kind.executor.start(payload, get_context)
            else:
                value = await answer
            if run.made is not None and run.made.unawaited is not None:
                run.made.unawaited.check()
            output = None if value is None else payloads.encode_result(value)
            if output is not None and len(output) > ASKED_BYTES_MIN:
                output = await self.keep(run.key, output) if self.keep else bounded(output)
        except BaseException as caught:  # sys.exit() in a task must not end the worker
            if self._is_collected(caught, run.task):
                raise
            error = caught
        forks.end_child(error)
        error = error if run.made is None else await self.finish(run, error)
        run.stop_at = 0.0  # telling of the end is no work of the job's: it is not out of time
        if self.costs is not None and self.costs.telling:
            await self.costs.told(run.key)  # of a job that has ended nobody would take it
        if error is None and run.stop_reason is None:
            log = None if run.made is None else run.log_text()
            self._outbox.done(run.key, output, log, frees_slot=self.accepting)
        else:
            self._end_badly(run, output, error)
        if begun_at:
            self._endings.tell(run, error, self._loop.time() - begun_at)
        del self._running[run.key]
        run.task = None  # which holds the variables, and they the run
        self.finished_count += 1
        if self._changed is not None:
            self._changed.set()

    def _end_badly(self, run: Running, output: bytes | None, error: BaseException | None) -> None:
        """It has failed, or was told to stop."""
        if not run.settled:
            self._endings.settle(run, output, error)
        if run.stop_reason is not None:
            del self._stopping[run.key]
            self._outbox.ended(run.key)
        if self.accepting:
            self._outbox.credit(1)

    async def _prepared(self, run: Running) -> bytes:
        """Fetches what the job needs before it starts, and returns its payload."""
        if run.has_steps and isinstance(run.kind.executor, AsyncFunction):
            # Otherwise the function's own timers would run while its steps are fetched.
            await run.context().function().read_past()
        if not run.kind.has_references:
            return run.payload
        payload, run.origin = split_origin(run.payload)
        return payload if self.fill is None else await self.fill(run.key, payload)


async def _answer(value: Any, error: BaseException | None = None) -> Any:
    if error is not None:
        raise error
    return value


async def _in_turn(work: Coroutine[Any, Any, None]) -> None:
    """`asyncio.eager_task_factory` begins what it is given before it returns the task."""
    with closing(work):
        await asyncio.sleep(0)
        await work
