"""Declares the resource type of the undo log: table, commands, audit entries and error messages."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from cluster.machine.base.feature_levels import LEVEL_10, LEVEL_16, LEVEL_18
from cluster.machine.base.reducer_registry import audit_view, tenant_deletion
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.command_results import Rejected
from cluster.machine.undo.commands import BeginUndo, Undo
from cluster.machine.undo.deleted_tenant_cleanup import forget_tenant
from cluster.machine.undo.log import UndoLog

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State


UNDO_TYPE = ResourceType(
    name="undo",
    level=LEVEL_10,
    later={LEVEL_16: ("Undo.decisions",), LEVEL_18: ("BeginUndo.covered", "UndoEntry.covered")},
    counts_as="undo",
    tables=(UndoLog,),
    commands=(BeginUndo,),
    audited={Undo: "undo"},
    refusals={
        Rejected.UNKNOWN: (
            "unknown_undo",
            "nothing is left to undo under this number, or your API key is not allowed "
            "to see the change",
        ),
        Rejected.CONFLICT: (
            "conflict",
            "another schedule has this id now; delete it first, then repeat the undo",
        ),
    },
)


@audit_view(UNDO_TYPE)
def _describe_undo(state: State, command: Undo) -> tuple[str, Any]:
    entry = state.tables[UndoLog].entries.get(command.undo_id)
    if entry is None:
        return f"undo {command.undo_id}", None
    return f"undo {entry.id}", {
        "action": entry.action, "by": entry.by, "jobs": entry.jobs, "undone": entry.undone
    }  # fmt: skip


@tenant_deletion(UNDO_TYPE)
def _delete_undo_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    return forget_tenant(state, tenant, effects)
