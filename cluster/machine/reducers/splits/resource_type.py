"""The audit views of splits."""

from typing import Any

from cluster.machine.reducers.registry import audit_view
from cluster.machine.reducers.splits.views import splits
from cluster.machine.state import State
from cluster.machine.stored.splits.resource_type import SPLIT_TYPE


@audit_view(SPLIT_TYPE)
def _describe_split(state: State, command: Any) -> tuple[str, Any]:
    row = splits(state).current
    details = row and {"stage": row.stage, "tenants": row.tenants, "members": row.members}
    return f"cell {command.cell}", details
