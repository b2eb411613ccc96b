"""Deletes a tenant's keys and settings, so that a later tenant of that name starts empty.

The tenant's jobs, schedules and workflows have already ended; see
`services/tenants/encryption_and_deletion`.
"""

from collections.abc import Iterator

from cluster.machine.base.command_results import DONE, Result
from cluster.machine.base.feature_levels import LEVEL_16
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects
from cluster.machine.reducers.cells import directory
from cluster.machine.reducers.erasures.views import erasures
from cluster.machine.reducers.put_and_delete import delete_prefixed_rows
from cluster.machine.reducers.registry import TENANT_DELETIONS, reduces
from cluster.machine.reducers.tenants.records import delete_record
from cluster.machine.resource_types import RESOURCE_TYPES
from cluster.machine.state import State
from cluster.machine.stored.erasures.rows import Erasure
from cluster.machine.stored.limits.rows import LimitSubject
from cluster.machine.stored.tenants.commands import DropTenant

DELETIONS_PER_YIELD = 500


@reduces(DropTenant)
def drop_tenant(state: State, command: DropTenant, effects: Effects) -> Yielding[Result]:
    tenant = command.tenant
    for resource_type in RESOURCE_TYPES:
        for count, _ in enumerate(_delete_rows(state, resource_type, tenant, effects)):
            if count % DELETIONS_PER_YIELD == 0:
                yield
    delete_record(state, tenant, has_cells=directory.identity(state) is not None)
    effects.limits_changed.append(state.tables.limits.find(LimitSubject("tenant", tenant)))
    if state.level >= LEVEL_16:
        table = erasures(state)
        table.add(Erasure(table.last_number + 1, state.now_ms, tenant, deletes_tenant=True))
        effects.erasures_changed = True
    return DONE


def _delete_rows(
    state: State, resource_type: ResourceType, tenant: str, effects: Effects
) -> Iterator[None]:
    if resource_type.tenant_prefixed is not None:
        yield from delete_prefixed_rows(state, resource_type.tenant_prefixed, tenant)
    if resource_type.name in TENANT_DELETIONS:
        yield from TENANT_DELETIONS[resource_type.name](state, tenant, effects)
