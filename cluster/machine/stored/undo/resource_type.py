"""Declares the tables and commands of the undo log."""

from cluster.machine.base.command_results import Rejected
from cluster.machine.base.feature_levels import LEVEL_10, LEVEL_16, LEVEL_18
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.stored.undo.commands import BeginUndo, Undo
from cluster.machine.stored.undo.tables import UndoLog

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
