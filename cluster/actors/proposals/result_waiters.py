"""Wakes requests that wait for a job or workflow to end (`GET /v1/jobs/{id}?wait=`)."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Protocol

from cluster.machine.effects import Effects
from cluster.machine.reducers.workflows.views import is_over
from cluster.machine.state import State
from cluster.raft_state import RaftState


class FutureLike(Protocol):
    """A future, or an object with the same two methods."""

    def done(self) -> bool: ...
    def set_result(self, result: None, /) -> None: ...


class ResultWaiters:
    """Futures by job id, resolved from effects. Costs nothing while nobody waits."""

    def __init__(self, raft: RaftState) -> None:
        self._raft = raft
        self._watchers: dict[int, set[FutureLike]] = {}
        self.on_waiter: Callable[[int], None] = lambda job_id: None  # Called when a wait begins.
        raft.on_effects(self._on_effects, "jobs_finished", "others_ended", in_parts=True)
        raft.on_restored(self._on_restored)

    async def finished(self, job_id: int, timeout_s: float) -> bool:
        """Wait for a job to end. Return True if it has ended or is unknown, and False on
        timeout."""
        return job_id not in self._raft.state.tables.jobs or await self._wait_for_end(
            job_id, timeout_s
        )

    def watch(self, job_id: int, watcher: FutureLike) -> None:
        """Notify `watcher` once when this unfinished job ends. Unlike `finished`, this needs no
        task."""
        self._watchers.setdefault(job_id, set()).add(watcher)
        self.on_waiter(job_id)

    def has_waiter(self, job_id: int) -> bool:
        return job_id in self._watchers

    def unwatch(self, job_id: int, watcher: FutureLike) -> None:
        waiting = self._watchers.get(job_id)
        if waiting is not None:
            waiting.discard(watcher)
            if not waiting:
                del self._watchers[job_id]

    async def workflow_over(self, workflow_id: int, timeout_s: float) -> bool:
        """Wait for a workflow to end, and return False on timeout. Its id never equals a job's
        id."""
        if is_over(self._raft.state, workflow_id):
            return True
        return await self._wait_for_end(workflow_id, timeout_s)

    async def granted(self, name: str, owner: str, ticket: int, timeout_s: float) -> bool:
        """Wait until `owner` holds the lock or its ticket is resolved. Return False on timeout."""
        locks = self._raft.state.tables.locks.by_name
        if (row := locks.get(name)) is not None and row.find(owner) is not None:
            return True
        return await self._wait_for_end(ticket, timeout_s)

    async def _wait_for_end(self, job_id: int, timeout_s: float) -> bool:
        return await self.signalled((job_id,), timeout_s)

    async def signalled(self, ids: Sequence[int], timeout_s: float) -> bool:
        """Wait until one of these ids finishes as a job or appears in `Effects.others_ended`.

        Returns False on timeout. Installing a snapshot may also return True, so check the state.
        """
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        sets = {each: self._watchers.setdefault(each, set()) for each in ids}
        for each, waiting in sets.items():
            waiting.add(future)
            self.on_waiter(each)
        try:
            async with asyncio.timeout(timeout_s):
                await future
        except TimeoutError:
            return False
        finally:
            for each, waiting in sets.items():
                waiting.discard(future)
                # If the job was retried, its new waiters are in a different set, which must stay.
                if not waiting and self._watchers.get(each) is waiting:
                    del self._watchers[each]
        return True

    def _on_effects(self, effects: Effects, index: int) -> None:
        if self._watchers:
            for job_id in filter(self._watchers.__contains__, effects.jobs_finished.job_ids()):
                self._resolve(job_id)
            for workflow_id in effects.others_ended:
                self._resolve(workflow_id)

    def _on_restored(self, state: State) -> None:
        for job_id in list(self._watchers):
            if job_id not in state.tables.jobs:
                self._resolve(job_id)

    def _resolve(self, job_id: int) -> None:
        for future in self._watchers.pop(job_id, ()):
            if not future.done():
                future.set_result(None)  # For a fast connection, this is a `_LongPoll`.
