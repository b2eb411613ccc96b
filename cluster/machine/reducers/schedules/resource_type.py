"""The audit views of schedules and calendars."""

import zlib
from typing import Any

from msgspec import to_builtins

from cluster.machine.reducers.registry import audit_view
from cluster.machine.state import State
from cluster.machine.stored.schedules.resource_type import SCHEDULE_TYPE


@audit_view(SCHEDULE_TYPE)
def _describe_schedule(state: State, command: Any) -> tuple[str, Any]:
    schedule_id: str = command.schedule_id
    row = state.tables.schedules.get(schedule_id)
    if row is None:
        return f"schedule {schedule_id}", None
    return f"schedule {schedule_id}", {
        "version": row.version,
        "task": row.spec.name,
        "queue": row.spec.queue,
        "priority": row.spec.priority,
        "payload_crc32": zlib.crc32(row.payload),  # Not every reader may see payloads.
        "plan": to_builtins(row.plan),
        "overlap": row.overlap,
        "paused": row.paused,
        "note": row.note,
    }
