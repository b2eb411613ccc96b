"""Makes waiting jobs ready when their locks become free, and moves ready jobs into the lock wait
queues (`lock_queues.py`) when their locks are taken."""

from collections import deque
from collections.abc import Iterable
from zlib import crc32

from cluster.machine.base.feature_levels import LEVEL_19
from cluster.machine.base.yielding_generators import Yielding, run_to_end
from cluster.machine.effects import Effects
from cluster.machine.feature_level_support import LEVEL_8
from cluster.machine.reducers.attempts.worker_gone import is_crash_suspect
from cluster.machine.reducers.jobs.links.priority_inheritance import raise_lock_holders
from cluster.machine.reducers.limits.budgets import holding_budgets
from cluster.machine.reducers.locks.cycles import holders_in_senders_way, is_called_under_lock
from cluster.machine.reducers.locks.grants import take_for_job
from cluster.machine.reducers.locks.lingering import note_ended_attempts, release_or_linger
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.locks.tables.lock_queues import (
    AWAITED_SUFFIX,
    BUDGET_SUFFIX,
    SUFFIX_SEPARATOR,
    Turn,
)
from cluster.machine.stored.stable_encoding import encode_stable
from cluster.machine.stored.time.replicated_timers import DUE
from cluster.machine.tables import Job, single_jobs

PARK = lifecycle.transitions("postpone")
WAKE = lifecycle.transitions("due")
JOBS_PER_YIELD = 200  # jobs between yields
# The wait queue of a queue, task and priority is split by a hash of the jobs' keys and of their
# worker requirements, so that a blocked job delays few others. The number of parts is limited,
# because all are checked when a lock becomes free.
KEY_PARTITIONS, REQUIREMENT_PARTITIONS = 8, 64


def acquire_locks(state: State, job: Job, effects: Effects) -> None:
    """Take the locks of a job that was just assigned. Retained locks get a new fencing token."""
    lock_queues = state.tables.lock_queues
    row = lock_queues.get(job.id)
    if row is None:
        return
    lock_queues.leave(job.id)
    for name, permits in row.wants.items():
        take_for_job(state, name, job.id, permits)
    run_to_end(_update_queue_heads(state, row.wants, effects))


def hand_over_locks(
    state: State, effects: Effects, ended_from: int, ready_from: int
) -> Yielding[None]:
    """After a command, release the locks of ended attempts and queue the newly ready jobs for
    theirs. Neither applies to the locks that a function retains."""
    lock_queues = state.tables.lock_queues
    changed_locks, state.locks_changed = state.locks_changed, {}
    holders = state.tables.lock_holders
    attempts, state.attempts_ended = state.attempts_ended, []
    stopping = state.tables.stopping.by_job
    finished_ids = effects.jobs_finished.job_ids(ended_from)
    if stopping:
        finished_ids = [job_id for job_id in finished_ids if job_id not in stopping]
    ended = attempts + finished_ids
    if state.tables.shared_locks.names_by_job:
        note_ended_attempts(state, ended, effects)
        changed_locks |= state.locks_changed
    if not lock_queues.by_job.keys().isdisjoint(ended):  # skips the loop for jobs without locks
        yield from _release_all(state, ended, changed_locks, effects)
        for job_id in ended:
            if job_id not in state.tables.dead and job_id not in state.tables.jobs:
                lock_queues.forget(job_id)
    awaited_locks = yield from _queue_ready_jobs(state, effects, ready_from)
    if holders.by_job and state.level >= LEVEL_19:
        yield from _release_for_senders(state, awaited_locks, changed_locks, effects)
        changed_locks |= _pass_priorities_on(state, changed_locks | awaited_locks, effects)
    if state.lanes_changed:
        yield from _split_lanes(state, changed_locks, effects)
    if state.tables.limits.budget_calendars:
        yield from _move_to_budget_queues(state, changed_locks, effects)
    state.locks_changed = {}
    state.locks_refused = {}
    yield from _update_queue_heads(state, changed_locks, effects)


def _queue_ready_jobs(state: State, effects: Effects, ready_from: int) -> Yielding[dict[str, None]]:
    """Queue the newly ready jobs for their locks. Return the locks that some of them wait for, if
    any function retains locks."""
    lock_queues = state.tables.lock_queues
    holders = state.tables.lock_holders
    awaited_locks: dict[str, None] = {}
    for number, entry in enumerate(single_jobs(effects.jobs_ready[ready_from:]), 1):
        if not number % JOBS_PER_YIELD:
            yield
        if entry.state != lifecycle.READY:
            continue
        row = lock_queues.get(entry.id)
        if row is None or (entry.id in holders.by_job and holders.retains_all(entry.id)):
            continue
        if not row.place:  # it may already be queued if time was set back
            queue, name = entry.spec_row.lane
            name += _awaited_suffix(state, row) + _lane_suffix(state, entry)
            lane = (queue, name, entry.spec_row.spec.priority)
            lock_queues.join(entry.id, lane, state.next_job_id)
            state.next_job_id += 1  # the queue position uses up a job id
        if not _may_start(state, entry.id):
            _park(state, entry, effects)
            if holders.by_job:
                awaited_locks |= dict.fromkeys(row.locks)
    return awaited_locks


def _release_all(
    state: State, job_ids: Iterable[int], changed_locks: dict[str, None], effects: Effects
) -> Yielding[None]:
    """Release the locks of these jobs' ended attempts, and add the lock names to
    `changed_locks`."""
    lock_queues = state.tables.lock_queues
    holders = state.tables.lock_holders
    for number, job_id in enumerate(job_ids, 1):
        if not number % JOBS_PER_YIELD:
            yield
        row = lock_queues.get(job_id)
        if row is None or (job_id in holders.by_job and state.level < LEVEL_19):
            continue
        changed_locks |= dict.fromkeys(row.locks)
        lock_queues.leave(job_id)
        for name in row.wants:
            if not holders.retains(job_id, name):
                release_or_linger(state, name, job_id, effects)


def _release_for_senders(
    state: State, awaited_locks: dict[str, None], changed_locks: dict[str, None], effects: Effects
) -> Yielding[None]:
    """Release the requested locks of functions whose calls wait for an event or a message."""
    job_ids = holders_in_senders_way(state, changed_locks | awaited_locks | state.locks_refused)
    for job_id in job_ids:
        state.tables.lock_holders.drop(job_id)
    yield from _release_all(state, job_ids, changed_locks, effects)


def _pass_priorities_on(state: State, names: dict[str, None], effects: Effects) -> dict[str, None]:
    """Give holders the priority of the jobs that wait for these locks. A job that a holder has
    called may wait for a further lock. Return the locks whose wait queues have changed."""
    changed_locks: dict[str, None] = {}
    while names:
        state.locks_changed = {}
        raise_lock_holders(state, names, effects)
        names = state.locks_changed
        changed_locks |= names
    return changed_locks


def _split_lanes(state: State, changed_locks: dict[str, None], effects: Effects) -> Yielding[None]:
    """Move jobs that wait for locks into separate wait queues once their limit keys are known, so
    that a job at its limit does not block others. The jobs keep their positions, and their lock
    names are added to `changed_locks`."""
    lock_queues = state.tables.lock_queues
    job_ids, state.lanes_changed = state.lanes_changed, ()
    for number, job_id in enumerate(job_ids, 1):
        if not number % JOBS_PER_YIELD:
            yield
        job, row = state.tables.jobs.get(job_id), lock_queues.get(job_id)
        if job is None or row is None or not row.place:
            continue
        suffix, (queue, name, priority) = _lane_suffix(state, job), row.lane
        if suffix and SUFFIX_SEPARATOR not in name:
            lock_queues.leave(job_id)
            lock_queues.join(job_id, (queue, name + suffix, priority), row.place)
            changed_locks |= dict.fromkeys(row.locks)
            if job.state == lifecycle.READY and not _may_start(state, job_id):
                _park(state, job, effects)


def _move_to_budget_queues(
    state: State, changed_locks: dict[str, None], effects: Effects
) -> Yielding[None]:
    """Move the jobs that a budget holds from the front of these locks' wait queues to wait queues
    for their key values. The jobs keep their positions, and their lock names are added to
    `changed_locks`."""
    lock_queues = state.tables.lock_queues
    heads = deque((name, job_id) for name in changed_locks for job_id in lock_queues.heads(name))
    visited = 0
    while heads:
        visited += 1
        if not visited % JOBS_PER_YIELD:
            yield
        name, job_id = heads.popleft()
        row = lock_queues.by_job[job_id]
        if row.is_in_budget_queue or not (_is_held(state, row) and lock_queues.is_first(row)):
            continue
        values = [key.subject for key in state.tables.job_keys.of(job_id) if key.has_cost]
        queue, task, priority = row.lane
        suffix = f"{BUDGET_SUFFIX}{crc32(encode_stable(values))}"
        lock_queues.leave(job_id)
        lock_queues.join(job_id, (queue, task + suffix, priority), row.place)
        changed_locks |= dict.fromkeys(row.locks)
        job = state.tables.jobs[job_id]
        if job.state == lifecycle.READY and not _may_start(state, job_id):
            _park(state, job, effects)
        if lock_queues.has_wait_queue(name, row.lane):
            heads.append((name, lock_queues.first(name, row.lane).job_id))


def _is_held(state: State, row: Turn) -> bool:
    """Return whether a job waits for the end of a budget's period. The short wait until the leader
    opens a period does not count."""
    lane = state.tables.jobs[row.job_id].spec_row.lane
    return any(check.resets_ms for check in holding_budgets(state, lane, row.job_id))


def _awaited_suffix(state: State, row: Turn) -> str:
    """Return the suffix for a holder that needs its semaphores back, or a job that it calls."""
    holders = state.tables.lock_holders
    if state.level < LEVEL_19 or not state.tables.functions.by_job:
        return ""
    if row.job_id not in holders.by_job and not is_called_under_lock(state.tables, row.job_id):
        return ""
    needed = sorted(name for name in row.locks if not holders.retains(row.job_id, name))
    return f"{AWAITED_SUFFIX}{crc32(encode_stable(needed))}"


def _lane_suffix(state: State, job: Job) -> str:
    """Return the suffix that gives a job a separate wait queue, or "". It reflects what may block
    this job in particular: its keys, its worker requirements or quarantine."""
    if state.level < LEVEL_8:
        return ""
    if is_crash_suspect(job):  # it runs in quarantine
        return f"{SUFFIX_SEPARATOR}suspect {job.id % KEY_PARTITIONS}"
    row = state.tables.job_keys.jobs.get(job.id)
    if row is None:
        return ""
    keys, wants = map(encode_stable, (row.keys.keys, row.wants))
    return (
        f"{SUFFIX_SEPARATOR}{crc32(keys) % KEY_PARTITIONS} {crc32(wants) % REQUIREMENT_PARTITIONS}"
    )


def _update_queue_heads(state: State, names: Iterable[str], effects: Effects) -> Yielding[None]:
    """For the first job of each wait queue of these locks, make it ready if it may start, or park
    it."""
    lock_queues, to_visit, visited = state.tables.lock_queues, deque(names), 0
    while to_visit:
        for job_id in lock_queues.heads(to_visit.popleft()):
            visited += 1
            if not visited % JOBS_PER_YIELD:
                yield
            job, may_start = state.tables.jobs[job_id], _may_start(state, job_id)
            if job.state == lifecycle.READY and not may_start:
                _park(state, job, effects)
            elif job.run_at_ms == lifecycle.BLOCKED_DUE_MS and may_start:
                wake(state, job, effects)
            else:
                continue
            if state.level >= LEVEL_8 and len(permits := lock_queues.by_job[job_id].wants) > 1:
                to_visit += permits  # jobs of its other locks may be affected


def _may_start(state: State, job_id: int) -> bool:
    lock_queues = state.tables.lock_queues
    row = lock_queues.get(job_id)
    assert row is not None
    if not (locks_are_free(state, row) and lock_queues.is_first(row)):
        return False
    if AWAITED_SUFFIX in row.lane[1]:
        return True
    # Yield to earlier jobs that need several places, which would otherwise starve.
    earlier = lock_queues.earlier_multi_permit_jobs(row)
    return all(locks_are_free(state, other) or _is_held(state, other) for other in earlier)


def locks_are_free(state: State, row: Turn) -> bool:
    return not state.tables.lock_holders.missing_locks(row.job_id)


def wake(state: State, job: Job, effects: Effects) -> None:
    """Make a job ready that has waited for its locks."""
    state.timers.release(job)
    job.run_at_ms = state.now_ms
    state.make_ready(job, WAKE[job.state], effects)


def _park(state: State, job: Job, effects: Effects) -> None:
    """Make a ready job wait for its locks. It gets a new row, because ready queues hold the old
    one."""
    effects.jobs_withdrawn.append(job)
    state.tables.count(job, job.state, -1)
    job.state = PARK[job.state]
    waiting = state.replace_with_copy(job)
    state.tables.count(waiting, waiting.state, +1)
    waiting.run_at_ms = lifecycle.BLOCKED_DUE_MS
    waiting.timer = state.timers.add(lifecycle.BLOCKED_DUE_MS, DUE, [waiting.id])
