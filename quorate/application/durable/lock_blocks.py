"""Keeps a durable function on its worker while it is inside an `app.lock` block.

Such a lock ends with a suspension, and a replay would continue with values that it has read under
the earlier lock. If a wait cannot end within the attempt, the job therefore stops until an operator
accepts that. A function that is still replaying has lost its lock before, and may be suspended,
unless it was interrupted: the cluster has then reserved the lock for it.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import partial
from typing import NoReturn

from msgspec import json

from ...clients.stranded_waits import OpenWait, job_lacks_worker
from ...wire.durable import decision_name
from ...wire.durable_values import RefusedResult
from . import step_names as names
from .refused_results import ACCEPT, Refusals
lazy from ...clients.transport import Transport
lazy from ..context import Context
lazy from .attempt_status import AttemptStatus
lazy from .background_work import BackgroundWork
lazy from .open_call import OpenCall
lazy from .step_journal import StepJournal
lazy from .step_store_interface import Store

LOCK_LOST = "(lock lost)"  # The part of a name that marks the stop at a wait.
OUTLASTS = "it would outlast the attempt's `timeout`"
STRANDED = "its worker has stopped, and no other worker could run the job that it waits for"


class LockBlocks:
    """The `app.lock` blocks of one attempt."""

    def __init__(
        self,
        context: Context,
        store: Store,
        journal: StepJournal,
        status: AttemptStatus,
        refusals: Refusals,
        background: BackgroundWork,
    ) -> None:
        self._context = context
        self._store = store
        self._journal = journal
        self._status = status
        self._refusals = refusals
        self._background = background
        self._is_losing_lock = False

    @property
    def must_stay(self) -> bool:
        has_kept_lock = self._status.is_live or self._journal.was_interrupted
        return has_kept_lock and bool(self._context._lock_blocks)

    async def stop_at(self, key: bytes, cause: str) -> NoReturn:
        """Stops the job at the wait with this name."""
        problem = (
            f"{names.format_key(key)!r} has lost the lock of its `app.lock` block, because "
            f"{cause}. Replace the block with the task's option `locks=`, which lasts through "
            f"waits. Continue this job with {ACCEPT} if its values are still valid."
        )
        refusal = RefusedResult(json.decode(decision_name(key, LOCK_LOST)), problem)
        await self._refusals.save(refusal, self._journal.known)
        await self._status.stop_after_running_steps(problem)

    def stop_soon(self, open_calls: Collection[OpenCall], cause: str) -> None:
        """Stops the job at one of its open calls, from outside its code."""
        if open_calls and not (self._is_losing_lock or self._status.is_refused):
            self._is_losing_lock = True
            call = max(open_calls, key=lambda each: each.state == "waiting")
            self._background.spawn(self.stop_at(call.key, cause))

    async def require_accepted(self, key: bytes) -> None:
        """Stops a replay at the wait that has lost its lock, unless an operator accepts that."""
        journal = self._journal
        key = decision_name(key, LOCK_LOST)
        if (found := journal.refusals.get(key)) is None or journal.cancellation:
            return
        record, refusal = found
        if not journal.is_accepted(record):
            await self._status.stop_after_running_steps(refusal.problem)
        self._refusals.settle(key)
        del journal.refusals[key]

    @contextmanager
    def awaiting_call(self) -> Iterator[None]:
        """Marks a call inside a lock block. The caller stays, so the called job may need the
        caller's slot in a pool, or lack a worker during a shutdown."""
        context = self._context
        if not context._lock_blocks or context._task is None:
            yield
            return
        wait = OpenWait(partial(self._calls_lack_worker, context._task.app.client.transport))
        context._open_waits[wait] = None
        if context.keeps_slot:
            context._waits_for_lock(+1)
        try:
            yield
        finally:
            if context.keeps_slot:
                context._waits_for_lock(-1)
            wait.is_over = True
            del context._open_waits[wait]

    async def _calls_lack_worker(self, transport: Transport) -> bool:
        answer = await self._store.read(self._journal.known)
        job_ids = [each.job_id for each in answer.items if each.job_id]
        return any([await job_lacks_worker(transport, job_id) for job_id in job_ids])
