"""The stored values of the controls of queues and tasks."""

from typing import Annotated, Literal, NamedTuple

from msgspec import Meta, Struct

from cluster.machine.base.schedule_timing_types import Count, Window
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.stored.tenants.task_names import task_owner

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
