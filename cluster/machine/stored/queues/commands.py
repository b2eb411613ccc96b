"""The commands for the controls of queues and tasks."""

from msgspec import Struct

from cluster.machine.base.schedule_timing_types import Count, Window
from cluster.machine.stored.queues.rows import ControlKind, Name


class SetControl(Struct, array_like=True, frozen=True, gc=False, tag=31):
    """Change the settings of one queue or task. None leaves a setting unchanged."""

    kind: ControlKind
    name: Name
    paused: bool | None = None
    note: str | None = None
    jobs_max: Count | None = None
    windows: tuple[Window, ...] | None = None
    timezone: str | None = None
