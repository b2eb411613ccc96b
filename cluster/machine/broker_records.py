"""Named values with an expiry, for Celery's task states, chords, bindings and periodic tasks.

A *pinned* record belongs to unfinished work, such as a chord. It is never evicted, so a write is
refused at the limit. All other records describe tasks, and the oldest make room for new ones. A
small final record is usually a result that its job also has. Such records form an eviction queue of
their own, so that many of them do not displace a few large results, failures or saved groups.

Every name starts with its tenant and a dot. The name that has nothing after the dot marks a tenant
whose records were evicted, until the last of them would have expired.
"""

from collections import OrderedDict
from collections.abc import Iterator
from itertools import takewhile
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace
from sortedcontainers import SortedList

from cluster.machine.base.cold_values import ColdBytes, WarmRows
from cluster.machine.base.feature_levels import LEVEL_13, LEVEL_15, LEVEL_16
from cluster.machine.base.reducer_registry import KeyedTable, reduces
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.schedule_timing_types import Count, Id, Ms
from cluster.machine.base.snapshot_record_splitting import DictRecords, chunks_by_weight
from cluster.machine.base.tenant_row_quotas import TenantUsage, prefix_owner
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.command_results import DONE, Rejected, Result

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State
    from cluster.machine.time.correct_one_timestamp import ClockCorrection

TIMER_PREFIX = "v:"  # prefix of this table's expiry timers
SWEEP_MS = 60_000  # Records that expire within this time share a timer.
ROW_BYTES = 500  # The memory of a record, without its name and its payload.
MEMORY_SHARE, PAYLOAD_SHARE = 512 << 10, 1 << 20  # of pinned records, guaranteed to each tenant
SMALL_BYTES = 64 << 10  # The default limit of a job's output.
ROWS_PER_YIELD = 500
LAST_CHARACTER = "\U0010ffff"


class BrokerRecord(Struct, array_like=True, frozen=True, gc=False):
    name: str
    payload: ColdBytes
    expires_ms: Ms  # 0 for never
    version: Id = 1
    is_final: bool = False
    is_pinned: bool = False


class PutRecord(Struct, array_like=True, frozen=True, gc=False, tag=340):
    """Store a record, unless a final one has its name. The leader derives the limits from its
    budgets. They apply to the pinned records and to the other records separately."""

    name: str
    payload: bytes
    ttl_ms: Ms  # 0 for no expiry
    is_final: bool
    is_pinned: bool
    memory_max: Count
    payloads_max: Count
    # If set, the record must have this version, or be missing if it is 0. It keeps its expiry.
    replaces: Id | None = None


class DeleteRecords(Struct, array_like=True, frozen=True, gc=False, tag=341):
    """Delete the records with these names, and the pinned records with these prefixes."""

    names: list[str]
    prefixes: list[str]
    after_ms: Ms = 0  # If set, the records expire after this time instead.


class _Usage:
    """The bytes that each tenant's records take in memory, and the bytes of their payloads."""

    def __init__(self) -> None:
        self.memory, self.payloads = TenantUsage(), TenantUsage()

    def add(self, row: BrokerRecord, sign: int) -> None:
        owner = prefix_owner(row.name)
        self.memory.add(owner, sign * _memory_of(row.name))
        self.payloads.add(owner, sign * len(row.payload))


class _EvictionQueue:
    def __init__(self) -> None:
        self.names = OrderedDict[str, None]()  # the oldest first
        self.payload_bytes = 0


def _queue_key(row: BrokerRecord) -> tuple[str, bool]:
    return prefix_owner(row.name), row.is_final and len(row.payload) <= SMALL_BYTES


def _memory_of(name: str) -> int:
    return ROW_BYTES + len(name) * (1 if name.isascii() else 4)


def _sweep_ms(row: BrokerRecord) -> int:
    return -(-row.expires_ms // SWEEP_MS) * SWEEP_MS


def _weight(rows: list[BrokerRecord]) -> int:
    return sum([len(row.payload) for row in rows])


class BrokerRecords(KeyedTable[str, BrokerRecord]):
    """The records, in the order of their last writes."""

    section = "broker_records"
    row = BrokerRecord

    def __init__(self) -> None:
        super().__init__()
        self.by_name = self._rows
        self.warm = WarmRows()  # shared with `Tables`
        self.pinned_usage, self.evictable_usage = _Usage(), _Usage()
        self.evictable: dict[tuple[str, bool], _EvictionQueue] = {}  # by `_queue_key`
        # Invariant: each key has a timer. An entry stays until that fires, even if it is empty.
        self.by_sweep: dict[int, dict[str, None]] = {}
        self._pinned = SortedList()

    def find(self, name: str, now_ms: int) -> BrokerRecord | None:
        """Return the record, unless it has expired."""
        row = self.by_name.get(name)
        return None if row is None or 0 < row.expires_ms <= now_ms else row

    def pinned_names(self, prefix: str, after: str = "") -> Iterator[str]:
        names = self._pinned.irange(max(prefix, after), inclusive=(after < prefix, True))
        return takewhile(lambda name: name.startswith(prefix), names)

    def count_pinned(self, prefix: str) -> int:
        position = self._pinned.bisect_left
        return int(position(prefix + LAST_CHARACTER) - position(prefix))

    def put(self, row: BrokerRecord) -> None:
        name = row.name
        self.drop(name)
        self.by_name[name] = row
        self.warm.records.add(name)
        if row.expires_ms:
            self.by_sweep.setdefault(_sweep_ms(row), {})[name] = None
        if row.is_pinned:
            self.pinned_usage.add(row, +1)
            self._pinned.add(name)
        else:
            self.evictable_usage.add(row, +1)
            if (queue := self.evictable.get(key := _queue_key(row))) is None:
                queue = self.evictable[key] = _EvictionQueue()
            queue.names[name] = None
            queue.payload_bytes += len(row.payload)

    def drop(self, name: str) -> None:
        if (row := self.by_name.pop(name, None)) is None:
            return
        self.warm.records.discard(name)
        if row.expires_ms:
            del (sweep := self.by_sweep[_sweep_ms(row)])[name]
            if not sweep:
                sweep.clear()  # This frees the memory of the deleted keys.
        if row.is_pinned:
            self.pinned_usage.add(row, -1)
            self._pinned.remove(name)
        else:
            self.evictable_usage.add(row, -1)
            queue = self.evictable[key := _queue_key(row)]
            del queue.names[name]
            queue.payload_bytes -= len(row.payload)
            if not queue.names:
                del self.evictable[key]

    def records_in_parts(self) -> DictRecords:
        return DictRecords([self.by_name], lambda rows: chunks_by_weight(rows.values(), _weight))

    def expiries(self) -> Iterator[tuple[str, int]]:
        return ((f"{TIMER_PREFIX}{due_ms}", due_ms) for due_ms in self.by_sweep)

    def set_back(self, shift: ClockCorrection) -> None:
        for row in [*self.by_name.values()]:
            self.put(replace(row, expires_ms=shift.correct_due(row.expires_ms, shift.from_ms)))
        self.by_sweep = {due_ms: names for due_ms, names in self.by_sweep.items() if names}

    def check(self) -> None:
        rows, usages = [*self.rows()], (self.pinned_usage, self.evictable_usage)
        assert _weight(rows) == sum(each.payloads.total for each in usages), "bytes of records"
        evictable = sum(len(queue.names) for queue in self.evictable.values())
        assert len(rows) == len(self._pinned) + evictable, "a record is in no index"
        expiring = sum(row.expires_ms > 0 for row in rows)
        assert expiring == sum(map(len, self.by_sweep.values())), "a record would not expire"


def records_of(state: State) -> BrokerRecords:
    return state.tables[BrokerRecords]


def _store(state: State, table: BrokerRecords, row: BrokerRecord) -> None:
    if row.expires_ms and (due_ms := _sweep_ms(row)) not in table.by_sweep:
        state.timers.expire_key(f"{TIMER_PREFIX}{due_ms}", due_ms)
    table.put(row)


@reduces(PutRecord)
def put_record(state: State, command: PutRecord, effects: Effects) -> Yielding[Result]:
    table = records_of(state)
    old = table.find(command.name, state.now_ms)
    if old is not None and old.is_final:
        return DONE if command.replaces is None else Rejected.CONFLICT
    version = 0 if old is None else old.version
    if command.replaces not in (None, version):
        return Rejected.STALE_VERSION
    expires_ms = command.ttl_ms and state.now_ms + command.ttl_ms
    if old is not None and command.replaces:
        expires_ms = old.expires_ms
    if command.is_pinned and not _has_room_to_pin(state, command, old):
        return Rejected.FULL
    row = BrokerRecord(
        command.name,
        command.payload,
        expires_ms,
        version + 1,
        command.is_final,
        command.is_pinned,
    )
    _store(state, table, row)
    usage, count = table.evictable_usage, 0
    for used, limit in ((usage.memory, command.memory_max), (usage.payloads, command.payloads_max)):
        while used.total > limit:
            _evict_oldest(state, table, used.largest(), by_payload=used is usage.payloads)
            if (count := count + 1) % ROWS_PER_YIELD == 0:
                yield
    return DONE


def _has_room_to_pin(state: State, command: PutRecord, old: BrokerRecord | None) -> bool:
    usage, owner = records_of(state).pinned_usage, prefix_owner(command.name)
    memory, payload = _memory_of(command.name), len(command.payload)
    if old is not None and old.is_pinned:
        memory, payload = 0, payload - len(old.payload)
    return all(
        growth <= 0 or used.has_room(state, owner, growth, limit=limit, share=share)
        for used, growth, limit, share in (
            (usage.memory, memory, command.memory_max, MEMORY_SHARE),
            (usage.payloads, payload, command.payloads_max, PAYLOAD_SHARE),
        )
    )


def _evict_oldest(state: State, table: BrokerRecords, owner: str, *, by_payload: bool) -> None:
    """Evict from the tenant's queue that has more payload bytes, or else more records."""
    queues = filter(None, map(table.evictable.get, [(owner, True), (owner, False)]))
    queue = max(queues, key=lambda each: each.payload_bytes if by_payload else len(each.names))
    row = table.by_name[next(iter(queue.names))]
    table.drop(row.name)
    mark, until_ms = table.by_name.get(f"{owner}."), _sweep_ms(row)
    if mark is None or (mark.expires_ms and not 0 < until_ms <= mark.expires_ms):
        _store(state, table, BrokerRecord(f"{owner}.", b"", until_ms, is_pinned=True))


def _drop_all(table: BrokerRecords, names: list[str]) -> Yielding[None]:
    for count, name in enumerate(names, 1):
        table.drop(name)
        if count % ROWS_PER_YIELD == 0:
            yield


@reduces(DeleteRecords)
def delete_records(state: State, command: DeleteRecords, effects: Effects) -> Yielding[Result]:
    table = records_of(state)
    names = [*command.names]
    for prefix in command.prefixes:
        names += table.pinned_names(prefix)
    if not command.after_ms:
        yield from _drop_all(table, names)
        return DONE
    for count, name in enumerate(names, 1):
        if (row := table.find(name, state.now_ms)) is not None:
            _store(state, table, replace(row, expires_ms=state.now_ms + command.after_ms))
        if count % ROWS_PER_YIELD == 0:
            yield
    return DONE


def expire(state: State, sweep_ms: str, due_ms: int, effects: Effects) -> Yielding[None]:
    table = records_of(state)
    yield from _drop_all(table, [*table.by_sweep.get(int(sweep_ms), ())])
    table.by_sweep.pop(int(sweep_ms), None)


BROKER_RECORD_TYPE = ResourceType(
    name="broker record",
    level=LEVEL_13,
    counts_as="celery_results",
    tables=(BrokerRecords,),
    commands=(PutRecord, DeleteRecords),
    later={LEVEL_15: ("DeleteRecords.after_ms",), LEVEL_16: ("PutRecord.replaces",)},
    sealed={PutRecord: ("payload",)},
    tenant_prefixed=BrokerRecords,
    refusals={
        Rejected.CONFLICT: ("conflict", "The record is final. Delete it first."),
        Rejected.FULL: (
            "conflict",
            "The cluster has no room for more results of unfinished chords, and this tenant has "
            "used its guaranteed share. Nothing was stored. Use smaller chords or results, or give "
            "the nodes more memory and disk.",
        ),
    },
)
