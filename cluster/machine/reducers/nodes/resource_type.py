"""The audit views of the cluster as a whole."""

from typing import Any

from cluster.machine.reducers.registry import audit_view
from cluster.machine.state import State
from cluster.machine.stored.nodes.resource_type import CLUSTER_TYPE


@audit_view(CLUSTER_TYPE)
def _describe_cluster(state: State, command: Any) -> tuple[str, Any]:
    opening = state.tables.access.opening
    grace_ms = opening.grace_until_ms if opening is not None else 0
    return "cluster", {"level": state.level, "now_ms": state.now_ms, "grace_until_ms": grace_ms}
