"""Declares the resource type of the audit trail: its tables and commands."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from cluster.machine.audit.deleted_definitions import AuditDefinitions, forget_tenant
from cluster.machine.audit.trail import Audit, AuditShares, NoteAct, Signed
from cluster.machine.base.feature_levels import LEVEL_6, LEVEL_9
from cluster.machine.base.reducer_registry import tenant_deletion
from cluster.machine.base.resource_type import ResourceType

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State

AUDIT_TYPE = ResourceType(
    name="audit",
    level=LEVEL_6,
    later={LEVEL_9: (AuditShares, AuditDefinitions)},
    counts_as="audit",
    tables=(Audit, AuditShares, AuditDefinitions),
    commands=(Signed, NoteAct),
)


@tenant_deletion(AUDIT_TYPE)
def _delete_audit_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    return forget_tenant(state, tenant, effects)
