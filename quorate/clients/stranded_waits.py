"""Finds out whether a job on a stopping worker waits for work that no worker can take.

A stopping worker takes no new jobs. If it is the only worker, a parent would wait for its children
until its timeout, and the worker would wait for the parent. A wait only registers here. The cluster
is asked once the worker wants its jobs to leave.

A wait for a lock is stranded if a suspended function retains the lock, and no worker can resume it.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar, copy_context
from functools import partial

from ..errors import QuorateError
from ..wire.jobs import FoundJobs, JobView, Why
from ..wire.locks import LockView
from ..wire.workflows import WorkflowView
from .connection.sync_async_bridge import switch_to_loop
from .connection.url_paths import path_of
from .current_job import CURRENT
from .response_types import read
from .transport import Transport

Check = Callable[[Transport, str], Awaitable[bool]]


class OpenWait:
    """A job's wait for a job, a workflow or a lock. `check_count` lets waits take turns."""

    def __init__(self, lacks_worker: Callable[[], Awaitable[bool]]) -> None:
        self.check_count = 0
        self.is_over = False
        self._lacks_worker = lacks_worker
        self._loop = asyncio.get_running_loop()
        self._variables = copy_context()  # They hold the job's tenant.
        self._task: asyncio.Task[None] | None = None

    def get[T](self, variable: ContextVar[T]) -> T | None:
        """Returns the value that a context variable has in the waiting code."""
        return self._variables.get(variable)

    def check(self, on_stranded: Callable[[], None]) -> None:
        """Starts asking the cluster and returns at once. Any thread may call this."""
        self.check_count += 1
        with suppress(RuntimeError):  # the loop has ended
            self._loop.call_soon_threadsafe(
                self._start, on_stranded, context=self._variables.copy()
            )

    def _start(self, on_stranded: Callable[[], None]) -> None:
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._ask(on_stranded))

    async def _ask(self, on_stranded: Callable[[], None]) -> None:
        with suppress(QuorateError):  # The worker asks again.
            if await self._lacks_worker() and not self.is_over:
                on_stranded()


@asynccontextmanager
async def awaiting(lacks_worker: Check, transport: Transport, target: str) -> AsyncIterator[None]:
    """Registers the block as a wait of the current job. Does nothing outside a job."""
    get_context = CURRENT.get(None)
    if get_context is None:
        yield
        return
    await switch_to_loop()  # A thread cannot be interrupted while it reads from a socket.
    waits, wait = get_context()._open_waits, OpenWait(partial(lacks_worker, transport, target))
    waits[wait] = None
    try:
        yield
    finally:
        wait.is_over = True
        del waits[wait]


async def job_lacks_worker(transport: Transport, job_id: str) -> bool:
    job = await _get(transport, JobView, path_of("jobs", job_id))
    if job.status != "pending" or job.reason in ("ready", "no_worker", "stopped"):
        return job.reason in ("no_worker", "stopped")
    why = await _get(transport, Why, path_of("jobs", job_id, "why"))  # It lists every reason.
    return any(obstacle.gate == "no_worker" for obstacle in why.obstacles)


async def workflow_lacks_worker(transport: Transport, workflow_id: str) -> bool:
    workflow = await _get(transport, WorkflowView, path_of("workflows", workflow_id))
    job_ids: list[str | None] = []
    for step in workflow.steps:
        if step.undo is not None and step.undo.status == "running":
            job_ids.append(step.undo.job_id)
        elif step.status == "running" and step.counts is None:
            job_ids.append(step.job_id)
        elif step.status == "running":
            tag = f"workflow:{workflow_id}/{step.id}"
            items = await _get(transport, FoundJobs, "/v1/jobs", status="pending", tag=tag, limit=1)
            job_ids += [job.id for job in items.items]
    return any([await job_lacks_worker(transport, job_id) for job_id in job_ids if job_id])


async def holder_lacks_worker(transport: Transport, name: str) -> bool:
    lock = await _get(transport, LockView, path_of("locks", name))
    for holder in lock.holders:
        is_lease = holder.expires_at is not None
        if is_lease or not await job_lacks_worker(transport, holder.owner.removeprefix("job ")):
            return False
    return bool(lock.holders)


async def _get[T](transport: Transport, view: type[T], path: str, **params: object) -> T:
    response = await transport.request("GET", path, params=params)
    return read(response.body, view, "GET")
