"""Declares the tables and commands of the audit trail."""

from cluster.machine.base.feature_levels import LEVEL_6, LEVEL_9
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.stored.audit.commands import NoteAct, Signed
from cluster.machine.stored.audit.tables import Audit, AuditDefinitions, AuditShares

AUDIT_TYPE = ResourceType(
    name="audit",
    level=LEVEL_6,
    later={LEVEL_9: (AuditShares, AuditDefinitions)},
    counts_as="audit",
    tables=(Audit, AuditShares, AuditDefinitions),
    commands=(Signed, NoteAct),
)
