"""Keeps retained locks from causing a deadlock between durable functions, from level 19 on.

A *cycle* arises if a function calls a job that needs a lock whose holder waits for that function.
The holder may be the caller, one of its ancestors, or a function whose own call needs a lock of
those. If every holder in the cycle relies on its lock, the call is refused, and the worker stops
the caller. Any other cycle is broken when it closes: a holder gives up its locks.

Only the leader knows what running jobs wait for, so those waits are left to `deadlock_detector`.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from cluster.machine.base.feature_levels import LEVEL_19
from cluster.machine.durable.step_journal import Call
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.lock_retention import awaits_sender, has_exclusive_step
from cluster.machine.state import State
from cluster.machine.tables import Job, Tables

SCANNED_MAX = 20_000  # The search gives up on a larger wait-for graph.


class Hold(NamedTuple):
    """A lock in a cycle, and the function that keeps it."""

    name: str
    job_id: int


Holds = tuple[Hold, ...]
Keeps = Callable[[Tables, Job], bool]


def cycle_of_call(state: State, caller: int, move: Call) -> Holds:
    """Return the locks for which a new call must be refused. Clean-up is never refused."""
    tables, group = state.tables, move.groups[0]
    if state.level < LEVEL_19 or not tables.lock_queues.by_job:
        return ()
    starts: list[tuple[int, Holds]] = [(each.job_id, ()) for each in group.depends_on]
    starts += [(each.job_id, (each,)) for each in _holds(tables, group.locks, _relies_on_locks)]
    cycle = _find_cycle(tables, caller, starts, _relies_on_locks)
    row = tables.functions.find(caller)
    return () if cycle and row is not None and row.only_cleans_up() else cycle


def break_cycles(state: State, caller: int, called: Iterable[int]) -> None:
    """Make suspended functions give up their locks, until these calls can end. A function that has
    completed no step under its locks goes first."""
    tables = state.tables
    starts: list[tuple[int, Holds]] = [(job_id, ()) for job_id in called]
    while cycle := _find_cycle(tables, caller, starts, _is_suspended_with_locks):
        hold = min(cycle, key=lambda each: has_exclusive_step(tables, tables.jobs[each.job_id]))
        tables.lock_holders.drop(hold.job_id)
        state.attempts_ended.append(hold.job_id)  # `lock_handover` then releases its locks.


def awaited_calls(tables: Tables, job_id: int) -> list[int]:
    """Return a function's open calls. Its clean-up also waits for its abandoned calls."""
    open_calls, stopping = tables.callers.open_calls(job_id), tables.callers.stopping_calls(job_id)
    row = tables.functions.find(job_id) if stopping else None
    return open_calls + stopping if row is not None and row.only_cleans_up() else open_calls


def is_called_under_lock(tables: Tables, job_id: int) -> bool:
    """Return whether a function with locks waits for this job, directly or through other calls."""
    if not tables.lock_queues.by_job:
        return False
    ancestors, seen = [job_id], {job_id}
    for each in ancestors:
        for caller in tables.callers.callers_of(each):
            if caller.job_id in tables.lock_queues.by_job:
                return True
            if caller.job_id not in seen:
                seen.add(caller.job_id)
                ancestors.append(caller.job_id)
    return False


def _relies_on_locks(tables: Tables, job: Job) -> bool:
    row = tables.functions.find(job.id)
    return row is not None and not awaits_sender(row) and has_exclusive_step(tables, job)


def _is_suspended_with_locks(tables: Tables, job: Job) -> bool:
    """Any other holder is about to run, and its next suspension finds the cycle."""
    holder = tables.lock_holders.by_job.get(job.id)
    if holder is None or not holder.only_locks or job.state != lifecycle.RETRYING:
        return False
    return not tables.lock_queues.by_job[job.id].place


def _find_cycle(
    tables: Tables, target: int, starts: Iterable[tuple[int, Holds]], keeps: Keeps
) -> Holds:
    """Return the locks on a path from `starts` to `target` in the wait-for graph, or nothing."""
    to_visit, seen = deque(starts), set[int]()
    while to_visit and len(seen) < SCANNED_MAX:
        job_id, path = to_visit.popleft()
        if job_id == target and path:
            return path
        if job_id in seen or job_id not in tables.jobs:
            continue
        seen.add(job_id)
        awaited = *awaited_calls(tables, job_id), *tables.dependents.open_dependencies(job_id)
        to_visit += [(other, path) for other in awaited]
        for hold in _holds(tables, tables.lock_holders.missing_locks(job_id), keeps):
            if hold.job_id != job_id:
                to_visit.append((hold.job_id, (*path, hold)))
    return ()


def _holds(tables: Tables, names: Iterable[str], keeps: Keeps) -> Iterator[Hold]:
    for name in names:
        lock = tables.locks.by_name.get(name)
        for holder in lock.holders if lock is not None and lock.size == 1 else ():
            job = tables.jobs.get(holder.job_id)
            if job is not None and keeps(tables, job):
                yield Hold(name, job.id)
