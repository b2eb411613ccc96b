"""The `DrillStep` type from which drills are built, and `DrillError`."""

from collections.abc import Awaitable, Callable
from typing import Literal, NamedTuple

from ...errors import QuorateError

Phase = Literal["baseline", "fault", "recovery", "validation", "failback"]


class DrillStep(NamedTuple):
    """One action of a drill. Steps of the `failback` phase run even after a failure or an abort."""

    phase: Phase
    text: str
    run: Callable[[], Awaitable[str | None]]  # May return a detail for the report.


class DrillError(QuorateError):
    """The drill cannot continue. The message gives the reason in one line."""

    code = "drill_failed"
