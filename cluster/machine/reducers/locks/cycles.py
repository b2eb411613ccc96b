"""Finds the deadlocks that retained locks would cause between durable functions, from level 19 on.

A *cycle* arises if a function calls a job that needs a lock whose holder waits for that function.
A holder *relies* on its lock once it has completed a step or call under it.

* If the only holder is the caller or one of its ancestors, and relies on its lock, the program is
  wrong. The call is refused, and the worker stops the caller.
* `reducers.durable.deadlocked_calls` breaks every other cycle when it closes.

The sender of an event or a message is unknown. So while a called function waits for one, any
request for a lock of its ancestors may close a cycle, and that holder gives up its locks.

Only the leader knows what running jobs wait for, so those waits are left to `deadlock_detector`.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from cluster.machine.base.feature_levels import LEVEL_19
from cluster.machine.reducers.locks.retention import awaits_sender, has_exclusive_step
from cluster.machine.state import State
from cluster.machine.stored.durable.commands import Call
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.tables import Job, Tables

SCANNED_MAX = 20_000  # The search gives up on a larger wait-for graph.


class OpenCall(NamedTuple):
    """A function, and a job that it waits for."""

    caller: int
    job_id: int


class Hold(NamedTuple):
    """A lock in a cycle, the function that keeps it, and the nearest call that waits for it."""

    name: str
    job_id: int
    call: OpenCall


Holds = tuple[Hold, ...]
Keeps = Callable[[Tables, Job], bool]
Visit = tuple[int, OpenCall, Holds]  # a job, and the last call and the locks on the path to it


def ancestor_lock_of_call(state: State, caller: int, move: Call) -> Hold | None:
    """Return the lock for which a new call must be refused. Clean-up is never refused."""
    tables = state.tables
    group = move.groups[0]
    if state.level < LEVEL_19 or not tables.lock_queues.by_job:
        return None
    call = OpenCall(caller, 0)
    starts: list[Visit] = [(each.job_id, call, ()) for each in group.depends_on]
    holds = _holds(tables, group.locks, call, relies_on_locks)
    starts += [(each.job_id, call, (each,)) for each in holds]
    cycle = _find_path(tables, lambda job_id: job_id == caller, starts, relies_on_locks)
    if len(cycle) != 1:
        return None
    row = tables.functions.find(caller)
    return None if row is not None and row.only_cleans_up() else cycle[0]


def cycle_of_calls(tables: Tables, caller: int, called: Iterable[int], keeps: Keeps) -> Holds:
    """Return the locks of a cycle through one of these calls, among the holders that `keeps`
    selects."""
    starts: list[Visit] = [(job_id, OpenCall(caller, job_id), ()) for job_id in called]
    return _find_path(tables, lambda job_id: job_id == caller, starts, keeps)


def waits_behind_lock(tables: Tables, job_id: int, name: str) -> bool:
    """Return whether a job waits for another lock, whose holder's calls need this one."""

    def needs_lock(other: int) -> bool:
        return name in tables.lock_holders.missing_locks(other)

    starts: list[Visit] = [(job_id, OpenCall(0, job_id), ())]
    return bool(_find_path(tables, needs_lock, starts, is_suspended_holder))


def awaited_calls(tables: Tables, job_id: int) -> list[int]:
    """Return a function's open calls. Its clean-up also waits for its abandoned calls."""
    open_calls = tables.callers.open_calls(job_id)
    stopping = tables.callers.stopping_calls(job_id)
    row = tables.functions.find(job_id) if stopping else None
    return open_calls + stopping if row is not None and row.only_cleans_up() else open_calls


def is_called_under_lock(tables: Tables, job_id: int) -> bool:
    """Return whether a function with locks waits for this job, directly or through other calls."""
    return bool(tables.lock_queues.by_job) and any(_ancestors_with_locks(tables, job_id))


def offer_locks_to_sender(state: State, job_id: int) -> None:
    """Make `locks.handover` examine the locks of the ancestors of a function that awaits a
    sender."""
    for ancestor in _ancestors_with_locks(state.tables, job_id):
        for name in state.tables.lock_queues.by_job[ancestor].locks:
            state.lock_changed(name)


def holders_in_senders_way(state: State, names: Iterable[str]) -> list[int]:
    """Return the functions that retain one of these locks against a request for it, while a
    function that they have called waits for a sender."""
    tables = state.tables
    requested = (name for name in names if _is_requested(state, name))
    holders = {job.id for name in requested for job in _holders(tables, name, is_suspended_holder)}
    return [job_id for job_id in sorted(holders) if _call_awaits_sender(tables, job_id)]


def relies_on_locks(tables: Tables, job: Job) -> bool:
    """Return whether a function has completed a step under locks that no wait of it releases."""
    row = tables.functions.find(job.id)
    if row is None or awaits_sender(row) or not has_exclusive_step(tables, job):
        return False
    return not _call_awaits_sender(tables, job.id)


def has_work_under_locks(tables: Tables, job: Job) -> bool:
    """Return whether a function relies on its locks, or has a call that may work under them."""
    if relies_on_locks(tables, job):
        return True
    row = tables.functions.find(job.id)
    if row is None or awaits_sender(row) or _call_awaits_sender(tables, job.id):
        return False
    calls = (tables.jobs.get(each) for each in tables.callers.open_calls(job.id))
    return any(
        call.attempt or not tables.lock_holders.missing_locks(call.id) for call in calls if call
    )


def is_suspended_holder(tables: Tables, job: Job) -> bool:
    """Any other holder is about to run, and is examined at its next suspension."""
    holder = tables.lock_holders.by_job.get(job.id)
    if holder is None or not holder.only_locks or job.state != lifecycle.RETRYING:
        return False
    return not tables.lock_queues.by_job[job.id].place


def _is_requested(state: State, name: str) -> bool:
    if name in state.locks_refused or state.tables.lock_queues.top_priority(name) is not None:
        return True
    lock = state.tables.locks.by_name.get(name)
    return lock is not None and any(each.until_ms > state.now_ms for each in lock.queue)


def _call_awaits_sender(tables: Tables, job_id: int) -> bool:
    """Return whether a call of this function, at any depth, is suspended until an event or a
    message arrives."""
    to_visit = deque(awaited_calls(tables, job_id))
    seen = {job_id}
    while to_visit and len(seen) < SCANNED_MAX:
        called = to_visit.popleft()
        row = tables.functions.find(called)
        if row is None or called in seen or called not in tables.jobs:
            continue
        if awaits_sender(row) and tables.jobs[called].state == lifecycle.RETRYING:
            return True
        seen.add(called)
        to_visit += awaited_calls(tables, called)
    return False


def _ancestors_with_locks(tables: Tables, job_id: int) -> Iterator[int]:
    ancestors = [job_id]
    seen = {job_id}
    for each in ancestors:
        for caller in tables.callers.callers_of(each):
            if caller.job_id in seen:
                continue
            seen.add(caller.job_id)
            ancestors.append(caller.job_id)
            if caller.job_id in tables.lock_queues.by_job:
                yield caller.job_id


def _find_path(
    tables: Tables, is_target: Callable[[int], bool], starts: Iterable[Visit], keeps: Keeps
) -> Holds:
    """Return the locks on a path from `starts` to a target in the wait-for graph, or nothing."""
    to_visit = deque(starts)
    seen = set[int]()
    while to_visit and len(seen) < SCANNED_MAX:
        job_id, call, path = to_visit.popleft()
        if path and is_target(job_id):
            return path
        if job_id in seen or job_id not in tables.jobs:
            continue
        seen.add(job_id)
        to_visit += [(each, OpenCall(job_id, each), path) for each in awaited_calls(tables, job_id)]
        to_visit += [(each, call, path) for each in tables.dependents.open_dependencies(job_id)]
        for hold in _holds(tables, tables.lock_holders.missing_locks(job_id), call, keeps):
            if hold.job_id != job_id:
                to_visit.append((hold.job_id, call, (*path, hold)))
    return ()


def _holds(tables: Tables, names: Iterable[str], call: OpenCall, keeps: Keeps) -> Iterator[Hold]:
    return (Hold(name, job.id, call) for name in names for job in _holders(tables, name, keeps))


def _holders(tables: Tables, name: str, keeps: Keeps) -> Iterator[Job]:
    lock = tables.locks.by_name.get(name)
    if lock is None or lock.size > 1:
        return
    for holder in lock.holders:
        job = tables.jobs.get(holder.job_id)
        if job is not None and keeps(tables, job):
            yield job
