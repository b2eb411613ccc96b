"""Deletes the copies of a tenant's definitions together with the tenant."""

from collections.abc import Iterator

from cluster.machine.effects import Effects
from cluster.machine.reducers.audit.deleted_definitions import forget_tenant
from cluster.machine.reducers.registry import tenant_deletion
from cluster.machine.state import State
from cluster.machine.stored.audit.resource_type import AUDIT_TYPE


@tenant_deletion(AUDIT_TYPE)
def _delete_audit_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    return forget_tenant(state, tenant, effects)
