"""The audit views of the directory of cells."""

from typing import Any

from cluster.machine.reducers.cells.directory import cell_of, cells, is_confirmed, own_cell
from cluster.machine.reducers.registry import audit_view
from cluster.machine.state import State
from cluster.machine.stored.cells.commands import ConfirmDirectory, PlaceTenant
from cluster.machine.stored.cells.resource_type import CELL_TYPE


@audit_view(CELL_TYPE)
def _describe_cell(state: State, command: Any) -> tuple[str, Any]:
    if isinstance(command, PlaceTenant):
        return f"placement {command.tenant}", {"cell": cell_of(state, command.tenant)}
    if isinstance(command, ConfirmDirectory):
        return f"cell {own_cell(state)}", {"confirmed": is_confirmed(state)}
    row = cells(state).find(command.name)
    is_active = row is not None and row.urls
    return f"cell {command.name}", {"nodes": row.urls} if row and is_active else None
