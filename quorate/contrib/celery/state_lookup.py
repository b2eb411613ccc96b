"""Finds the job or record that decides the state of a task, and translates it into Celery's terms.

`task_ids.py` explains how a task id leads to a job, and `states_beyond_job_status.py` where states
are stored.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import msgspec

from ...clients.response_types import JobView
from ...clients.sync import LoopThread
from ...errors import AccessDenied, Conflict, NotFound, ResultTimeout
from . import states, states_beyond_job_status
from . import states_beyond_job_status as records
from . import task_ids as ids
from .exceptions import TaskRevokedError
from .request import STATE, ending
from .serialization import decode
from .states_beyond_job_status import MOVED, State, Store

if TYPE_CHECKING:
    from .app import Celery

FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS = 0.02, 1.0
SEARCHES_MAX = 16  # The most results of a group that are polled by tag at a time.


class Countdown:
    """The remaining time of a timeout."""

    def __init__(self, seconds: float | None) -> None:
        self._deadline = None if seconds is None else time.monotonic() + seconds

    def remaining(self) -> float | None:
        return None if self._deadline is None else max(self._deadline - time.monotonic(), 0.0)

    def is_over(self) -> bool:
        return self.remaining() == 0.0


class ObservedState(msgspec.Struct):
    """The state of a task at one time."""

    state: str = states.PENDING
    output: Any = None  # The return value, the exception, or the `meta` of a custom state.
    traceback: str | None = None
    name: str = ""
    queue: str | None = None
    worker: str | None = None
    finished_at: Any = None
    denied: AccessDenied | None = None  # The key may see only the state.

    def value(self) -> Any:
        if self.denied is not None:
            raise self.denied
        return self.output

    def take(self, state: State) -> None:
        self.state, self.output = state["state"], records.value_in(state)
        self.traceback = state.get("traceback")


class Lookup:
    """Reads, awaits or revokes one task, for code without an event loop.

    `job_id` is the id of the job that was submitted for the task, if it is known.
    """

    def __init__(self, app: Celery, task_id: str, job_id: str | None = None) -> None:
        self._app = app
        self._id = task_id
        self._job_id = job_id
        self._final_state: ObservedState | None = None

    @property
    def _store(self) -> Store:
        return Store(self._app)

    def _in_memory_state(self) -> ObservedState | None:
        """Returns the task's state if its hooks are running here. Celery stores a task's state
        before it calls the hooks. Here the state is stored when the job ends, so the hooks get it
        from memory."""
        if (request := ending(self._id)) is None:
            return None
        outcome = request.outcome
        observed = ObservedState(outcome.state, name=request.task, worker=request.hostname)
        observed.queue = (request.delivery_info or {}).get("routing_key")
        if outcome.state == states.SUCCESS:
            observed.output = decode(request.stored_result)
        else:
            cause = getattr(outcome.value, "exc", None) if outcome.state == states.RETRY else None
            observed.output, observed.traceback = cause or outcome.value, outcome.info.traceback
        if outcome.state != states.RETRY:
            observed.finished_at = datetime.now(UTC)
        return observed

    def now(self) -> ObservedState:
        if (in_memory := self._in_memory_state()) is not None:
            return in_memory
        if self._final_state is None:
            observed = self._store.run(self._poll())
            if observed.state not in states.READY_STATES:
                return observed
            self._final_state = observed
        return self._final_state

    def end(self, timeout: float | None) -> ObservedState | None:
        """Waits for a final state. Returns None after the timeout."""
        if (in_memory := self._in_memory_state()) is not None and in_memory.state != states.RETRY:
            return in_memory
        if self._final_state is None:
            self._final_state = self._store.run(self._wait(Countdown(timeout)))
        return self._final_state

    def traceback(self) -> str | None:
        return self.now().traceback

    async def _poll(self) -> ObservedState:
        return await self._state_of(await self._find())

    async def _wait(self, countdown: Countdown) -> ObservedState | None:
        pause, client = FIRST_PAUSE_SECONDS, self._store.client
        job = None
        if self._job_id is not None:
            with suppress(ResultTimeout, NotFound):
                job = await client.handle(self._job_id).wait(countdown.remaining())
        while True:
            job = job or await self._find()
            if job is not None and not job.finished and job.name != STATE:
                try:
                    job = await client.handle(job.job_id).wait(countdown.remaining())
                except ResultTimeout:
                    return None
                except NotFound:
                    job = None
            if job is not None and await self._is_void(job):
                job = await self._find()
            if (observed := await self._state_of(job)).state in states.READY_STATES:
                return observed
            if countdown.is_over():
                return None
            job, remaining = None, countdown.remaining()
            await LoopThread.pause(pause if remaining is None else min(pause, remaining))
            pause = min(pause * 1.3, LONGEST_PAUSE_SECONDS)

    async def _find(self) -> JobView | None:
        store = self._store
        named_job = await self._named_job()
        if named_job is not None and not await self._is_void(named_job):
            is_open = self._job_id is not None or not named_job.finished
            if is_open or not await store.has_record(self._id):
                return named_job
        self._job_id = None
        jobs = await store.jobs_of(self._id)
        for job in [*jobs, *([named_job] if named_job else [])]:
            if not await self._is_void(job):
                return job
        return None

    async def _named_job(self) -> JobView | None:
        """Returns the job that `job_id` or the task id names, or None. This needs no search
        by tag.
        """
        job_id, store = self._job_id or ids.job_id_in(self._id), self._store
        if job_id is None:
            return None
        try:
            job = await store.client.jobs.get(job_id)
        except NotFound:
            return None
        if self._job_id is not None or job.payload is None:  # The key may not see payloads.
            return job
        is_same = ids.task_id_of(await store.message_in(job), job_id) == self._id
        return job if is_same and job.name != STATE else None

    async def _is_void(self, job: JobView) -> bool:
        """Returns whether the job must be ignored when the state of its task is determined."""
        if job.name == STATE:
            return job.payload is not None and "void" in await self._store.record_in(job)
        if job.status == "skipped":  # The job that sent it has failed, and that failure counts.
            return (await self._store.message_in(job)).is_continuation
        return (records.state_in_output(job.output) or {}).get("state") == MOVED

    async def _state_of(self, job: JobView | None) -> ObservedState:
        store, observed = self._store, ObservedState()
        if job is None:
            return observed
        if job.name == STATE:
            observed.take(await store.record_in(job))
            return observed
        observed.name, observed.queue, observed.worker = job.name, job.queue, job.worker_id
        observed.finished_at = job.finished_at
        if job.status == "completed":
            await self._read_output(job, observed)
        elif job.finished:
            observed.take(await store.failure_of(job))
        elif (state := await self._live_state(job)) is not None:
            observed.take(state)
        return observed

    async def _read_output(self, job: JobView, observed: ObservedState) -> None:
        client = self._store.client
        if job.output is None:
            try:
                await client.transport.require_shown(job.job_id)
            except AccessDenied as denied:
                observed.denied = denied
        output = await client.large_outputs.load(job.output)
        if (state := records.state_in_output(output)) is not None:
            observed.take(state)
        else:
            observed.state, observed.output = states.SUCCESS, decode(output)

    async def _live_state(self, job: JobView) -> State | None:
        store, is_running = self._store, job.status == "running"
        if (
            is_running
            and job.progress
            and (state := states_beyond_job_status.state_from_progress(job.progress.message))
        ):
            if "record" in state:
                return await store.record_in(await store.client.jobs.get(state["record"]))
            return state
        if is_running and self._app.tracks_started(job.name):
            return {"state": states.STARTED, "meta": {"hostname": job.worker_id}}
        if job.attempt > is_running:
            state, _ = await store.log_of(job)
            if state is not None and state["state"] == states.RETRY:
                return state
        error = (await store.message_in(job)).retry_error
        return None if error is None else {"state": states.RETRY, "error": error}

    def revoke(self, *, terminate: bool) -> None:
        """Revokes a task. As in Celery, this does nothing to a task that has ended."""
        self._store.run(self._revoke(terminate))

    async def _revoke(self, terminate: bool) -> None:
        job = await self._find()
        if await self._cancel(job, terminate):
            return
        # The task has no job yet, or runs and may retry. A worker reads the record before it starts
        # the task. A job that appeared before the record was written is cancelled afterwards.
        state = records.state_of(states.REVOKED, TaskRevokedError("revoked"))
        if job is not None and job.name != STATE:
            state["void"] = True  # A running task keeps its state.
        store = Store(self._app, None if job is None else job.queue)
        await store.write_revocation(self._id, state)
        if job is None:
            job = next((each for each in await store.jobs_of(self._id) if each.name != STATE), None)
            if job is not None and job.status == "running" and not terminate:
                await store.write_revocation(self._id, {**state, "void": True})
        else:
            job = await self._find()
        await self._cancel(job, terminate)

    async def _cancel(self, job: JobView | None, terminate: bool) -> bool:
        """Cancels the task's job if possible, and returns whether the task can no longer start."""
        if job is None or (job.status == "running" and not terminate):
            return False
        if job.name == STATE:
            return (await self._state_of(job)).state in states.READY_STATES
        if not job.finished:
            try:
                await self._store.client.jobs.cancel(job.job_id)
            except (Conflict, NotFound):  # It has just ended, perhaps in favour of a new job.
                return await self._cancel(await self._find(), terminate)
        return True

    def forget(self) -> None:
        observed = self.now()
        if observed.finished_at is not None or observed.state in states.READY_STATES:
            store = Store(self._app, observed.queue)
            store.run(store.write([self._id], {"state": states.PENDING}, key_days=1))
            self._final_state = self._job_id = None


def wait_for_all(lookups: Sequence[Lookup], countdown: Countdown) -> None:
    """Waits until all tasks have ended, one of them has failed, or the time is up."""

    async def follow() -> None:
        searches = asyncio.Semaphore(SEARCHES_MAX)

        async def wait_for(lookup: Lookup) -> ObservedState | None:
            if lookup._job_id is not None:
                return await lookup._wait(countdown)
            async with searches:
                return await lookup._wait(countdown)

        waits = [asyncio.ensure_future(wait_for(lookup)) for lookup in lookups]
        try:
            for lookup, wait in zip(lookups, waits, strict=True):
                lookup._final_state = await wait
                if lookup._final_state is None or lookup._final_state.state != states.SUCCESS:
                    return
        finally:
            for wait in waits:
                wait.cancel()

    lookups = [
        lookup for lookup in lookups if lookup._final_state is None and not ending(lookup._id)
    ]
    if lookups:
        lookups[0]._store.run(follow(), on_loop=True)
