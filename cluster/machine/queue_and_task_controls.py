"""Operator controls for queues and tasks: pauses, time windows, and limits on pending jobs.

This module has their row, command and table. Only a queue or task with a setting has a row, and the
row stays when its jobs are gone.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated, Any, Literal, NamedTuple

from msgspec import Meta, Struct, to_builtins

from cluster.machine.access.tenant_task_names import (
    TENANT_SEPARATOR,
    task_name_for_audit,
    task_owner,
    tenant_task_name,
    tenant_task_prefix,
)
from cluster.machine.base.dict_with_sorted_index import PaginatedDict
from cluster.machine.base.feature_levels import LEVEL_5, LEVEL_19
from cluster.machine.base.reducer_registry import KeyedTable, audit_view, tenant_deletion
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.schedule_timing_types import Count, Window
from cluster.machine.base.tenant_row_quotas import TenantUsage, prefix_owner, table_full_message
from cluster.machine.command_results import DONE, Rejected, Result

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State

CONTROLS_MAX, CONTROLS_SHARE = 10_000, 1_000
NAME_CHARACTERS_MAX = 200
ALL_QUEUES = "*"  # pausing this queue pauses all queues, from level 6 on
# The queue and task of alert notifications, which still run when everything is paused. An
# application may use the same queue, so from level 19 on only the task's settings apply to them.
NOTIFICATION_LANE = ("notifications", "quorate.notify")

ControlKind = Literal["queue", "task"]
Name = Annotated[str, Meta(min_length=1, max_length=NAME_CHARACTERS_MAX)]


class QueueSet(NamedTuple):
    """A set of queues, given by exact names and by prefixes. Tenant `red` has the prefix `red.`."""

    names: frozenset[str] = frozenset()
    beginnings: tuple[str, ...] = ()

    def includes(self, queue: str) -> bool:
        return queue in self.names or queue.startswith(self.beginnings)


class Control(Struct, array_like=True, frozen=True, gc=False):
    """The settings of one queue or task. `jobs_max` limits a queue's pending jobs; with 0 only the
    cluster-wide limit applies. A queue with `windows` starts new jobs only within them."""

    kind: ControlKind
    name: Name
    paused_ms: int = 0  # when it was paused; 0: not paused
    note: str = ""
    jobs_max: Count = 0
    windows: tuple[Window, ...] = ()
    timezone: str = ""  # of the windows

    @property
    def owner(self) -> str:
        return prefix_owner(self.name) if self.kind == "queue" else task_owner(self.name)

    @property
    def is_default(self) -> bool:
        return not (self.paused_ms or self.jobs_max or self.note or self.windows)


class SetControl(Struct, array_like=True, frozen=True, gc=False, tag=31):
    """Change the settings of one queue or task. None leaves a setting unchanged."""

    kind: ControlKind
    name: Name
    paused: bool | None = None
    note: str | None = None
    jobs_max: Count | None = None
    windows: tuple[Window, ...] | None = None
    timezone: str | None = None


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


def set_control(state: State, command: SetControl, effects: Effects) -> Result:
    table = state.tables.controls
    old = table.find(command.kind, command.name)
    if old.is_default and not table.usage.has_room(
        state, old.owner, 1, limit=CONTROLS_MAX, share=CONTROLS_SHARE
    ):
        return Rejected.FULL
    paused_ms, note = old.paused_ms, old.note
    if command.paused is not None:
        paused_ms = (paused_ms or state.now_ms) if command.paused else 0
        note = note if command.paused else ""
    note = note if command.note is None else command.note
    jobs_max = old.jobs_max if command.jobs_max is None else command.jobs_max
    windows = old.windows if command.windows is None else command.windows
    timezone = (command.timezone or old.timezone or "UTC") if windows else ""
    row = Control(command.kind, command.name, paused_ms, note, jobs_max, windows, timezone)
    table.put(row)
    effects.controls_changed.append(row)
    return DONE


QUEUE_TYPE = ResourceType(
    name="queue",
    level=LEVEL_5,
    later={
        LEVEL_19: (
            "Control.windows",
            "Control.timezone",
            "SetControl.windows",
            "SetControl.timezone",
        )
    },
    counts_as="definitions",
    tables=(Controls,),
    audited={SetControl: "change"},
    of_tenants=("queue", "task"),
    refusals={
        Rejected.FULL: (
            "conflict",
            table_full_message(
                "paused or bounded queues and tasks",
                CONTROLS_MAX,
                CONTROLS_SHARE,
                "Resume one, or remove its bound, first.",
            ),
        )
    },
)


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
