"""What a job has started for itself.

Work under a key that begins with the id of the job belongs to it, and so does what has no key while
the job waits for it: if the job is cancelled, that is, too. All else lives on by itself. A job that
is tried again does not get the old failure of what it had started: that runs again as well.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from ..errors import ClientClosed, QuorateError
from .batching import is_new, submit_all
from .connection.blocking import RUNNER
from .current_job import CURRENT, RunningJob
from .requests import JobRequest
from .transport import Transport

if TYPE_CHECKING:
    from .resources.jobs import Jobs

KEYLESS_MAX = 100_000  # that are known; who submits more than that hardly waits for them
BAD = ("failed", "cancelled", "skipped")

EndAll = Callable[[list[str]], Awaitable[Any]]
_ending: set[asyncio.Task[None]] = set()  # the loop keeps no task alive


class Offspring:
    """What one attempt has started with one client, by id."""

    def __init__(self, end: EndAll) -> None:
        self.own: dict[str, None] = {}
        self.keyless: dict[str, None] = {}
        self._end = end
        # A blocking client starts its event loop only if there is something to cancel.
        self._home = RUNNER.get() or asyncio.get_running_loop()

    def end(self) -> None:
        """From any thread; returns at once."""
        if self.own:
            home = self._home
            with suppress(RuntimeError, ClientClosed):  # the loop has ended
                loop = home if isinstance(home, asyncio.AbstractEventLoop) else home.loop
                loop.call_soon_threadsafe(self._begin_end, list(self.own))

    def _begin_end(self, ids: list[str]) -> None:
        task = asyncio.create_task(self._end_all(ids))
        _ending.add(task)
        task.add_done_callback(_ending.discard)

    async def _end_all(self, ids: list[str]) -> None:
        with suppress(QuorateError):
            await self._end(ids)


def _job() -> RunningJob | None:
    get_context = CURRENT.get(None)
    return None if get_context is None else get_context()


def is_repeated() -> bool:
    """Whether a job runs here that was tried before."""
    job = _job()
    return job is not None and job.attempt > 1


def claim(end: EndAll, started: Iterable[tuple[str, str | None]]) -> None:
    """Something was submitted here: ids and keys."""
    job = _job()
    if job is None:
        return
    found = job.offspring.get(end)
    if found is None:
        found = job.offspring[end] = Offspring(end)
    for each, key in started:
        if key is None:
            if len(found.keyless) < KEYLESS_MAX:
                found.keyless[each] = None
        elif key.startswith(job.job_id) and not key[len(job.job_id) :][:1].isalnum():
            found.own[each] = None


@contextmanager
def awaited(end: EndAll, each: str) -> Iterator[None]:
    """A job may wait here for what it has started."""
    job = _job()
    found = None if job is None else job.offspring.get(end)
    if found is None or each not in found.keyless:
        yield
        return
    found.own[each] = None
    try:
        yield
    finally:
        found.own.pop(each, None)


async def submitted(
    jobs: Jobs, transport: Transport, requests: Sequence[JobRequest], ids: list[str]
) -> list[str]:
    """Jobs that were submitted here, perhaps by a job. What it had started and has failed runs
    again."""
    if CURRENT.get(None) is None:
        return ids
    before: dict[str, int] = {
        job_id: place
        for place, job_id in enumerate(ids)
        if not is_new(job_id) and requests[place].on_conflict in (None, "return")
    }
    if before and is_repeated():
        told = await jobs.status_many(before)
        places = [before[item.id] for item in told if item.status in BAD and item.id in before]
        again = [replace(requests[place], on_conflict="replace") for place in places]
        ids = [*ids]
        for place, job_id in zip(places, await submit_all(transport, again), strict=True):
            ids[place] = job_id
    keys = (request.unique_key for request in requests)
    claim(jobs.cancel_many, zip(ids, keys, strict=True))
    return ids
