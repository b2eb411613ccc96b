"""Declares the tables and commands of splits."""

from cluster.machine.base.command_results import Rejected
from cluster.machine.base.feature_levels import LEVEL_12
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.stored.splits.commands import (
    BeginSplit,
    CancelSplit,
    DropMoved,
    EndSplit,
    SplitOff,
)
from cluster.machine.stored.splits.tables import Splits

SPLIT_TYPE = ResourceType(
    name="split",
    level=LEVEL_12,
    counts_as="definitions",
    tables=(Splits,),
    commands=(SplitOff, EndSplit, DropMoved),
    audited={BeginSplit: "split", CancelSplit: "cancel split"},
    refusals={
        Rejected.CONFLICT: (
            "conflict",
            "Another split of this cell is in progress. Wait for it, or cancel it with "
            "`quorate cells split CELL --cancel`.",
        ),
        Rejected.NOT_READY: (
            "conflict",
            "A split can move only tenants that live in the cell that is split. Below feature "
            "level 14, they also need an API key. See `quorate cells list`.",
        ),
        Rejected.UNKNOWN: ("conflict", "No split of this cell is in progress."),
        Rejected.FINISHED: (
            "conflict",
            "The tenants already belong to the new cell, so the split cannot be cancelled. It "
            "finishes when the nodes of the new cell are running.",
        ),
    },
)
