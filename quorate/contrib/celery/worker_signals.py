"""Sends the signals of a worker's start and end, in Celery's order and in the same processes. It
also reports the failures of tasks whose process has died.

The main process sends `celeryd_init`, `worker_init`, the logging signals and `celeryd_after_setup`
before it has an event loop. Pool processes are forked from that state, so they see what the
receivers have set up. A pool process that could not be forked sends these signals for itself.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import sys
from importlib import import_module
from threading import Thread
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from ...extend import LOG_FORMAT, Watcher, WorkerFlags, is_default_log_handler, watch
from ...extend import Outcome as Ended
from ...wire import decoders
from . import beat, signals, states
from . import rate_limits as limits
from .exceptions import LOST, TIMEOUT, exception_of
from .execution import ExceptionInfo, Outcome, RetryCheckpoint, request_of_job, signal_outcome
from .request import Message, running
from .startup_warnings import warn_of_differences

if TYPE_CHECKING:
    from ...application.context import Context
    from .app import Celery
    from .app.task import Task

logger = logging.getLogger("quorate.celery")

# The settings from Celery's command line as JSON, for pool processes that are not forked.
SETTINGS_VARIABLE = "_QUORATE_CELERY_SETTINGS"


class Lifecycle:
    """Sends Celery's signals when an application's worker and its pool processes start and stop.

    If `runs_beat` is set (the flag `-B`), the worker also runs beat.
    """

    def __init__(self, app: Celery) -> None:
        self.runs_beat = False
        self._app = app
        self._flags = WorkerFlags()
        self._is_initialised = False
        self._is_main_process = False
        self._beat: beat.Beat | None = None
        # Stands in for Celery's worker object, of which receivers mostly read these attributes.
        self._worker = SimpleNamespace(app=app, hostname=node_name(None), concurrency=None)

    def install(self) -> None:
        hooks = self._app.scheduler.hooks
        hooks.worker_start(self._start_worker)
        hooks.worker_stop(self._stop_worker)
        hooks.process_start(self._start_process)
        hooks.process_stop(self._stop_process)

    def initialise(self, flags: WorkerFlags) -> None:
        """Sends the signals that come before the pool starts, once."""
        if self._is_initialised:
            return
        self._is_initialised, self._flags = True, flags
        app, worker = self._app, self._worker
        app.set_current()
        name = worker.hostname = node_name(flags.name)
        concurrency = flags.processes or flags.slots
        options = {"hostname": name, "queues": flags.queues, "concurrency": concurrency}
        options["concurrency"] = concurrency or app.conf.worker_concurrency
        signals.celeryd_init.send(name, instance=worker, conf=app.conf, options=options)
        worker.concurrency = concurrency or concurrency_of(app)
        signals.worker_init.send(worker)
        set_up_logging()
        signals.celeryd_after_setup.send(name, instance=worker, conf=app.conf)
        close_django_connections()

    @property
    def _has_processes(self) -> bool:
        flags = self._flags
        if flags.processes or flags.slots:
            return bool(flags.processes)
        return bool(self._app.scheduler.worker_defaults.processes)

    async def _start_worker(self) -> None:
        """Runs the worker's start-up. Signal receivers may submit tasks and wait for them, so they
        do not run on the event loop."""
        app = self._app
        self._is_main_process = True
        await asyncio.to_thread(self.initialise, WorkerFlags())
        app.conf.log_unused()
        warn_of_differences(app)
        if self._has_processes and has_failure_handlers(app):
            watch(LostTaskReporter(app))
        await limits.store(app)
        if app.conf.worker_pool == "solo" and not self._has_processes:
            await asyncio.to_thread(signals.worker_process_init.send, self._worker.hostname)
        if self.runs_beat:
            self._beat = beat.Beat(app)
            self._beat.start()
        else:
            beat.warn_of_custom_schedules(app)
        await asyncio.to_thread(signals.worker_ready.send, self._worker)

    async def _stop_worker(self) -> None:
        if self._beat is not None:
            self._beat.stop()
        await asyncio.to_thread(signals.worker_shutdown.send, self._worker)

    def _start_process(self) -> None:
        if self._is_main_process:
            return
        if not self._is_initialised:
            self._app.conf.update(json.loads(os.environ.get(SETTINGS_VARIABLE, "{}")))
            self.initialise(WorkerFlags())
        signals.worker_process_init.send(self._worker.hostname)

    def _stop_process(self) -> None:
        if not self._is_main_process:
            signals.worker_process_shutdown.send(self._worker.hostname, pid=os.getpid(), exitcode=0)


def concurrency_of(app: Celery) -> int:
    """Returns how many tasks run at a time unless a flag says otherwise: one for each core."""
    if app.conf.worker_pool == "solo":
        return 1
    if app.conf.worker_concurrency:
        return int(app.conf.worker_concurrency)
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def node_name(name: str | None) -> str:
    """Returns `name@host`, completed as Celery completes the value of `-n`."""
    prefix, _, host = (name or "").rpartition("@")
    return f"{prefix or 'celery'}@{host or os.uname().nodename}"


def set_up_logging() -> None:
    """Sends Celery's logging signals. A receiver of `setup_logging` replaces the worker's log
    handler. Without one, the receivers of the other two signals may add to that handler."""
    root = logging.getLogger()
    details = {"loglevel": root.level, "logfile": None, "format": LOG_FORMAT, "colorize": False}
    if signals.setup_logging.receivers:
        root.handlers = [each for each in root.handlers if not is_default_log_handler(each)]
        for _, response in signals.setup_logging.send(None, **details):
            if isinstance(response, Exception):
                raise response
        return
    task_logger, handlers = logging.getLogger("celery.task"), [*root.handlers]
    signals.after_setup_logger.send(None, logger=root, **details)
    if signals.after_setup_task_logger.receivers:
        # Programs add one handler to both loggers, and expect each line once.
        task_logger.handlers, task_logger.propagate = task_logger.handlers or handlers, False
        signals.after_setup_task_logger.send(None, logger=task_logger, **details)


def run_django_checks() -> None:
    """Runs Django's system checks and ignores their messages, as Celery's worker does. Projects
    rely on the modules that the checks import: these may declare tasks, and forked processes
    inherit them."""
    django = sys.modules.get("django.apps")
    if django is not None and django.apps.ready and not os.environ.get("CELERY_SKIP_CHECKS"):
        import_module("django.core.checks").run_checks()


def close_django_connections() -> None:
    """Closes this thread's connections to databases and caches. Two forked processes that shared
    a connection would read each other's responses."""
    conf = sys.modules.get("django.conf")
    if conf is None or not conf.settings.configured:
        return
    if (db := sys.modules.get("django.db")) is not None:
        for connection in db.connections.all(initialized_only=True):
            connection.close()
            if connection.alias in getattr(connection, "_connection_pools", ()):
                connection.close_pool()
    if (cache := sys.modules.get("django.core.cache")) is not None:
        cache.close_caches()


class LostTaskReporter(Watcher):
    """Calls `on_failure` and sends `task_failure` for tasks that cannot do so themselves, because
    their pool process has died or was killed at the time limit. It runs in the worker's main
    process."""

    def __init__(self, app: Celery) -> None:
        self._app = app

    def failed(self, context: Context, error_type: str, message: str, outcome: Ended) -> None:
        """Reports a crash or a timeout in a new thread, because receivers may block."""
        task = self._app.tasks.get(context.name)
        if task is not None and outcome == "failed" and error_type in (TIMEOUT, *LOST):
            error = exception_of(error_type, message)
            Thread(target=self._report, args=(task, context, error), daemon=True).start()

    def _report(self, task: Task, context: Context, error: BaseException) -> None:
        try:
            client, thread = self._app.scheduler.sync_parts()
            payload: Any = thread.call(client.jobs.get(context.job_id)).payload
            request = request_of_job(
                task, decoders.convert(payload, Message), context, RetryCheckpoint()
            )
            with running(task, request):
                signal_outcome(task, request, Outcome(states.FAILURE, error, ExceptionInfo(error)))
        except Exception:
            logger.exception(
                "%s: on_failure and task_failure could not be called for job %s",
                task.name,
                context.job_id,
            )


def has_failure_handlers(app: Celery) -> bool:
    """Returns whether any task overrides `on_failure`, or `task_failure` has a receiver."""
    from .app.task import Task

    hooks = (type(task).on_failure for task in app.tasks.values())
    return bool(signals.task_failure.receivers) or any(
        hook is not Task.on_failure for hook in hooks
    )
