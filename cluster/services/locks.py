"""Distributed locks with leases. A lock with several places is a semaphore."""

import asyncio
from typing import Annotated

from msgspec import Meta

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.base.command_results import LockResult, Rejected
from cluster.machine.reducers.locks import views
from cluster.machine.stored.locks.commands import AcquireLock, ReleaseLock, RenewLock, SizeLock
from cluster.machine.stored.locks.rows import Holder, Lock
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.proposing import propose
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.errors import ProblemError
from cluster.services.base.name_validation import check_label
from cluster.services.base.pagination import make_cursor, parse_cursor
from cluster.services.base.parameters import PageQuery, WhileConnected
from cluster.services.base.times import time_field, time_text, to_ms
from quorate.wire import locks as wire
from quorate.wire.base import Page
from quorate.wire.parsing.job_fields import KEY_CHARACTERS_MAX

RELEASE_TIMEOUT_S = 5.0


class LocksQuery(PageQuery, forbid_unknown_fields=True, frozen=True):
    """`cursor` is the `next_cursor` of the previous page."""

    cursor: Annotated[str, Meta(max_length=6 * KEY_CHARACTERS_MAX)] = ""


NO_HOLDER = Holder("", 0, 0, 0, 0)


def _lock_view(row: Lock, owner: str = "") -> wire.LockView:
    holder = row.find(owner) or (row.holders[0] if row.holders else NO_HOLDER)
    holders = [
        wire.LockHolder(
            each.owner,
            each.fence,
            time_field(each.since_ms),
            time_field(each.expires_ms),
            each.places,
        )
        for each in row.holders
    ]
    return wire.LockView(
        name=without_tenant(row.name),
        owner=holder.owner,
        fence=holder.fence,
        since=time_field(holder.since_ms),
        expires_at=time_field(holder.expires_ms),
        ttl_seconds=holder.ttl_ms / 1000,
        waiting=[each.owner for each in row.queue],
        size=row.size,
        free=max(row.free, 0),
        holders=holders,
    )


def _stored_name(name: str) -> str:
    return with_tenant(check_label(name, "/name"))


async def list_locks(node: NodeParts, query: LocksQuery) -> Page[wire.LockView]:
    limit, cursor = query.limit, query.cursor
    after = parse_cursor(cursor, b"n", bytes.decode) if cursor else ""
    search = views.locks(node.raft.state, PRINCIPAL.get().prefix, after, limit + 1)
    rows = await TimeSlicer(node.clock).run(search)
    next_cursor = make_cursor(b"n" + rows[limit - 1].name.encode()) if len(rows) > limit else None
    return Page([_lock_view(row) for row in rows[:limit]], next_cursor)


def get_lock(node: NodeParts, name: str) -> wire.LockView:
    row = views.lock(node.raft.state, _stored_name(name))
    if row is None:
        raise ProblemError("unknown_lock", "nobody has this lock")
    return _lock_view(row)


async def take_lock(
    node: NodeParts, name: str, body: wire.LockRequest, while_connected: WhileConnected
) -> wire.LockView:
    """Acquires a lock or waits for it. For its current owner, this renews the lock."""
    name = _stored_name(name)
    until_ms = node.clock.now_ms() + to_ms(body.wait_seconds) if body.wait_seconds else 0
    command = AcquireLock(name, body.owner, to_ms(body.ttl_seconds), until_ms)
    result = await node.proposer.propose(command)
    if result is Rejected.CONFLICT:
        cycle = " -> ".join(
            map(without_tenant, views.lock_circle(node.raft.state, name, body.owner))
        )
        raise ProblemError(
            "lock_circle",
            f"the lock owner {body.owner!r} would wait for itself (a deadlock) through the locks "
            f"{cycle}",
        )
    if isinstance(result, LockResult) and result.ticket:
        await _wait_for_grant(node, body, while_connected, name, result.ticket)
    elif not isinstance(result, LockResult):
        await propose(node, command)  # raises the error for the rejection
    row = views.lock(node.raft.state, name)
    if row is None or row.find(body.owner) is None:
        raise _locked_error(row)
    return _lock_view(row, body.owner)


async def _wait_for_grant(
    node: NodeParts,
    body: wire.LockRequest,
    while_connected: WhileConnected,
    name: str,
    ticket: int,
) -> None:
    """Waits until the lock is granted. On timeout or disconnect, leaves the lock's wait queue."""
    is_granted = False
    try:
        async with while_connected():
            is_granted = await node.waiters.granted(name, body.owner, ticket, body.wait_seconds)
    finally:
        if not is_granted:
            release = node.proposer.propose(ReleaseLock(name, body.owner))
            async with asyncio.timeout(RELEASE_TIMEOUT_S):
                await asyncio.shield(asyncio.ensure_future(release))


def _locked_error(row: Lock | None) -> ProblemError:
    if row is None or row.free > 0:
        return ProblemError("locked", "the lock was held and has just been released: try again")
    if row.size > 1:
        return ProblemError(
            "locked", f"this semaphore allows {row.size} owners at a time, and all places are taken"
        )
    holder, *others = row.holders
    if others:  # The lock was shrunk after they acquired it.
        return ProblemError(
            "locked",
            f"the lock is taken: {len(row.holders)} owners have it, and all must release it",
        )
    if holder.job_id:
        return ProblemError(
            "locked", f"the lock is taken: {holder.owner} has it for as long as that job runs"
        )
    if not holder.ttl_ms:
        return ProblemError("locked", f"the lock is taken: {holder.owner} have it while they run")
    until = time_text(holder.expires_ms)
    return ProblemError(
        "locked", f"the lock is taken: {holder.owner!r} has it until {until}, unless it is renewed"
    )


async def renew_lock(node: NodeParts, name: str, body: wire.LockRenewal) -> wire.LockView:
    name = _stored_name(name)
    await _propose_as_holder(node, RenewLock(name, body.owner, to_ms(body.ttl_seconds)))
    row = views.lock(node.raft.state, name)
    if row is None or row.find(body.owner) is None:
        raise ProblemError("lock_lost", "the lock was released right after it was renewed")
    return _lock_view(row, body.owner)


async def resize_lock(node: NodeParts, name: str, request: wire.LockSize) -> wire.LockView:
    name = _stored_name(name)
    await propose(node, SizeLock(name, request.size))
    return _lock_view(views.lock(node.raft.state, name) or Lock(name))


async def release_lock(node: NodeParts, name: str, owner: str) -> None:
    """Releases a lock, or ends the owner's wait for it."""
    await _propose_as_holder(node, ReleaseLock(_stored_name(name), owner))


async def _propose_as_holder(node: NodeParts, command: RenewLock | ReleaseLock) -> None:
    result = await node.proposer.propose(command)
    if result is Rejected.STALE_ATTEMPT:
        raise ProblemError(
            "lock_lost",
            f"{command.owner!r} does not have this lock: its lease has expired, the lock "
            "was released, or this owner never acquired it",
        )
    if result is Rejected.IN_USE:
        raise ProblemError(
            "lock_lost",
            f"{command.owner} holds the lock as a job, so the lock cannot be renewed or "
            "released by request: cancel that job to free the lock. If the job is a durable "
            "function that has stopped or is paused, cancel it with `--no-clean-up` "
            "(`clean_up=False`), which skips its undos",
        )
    if isinstance(result, Rejected):
        await propose(node, command)
