"""The table of locks, with indexes of their waiters and leases."""

from collections.abc import Iterator

from msgspec.structs import replace

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.dict_with_sorted_index import PaginatedDict
from cluster.machine.base.table_protocols import KeyedTable
from cluster.machine.base.tenant_row_quotas import Tenancy, TenantUsage, prefix_owner
from cluster.machine.stored.locks.rows import Holder, Lock

LOCKS_MAX, LOCKS_SHARE = 100_000, 1_000
WAITERS_MAX = 1_000  # waiters per lock
PREFIX = "l:"  # prefix of this table's expiry timers


def _lessee(holder: Holder) -> str:
    return holder.owner.partition(" at ")[0]


class Locks(KeyedTable[str, Lock]):
    """The table of locks. Only locks that are held or have several places have a row."""

    section = "locks"
    row = Lock

    def __init__(self) -> None:
        super().__init__()
        self._rows = self.by_name = PaginatedDict[str, Lock]()
        self._awaited_by_owner: dict[str, dict[str, None]] = {}  # owner -> locks that it waits for
        # The names of leased locks, by the start of the owner's name: "job 7" for "job 7 at ...".
        self._leased: dict[str, set[str]] = {}
        self.usage = TenantUsage()

    def put(self, row: Lock) -> None:
        old = self.by_name.get(row.name)
        if old is None:
            self.usage.add(prefix_owner(row.name))
        elif self._leased:
            self._forget_leases(old)
        for holder in row.holders:
            if holder.ttl_ms:
                self._leased.setdefault(_lessee(holder), set()).add(row.name)
        old_queue = old.queue if old is not None else ()
        if row.queue[: len(old_queue)] != old_queue:
            self._forget_waiters(row.name)
            old_queue = ()
        self.by_name[row.name] = row
        for waiter in row.queue[len(old_queue) :]:
            self._awaited_by_owner.setdefault(waiter.owner, {})[row.name] = None

    def drop(self, name: str) -> None:
        self._forget_waiters(name)
        if self._leased:
            self._forget_leases(self.by_name[name])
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

    def _forget_leases(self, row: Lock) -> None:
        for lessee in dict.fromkeys(_lessee(holder) for holder in row.holders if holder.ttl_ms):
            self._leased[lessee].remove(row.name)
            if not self._leased[lessee]:
                del self._leased[lessee]

    def leased_by(self, job_id: int) -> set[str]:
        """Return the locks that a job holds through `app.lock`."""
        return self._leased.get(f"job {job_id}", set())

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
        leased: dict[str, set[str]] = {}
        for row in self.by_name.values():
            owners = [*(each.owner for each in row.holders), *(each.owner for each in row.queue)]
            assert len(set(owners)) == len(owners), f"lock {row.name}: an owner is listed twice"
            assert row.holders or row.size > 1, f"lock {row.name}: nobody has it"
            assert not row.queue or row.free <= 0, f"lock {row.name}: is free and waited for"
            for each in row.queue:
                awaited.setdefault(each.owner, {})[row.name] = None
            for holder in row.holders:
                if holder.ttl_ms:
                    leased.setdefault(_lessee(holder), set()).add(row.name)
        assert leased == self._leased, "the index of leases is wrong"
        assert awaited == self._awaited_by_owner, "the index of lock waiters is wrong"
