"""`FunctionPort` extends `JobPort` with what durable functions need from the worker: a step store,
suspension and restart (continue-as-new)."""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import Collection, Iterable, Mapping
from contextvars import Context as Variables
from typing import Any

from ..application.attempts.exception_reports import text_of
from ..application.context import MANY_WAITING_JOBS, WAITING_MAX, Context
from ..application.durable.step_store_interface import IN_THREAD, LOST, NoStore, Store
from ..application.durable.sync_context import SyncContext
from ..errors import BeginAgain, QuorateError
from ..executors import Executor
from .frame_decoding import Key
from .job_context_backend import JobPort
from .running_attempt import LEFT, RunningAttempt
from .step_store import StepLink


class FunctionPort(JobPort):
    """The part of the runner that durable functions call through their Context."""

    _executors: Mapping[str, Executor]
    _renewal_tasks: set[asyncio.Task[None]]
    steps: StepLink | None = None

    def store_of(self, context: Context) -> Store:
        """Returns the step store of this attempt."""
        if self.steps is None:
            return NoStore()
        store = self.steps.store_of(context.key)
        if isinstance(context, SyncContext):
            store.suspend_timeouts = IN_THREAD
        return store

    def non_retryable_of(self, context: Context) -> tuple[type[BaseException], ...]:
        """Returns the task's `non_retryable` exception classes."""
        return self._executors[context.name].non_retryable

    def repeats_of(self, context: Context) -> Collection[str]:
        """Returns the interruptions after which the task may run again."""
        return self._executors[context.name].repeats

    def task_of(self, context: Context) -> asyncio.Task[Any] | None:
        """Returns the job's asyncio task, or None for a plain function, which has a thread."""
        run = self.running.get(context.key)
        return None if run is None or isinstance(context, SyncContext) else run.task

    async def finish(
        self, run: RunningAttempt, error: BaseException | None
    ) -> BaseException | None:
        """Waits for the steps that the function has left running. Returns the attempt's error."""
        context = run.context()
        error = context.refusal or error
        if not context.has_steps:
            return error
        function = context.function()
        if function.needs_finish or context.unawaited is not None:
            await function.finish(error, gives_up=lambda: run.settled)
        if context.is_cleaning_up and (error is None or isinstance(error, BeginAgain)):
            return asyncio.CancelledError()
        return error

    @property
    def is_full(self) -> bool:
        """Whether idle functions should be suspended, to keep room for waiting jobs that cannot
        be."""
        return len(self._waiting) > WAITING_MAX - MANY_WAITING_JOBS

    def hurry_functions(self) -> None:
        """Suspends the idle durable functions, because the worker is shutting down."""
        for run in [*self.running.values()]:
            if run.created_context is not None and run.created_context.has_steps:
                run.created_context.function().waits.consider()

    def begin_again(self, context: Context, payload: Any) -> bool:
        """Asks the cluster to restart the job. The attempt counts as held until the cluster
        answers."""
        renewal = self._loop.create_task(
            self._report_renewal(context, payload), context=Variables()
        )
        self._outbox.held.add(context.key)
        self._renewal_tasks.add(renewal)
        renewal.add_done_callback(self._renewal_tasks.discard)
        return True

    async def _report_renewal(self, context: Context, payload: Any) -> None:
        code = detail = ""
        try:
            answer = await context.function().begin_again(payload)
            code, detail = answer.code, answer.detail
        except QuorateError as error:
            code, detail = error.code, text_of(error)
        self._outbox.settle(context.key)
        if code not in ("", *LOST):
            self._outbox.failed(context.key, code, detail, False, context.log_text())

    def leave(self, context: Context, tasks: Iterable[asyncio.Task[Any]]) -> None:
        """Stops a function that the cluster has suspended, and cancels its tasks."""
        run = self.running.get(context.key)
        if run is not None:
            self._stop(run, LEFT)
            for task in tasks:
                if task is not run.task:
                    task.cancel()

    @property
    @abstractmethod
    def running(self) -> dict[Key, RunningAttempt]:
        """The running attempts, by key. Use it only on the event loop's thread."""

    @abstractmethod
    def _stop(self, run: RunningAttempt, reason: str) -> None: ...
