"""Records which job options the request of a schedule left out.

The state machine only stores this. The leader uses it to store the schedule again when the
declaration of its task changes: see `cluster.api.schedules.inherited_task_options`.
"""

from __future__ import annotations

from msgspec import Struct

from cluster.machine.base.reducer_registry import Rows
from cluster.machine.schedules.commands import Omissions


class ScheduleOmissions(Struct, array_like=True, frozen=True, gc=False):
    schedule_id: str
    omissions: Omissions


class ScheduleOmissionTable(Rows[str, ScheduleOmissions]):
    """The table of omitted options, by schedule. A schedule that was stored below feature level 12
    has no row. `writes` is local to this replica, and only tells the leader that something has
    changed."""

    section = "schedule_omissions"
    row = ScheduleOmissions

    def __init__(self) -> None:
        super().__init__()
        self.writes = 0

    def find(self, schedule_id: str) -> Omissions | None:
        row = self._rows.get(schedule_id)
        return None if row is None else row.omissions

    def ids(self) -> list[str]:
        return [*self._rows]

    def put(self, row: ScheduleOmissions) -> None:
        self._rows[row.schedule_id] = row
        self.writes += 1

    def store(self, schedule_id: str, omissions: Omissions | None) -> None:
        if omissions is None:
            self._rows.pop(schedule_id, None)
        else:
            self.put(ScheduleOmissions(schedule_id, omissions))
