"""Stores, evicts and expires Celery's records."""

from msgspec.structs import replace

from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.broker.commands import DeleteRecords, PutRecord
from cluster.machine.stored.broker.rows import BrokerRecord
from cluster.machine.stored.broker.tables import (
    TIMER_PREFIX,
    BrokerRecords,
    memory_of,
    sweep_time_ms,
)

MEMORY_SHARE, PAYLOAD_SHARE = 512 << 10, 1 << 20  # of pinned records, guaranteed to each tenant
ROWS_PER_YIELD = 500


def records_of(state: State) -> BrokerRecords:
    return state.tables[BrokerRecords]


def _store(state: State, table: BrokerRecords, row: BrokerRecord) -> None:
    if row.expires_ms and (due_ms := sweep_time_ms(row)) not in table.by_sweep:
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
        name=command.name,
        payload=command.payload,
        expires_ms=expires_ms,
        version=version + 1,
        is_final=command.is_final,
        is_pinned=command.is_pinned,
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
    memory, payload = memory_of(command.name), len(command.payload)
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
    mark, until_ms = table.by_name.get(f"{owner}."), sweep_time_ms(row)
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
