"""The callbacks, locks, keys and notes that a schedule gives to each of its runs, the workflow that
it starts, and the options that its request left out.

Only schedules that set any of these have a row. A run gets them when it is created, so a change
affects only later runs.
"""

from msgspec import Struct

from cluster.machine.base.table_protocols import KeyedTable
from cluster.machine.stored.jobs.rows import Callback, Needs
from cluster.machine.stored.schedules.rows import Omissions, ScheduledWorkflow


class ScheduleLinks(Struct, array_like=True, frozen=True, gc=False):
    schedule_id: str
    on_success: Callback | None = None
    on_failure: Callback | None = None
    needs: Needs | None = None

    @property
    def is_default(self) -> bool:
        return self.on_success is None and self.on_failure is None and self.needs is None


class ScheduleLinkTable(KeyedTable[str, ScheduleLinks]):
    section = "schedule_links"
    row = ScheduleLinks

    def __init__(self) -> None:
        super().__init__()
        self.by_id = self._rows

    def find(self, schedule_id: str) -> ScheduleLinks:
        return self._rows.get(schedule_id) or ScheduleLinks(schedule_id)

    def put(self, row: ScheduleLinks) -> None:
        if row.is_default:
            self._rows.pop(row.schedule_id, None)
        else:
            self._rows[row.schedule_id] = row

    def check(self) -> None:
        for row in self._rows.values():
            assert not row.is_default, f"schedule {row.schedule_id} has an empty row of links"


class ScheduleWorkflow(Struct, array_like=True, frozen=True, gc=False):
    schedule_id: str
    workflow: ScheduledWorkflow


class ScheduleWorkflowTable(KeyedTable[str, ScheduleWorkflow]):
    """The workflows that schedules start, by schedule id."""

    section = "schedule_workflows"
    row = ScheduleWorkflow

    def __init__(self) -> None:
        super().__init__()
        self.by_id = self._rows

    def find(self, schedule_id: str) -> ScheduledWorkflow | None:
        row = self._rows.get(schedule_id)
        return None if row is None else row.workflow

    def put(self, row: ScheduleWorkflow) -> None:
        self._rows[row.schedule_id] = row

    def store(self, schedule_id: str, workflow: ScheduledWorkflow | None) -> None:
        if workflow is None:
            self._rows.pop(schedule_id, None)
        else:
            self.put(ScheduleWorkflow(schedule_id, workflow))


# -- omitted options -------------------------------------------------------------------------------
# Records which job options the request of a schedule left out.
#
# The state machine only stores this. The leader uses it to store the schedule again when the
# declaration of its task changes: see `cluster.services.schedules.inherited_task_options`.


class ScheduleOmissions(Struct, array_like=True, frozen=True, gc=False):
    schedule_id: str
    omissions: Omissions


class ScheduleOmissionTable(KeyedTable[str, ScheduleOmissions]):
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


# -- outdated runs ---------------------------------------------------------------------------------


class OutdatedRun(Struct, array_like=True, frozen=True, gc=False):
    """An active run with an earlier definition of its schedule. `is_custom` says that its job
    differed from that definition too, for example because it was triggered with changes."""

    run_id: int
    schedule_id: str
    is_custom: bool = False


class OutdatedRuns(KeyedTable[int, OutdatedRun]):
    """The outdated runs by id, from feature level 14 on. See `following_runs`."""

    section = "outdated_runs"
    row = OutdatedRun

    def __init__(self) -> None:
        super().__init__()
        self.by_id = self._rows

    def put(self, row: OutdatedRun) -> None:
        self._rows[row.run_id] = row

    def discard(self, run_id: int) -> None:
        self._rows.pop(run_id, None)
