"""Declares the options of a worker's tasks to the cluster, which applies them as defaults to all
jobs of those tasks, however they are submitted."""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from ..application.task_defaults import declarable_options
from ..errors import OutcomeUnknown, QuorateError, Unavailable, WorkerRefused
from ..wire.parsing.job_fields import TaskOptions
lazy from ..application.tasks import Task
lazy from ..clients.client import Client
lazy from ..wire.tasks import NotDeclared

logger = logging.getLogger("quorate.worker")

TASKS_AT_ONCE = 100
UNAVAILABLE_PAUSE_SECONDS = 1.0
NO_OPTIONS = TaskOptions()
LIMITS_REFUSED = "the cluster refused the limits of this worker's tasks"


class TaskDeclarer:
    """Declares the task options when the worker starts. Tasks without options are sent too, because
    an earlier release may have declared some.

    If the cluster registers the worker under a new id later, it may have been restored from a
    backup. The worker then declares only what is missing, so that a worker of an old release does
    not take the defaults back from a newer one.
    """

    def __init__(
        self,
        tasks: Mapping[str, Task[Any]],
        queues: Sequence[str],
        release: str | None,
        connect: Callable[[], Client],
    ) -> None:
        self._options: dict[str, TaskOptions] = {}
        for name, task in tasks.items():
            try:
                self._options[name] = declarable_options(task)
            except (QuorateError, msgspec.ValidationError, TypeError, ValueError) as error:
                logger.error("the options of task %s cannot be declared: %s", name, error)
        self._queues = queues
        self._release = release
        self._connect = connect
        self._worker_id: str | None = None
        self._reregistered = asyncio.Event()
        self.has_options = any(each != NO_OPTIONS for each in self._options.values())
        self.tried = asyncio.Event()  # the first attempt has ended, with or without success

    def registered(self, worker_id: str | None) -> None:
        if self._worker_id not in (None, worker_id) and self.has_options:
            self._reregistered.set()
        self._worker_id = worker_id

    async def declare_limits(self) -> None:
        """Waits until the cluster has the options of the tasks with limits, so that the worker's
        first jobs keep them too. Raises WorkerRefused."""
        limited = {name: each for name, each in self._options.items() if each.limits}
        while limited:
            try:
                refused = await self._send(limited, replace=True)
            except Unavailable, OutcomeUnknown:
                await asyncio.sleep(UNAVAILABLE_PAUSE_SECONDS)
                continue
            except QuorateError as error:
                raise WorkerRefused(f"{LIMITS_REFUSED}: {error}") from error
            if unstored := [each for each in refused if each.code != "forbidden"]:
                raise WorkerRefused(f"{LIMITS_REFUSED}: {unstored[0].detail}")
            return

    async def _send(
        self, options: Mapping[str, TaskOptions], *, replace: bool
    ) -> list[NotDeclared]:
        items = [*options.items()]
        refused: list[NotDeclared] = []
        async with self._connect() as client:
            for start in range(0, len(items), TASKS_AT_ONCE):
                answer = await client.task_names.declare(
                    dict(items[start : start + TASKS_AT_ONCE]),
                    queues=self._queues,
                    release=self._release,
                    replace=replace,
                )
                refused += answer.refused
        return refused

    async def run(self) -> None:
        """Runs until it is cancelled."""
        replace = True
        while True:
            try:
                pause = await self._declare(replace)
            finally:
                self.tried.set()
            if pause:
                await asyncio.sleep(pause)
                continue
            await self._reregistered.wait()
            self._reregistered.clear()
            replace = False

    async def _declare(self, replace: bool) -> float:
        """Sends the declarations. Returns the seconds after which to try again, or 0."""
        if not self._options:
            return 0.0
        try:
            for refused in await self._send(self._options, replace=replace):
                logger.warning("%s", refused.detail)
        except Unavailable:
            return UNAVAILABLE_PAUSE_SECONDS
        except QuorateError as error:
            if self.has_options:
                logger.error(
                    "the declared options of this worker's tasks were not stored in the cluster: "
                    "%s",
                    error,
                )
        return 0.0
