"""The audit views of the controls of queues and tasks, and their deletion with a tenant."""

from collections.abc import Iterator
from typing import Any

from msgspec import to_builtins

from cluster.machine.effects import Effects
from cluster.machine.reducers.queues.controls import set_control
from cluster.machine.reducers.registry import audit_view, tenant_deletion
from cluster.machine.reducers.tenants.task_names import task_name_for_audit, tenant_task_prefix
from cluster.machine.state import State
from cluster.machine.stored.queues.commands import SetControl
from cluster.machine.stored.queues.resource_type import QUEUE_TYPE
from cluster.machine.stored.queues.rows import ControlKind


@audit_view(QUEUE_TYPE)
def _describe_queue(state: State, command: SetControl) -> tuple[str, Any]:
    row = state.tables.controls.find(command.kind, command.name)
    details: dict[str, Any] = {
        "paused_ms": row.paused_ms,
        "note": row.note,
        "jobs_max": row.jobs_max,
    }
    if row.windows:
        details |= {"windows": to_builtins(row.windows), "timezone": row.timezone}
    return (
        f"{command.kind} {task_name_for_audit(state, command.name)}",
        None if row.is_default else details,
    )


@tenant_deletion(QUEUE_TYPE)
def _delete_queue_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    prefixes: dict[ControlKind, str] = {
        "queue": f"{tenant}.",
        "task": tenant_task_prefix(state, tenant),
    }
    for row in [*state.tables.controls.rows()]:
        if row.name.startswith(prefixes[row.kind]):
            reset = SetControl(row.kind, row.name, paused=False, note="", jobs_max=0, windows=())
            set_control(state, reset, effects)
            yield
