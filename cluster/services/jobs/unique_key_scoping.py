"""Chooses the stored form of the unique keys and cache keys of jobs.

A stored key is either *scoped* to one queue, or *wide*. The keys in a tenant's queues are scoped,
and so are those from an API key that is limited to queues. Any other key is wide: it covers all
queues without a tenant. An earlier release also stored wide keys for tenants.

If several applications have a task of one name, the first to use a key gets the wide form. The key
is then scoped in the queues of the others.

Invariant: within a queue, a key finds the same job whichever form holds it. This module looks up
both forms, also for finished jobs. `form_in_use` in the state machine settles concurrent requests.

The task name is stored with the key. A key that an earlier release stored may have no name, and
still applies to the task of its job.
"""

from collections.abc import Iterator

from msgspec.structs import force_setattr, replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.commands import JobGroup
from cluster.machine.reducers.applications.assigned_contracts import lane_application
from cluster.machine.reducers.tenants import views as tenants_views
from cluster.machine.stored.jobs.rows import (
    ON_CONFLICT_CACHE,
    ON_CONFLICT_REJECT,
    ON_CONFLICT_REPLACE,
    ON_CONFLICT_RETURN,
)
from cluster.services.access.finished_jobs import queue_of_finished
from cluster.services.access.key_namespaces import first_choice
from cluster.services.access.principals import PRINCIPAL
from cluster.services.jobs.cached_result_fit import is_result_outdated
from quorate.wire.parsing.encoded_attributes import (
    CACHE_KEY_SUFFIX,
    queue_scoped_key,
    stored_key,
    unique_key_of,
)

# The policies for which it matters that a finished job still holds the key.
FINDS_FINISHED = (ON_CONFLICT_RETURN, ON_CONFLICT_REJECT, ON_CONFLICT_CACHE)


async def scope_unique_keys(node: NodeParts, groups: list[JobGroup]) -> None:
    """Rewrites the groups' unique keys in place to their stored form. A job is rejected if the
    holder of its key has been moved to a queue that the caller may not use."""
    scoped = list[JobGroup]()
    for group in groups:
        if not (keys := group.unique_keys):
            scoped.append(group)
            continue
        if group.on_conflict == ON_CONFLICT_CACHE:
            await _use_cache(node, group, keys)
        else:
            await _store_keys(node, group, keys, stored_key("", group.spec.name))
        is_limited = PRINCIPAL.get().queues
        scoped += await _rejecting_hidden(node, group, keys) if is_limited else (group,)
    groups[:] = scoped


async def _store_keys(node: NodeParts, group: JobGroup, keys: list[str], suffix: str) -> None:
    state, queue = node.raft.state, group.spec.queue
    table, scope = state.tables.uniques, queue_scoped_key(queue, "")
    is_limited = bool(PRINCIPAL.get().queues)
    if not is_limited and all(key.startswith(scope) for key in keys):  # a limited key's rule
        is_limited, keys[:] = True, [unique_key_of(queue, key) for key in keys]
    has_tenant = "." in queue and node.data_keys.owner_of(queue) != NO_TENANT
    is_scoped = is_limited or has_tenant
    own, other = (scope, "") if is_scoped else ("", scope)
    earlier = scope if is_limited else ""
    has_tenants = tenants_views.has_tenants(state) or node.data_keys.is_on
    has_applications = bool(state.tables.applications.by_name)
    has_both_forms = is_scoped or has_tenants or has_applications or state.tables.keys.usage.total
    is_shared = not is_scoped and node.registry.code_fit.is_shared_name(group.spec.name)
    checks_owner = has_tenants and not is_scoped
    wide_keys = [key + suffix for key in keys]
    # Without a tenant, only a live holder is checked, so that a repeat does not read the history.
    holders = table if has_tenant else table.plain
    has_legacy = table.has_any([*map(earlier.__add__, keys)])
    if not (
        has_legacy
        or is_shared
        or "" in keys
        or (has_both_forms and table.has_any([*map(other.__add__, wide_keys)]))
        or (checks_owner and any(map(holders.__contains__, wide_keys)))
    ):
        keys[:] = map(own.__add__, wide_keys)
        return
    for position, (key, wide) in enumerate(zip(keys, wide_keys, strict=True)):
        if not key:
            continue
        if has_legacy and await _is_legacy_key_held(node, earlier + key, group):
            keys[position] = earlier + key
        elif is_shared and await _is_of_other_application(node, group, wide):
            keys[position] = scope + wide
        elif (checks_owner and wide in holders) or other + wide in table:
            is_wide = await _matches_wide(node, group, wide, is_limited=is_limited)
            keys[position] = wide if is_wide else scope + wide
        else:
            keys[position] = own + wide


async def _is_of_other_application(node: NodeParts, group: JobGroup, wide: str) -> bool:
    """Returns whether another application holds a wide key, or has just submitted it."""
    state = node.raft.state
    if not (own := lane_application(state, group.spec)):
        return False
    if not (holder := views.key_holder(state, wide)):
        return first_choice(node, wide, own) != own
    queue = views.queue_of(state, holder) or await queue_of_finished(node, holder)
    if queue is None:
        return False
    return lane_application(state, replace(group.spec, queue=queue)) not in ("", own)


async def _matches_wide(node: NodeParts, group: JobGroup, wide: str, *, is_limited: bool) -> bool:
    """Returns whether the holder of a wide key is the job that this submission means."""
    state, queue, owner_of = node.raft.state, group.spec.queue, node.data_keys.owner_of
    if not (holder := views.key_holder(state, wide)):
        return False
    has_scoped = bool(views.key_keeper(state, queue_scoped_key(queue, wide)))
    if has_scoped and not views.key_keeper(state, wide):
        return False
    finds_finished = group.on_conflict in FINDS_FINISHED
    if is_limited and (has_scoped or not finds_finished):
        return False  # The state machine finds a live holder, and checks its queue atomically.
    its_queue = views.queue_of(state, holder)
    if its_queue is None:
        if not finds_finished:
            return not (is_limited or has_scoped) and owner_of(queue) == NO_TENANT
        its_queue = await queue_of_finished(node, holder)
    if its_queue is None:  # Nobody knows the job. Only a caller who may read every job gets its id.
        return not (is_limited or has_scoped or group.on_conflict == ON_CONFLICT_CACHE)
    if is_limited or has_scoped:
        return its_queue == queue
    return owner_of(its_queue) == owner_of(queue)


async def _held_by_hidden_finished(node: NodeParts, keys: list[str]) -> set[str]:
    """Returns the keys of finished jobs in queues that the caller may not use. Only this node's
    history is read, so that a repeated submission never waits for another node."""
    state, sees = node.raft.state, PRINCIPAL.get().sees
    if not state.tables.uniques.has_any(keys):
        return set()
    holders, slicer = dict[str, int](), TimeSlicer(node.clock)
    for key in keys:
        await slicer.step()
        if (holder := views.key_holder(state, key)) and holder not in state.tables.jobs:
            holders[key] = holder
    if not holders:
        return set()
    await node.raft.between_entries()
    queues = {each: queue for each in holders.values() if (queue := views.queue_of(state, each))}
    queues |= await node.history.queues_of({*holders.values()} - queues.keys())
    return {key for key, holder in holders.items() if holder in queues and not sees(queues[holder])}


async def _rejecting_hidden(node: NodeParts, group: JobGroup, keys: list[str]) -> list[JobGroup]:
    """Returns the group, with the policy `reject` for each key that a hidden job holds."""
    finds_finished = group.on_conflict == ON_CONFLICT_RETURN
    hidden = await _held_by_hidden_finished(node, keys) if finds_finished else set()
    state, principal = node.raft.state, PRINCIPAL.get()
    live = state.tables.uniques.plain
    hidden |= {
        key
        for key in filter(live.__contains__, keys)
        if not principal.sees(views.queue_of(state, live[key].job_id) or group.spec.queue)
    }
    if not hidden:
        return [group]
    rejecting = replace(group, on_conflict=ON_CONFLICT_REJECT)
    return [
        replace(rejecting if key in hidden else group, payloads=[payload], unique_keys=[key])
        for key, payload in zip(keys, group.payloads, strict=True)
    ]


async def _use_cache(node: NodeParts, group: JobGroup, keys: list[str]) -> None:
    """Turns a group's keys into cache keys. If a cached result is lost or outdated, the group
    replaces finished jobs instead of returning them."""
    queue, state, mode = group.spec.queue, node.raft.state, ON_CONFLICT_RETURN
    envelopes, slicer = node.data_keys.cipher_for_sealing(queue), TimeSlicer(node.clock)
    if envelopes is not None:  # A plain hash of the arguments would let a reader test guesses.
        for position, key in enumerate(keys):
            await slicer.step()
            given = unique_key_of(queue, key)
            keys[position] = f"{key.removesuffix(given)}cache:{envelopes.digest(given)}"
    await _store_keys(node, group, keys, stored_key("", group.spec.name) + CACHE_KEY_SUFFIX)
    owner_of, scope = node.data_keys.owner_of, queue_scoped_key(queue, "")
    for position, key in enumerate(keys):
        await slicer.step()
        holder = views.key_holder(state, key)
        if holder and mode == ON_CONFLICT_RETURN and views.queue_of(state, holder) is None:
            await node.raft.between_entries()
            if (row := await node.history.lookup(holder)) is None:
                mode = ON_CONFLICT_REPLACE
            elif not key.startswith(scope) and owner_of(row.queue) != owner_of(queue):
                keys[position] = scope + key
            elif (
                not PRINCIPAL.get().sees(row.queue)
                or is_result_outdated(node, group.spec, row.worker_id)
                or (node.data_keys.is_on and node.data_keys.needs_deleted_key(row.output or b""))
            ):
                mode = ON_CONFLICT_REPLACE
    force_setattr(group, "on_conflict", mode)


async def _is_legacy_key_held(node: NodeParts, key: str, group: JobGroup) -> bool:
    """Returns whether a job of this task holds the key in the old form, without a task name."""
    holder = views.key_holder(node.raft.state, key)
    if not holder or group.on_conflict == ON_CONFLICT_CACHE:
        return False
    live = views.job(node.raft.state, holder)
    if live is not None:
        return live.spec.name == group.spec.name
    ended = await node.history.lookup(holder)
    # An unknown holder may belong to the same task. Assume so, to avoid running a job twice.
    return ended is None or ended.name == group.spec.name


def unique_key_holders(
    node: NodeParts, key: str, name: str, in_queue: str = "", *, in_tenants: bool = True
) -> Iterator[int]:
    """Yields the ids of the jobs that hold this task's unique key, in the caller's own form first.
    The caller must drop the jobs of other queues, and those that it may not read. For an unlimited
    API key without `in_queue`, `in_tenants` says whether the queues of tenants are searched."""
    state, principal = node.raft.state, PRINCIPAL.get()
    tables, wide = state.tables, stored_key(key, name)
    is_shared = node.registry.code_fit.is_shared_name(name)
    if principal.queues:
        queues = [in_queue, ""] if in_queue else [*filter(principal.sees, tables.queues), ""]
    elif in_queue:
        queues = ["", in_queue]
    elif views.key_holder(state, wide) in tables.jobs and not is_shared:
        queues = [""]
    else:  # A list finds finished holders in the history.
        has_scoped = principal.id or node.data_keys.is_on or is_shared
        queues = [""] + [
            queue
            for queue in (tables.queues if has_scoped else ())
            if queue_scoped_key(queue, wide) in tables.uniques.plain
            and (in_tenants or node.data_keys.owner_of(queue) == NO_TENANT)
        ]
    for queue in queues:
        scoped_key = queue_scoped_key(queue, key) if queue else key
        for stored in (stored_key(scoped_key, name), scoped_key):
            if holder := views.key_holder(state, stored):
                yield holder
