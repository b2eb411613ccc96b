"""Grants, renews and releases the places of a lock, and serves its waiters in order."""

from collections.abc import Collection

from msgspec.structs import replace

from cluster.machine.base.command_results import DONE, LockResult, Rejected, Result
from cluster.machine.base.feature_levels import LEVEL_19
from cluster.machine.base.schedule_timing_types import key_bucket
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects
from cluster.machine.reducers.locks.interrupted_blocks import (
    CHECK_MS,
    RESERVED_MS_MAX,
    Block,
    may_resume,
    reserved_block,
)
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.locks.commands import AcquireLock, ReleaseLock, RenewLock, SizeLock
from cluster.machine.stored.locks.rows import Holder, Lock, Waiting
from cluster.machine.stored.locks.tables.locks import PREFIX, WAITERS_MAX

LOCKS_PER_YIELD = 500
LATE_MS = 3_000  # an expiry that fires this late means an outage, in which nobody could renew


def _new_token(state: State) -> int:
    """Return a fencing token that is larger than all earlier ones. A restored cluster has a
    separate counter (see `ids_after_restore`). Any other cluster draws from
    the job id counter."""
    if state.next_token:
        state.next_token += 1
        return state.next_token - 1
    state.next_job_id += 1
    return state.next_job_id - 1


def _grant(state: State, row: Lock, owner: str, ttl_ms: int, places: int = 1) -> Holder:
    fence = _new_token(state)
    expires_ms = state.now_ms + ttl_ms if ttl_ms else 0
    holder = Holder(
        owner=owner,
        fence=fence,
        ttl_ms=ttl_ms,
        expires_ms=expires_ms,
        since_ms=state.now_ms,
        places=places,
    )
    state.tables.locks.put(replace(row, holders=(*row.holders, holder)))
    if ttl_ms:
        state.timers.expire_key(PREFIX + row.name, expires_ms)
    state.lock_changed(row.name)
    return holder


def take_for_job(state: State, name: str, job_id: int, places: int) -> None:
    """Grant places of a lock to a job that was just assigned. If the job has retained its places,
    the grant replaces the earlier one."""
    row = state.tables.locks.by_name.get(name) or Lock(name)
    owner = f"job {job_id}"
    places = min(places, row.size)
    if job_id in state.tables.lock_holders.by_job and (retained := row.find(owner)) is not None:
        places = retained.places  # The lock may have been resized, and its new places taken.
        row = replace(row, holders=tuple(each for each in row.holders if each is not retained))
    _grant(state, row, owner, 0, places)


def release_job_hold(state: State, name: str, job_id: int, effects: Effects) -> None:
    """Release a job's hold on a lock when its attempt ends. Waiting clients go before waiting
    jobs."""
    row = state.tables.locks.by_name.get(name)
    holder = row.find(f"job {job_id}") if row is not None else None
    if row is not None and holder is not None and not holder.ttl_ms:
        _remove_holders(state, row, (holder,), effects)


def rename_owner(state: State, name: str, old: str, new: str) -> None:
    """Pass a hold to another owner, with its fencing token."""
    row = state.tables.locks.by_name[name]
    holders = tuple(replace(each, owner=new) if each.owner == old else each for each in row.holders)
    queue = tuple(each for each in row.queue if each.owner != new)
    state.tables.locks.put(replace(row, holders=holders, queue=queue))


def release_owner(state: State, name: str, owner: str, effects: Effects) -> None:
    """Release a lock that lingers: see `locks.lingering`."""
    state.tables.shared_locks.drop(name)
    row = state.tables.locks.by_name[name]
    _remove_holders(state, row, [each for each in row.holders if each.owner == owner], effects)


def _extend(state: State, row: Lock, holder: Holder, ttl_ms: int) -> Holder:
    """Renew a holder's time to live. Renewals that expire in the same second share a timer."""
    expires_ms = state.now_ms + ttl_ms
    if key_bucket(expires_ms) != key_bucket(holder.expires_ms):
        state.timers.expire_key(PREFIX + row.name, expires_ms)
    new = replace(holder, ttl_ms=ttl_ms, expires_ms=expires_ms)
    holders = tuple(new if each is holder else each for each in row.holders)
    state.tables.locks.put(replace(row, holders=holders))
    return new


def _remove_holders(state: State, row: Lock, leaving: Collection[Holder], effects: Effects) -> None:
    """Remove these holders from the lock and grant their places to waiters."""
    holders = tuple(holder for holder in row.holders if holder not in leaving)
    grant_to_waiters(state, replace(row, holders=holders), effects)


def grant_to_waiters(state: State, row: Lock, effects: Effects) -> None:
    """Grant the free places to the first waiters that have not timed out."""
    queue = [waiter for waiter in row.queue if waiter.until_ms > state.now_ms]
    count = max(min(row.free, len(queue)), 0)
    row = replace(row, queue=tuple(queue[count:]))
    if row.holders or count or row.size > 1:
        state.tables.locks.put(row)
    else:
        state.tables.locks.drop(row.name)
    state.lock_changed(row.name)
    for waiter in queue[:count]:
        _grant(state, row, waiter.owner, waiter.ttl_ms)
        row = state.tables.locks.by_name[row.name]
        effects.others_ended.append(waiter.ticket)


@reduces(SizeLock)
def size_lock(state: State, command: SizeLock, effects: Effects) -> Result:
    table = state.tables.locks
    row = table.by_name.get(command.name)
    if row is None:
        if command.size == 1:
            return DONE
        if not table.may_add(state, command.name):
            return Rejected.FULL
        row = Lock(command.name)
    table.put(row)
    grant_to_waiters(state, replace(row, size=command.size), effects)
    return DONE


@reduces(AcquireLock)
def acquire(state: State, command: AcquireLock, effects: Effects) -> Result:
    table = state.tables.locks
    name, owner, ttl_ms = command.name, command.owner, max(command.ttl_ms, 1)
    row = table.by_name.get(name)
    if row is None and not table.may_add(state, name):
        return Rejected.FULL
    row = _without_reservation(state, row or Lock(name), owner)
    holder = row.find(owner)
    if holder is not None and holder.ttl_ms and holder.fence < state.tokens_from:
        # The owner held the lock in the backup. The old cluster may have issued larger tokens
        # since, so this is a new grant.
        others = tuple(each for each in row.holders if each is not holder)
        holder = _grant(state, replace(row, holders=others), owner, ttl_ms)
    elif holder is not None and holder.ttl_ms:
        holder = _extend(state, row, holder, ttl_ms)
    elif holder is None and row.free > 0:
        holder = _grant(state, row, owner, ttl_ms)
    else:
        return _enqueue_waiter(state, row, command)
    return LockResult(owner, holder.fence, holder.expires_ms)


def _without_reservation(state: State, row: Lock, owner: str) -> Lock:
    """Return the lock as a free one, if it is reserved for this owner's block. If it is reserved
    for a later block of the same job, the reservation also becomes the first waiter."""
    if state.level < LEVEL_19 or row.size > 1 or len(row.holders) != 1:
        return row
    reserved = reserved_block(row.holders[0].owner)
    block = Block.of(owner)
    if reserved is None or block is None or owner == reserved.reservation:
        return row
    queue = tuple(each for each in row.queue if each.owner != owner)
    if block.precedes(reserved):
        until_ms = state.now_ms + RESERVED_MS_MAX
        queue = (Waiting(reserved.reservation, CHECK_MS, until_ms, state.next_job_id), *queue)
        state.next_job_id += 1
    elif block != reserved:
        return row
    return replace(row, holders=(), queue=queue)


def _enqueue_waiter(state: State, row: Lock, command: AcquireLock) -> Result:
    first_holder = row.holders[0]
    if first_holder.job_id in state.tables.lock_holders.by_job:
        state.locks_refused[row.name] = None
    if command.until_ms <= state.now_ms or row.find(command.owner) is not None:
        return LockResult(first_holder.owner, 0, first_holder.expires_ms)
    ttl_ms = max(command.ttl_ms, 1)
    queue = [each for each in row.queue if each.until_ms > state.now_ms]
    waiter = next((each for each in queue if each.owner == command.owner), None)
    if waiter is None:
        if len(queue) >= WAITERS_MAX:
            return Rejected.FULL
        if state.tables.locks.find_cycle(row.name, command.owner):
            return Rejected.CONFLICT
        waiter = Waiting(command.owner, ttl_ms, command.until_ms, state.next_job_id)
        state.next_job_id += 1
        queue.append(waiter)
    else:  # a repeated request keeps its place
        until_ms = max(waiter.until_ms, command.until_ms)
        queue[queue.index(waiter)] = replace(waiter, ttl_ms=ttl_ms, until_ms=until_ms)
    state.tables.locks.put(replace(row, queue=tuple(queue)))
    return LockResult(first_holder.owner, 0, first_holder.expires_ms, waiter.ticket)


@reduces(RenewLock)
def renew(state: State, command: RenewLock, effects: Effects) -> Result:
    row = state.tables.locks.by_name.get(command.name)
    holder = row.find(command.owner) if row is not None else None
    if row is None or holder is None or not holder.ttl_ms:
        return Rejected.STALE_ATTEMPT
    holder = _extend(state, row, holder, max(command.ttl_ms, 1))
    return LockResult(holder.owner, holder.fence, holder.expires_ms)


@reduces(ReleaseLock)
def release(state: State, command: ReleaseLock, effects: Effects) -> Result:
    row = state.tables.locks.by_name.get(command.name)
    if row is None:
        return Rejected.STALE_ATTEMPT
    holder = row.find(command.owner)
    if holder is not None:
        if holder.job_id:
            return Rejected.IN_USE
        if holder.ttl_ms:
            _remove_holders(state, row, (holder,), effects)
        else:
            release_owner(state, row.name, holder.owner, effects)
        return DONE
    queue = tuple(each for each in row.queue if each.owner != command.owner)
    if len(queue) == len(row.queue):
        return Rejected.STALE_ATTEMPT
    state.tables.locks.put(replace(row, queue=queue))
    return DONE


def expire(state: State, name: str, due_ms: int, effects: Effects) -> None:
    """Handle a lock's expiry timer: remove the holders that have not renewed in time."""
    row = state.tables.locks.by_name.get(name)
    leaving: list[Holder] = []
    for holder in row.holders if row is not None else ():
        if not holder.ttl_ms or key_bucket(holder.expires_ms) != due_ms:
            continue
        if state.now_ms - holder.expires_ms > LATE_MS:
            _extend(state, state.tables.locks.by_name[name], holder, holder.ttl_ms)
        elif not _reserve(state, state.tables.locks.by_name[name], holder, effects):
            leaving.append(holder)
    if leaving:
        _remove_holders(state, state.tables.locks.by_name[name], leaving, effects)


def _reserve(state: State, row: Lock, holder: Holder, effects: Effects) -> bool:
    """Keep an expired lease for the next attempt of its function. Return False if none needs it."""
    block = Block.of(holder.owner)
    if block is None or len(row.holders) > 1 or row.size > 1 or not may_resume(state, block):
        return False
    if holder.owner != block.reservation:
        holder = replace(holder, owner=block.reservation, since_ms=state.now_ms)
        queue = tuple(each for each in row.queue if each.owner != holder.owner)
        row = replace(row, holders=(holder,), queue=queue)
    elif state.now_ms - holder.since_ms >= RESERVED_MS_MAX:
        return False
    _extend(state, row, holder, CHECK_MS)
    for waiter in row.queue:  # The next attempt may be waiting already, and must ask again.
        if (other := Block.of(waiter.owner)) == block or (other and other.precedes(block)):
            effects.others_ended.append(waiter.ticket)
    return True


def extend_all_leases(state: State) -> Yielding[None]:
    """Give every holder its full time to live again, because none could renew without a leader."""
    for count, row in enumerate(list(state.tables.locks.by_name.values()), 1):
        if count % LOCKS_PER_YIELD == 0:
            yield
        for holder in row.holders:
            if holder.ttl_ms and holder.expires_ms < state.now_ms + holder.ttl_ms:
                _extend(state, state.tables.locks.by_name[row.name], holder, holder.ttl_ms)
