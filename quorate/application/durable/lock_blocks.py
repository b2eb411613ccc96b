"""Keeps a durable function on its worker while it is inside an `app.lock` block.

Such a lock ends with a suspension, and a replay would continue with values that it has read under
the earlier lock. If a wait cannot end within the attempt, the job therefore stops until an operator
accepts that. A function that is still replaying has lost its lock before, and may be suspended,
unless it was interrupted: the cluster has then reserved the lock for it.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import NoReturn

from msgspec import json

from ...clients.stranded_waits import OpenWait, job_lacks_worker
from ...wire.durable import decision_name
from ...wire.durable_values import RefusedResult
from . import refused_results
from . import step_names as names
lazy from ...clients.transport import Transport
lazy from .function_attempt import Function

LOCK_LOST = "(lock lost)"  # The part of a name that marks the stop at a wait.
OUTLASTS = "it would outlast the attempt's `timeout`"
STRANDED = "its worker has stopped, and no other worker could run the job that it waits for"


def must_stay(function: Function) -> bool:
    has_kept_lock = function.status.is_live or function.journal.was_interrupted
    return has_kept_lock and bool(function.context._lock_blocks)


async def stop_at(function: Function, key: bytes, cause: str) -> NoReturn:
    """Stops the job at the wait with this name."""
    problem = (
        f"{names.format_key(key)!r} has lost the lock of its `app.lock` block, because {cause}. "
        "Replace the block with the task's option `locks=`, which lasts through waits. Continue "
        f"this job with {refused_results.ACCEPT} if its values are still valid."
    )
    refusal = RefusedResult(json.decode(decision_name(key, LOCK_LOST)), problem)
    await refused_results.save(function, refusal, function.journal.known)
    await function.status.stop_after_running_steps(problem)


def stop_soon(function: Function, cause: str) -> None:
    """Stops the job at one of its open calls, from outside its code."""
    if function.open and not (function.is_losing_lock or function.status.is_refused):
        function.is_losing_lock = True
        call = max(function.open, key=lambda each: each.state == "waiting")
        function.background.spawn(stop_at(function, call.key, cause))


async def require_accepted(function: Function, key: bytes) -> None:
    """Stops a replay at the wait that has lost its lock, unless an operator has accepted that."""
    journal = function.journal
    key = decision_name(key, LOCK_LOST)
    if (found := journal.refusals.get(key)) is None or journal.cancellation:
        return
    record, refusal = found
    if not journal.is_accepted(record):
        await function.status.stop_after_running_steps(refusal.problem)
    refused_results.settle(function, key)
    del journal.refusals[key]


@contextmanager
def awaiting_call(function: Function) -> Iterator[None]:
    """Marks a call inside a lock block. The caller stays, so the called job may need the caller's
    slot in a pool, or lack a worker during a shutdown."""
    context = function.context
    if not context._lock_blocks or context._task is None:
        yield
        return
    wait = OpenWait(partial(_calls_lack_worker, function, context._task.app.client.transport))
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


async def _calls_lack_worker(function: Function, transport: Transport) -> bool:
    answer = await function.store.read(function.journal.known)
    job_ids = [each.job_id for each in answer.items if each.job_id]
    return any([await job_lacks_worker(transport, job_id) for job_id in job_ids])
