"""Read-only queries about the audit trail."""

from cluster.machine.state import State
from cluster.machine.stored.audit.tables import AuditDefinitions, AuditShares


def audit_shares(state: State) -> AuditShares:
    return state.tables[AuditShares]


def audit_definition(state: State, number: int) -> bytes | None:
    """Return the definition that this audit entry deleted or replaced, if it is still kept."""
    return state.tables[AuditDefinitions].find(number)
