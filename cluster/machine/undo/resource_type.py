"""Declares the resource type of the undo log: table, commands, audit entries and error messages."""

from typing import TYPE_CHECKING, Any

from cluster.machine.base.feature_levels import LEVEL_10, LEVEL_16, LEVEL_18
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.command_results import Rejected
from cluster.machine.undo.commands import BeginUndo, Undo
from cluster.machine.undo.deleted_tenant_cleanup import forget_tenant
from cluster.machine.undo.log import UndoLog

if TYPE_CHECKING:
    from cluster.machine.state import State


def _audit_view(state: State, command: Undo) -> tuple[str, Any]:
    entry = state.tables[UndoLog].entries.get(command.undo_id)
    if entry is None:
        return f"undo {command.undo_id}", None
    return f"undo {entry.id}", {
        "action": entry.action, "by": entry.by, "jobs": entry.jobs, "undone": entry.undone
    }  # fmt: skip


RESOURCE_TYPE = ResourceType(
    name="undo",
    level=LEVEL_10,
    later={LEVEL_16: ("Undo.decisions",), LEVEL_18: ("BeginUndo.covered", "UndoEntry.covered")},
    counts_as="undo",
    tables=(UndoLog,),
    commands=(BeginUndo,),
    audited={Undo: "undo"},
    reducers=("undo.job_restoration",),
    audit_view=_audit_view,
    forget=forget_tenant,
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
