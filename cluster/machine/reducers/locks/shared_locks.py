"""Puts the calls and undos of a lock's holder under its lock, from feature level 19 on."""

from collections.abc import Iterator

from cluster.machine.base.feature_levels import LEVEL_19
from cluster.machine.state import State
from cluster.machine.stored.locks.tables.shared_locks import SharedLock


def share_locks(state: State, caller: int, job_id: int, *, is_undo: bool = False) -> None:
    """Put a call or an undo under the locks that its caller holds or runs under."""
    table = state.tables.shared_locks
    if caller not in state.tables.lock_queues.by_job and caller not in table.names_by_job:
        return
    for row in (*_held_by(state, caller), *table.of_job(caller)):
        table.add(row, job_id, is_undo=is_undo or row.jobs.get(caller, False))


def _held_by(state: State, job_id: int) -> Iterator[SharedLock]:
    """Yield a row for each lock that the job holds. Semaphores are not shared."""
    turn = state.tables.lock_queues.get(job_id)
    if turn is None or state.level < LEVEL_19:
        return
    for name in turn.wants:
        lock = state.tables.locks.by_name.get(name)
        if lock is None or lock.size > 1 or lock.holders[0].job_id != job_id:
            continue
        row = state.tables.shared_locks.by_name.setdefault(name, SharedLock(name, job_id, {}))
        if row.holder_id == job_id:
            yield row
