"""The audit views of workers, and their deletion with a tenant."""

from collections.abc import Iterator
from typing import Any

from cluster.machine.effects import Effects
from cluster.machine.reducers.registry import audit_view, tenant_deletion
from cluster.machine.state import State
from cluster.machine.stored.workers.commands import ResizeWorker
from cluster.machine.stored.workers.resource_type import WORKER_TYPE
from cluster.machine.stored.workers.tables.remembered_pools import PastPools


@audit_view(WORKER_TYPE)
def _describe_worker(state: State, command: Any) -> tuple[str, Any]:
    row = state.tables.workers.get(command.worker_id)
    fields = None if row is None else {"name": row.spec.name, "draining": row.draining}
    if row is not None and fields is not None and isinstance(command, ResizeWorker):
        fields["slots"] = row.spec.slots
    return f"worker w{command.worker_id}", fields


@tenant_deletion(WORKER_TYPE)
def _delete_worker_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    state.tables[PastPools].forget_tenant(tenant)
    yield
