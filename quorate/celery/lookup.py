"""Asks the cluster what has become of a task: of a job by its id, of one that its caller named by a
tag, and of a step in a workflow, which may not have a job yet."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

from ..connection import blocking
from ..errors import AccessDenied, Conflict, NotFound, ResultTimeout, Unavailable
from ..views import JobView
from ..wire.workflows import StepView, WorkflowView
from . import progress, states
from .exceptions import ChordError, Retry, TaskRevokedError, exception_of, unreachable
from .serialization import decode

if TYPE_CHECKING:
    from ..client import Client
    from .app import Celery

T = TypeVar("T")

FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS = 0.05, 1.0
WAIT_SECONDS = 20.0  # of one request for the end of a workflow


class Place(msgspec.Struct, frozen=True):
    """A step. `is_body`: it waits for a group, whose failure is a ChordError."""

    workflow_id: str
    step: str
    is_body: bool = False


class Patience:
    """What is left of a timeout."""

    def __init__(self, seconds: float | None) -> None:
        self._until = None if seconds is None else time.monotonic() + seconds

    def left(self) -> float | None:
        return None if self._until is None else max(self._until - time.monotonic(), 0.0)

    def is_over(self) -> bool:
        return self.left() == 0.0


class Seen(msgspec.Struct):
    """A task at one moment, in Celery's terms."""

    state: str = states.PENDING
    output: Any = None
    error: BaseException | None = None
    name: str = ""
    queue: str | None = None
    worker: str | None = None
    finished_at: Any = None
    denied: AccessDenied | None = None  # the key may see the state only

    def value(self) -> Any:
        if self.denied is not None:
            raise self.denied
        return self.output if self.error is None else self.error


class Lookup:
    """For one task, in code without an event loop."""

    def __init__(self, app: Celery, task_id: str, place: Place | None) -> None:
        self._app = app
        self._id = task_id
        self._place = place
        self._job_id = task_id if task_id.isdecimal() else None
        self._ended: Seen | None = None

    def _run(self, work: Coroutine[Any, Any, T]) -> T:
        """Raises OperationalError, as sending does."""
        try:
            return self._app.scheduler.sync_parts()[1].call(work)
        except Unavailable as error:
            raise unreachable(error) from error

    @property
    def _client(self) -> Client:
        return self._app.scheduler.sync_parts()[0]

    def now(self) -> Seen:
        """As it is at this moment."""
        if self._ended is None:
            seen = self._run(self._look())
            if seen.state not in states.READY_STATES:
                return seen
            self._ended = seen
        return self._ended

    def end(self, timeout: float | None) -> Seen | None:
        """Once it has ended; None if that does not come in time."""
        if self._ended is None:
            self._ended = self._run(self._wait(Patience(timeout)))
        return self._ended

    async def _wait(self, patience: Patience) -> Seen | None:
        pause = FIRST_PAUSE_SECONDS
        while True:
            if self._job_id is not None and self._place is None:
                try:
                    job = await self._client.handle(self._job_id).wait(patience.left())
                    return await self._of_job(job)
                except ResultTimeout:
                    return None
                except NotFound:
                    pass  # as of any other id that nobody knows yet
            elif (seen := await self._look()).state in states.READY_STATES:
                return seen
            elif self._job_id is not None and not patience.is_over():
                with suppress(ResultTimeout, NotFound):
                    await self._client.handle(self._job_id).wait(patience.left())
                    continue
            if patience.is_over():
                return None
            left = patience.left()
            await blocking.sleep(pause if left is None else min(pause, left))
            pause = min(pause * 1.5, LONGEST_PAUSE_SECONDS)

    async def _look(self) -> Seen:
        if self._place is not None:
            try:
                view = await self._client.workflows.get(self._place.workflow_id)
                return await self._of_step(view, view.step(self._place.step))
            except (NotFound, KeyError):  # ended long ago: its job may still be known
                self._place = None
        job = await self._find()
        return Seen() if job is None else await self._of_job(job)

    async def _find(self) -> JobView | None:
        if self._job_id is not None:
            try:
                return await self._client.jobs.get(self._job_id)
            except NotFound:
                return None
        found = (await self._client.jobs.list(tag=tag_of(self._id), limit=1)).items
        if found:
            self._job_id = found[0].job_id
        return found[0] if found else None

    async def _of_job(self, job: JobView) -> Seen:
        seen = Seen(_state_of(job, self._app), None, None, job.name, job.queue, job.worker_id)
        seen.finished_at = job.finished_at
        if job.status == "completed":
            if job.output is None:
                try:
                    await self._client.transport.require_shown(job.job_id)
                except AccessDenied as denied:
                    seen.denied = denied
            seen.output = decode(await self._client.large_outputs.load(job.output))
        elif seen.state == states.REVOKED:
            is_expired = job.error_type == states.EXPIRED
            seen.error = TaskRevokedError(states.EXPIRED if is_expired else "revoked")
        elif seen.state == states.RETRY:
            seen.error = Retry(job.error_message or None)
        elif job.error_type is not None and seen.state in states.EXCEPTION_STATES:
            modules = [*await self._module_of(job), *self._app.modules_of(job.name)]
            seen.error = exception_of(job.error_type, job.error_message or "", modules)
        elif job.progress is not None and (told := progress.read(job.progress.message)):
            seen.state, seen.output = told
        return seen

    async def _module_of(self, job: JobView) -> list[str]:
        """Where the class of its exception is from, as the traceback in the job's log names it."""
        try:
            logs = await self._client.jobs.logs(job.job_id)
        except AccessDenied:
            return []
        text = logs[-1].text if logs else ""
        return re.findall(rf"^([\w.]+)\.{re.escape(job.error_type or '')}(?::|$)", text, re.M)[-1:]

    async def _of_step(self, view: WorkflowView, step: StepView) -> Seen:
        if step.job_id is not None:
            self._job_id = step.job_id
        if step.status == "completed" and step.output is not None:
            output = await self._client.workflows.large_outputs.load(step.output)
            return Seen(states.SUCCESS, decode(output), None, step.name, step.queue)
        if step.job_id is not None:
            return await self._of_job(await self._client.jobs.get(step.job_id))
        if step.status in ("skipped", "cancelled") or (view.finished and step.status == "waiting"):
            return await self._of_cause(view, step)
        return Seen(name=step.name, queue=step.queue)

    async def _of_cause(self, view: WorkflowView, step: StepView) -> Seen:
        """A step that does not run, as one before it has failed."""
        job_id = _failed_before(view, step)
        if job_id is not None:
            error = (await self._of_job(await self._client.jobs.get(job_id))).error
            if self._place is not None and self._place.is_body:
                error = ChordError(f"Dependency {job_id} raised {error!r}")
            return Seen(states.FAILURE, None, error, step.name, step.queue)
        told = TaskRevokedError("revoked" if view.status == "cancelled" else step.reason or "")
        return Seen(states.REVOKED, None, told, step.name, step.queue)

    def traceback(self) -> str | None:
        """The end of the job's log, from where the traceback begins."""
        if self.now().state not in states.EXCEPTION_STATES or self._job_id is None:
            return None
        logs = self._run(self._client.jobs.logs(self._job_id))
        text = logs[-1].text if logs else ""
        _, begin, rest = text.rpartition("Traceback (most recent call last)")
        return begin + rest if begin else None

    def revoke(self, *, terminate: bool) -> None:
        """Nothing happens to a task that has ended, as with Celery."""
        self._run(self._revoke(terminate))

    async def _revoke(self, terminate: bool) -> None:
        await self._look()  # a step may have its job by now
        job = await self._find()
        try:
            if job is None and self._place is not None:
                await self._client.workflows.cancel(self._place.workflow_id)
            elif job is not None and (terminate or job.status != "running"):
                await self._client.jobs.cancel(job.job_id)
        except (Conflict, NotFound):
            return


def _failed_before(view: WorkflowView, step: StepView) -> str | None:
    """The job whose failure has kept the step from running."""
    before = [edge.step for edge in step.after]
    for step_id in before:  # which grows meanwhile
        other = view.step(step_id)
        if other.status == "failed":
            return other.job_id
        before += [edge.step for edge in other.after if edge.step not in before]
    return None


def wait_for_all(lookups: Sequence[Lookup], patience: Patience) -> None:
    """Until each has ended, or one of the first has failed, or the time is up."""

    async def follow() -> None:
        await blocking.on_loop()
        waits = [asyncio.ensure_future(lookup._wait(patience)) for lookup in lookups]
        try:
            for lookup, wait in zip(lookups, waits, strict=True):
                lookup._ended = await wait
                if lookup._ended is None or lookup._ended.error is not None:
                    return
        finally:
            for wait in waits:
                wait.cancel()

    lookups = [lookup for lookup in lookups if lookup._ended is None]
    if lookups:
        lookups[0]._run(follow())


def tag_of(task_id: str) -> str:
    """By which a job is found whose id its caller has chosen."""
    return f"task_id:{task_id}"


def _state_of(job: JobView, app: Celery) -> str:
    if job.error_type == states.EXPIRED:
        return states.REVOKED
    if job.status in states.OF_STATUS:
        return states.OF_STATUS[job.status]
    if job.status == "running":
        return states.STARTED if app.tracks_started(job.name) else states.PENDING
    return states.RETRY if job.error_type else states.PENDING  # else it was handed back
