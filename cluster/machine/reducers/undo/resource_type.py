"""The audit views of the undo log, and their deletion with a tenant."""

from collections.abc import Iterator
from typing import Any

from cluster.machine.effects import Effects
from cluster.machine.reducers.registry import audit_view, tenant_deletion
from cluster.machine.reducers.undo.deleted_tenant_cleanup import forget_tenant
from cluster.machine.state import State
from cluster.machine.stored.undo.commands import Undo
from cluster.machine.stored.undo.resource_type import UNDO_TYPE
from cluster.machine.stored.undo.tables import UndoLog


@audit_view(UNDO_TYPE)
def _describe_undo(state: State, command: Undo) -> tuple[str, Any]:
    entry = state.tables[UndoLog].entries.get(command.undo_id)
    if entry is None:
        return f"undo {command.undo_id}", None
    return f"undo {entry.id}", {
        "action": entry.action,
        "by": entry.by,
        "jobs": entry.jobs,
        "undone": entry.undone,
    }


@tenant_deletion(UNDO_TYPE)
def _delete_undo_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    return forget_tenant(state, tenant, effects)
