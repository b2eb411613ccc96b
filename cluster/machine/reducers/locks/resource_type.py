"""The audit views of locks, and their deletion with a tenant."""

from collections.abc import Iterator
from typing import Any

from msgspec.structs import replace

from cluster.machine.base.feature_levels import LEVEL_12
from cluster.machine.effects import Effects
from cluster.machine.reducers.locks.grants import grant_to_waiters, size_lock
from cluster.machine.reducers.registry import audit_view, tenant_deletion
from cluster.machine.state import State
from cluster.machine.stored.locks.commands import SizeLock
from cluster.machine.stored.locks.resource_type import LOCK_TYPE


@audit_view(LOCK_TYPE)
def _describe_lock(state: State, command: SizeLock) -> tuple[str, Any]:
    row = state.tables.locks.by_name.get(command.name)
    return f"lock {command.name}", {"size": row.size if row is not None else 1}


@tenant_deletion(LOCK_TYPE)
def _delete_lock_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    """Release a deleted tenant's locks, so that a new tenant of that name does not wait for them.
    Below level 12 only their sizes are reset. Running jobs keep their locks."""
    for row in [row for row in state.tables.locks.rows() if row.name.startswith(f"{tenant}.")]:
        if state.level >= LEVEL_12:
            job_holders = tuple(holder for holder in row.holders if not holder.ttl_ms)
            grant_to_waiters(state, replace(row, holders=job_holders, queue=(), size=1), effects)
        elif row.size > 1:
            size_lock(state, SizeLock(row.name, 1), effects)
        yield
