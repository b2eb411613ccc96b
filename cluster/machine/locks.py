"""Named distributed locks with a time to live, a fencing token and a FIFO wait queue.

A lock with several *places* is a semaphore. A client takes one place, and a job takes one or more.
A job takes its locks when it is assigned and keeps them without a time to live, which would end
jobs that are merely slow. `lock_retention` says which of them it keeps between its attempts.

Each fencing token (`fence`) is larger than all earlier ones, so the protected resource can reject a
former owner. Owners cannot renew while the cluster is unavailable, so each gets its full time to
live again after a change of leader or an outage.
"""

from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING, Annotated, Any

from msgspec import Meta, Struct
from msgspec.structs import replace

from cluster.machine.base.dict_with_sorted_index import PaginatedDict, YieldingSearch, names_after
from cluster.machine.base.feature_levels import LEVEL_6, LEVEL_12, LEVEL_19
from cluster.machine.base.reducer_registry import KeyedTable, audit_view, reduces, tenant_deletion
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.schedule_timing_types import Count, Ms, key_bucket
from cluster.machine.base.tenant_row_quotas import Tenancy, TenantUsage, prefix_owner
from cluster.machine.command_results import DONE, LockResult, Rejected, Result
from cluster.machine.durable.interrupted_blocks import (
    CHECK_MS,
    RESERVED_MS_MAX,
    Block,
    may_resume,
    reserved_block,
)
from quorate.wire.locks import PLACES_MAX

if TYPE_CHECKING:
    from cluster.machine.base.yielding_generators import Yielding
    from cluster.machine.effects import Effects
    from cluster.machine.state import State
    from cluster.machine.time.correct_one_timestamp import ClockCorrection

LOCKS_MAX, LOCKS_SHARE = 100_000, 1_000
WAITERS_MAX = 1_000  # waiters per lock
NAME_CHARACTERS_MAX = 200
LOCKS_PER_YIELD = 500
LATE_MS = 3_000  # an expiry that fires this late means an outage, in which nobody could renew
PREFIX = "l:"  # prefix of this table's expiry timers

Name = Annotated[str, Meta(min_length=1, max_length=NAME_CHARACTERS_MAX)]


class Waiting(Struct, array_like=True, frozen=True, gc=False):
    """An owner that waits for a lock until `until_ms`. `ticket` identifies the wait, and is an id
    that no job has."""

    owner: Name
    ttl_ms: Ms
    until_ms: Ms
    ticket: int


class Holder(Struct, array_like=True, frozen=True, gc=False):
    """An owner that holds a lock. `ttl_ms` is 0 for a job, which holds it until its attempt
    ends."""

    owner: Name
    fence: int
    ttl_ms: Ms
    expires_ms: Ms
    since_ms: Ms
    places: Count = 1

    @property
    def job_id(self) -> int:
        """The job that got the lock with its assignment. It is 0 if the holder has a lease, or if
        the lock lingers after that job's end."""
        is_job = not self.ttl_ms and self.owner.startswith("job ")
        return int(self.owner.removeprefix("job ")) if is_job else 0


class Lock(Struct, array_like=True, frozen=True, gc=False):
    """A lock with `size` places. `holders` are in order of arrival. `queue` is empty unless all
    places are taken."""

    name: Name
    holders: tuple[Holder, ...] = ()
    queue: tuple[Waiting, ...] = ()
    size: Count = 1

    @property
    def free(self) -> int:
        """The number of free places. It is negative if the lock was shrunk while it was held."""
        return self.size - sum(holder.places for holder in self.holders)

    def find(self, owner: str) -> Holder | None:
        return next((holder for holder in self.holders if holder.owner == owner), None)

    def has_room(self, places: int) -> bool:
        """Return whether this many places are free. A request for more than `size` needs all
        places."""
        return self.free >= min(places, self.size)


class AcquireLock(Struct, array_like=True, frozen=True, gc=False, tag=79):
    """Take a free lock, or renew it for its owner. If the lock is taken, wait until `until_ms`."""

    name: Name
    owner: Name
    ttl_ms: Ms
    until_ms: Ms = 0


class RenewLock(Struct, array_like=True, frozen=True, gc=False, tag=80):
    name: Name
    owner: Name
    ttl_ms: Ms


class ReleaseLock(Struct, array_like=True, frozen=True, gc=False, tag=81):
    """Release a lock, or leave its wait queue."""

    name: Name
    owner: Name


class SizeLock(Struct, array_like=True, frozen=True, gc=False, tag=83):
    """Set the number of places of a lock. Current holders keep their places."""

    name: Name
    size: Annotated[int, Meta(ge=1, le=PLACES_MAX)]


class Locks(KeyedTable[str, Lock]):
    """The table of locks. Only locks that are held or have several places have a row."""

    section = "locks"
    row = Lock

    def __init__(self) -> None:
        super().__init__()
        self._rows = self.by_name = PaginatedDict[str, Lock]()
        self._awaited_by_owner: dict[str, dict[str, None]] = {}  # owner -> locks that it waits for
        self.usage = TenantUsage()

    def put(self, row: Lock) -> None:
        old = self.by_name.get(row.name)
        if old is None:
            self.usage.add(prefix_owner(row.name))
        old_queue = old.queue if old is not None else ()
        if row.queue[: len(old_queue)] != old_queue:
            self._forget_waiters(row.name)
            old_queue = ()
        self.by_name[row.name] = row
        for waiter in row.queue[len(old_queue) :]:
            self._awaited_by_owner.setdefault(waiter.owner, {})[row.name] = None

    def drop(self, name: str) -> None:
        self._forget_waiters(name)
        del self.by_name[name]
        self.usage.add(prefix_owner(name), -1)

    def may_add(self, tenancy: Tenancy, name: str) -> bool:
        """Return whether the table has room for a new lock of this name."""
        return self.usage.has_room(
            tenancy, prefix_owner(name), 1, limit=LOCKS_MAX, share=LOCKS_SHARE
        )

    def _forget_waiters(self, name: str) -> None:
        old = self.by_name.get(name)
        for waiter in old.queue if old is not None else ():
            awaited = self._awaited_by_owner[waiter.owner]
            del awaited[name]
            if not awaited:
                del self._awaited_by_owner[waiter.owner]

    def has_room(self, name: str, places: int) -> bool:
        row = self.by_name.get(name)
        return row is None or row.has_room(places)

    def find_cycle(self, name: str, owner: str) -> list[str]:
        """Return the locks of the deadlock cycle that would arise if this owner waited for this
        lock, or an empty list."""
        deadlocked = self._deadlocked(name, owner)
        paths, seen = [[name]], {name}
        while paths and owner in deadlocked:
            path = paths.pop()
            for holder in self.by_name[path[-1]].holders:
                if holder.owner == owner:
                    return path
                for lock_name in deadlocked.get(holder.owner, ()):
                    if lock_name not in seen:
                        seen.add(lock_name)
                        paths.append([*path, lock_name])
        return []

    def _deadlocked(self, name: str, owner: str) -> dict[str, list[str]]:
        """Return the owners that would be deadlocked if this owner waited for this lock, with the
        locks that each waits for. An owner can proceed if each lock that it waits for has a holder
        that can proceed."""
        waits: dict[str, list[str]] = {owner: [*self._awaited_by_owner.get(owner, ()), name]}
        owners = [owner]
        for waiter in owners:
            for lock_name in waits[waiter]:
                for holder in self.by_name[lock_name].holders:
                    if holder.owner in self._awaited_by_owner and holder.owner not in waits:
                        waits[holder.owner] = [*self._awaited_by_owner[holder.owner]]
                        owners.append(holder.owner)
        previous_count = -1
        while previous_count != len(waits):
            previous_count = len(waits)
            for waiter in reversed(owners):
                if waiter in waits and all(
                    any(holder.owner not in waits for holder in self.by_name[lock_name].holders)
                    for lock_name in waits[waiter]
                ):
                    del waits[waiter]
        return waits

    def expiries(self) -> Iterator[tuple[str, int]]:
        for row in self.by_name.values():
            for holder in row.holders:
                if holder.ttl_ms:
                    yield PREFIX + row.name, holder.expires_ms

    def set_back(self, shift: ClockCorrection) -> None:
        for row in list(self.by_name.values()):
            queue = tuple(
                replace(each, until_ms=shift.correct_due(each.until_ms, shift.from_ms))
                for each in row.queue
            )
            holders = tuple(
                replace(
                    each,
                    expires_ms=shift.correct_due(each.expires_ms, shift.from_ms),
                    since_ms=shift.correct_past(each.since_ms),
                )
                for each in row.holders
            )
            self.by_name[row.name] = replace(row, holders=holders, queue=queue)

    def check(self) -> None:
        awaited: dict[str, dict[str, None]] = {}
        for row in self.by_name.values():
            owners = [*(each.owner for each in row.holders), *(each.owner for each in row.queue)]
            assert len(set(owners)) == len(owners), f"lock {row.name}: an owner is listed twice"
            assert row.holders or row.size > 1, f"lock {row.name}: nobody has it"
            assert not row.queue or row.free <= 0, f"lock {row.name}: is free and waited for"
            for each in row.queue:
                awaited.setdefault(each.owner, {})[row.name] = None
        assert awaited == self._awaited_by_owner, "the index of lock waiters is wrong"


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
    holder = Holder(owner, fence, ttl_ms, expires_ms, state.now_ms, places)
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
    """Release a lock that lingers: see `lingering_locks`."""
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
    _grant_to_waiters(state, replace(row, holders=holders), effects)


def _grant_to_waiters(state: State, row: Lock, effects: Effects) -> None:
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
    _grant_to_waiters(state, replace(row, size=command.size), effects)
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


# -- views ---------------------------------------------------------------------------------------


def lock(state: State, name: str) -> Lock | None:
    """Return the lock, or None if it has a single place and no holder."""
    return state.tables.locks.by_name.get(name)


def locks(state: State, prefix: str, after: str, limit: int) -> YieldingSearch[list[Lock]]:
    """Return a page of the locks whose names start with `prefix` and sort after `after`."""
    table = state.tables.locks.by_name
    names = yield from names_after([table], after, limit, [prefix])
    return [table[name] for name in names]


def lock_circle(state: State, name: str, owner: str) -> list[str]:
    """Return the locks of the deadlock cycle that would arise if this owner waited for this
    lock."""
    return state.tables.locks.find_cycle(name, owner)


LOCK_TYPE = ResourceType(
    name="lock",
    level=LEVEL_6,
    counts_as="locks",
    tables=(Locks,),
    commands=(AcquireLock, RenewLock, ReleaseLock),
    audited={SizeLock: "change"},
    of_tenants=("lock",),
    refusals={
        Rejected.FULL: (
            "conflict",
            f"At most {WAITERS_MAX:,} owners can wait for one lock, and the cluster holds "
            f"{LOCKS_MAX:,} locks. Beyond that, each tenant has a guaranteed share of "
            f"{LOCKS_SHARE:,} locks. Try again when some have been released.",
        )
    },
)


@audit_view(LOCK_TYPE)
def _describe_lock(state: State, command: SizeLock) -> tuple[str, Any]:
    row = state.tables.locks.by_name.get(command.name)
    return f"lock {command.name}", {"size": row.size if row is not None else 1}


@tenant_deletion(LOCK_TYPE)
def _delete_lock_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    """Release a deleted tenant's locks, so that a new tenant of that name does not wait for them.
    Below level 12 only their sizes are reset. Running jobs keep their locks."""
    for row in [row for row in state.tables.locks.rows() if row.name.startswith(f"{tenant}.")]:
        if state.level >= LEVEL_12:
            job_holders = tuple(holder for holder in row.holders if not holder.ttl_ms)
            _grant_to_waiters(state, replace(row, holders=job_holders, queue=(), size=1), effects)
        elif row.size > 1:
            size_lock(state, SizeLock(row.name, 1), effects)
        yield
