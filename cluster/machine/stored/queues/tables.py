"""The tables of the controls of queues and tasks."""

from cluster.machine.base.dict_with_sorted_index import PaginatedDict
from cluster.machine.base.table_protocols import KeyedTable
from cluster.machine.base.tenant_row_quotas import TenantUsage
from cluster.machine.stored.queues.rows import ALL_QUEUES, NOTIFICATION_LANE, Control, ControlKind
from cluster.machine.stored.tenants.task_names import TENANT_SEPARATOR, tenant_task_name

CONTROLS_MAX, CONTROLS_SHARE = 10_000, 1_000


class Controls(KeyedTable[tuple[str, str], Control]):
    """The table of controls, with sets of the paused names for a quick check at every
    assignment."""

    section = "controls"
    row = Control
    timestamp_fields = ("paused_ms",)

    def __init__(self) -> None:
        super().__init__()
        self.queues, self.tasks = PaginatedDict[str, Control](), PaginatedDict[str, Control]()
        self.paused_queues: set[str] = set()
        self.paused_tasks: set[str] = set()
        self.paused_tenant_tasks: set[str] = set()  # the paused tasks that belong to a tenant
        self.windowed: dict[str, Control] = {}  # the queues that have windows
        self.knows_tenants = True  # False before LEVEL_9
        self.spares_notifications = True  # False before LEVEL_19
        self.usage = TenantUsage()

    def find(self, kind: ControlKind, name: str) -> Control:
        return self._rows.get((kind, name)) or Control(kind, name)

    def put(self, row: Control) -> None:
        paused = self.paused_queues if row.kind == "queue" else self.paused_tasks
        is_tenant_task = row.kind == "task" and TENANT_SEPARATOR in row.name
        for names in (paused, self.paused_tenant_tasks) if is_tenant_task else (paused,):
            if row.paused_ms:
                names.add(row.name)
            else:
                names.discard(row.name)
        if row.windows:
            self.windowed[row.name] = row
        elif row.kind == "queue":
            self.windowed.pop(row.name, None)
        index = self.queues if row.kind == "queue" else self.tasks
        self.usage.add(row.owner, (not row.is_default) - (row.name in index))
        if row.is_default:
            self._rows.pop((row.kind, row.name), None)
            index.pop(row.name, None)
        else:
            self._rows[row.kind, row.name] = index[row.name] = row

    @property
    def has_pauses(self) -> bool:
        return bool(self.paused_queues or self.paused_tasks)

    def holds(self, lane: tuple[str, str]) -> bool:
        """Return whether the lane's queue or task is paused."""
        return self.is_queue_paused(lane) or self.is_task_paused(lane)

    def is_queue_paused(self, lane: tuple[str, str]) -> bool:
        """Return whether a pause of the lane's own queue applies to it."""
        return lane[0] in self.paused_queues and not self.spares(lane)

    def spares(self, lane: tuple[str, str]) -> bool:
        """Return whether the lane is exempt from the pause and the limits of its queue."""
        return lane == NOTIFICATION_LANE and self.spares_notifications

    def windows_of(self, lane: tuple[str, str]) -> Control | None:
        """Return the row of the lane's queue, if it has windows that apply to the lane."""
        return None if lane == NOTIFICATION_LANE else self.windowed.get(lane[0])

    def is_task_paused(self, lane: tuple[str, str]) -> bool:
        """Return whether the lane's task is paused, globally or for the queue's tenant."""
        return lane[1] in self.paused_tasks or (
            self.knows_tenants
            and bool(self.paused_tenant_tasks)
            and tenant_task_name(lane) in self.paused_tenant_tasks
        )

    def is_globally_paused(self, lane: tuple[str, str]) -> bool:
        """Return whether the pause of all queues applies to this lane."""
        return ALL_QUEUES in self.paused_queues and lane != NOTIFICATION_LANE

    def pauses(self, queue: str, name: str) -> tuple[bool, bool]:
        """Return whether the queue is paused, alone or with all queues, and whether the task is."""
        lane = (queue, name)
        is_queue_paused = self.is_globally_paused(lane) or self.is_queue_paused(lane)
        return is_queue_paused, self.is_task_paused(lane)

    def pauses_holding(self, lane: tuple[str, str]) -> list[Control]:
        """Return every pause that holds the lane's jobs."""
        rows = [self.find("queue", lane[0])] if self.is_queue_paused(lane) else []
        rows.append(self.find("task", lane[1]))
        if self.is_globally_paused(lane):
            rows.append(self.find("queue", ALL_QUEUES))
        if self.knows_tenants:
            rows.append(self.find("task", tenant_task_name(lane)))
        return [row for row in rows if row.paused_ms]

    def check(self) -> None:
        for kind, paused in (("queue", self.paused_queues), ("task", self.paused_tasks)):
            rows = [row for row in self._rows.values() if row.kind == kind]
            assert {row.name for row in rows if row.paused_ms} == paused, (
                f"{kind}s: the index of pauses is wrong"
            )
            index = self.queues if kind == "queue" else self.tasks
            assert kind == "queue" or self.paused_tenant_tasks == {
                n for n in paused if TENANT_SEPARATOR in n
            }
            assert {row.name: row for row in rows} == index, f"the index of {kind}s is wrong"
        assert not any(row.is_default for row in self._rows.values()), "an empty control is stored"
