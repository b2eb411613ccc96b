"""/v1/queues and /v1/tasks: what waits, and what operators pause or bound."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TypeVar

from msgspec import UNSET, UnsetType

from ...wire.limits import BreakerRequest
from ...wire.parsing.job_fields import TaskOptions
from ...wire.queues import PurgedQueue, PurgeQueueRequest, QueueChange, QueuePauseRequest, QueueView
from ...wire.tasks import DeclareAnswer, DeclareRequest, NameChange, TaskNameView
from .base import MANY_SECONDS, Listed, Paged, Readable

__all__ = ["QueueView", "Queues", "TaskNameView", "TaskNames"]

T = TypeVar("T")


class Queues(Paged[QueueView], Readable[QueueView]):
    """A queue is there from its first job on, and empty before; what is said of it stays when it
    has no jobs."""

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
    ) -> QueueView:
        """Pauses, resumes or limits a queue; what is left out stays, None takes a limit away.

        `jobs_max` pending jobs, `concurrency` running ones, and a `rate` of starts: "100/s". The
        values of the key `fair_by` share the queue. Beside other queues it gets `weight` times as
        much of the workers' time. A job gets one priority more urgent for each `aging_seconds` that
        it waits; `by_deadline` starts the earliest deadline of a priority first. Jobs with the same
        value of the key `sticky_by` go to the same worker while it has a free slot."""
        body = QueueChange(
            paused=_given(paused), note=_given(note), jobs_max=jobs_max, concurrency=concurrency,
            rate=rate, burst=burst, fair_by=fair_by, weight=weight, aging_seconds=aging_seconds,
            by_deadline=by_deadline, sticky_by=sticky_by,
        )  # fmt: skip
        return await self._ask(QueueView, "PATCH", self._at(name), body)

    async def pause(self, name: str, *, note: str | None = None) -> QueueView:
        """Starts nothing more of the queue; what runs goes on."""
        return await self.change(name, paused=True, note=note)

    async def resume(self, name: str) -> QueueView:
        return await self.change(name, paused=False)

    async def purge(self, name: str) -> int:
        """Cancels all that is pending in the queue; how many jobs that were."""
        return (await self.purged(name)).cancelled

    async def purged(
        self, name: str, *, tell: Callable[[int], object] = lambda jobs: None
    ) -> PurgedQueue:
        """As `purge`, with the id by which it can be undone. `tell` hears how many jobs are
        cancelled so far."""
        told = PurgedQueue(0, more=True)
        while told.more:
            body = PurgeQueueRequest(undo=told.undo)
            path = self._at(name, "purge")
            part = await self._ask(
                PurgedQueue, "POST", path, body, replayable=False, answer_seconds=MANY_SECONDS
            )
            undo = told.undo or part.undo
            told = PurgedQueue(told.cancelled + part.cancelled, part.more, undo)
            tell(told.cancelled)
        return told


class TaskNames(Listed[TaskNameView], Readable[TaskNameView]):
    """All jobs of one name, whatever their queue. The list has the tasks that are paused,
    limited or have declared options."""

    path, view = "tasks", TaskNameView

    async def change(
        self,
        name: str,
        *,
        paused: bool | None = None,
        note: str | None = None,
        concurrency: int | UnsetType | None = UNSET,
        rate: str | UnsetType | None = UNSET,
        burst: int | UnsetType | None = UNSET,
        breaker: int | UnsetType | None = UNSET,
        probe_seconds: float | UnsetType | None = UNSET,
    ) -> TaskNameView:
        """As `Queues.change`. After as many failures in a row as `breaker` says that mean an
        outage, jobs are held back, and every `probe_seconds` (30) one tries."""
        body = NameChange(
            paused=_given(paused), note=_given(note), concurrency=concurrency, rate=rate,
            burst=burst, breaker=breaker, probe_seconds=probe_seconds,
        )  # fmt: skip
        return await self._ask(TaskNameView, "PATCH", self._at(name), body)

    async def pause(self, name: str, *, note: str | None = None) -> TaskNameView:
        """Starts no more jobs of this name; what runs goes on."""
        return await self._post(name, "pause", QueuePauseRequest(note))

    async def resume(self, name: str) -> TaskNameView:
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
        return await self._ask(DeclareAnswer, "POST", f"/v1/{self.path}", body)

    async def forget(self, name: str) -> None:
        """Deletes the declared options of a task. The next worker that starts with the task
        declares them again."""
        await self._transport.request("DELETE", self._at(name, "options"))

    async def open_breaker(self, name: str, *, note: str = "") -> TaskNameView:
        """Holds jobs of this name back; one at a time tries, until one succeeds."""
        return await self._post(name, "breaker", BreakerRequest(True, note))

    async def close_breaker(self, name: str) -> TaskNameView:
        """Starts jobs of this name again at once."""
        return await self._post(name, "breaker", BreakerRequest(False))

    async def _post(self, name: str, verb: str, body: object) -> TaskNameView:
        return await self._ask(TaskNameView, "POST", self._at(name, verb), body)


def _given(value: T | None) -> T | UnsetType:
    return UNSET if value is None else value
