"""Chooses the stored form of a unique key without waiting, for jobs on a fast connection.

`unique_key_scoping` describes the forms, and is the reference.
"""

from itertools import repeat
from operator import add

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.machine.reducers.tenants.views import has_tenants
from cluster.machine.stored.jobs.rows import ON_CONFLICT_CACHE, JobGroup
from cluster.machine.stored.shards.tables import ShardChanges
from cluster.services.access.principals import Principal
from cluster.services.jobs.stuck_key_holders import has_stuck_holder
from quorate.wire.parsing.encoded_attributes import SCOPE_SEPARATOR, stored_key


def uncontested_keys(
    node: NodeParts, principal: Principal, group: JobGroup, keys: list[str]
) -> list[str] | None:
    """Returns the stored forms of unique keys, or None if a form depends on a job that holds the
    key. `scope_unique_keys` then decides, which may have to read the history."""
    state, queue = node.raft.state, group.spec.queue
    if group.on_conflict == ON_CONFLICT_CACHE:
        return None
    if state.tables[ShardChanges].current is not None:
        return None  # The ordinary route holds back the keys that move.
    if SCOPE_SEPARATOR in "".join(keys):
        return None
    table, scope = state.tables.uniques, queue + SCOPE_SEPARATOR
    wide = [*map(add, keys, repeat(stored_key("", group.spec.name)))]
    scoped = [*map(add, repeat(scope), wide)]
    if principal.queues:
        forms = [*map(add, repeat(scope), keys)], wide, scoped
        return None if any(map(table.has_any, forms)) else scoped
    if table.has_any(keys):
        return None
    if "." in queue and node.data_keys.owner_of(queue) != NO_TENANT:
        is_held = not table.plain.keys().isdisjoint(scoped)
        if is_held and has_stuck_holder(state, scoped):
            return None
        return None if table.has_any(wide) else scoped
    if state.tables.applications.by_name and node.registry.code_fit.is_shared_name(group.spec.name):
        return None
    is_held = not table.plain.keys().isdisjoint(wide)
    if is_held and (has_tenants(state) or node.data_keys.is_on or has_stuck_holder(state, wide)):
        return None
    return None if table.has_any(scoped) else wide
