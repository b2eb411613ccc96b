"""Chooses the stored form of a unique key without waiting, for jobs on a fast connection.

`unique_key_scoping` describes the forms, and is the reference.
"""

from __future__ import annotations

from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.actors.services_for_api import Services
from cluster.api.access.principals import Principal
from cluster.api.jobs.keys_across_queues import other_queues
from cluster.machine.access.views import has_tenants
from cluster.machine.base.feature_levels import LEVEL_13
from cluster.machine.jobs.storage.submit_commands import ON_CONFLICT_CACHE, JobGroup
from quorate.wire.parsing.encoded_attributes import SCOPE_SEPARATOR, queue_scoped_key, stored_key


def uncontested_key(services: Services, principal: Principal, group: JobGroup, key: str) -> str:
    """Returns the stored form of a unique key, or "" if the form depends on a job that holds the
    key. `scope_unique_keys` then decides, which may have to read the history."""
    state, queue = services.raft.state, group.spec.queue
    if state.level < LEVEL_13 or group.on_conflict == ON_CONFLICT_CACHE or SCOPE_SEPARATOR in key:
        return ""
    table, scope = state.tables.uniques, queue + SCOPE_SEPARATOR
    wide = stored_key(key, group.spec.name)
    if principal.queues:
        is_held = table.has(scope + key) or table.has(wide) or table.has(scope + wide)
        return "" if is_held else scope + wide
    if table.has(key):
        return ""
    if "." in queue and (tenant := services.data_keys.owner_of(queue)) != NO_TENANT:
        others = [queue_scoped_key(each, wide) for each in other_queues(state, tenant, queue)]
        return "" if table.has_any([wide, *others]) else scope + wide
    if wide in table.plain and (has_tenants(state) or services.data_keys.is_on):
        return ""
    return "" if table.has(scope + wide) else wide
