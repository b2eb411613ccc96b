"""The tables of Celery's records."""

from collections import OrderedDict
from collections.abc import Iterator
from itertools import takewhile

from msgspec.structs import replace
from sortedcontainers import SortedList

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.cold_values import WarmRows
from cluster.machine.base.snapshot_record_splitting import DictRecords, chunks_by_weight
from cluster.machine.base.table_protocols import KeyedTable
from cluster.machine.base.tenant_row_quotas import TenantUsage, prefix_owner
from cluster.machine.stored.broker.rows import BrokerRecord

TIMER_PREFIX = "v:"  # prefix of this table's expiry timers
SWEEP_MS = 60_000  # Records that expire within this time share a timer.
ROW_BYTES = 500  # The memory of a record, without its name and its payload.
SMALL_BYTES = 64 << 10  # The default limit of a job's output.
LAST_CHARACTER = "\U0010ffff"


class _Usage:
    """The bytes that each tenant's records take in memory, and the bytes of their payloads."""

    def __init__(self) -> None:
        self.memory, self.payloads = TenantUsage(), TenantUsage()

    def add(self, row: BrokerRecord, sign: int) -> None:
        owner = prefix_owner(row.name)
        self.memory.add(owner, sign * memory_of(row.name))
        self.payloads.add(owner, sign * len(row.payload))


class _EvictionQueue:
    def __init__(self) -> None:
        self.names = OrderedDict[str, None]()  # the oldest first
        self.payload_bytes = 0


def _queue_key(row: BrokerRecord) -> tuple[str, bool]:
    return prefix_owner(row.name), row.is_final and len(row.payload) <= SMALL_BYTES


def memory_of(name: str) -> int:
    return ROW_BYTES + len(name) * (1 if name.isascii() else 4)


def sweep_time_ms(row: BrokerRecord) -> int:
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
            self.by_sweep.setdefault(sweep_time_ms(row), {})[name] = None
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
            del (sweep := self.by_sweep[sweep_time_ms(row)])[name]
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
