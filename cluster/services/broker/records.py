"""Stores and reads Celery's task states, chords and bindings."""

import asyncio
from collections.abc import Callable, Iterable
from itertools import chain

from msgspec import Raw

from cluster.actors.node_parts import NodeParts
from cluster.machine.base.command_results import Rejected
from cluster.machine.reducers.broker.records import records_of
from cluster.machine.stored.broker.commands import DeleteRecords, PutRecord
from cluster.machine.stored.broker.rows import BrokerRecord
from cluster.services.base.errors import problem_from_rejection
from cluster.services.broker import common
from cluster.services.broker.broadcasts import buffer_of
from quorate.wire import broker as wire

# Pinned records may take this part of the memory and of the disk, and so may the other records.
BUDGET_DIVISOR = 16
MEMORY_BYTES_MAX = 128 << 20
PAYLOAD_BYTES_MAX = 1 << 30


def _limits(node: NodeParts) -> tuple[int, int]:
    """Returns how much memory the records may take, and how many bytes their payloads."""
    budgets = node.vitals.budgets
    memory = min(budgets.memory_limit // BUDGET_DIVISOR or MEMORY_BYTES_MAX, MEMORY_BYTES_MAX)
    payloads = budgets.work_bytes // budgets.disk_demand(BUDGET_DIVISOR, BUDGET_DIVISOR)
    return memory, max(min(payloads, PAYLOAD_BYTES_MAX), 2 * node.settings.message_max_bytes)


def _lifetime_ms(seconds: float | None) -> int:
    return 0 if seconds is None else max(round(seconds * 1000), 1)


async def change_records(node: NodeParts, body: wire.RecordChanges) -> None:
    owner = common.name_prefix()
    put_names = [] if body.put is None else [body.put.name]
    common.require_access(put_names + body.delete + body.delete_prefixes)
    commands: list[DeleteRecords | PutRecord] = []
    if body.delete or body.delete_prefixes:
        names = [owner + name for name in body.delete]
        prefixes = [owner + each for each in body.delete_prefixes]
        after_ms = _lifetime_ms(body.delete_after_seconds)
        commands.append(DeleteRecords(names, prefixes, after_ms))
    if (new := body.put) is not None:
        payload = common.checked_payload(new.payload, node.settings, "/put/payload")
        ttl_ms = _lifetime_ms(new.ttl_seconds)
        memory_max, payloads_max = _limits(node)
        commands.append(
            PutRecord(
                name=owner + new.name,
                payload=payload,
                ttl_ms=ttl_ms,
                is_final=new.final,
                is_pinned=new.pinned,
                memory_max=memory_max,
                payloads_max=payloads_max,
            )
        )
    if commands and isinstance(result := await node.proposer.propose_all(commands), Rejected):
        raise problem_from_rejection(result, about=commands[-1])
    if new is not None:
        if new.announce:
            buffer_of(node).add(owner, wire.ANNOUNCEMENTS, new.name, payload)
        node.singletons.of(common.LongPolls).wake(owner + new.name)


async def replace_record(node: NodeParts, request: wire.RecordReplacement) -> None:
    common.require_access([request.name])
    memory_max, payloads_max = _limits(node)
    command = PutRecord(
        name=common.name_prefix() + request.name,
        payload=common.checked_payload(request.payload, node.settings, "/payload"),
        ttl_ms=0,
        is_final=False,
        is_pinned=False,
        memory_max=memory_max,
        payloads_max=payloads_max,
        replaces=request.version,
    )
    if isinstance(result := await node.proposer.propose(command), Rejected):
        raise problem_from_rejection(result, about=command)
    node.singletons.of(common.LongPolls).wake(command.name)


async def read_records(
    node: NodeParts, query: wire.RecordQuery, has_disconnected: Callable[[], bool]
) -> wire.FoundRecords:
    owner = common.name_prefix()
    common.require_access(filter(None, (query.prefix, *query.versions, *query.count)))
    until = asyncio.get_running_loop().time() + query.wait_seconds
    versions = {owner + name: version for name, version in query.versions.items()}
    while True:
        table, now_ms = records_of(node.raft.state), node.clock.now_ms()
        names: Iterable[str] = filter(table.by_name.__contains__, versions)
        if query.prefix is not None:
            names = chain(names, table.pinned_names(owner + query.prefix, owner + query.after))
        found = filter(None, (table.find(name, now_ms) for name in names))
        rows, more = _first_page(row for row in found if row.version != versions.get(row.name))
        polls = node.singletons.of(common.LongPolls)
        if rows or not await polls.wait(node, versions, until, has_disconnected):
            break
    counts = [table.count_pinned(owner + prefix) for prefix in query.count]

    def load() -> list[wire.RecordView]:
        return [
            wire.RecordView(row.name[len(owner) :], row.version, Raw(bytes(row.payload)))
            for row in rows
        ]

    is_in_memory = all(isinstance(row.payload, bytes) for row in rows)
    items = load() if is_in_memory else await asyncio.to_thread(load)
    return wire.FoundRecords(items, counts, more, table.find(owner, now_ms) is not None)


def _first_page(rows: Iterable[BrokerRecord]) -> tuple[list[BrokerRecord], bool]:
    """Returns the rows that fit into one response, and whether there are more."""
    page, size = list[BrokerRecord](), 0
    for row in rows:
        if len(page) == wire.ITEMS_MAX or size >= common.RESPONSE_BYTES_TARGET:
            return page, True
        page.append(row)
        size += len(row.payload)
    return page, False
