"""`client.queues` and `client.task_names`: inspect, pause and limit queues and tasks."""

from collections.abc import Callable, Mapping, Sequence
from typing import Literal

from msgspec import UNSET, UnsetType

from ...wire.cluster import CELL_HEADER
from ...wire.limits import BreakerRequest
from ...wire.parsing.job_fields import TaskOptions
from ...wire.queues import PurgedQueue, PurgeQueueRequest, QueueChange, QueuePauseRequest, QueueView
from ...wire.tasks import DeclareAnswer, DeclareRequest, NameChange, TaskNameView
from ..schedule_options import Window, time_range_fields
from ..transport import Transport
from .base import MANY_SECONDS, Listable, Pageable, Readable

__all__ = ["QueueView", "Queues", "TaskNameView", "TaskNames"]


class Queues(Pageable[QueueView], Readable[QueueView]):
    """Manages queues. Queues need not be created: an unused name reads as an empty queue. A queue
    keeps its settings while it has no jobs."""

    path, view = "queues", QueueView

    async def change(
        self,
        name: str,
        *,
        paused: bool | None = None,
        note: str | None = None,
        jobs_max: int | UnsetType | None = UNSET,
        concurrency: int | UnsetType | None = UNSET,
        rate: str | UnsetType | None = UNSET,
        burst: int | UnsetType | None = UNSET,
        fair_by: str | UnsetType | None = UNSET,
        weight: int | UnsetType | None = UNSET,
        aging_seconds: float | UnsetType | None = UNSET,
        by_deadline: bool | UnsetType = UNSET,
        sticky_by: str | UnsetType | None = UNSET,
        windows: str | Sequence[Window] | UnsetType | None = UNSET,
        timezone: str | UnsetType | None = UNSET,
    ) -> QueueView:
        """Changes a queue's settings. Omitted settings stay as they are, and None removes a limit.

        Args:
            jobs_max: The most pending jobs.
            concurrency: The most running jobs.
            rate: The highest rate of job starts, such as "100/s".
            fair_by: The key whose values share the queue fairly.
            weight: The queue's share of worker time, relative to other queues.
            aging_seconds: A job gains one priority level each time it has waited this long.
            by_deadline: Within a priority, start the job with the earliest deadline first.
            sticky_by: Jobs with the same value of this key go to the same worker while it has a
                free slot.
            windows: When new jobs may start: "off_peak", pairs of local times, or strings such as
                "22:00-06:00" and "sat,sun@00:00-24:00". Begun functions and undos always continue.
            timezone: The time zone of `windows`, which is UTC by default.
        """
        ranges = windows if windows is UNSET or windows is None else time_range_fields(windows)
        body = QueueChange(
            paused=_none_to_unset(paused),
            note=_none_to_unset(note),
            jobs_max=jobs_max,
            concurrency=concurrency,
            rate=rate,
            burst=burst,
            fair_by=fair_by,
            weight=weight,
            aging_seconds=aging_seconds,
            by_deadline=by_deadline,
            sticky_by=sticky_by,
            windows=ranges,
            timezone=timezone,
        )
        return await self._request(
            QueueView, "PATCH", self._item_path(name), body, headers=_chosen_cell(self._transport)
        )

    async def pause(self, name: str, *, note: str | None = None) -> QueueView:
        """Stops starting jobs from the queue. Running jobs continue."""
        return await self.change(name, paused=True, note=note)

    async def resume(self, name: str) -> QueueView:
        """Starts jobs from the queue again, after `pause`."""
        return await self.change(name, paused=False)

    async def purge(self, name: str) -> int:
        """Cancels all pending jobs in the queue and returns their number."""
        return (await self.purged(name)).cancelled

    async def purged(
        self, name: str, *, tell: Callable[[int], object] = lambda jobs: None
    ) -> PurgedQueue:
        """Purges the queue like `purge`, and also returns the undo id. `tell` is called with the
        number of jobs cancelled so far."""
        total = PurgedQueue(0, more=True)
        while total.more:
            body = PurgeQueueRequest(undo=total.undo)
            path = self._item_path(name, "purge")
            part = await self._request(
                PurgedQueue, "POST", path, body, replayable=False, answer_seconds=MANY_SECONDS
            )
            undo = total.undo or part.undo
            total = PurgedQueue(total.cancelled + part.cancelled, part.more, undo)
            tell(total.cancelled)
        return total


class TaskNames(Listable[TaskNameView], Readable[TaskNameView]):
    """Manages settings per task name, across all queues. `list` returns the tasks of each
    application's current release, and other tasks that are paused, limited or have options."""

    path, view = "tasks", TaskNameView

    async def change(
        self,
        name: str,
        *,
        paused: bool | None = None,
        note: str | None = None,
        concurrency: int | Literal["unlimited"] | UnsetType | None = UNSET,
        rate: str | UnsetType | None = UNSET,
        burst: int | UnsetType | None = UNSET,
        breaker: int | Literal["unlimited"] | UnsetType | None = UNSET,
        probe_seconds: float | UnsetType | None = UNSET,
        adaptive: bool | None = None,
    ) -> TaskNameView:
        """Changes a task's settings, as `Queues.change` does for a queue. A limit overrides the one
        that the code declares, also with "unlimited". None removes the override.

        Args:
            breaker: Open the circuit breaker after this many consecutive failures that indicate an
                outage.
            probe_seconds: How often an open breaker lets one job through. The default is 30.
            adaptive: If True, outage errors lower the concurrency limit, and successes raise it
                again, between 1 and `concurrency`.
        """
        body = NameChange(
            paused=_none_to_unset(paused),
            note=_none_to_unset(note),
            concurrency=concurrency,
            rate=rate,
            burst=burst,
            breaker=breaker,
            probe_seconds=probe_seconds,
            adaptive=_none_to_unset(adaptive),
        )
        return await self._request(
            TaskNameView,
            "PATCH",
            self._item_path(name),
            body,
            headers=_chosen_cell(self._transport),
        )

    async def pause(self, name: str, *, note: str | None = None) -> TaskNameView:
        """Stops starting jobs of this task. Running jobs continue."""
        return await self._post(name, "pause", QueuePauseRequest(note))

    async def resume(self, name: str) -> TaskNameView:
        """Starts jobs of this task again, after `pause`."""
        return await self._post(name, "resume", {})

    async def declare(
        self,
        tasks: Mapping[str, TaskOptions],
        *,
        queues: Sequence[str],
        release: str | None = None,
        replace: bool = True,
    ) -> DeclareAnswer:
        """Stores the default options of tasks for these queues. Workers call this when they
        start."""
        body = DeclareRequest(dict(tasks), [*queues], release, replace)
        return await self._request(DeclareAnswer, "POST", f"/v1/{self.path}", body)

    async def forget(self, name: str) -> None:
        """Deletes the declared options of a task. The next worker that starts with the task
        declares them again."""
        await self._transport.request("DELETE", self._item_path(name, "options"))

    async def open_breaker(self, name: str, *, note: str = "") -> TaskNameView:
        """Opens the task's circuit breaker. Its jobs wait, except for one probe at a time, until a
        probe succeeds."""
        return await self._post(name, "breaker", BreakerRequest(True, note))

    async def close_breaker(self, name: str) -> TaskNameView:
        """Closes the task's circuit breaker, so that its jobs start again at once."""
        return await self._post(name, "breaker", BreakerRequest(False))

    async def _post(self, name: str, verb: str, body: object) -> TaskNameView:
        return await self._request(TaskNameView, "POST", self._item_path(name, verb), body)


def _none_to_unset[T](value: T | None) -> T | UnsetType:
    return UNSET if value is None else value


def _chosen_cell(transport: Transport) -> dict[str, str] | None:
    """Without an API key, only this header tells a node that a limit is meant for one cell."""
    credentials = transport.credentials
    return {CELL_HEADER: credentials.cell} if credentials.cell and not credentials.key() else None
