"""Tracks the child jobs and workflows that a running job has submitted.

Cancelling a job also cancels its children. A child has a key that starts with the parent's id, or
has no key and is being awaited by the parent. When the parent is retried, its failed children run
again instead of returning their old failure. A durable function that only resumes keeps them.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from msgspec.structs import replace

from ..errors import ClientClosed, QuorateError
from .connection.sync_async_bridge import RUNNER
from .current_job import CURRENT, RunningJob
from .job_request_builder import JobRequest
from .job_tenant import outside_tenant
from .replayed_submissions import follows_failure, is_replaying
from .submission_batching import is_new, submit_all
from .transport import Transport
lazy from .resources.jobs import Jobs

KEYLESS_MAX = 100_000  # A job that submits more than this is unlikely to wait for them.
UNSUCCESSFUL = ("failed", "cancelled", "skipped")

EndAll = Callable[[list[str]], Awaitable[Any]]
_cancel_tasks: set[asyncio.Task[None]] = (
    set()
)  # The event loop holds only weak references to tasks.


class ChildJobs:
    """The ids of the children that one attempt has submitted through one client."""

    def __init__(self, end: EndAll) -> None:
        self.own: dict[str, None] = {}
        self.keyless: dict[str, None] = {}
        self._cancel = end
        # A blocking client starts its event loop only if there is something to cancel.
        self._home_loop = RUNNER.get() or asyncio.get_running_loop()

    def end(self) -> None:
        """Starts cancelling the children and returns at once. Any thread may call this."""
        if self.own:
            home = self._home_loop
            with suppress(RuntimeError, ClientClosed):  # the loop has ended
                loop = home if isinstance(home, asyncio.AbstractEventLoop) else home.loop
                loop.call_soon_threadsafe(self._start_cancel_task, list(self.own))

    def _start_cancel_task(self, ids: list[str]) -> None:
        task = asyncio.create_task(self._cancel_all(ids))
        _cancel_tasks.add(task)
        task.add_done_callback(_cancel_tasks.discard)

    async def _cancel_all(self, ids: list[str]) -> None:
        # The caller of `end` may be another job, and a child may be outside the tenant.
        with suppress(QuorateError), outside_tenant():
            await self._cancel(ids)


def _current_job() -> RunningJob | None:
    get_context = CURRENT.get(None)
    return None if get_context is None else get_context()


def is_retry_attempt() -> bool:
    """Returns whether the caller runs inside a job that is past its first attempt."""
    job = _current_job()
    return job is not None and job.attempt > 1


def track_children(end: EndAll, started: Iterable[tuple[str, str | None]]) -> None:
    """Records submitted (id, key) pairs as children of the current job, so that they are cancelled
    with it. A child's key starts with the job's id. A submission without a key counts only while it
    is awaited. Does nothing outside a job."""
    job = _current_job()
    if job is None:
        return
    children = job.offspring.get(end)
    if children is None:
        children = job.offspring[end] = ChildJobs(end)
    for child_id, key in started:
        if key is None:
            if len(children.keyless) < KEYLESS_MAX:
                children.keyless[child_id] = None
        elif key.startswith(job.job_id) and not key[len(job.job_id) :][:1].isalnum():
            children.own[child_id] = None


@contextmanager
def as_awaited_child(end: EndAll, each: str) -> Iterator[None]:
    """Treats a keyless submission as a child while the current job waits for it in this block."""
    job = _current_job()
    children = None if job is None else job.offspring.get(end)
    if children is None or each not in children.keyless:
        yield
        return
    children.own[each] = None
    try:
        yield
    finally:
        children.own.pop(each, None)


async def register_child_jobs(
    jobs: Jobs, transport: Transport, requests: Sequence[JobRequest], ids: list[str]
) -> list[str]:
    """Records submitted jobs as children of the current job, and returns their ids. If the current
    job is a retry, jobs that were found by key and had failed are submitted again."""
    if CURRENT.get(None) is None:
        return ids
    if is_retry_attempt() and (failed := await _failed_positions(jobs, requests, ids)):
        ids = await _run_again(jobs, transport, requests, ids, failed)
    keys = (request.unique_key for request in requests)
    track_children(jobs.cancel_many, zip(ids, keys, strict=True))
    return ids


async def _failed_positions(
    jobs: Jobs, requests: Sequence[JobRequest], ids: Sequence[str]
) -> list[int]:
    """Returns the positions of the requests that have found an unsuccessful job by its key."""
    existing_positions: dict[str, int] = {
        job_id: position
        for position, job_id in enumerate(ids)
        if not is_new(job_id) and requests[position].on_conflict in (None, "return")
    }
    statuses = await jobs.status_many(existing_positions) if existing_positions else ()
    return [
        existing_positions[item.id]
        for item in statuses
        if item.status in UNSUCCESSFUL and item.id in existing_positions
    ]


async def _run_again(
    jobs: Jobs,
    transport: Transport,
    requests: Sequence[JobRequest],
    ids: list[str],
    failed: list[int],
) -> list[str]:
    """Returns `ids` with new jobs at the `failed` positions, unless the parent merely resumes."""
    found = dict(enumerate(ids))
    if is_replaying():
        if not await follows_failure(transport):
            return ids
        # An ordinary submission is refused if the dead letter may have had effects.
        new_ids = await submit_all(transport, [requests[position] for position in failed])
        found.update(zip(failed, new_ids, strict=True))
        failed = await _failed_positions(jobs, requests, [*found.values()])
    # A job that died under release 0.7.0 or earlier still has its key.
    replacements = [replace(requests[position], on_conflict="replace") for position in failed]
    found.update(zip(failed, await submit_all(transport, replacements), strict=True))
    return [*found.values()]
