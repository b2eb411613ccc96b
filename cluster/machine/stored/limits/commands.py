"""The commands for limits, budgets and circuit breakers."""

from typing import Literal

from msgspec import Struct

from cluster.machine.base.schedule_timing_types import Count, Id, Ms
from cluster.machine.stored.limits.rows import Budget, LimitField, Name, Rate, SubjectKind, Value
from cluster.machine.stored.limits.tables.budgets import BudgetPeriod


class SetLimit(Struct, array_like=True, frozen=True, gc=False, tag=50):
    """Change the options of a limit. None leaves an option unchanged, and 0 removes it."""

    kind: SubjectKind
    name: Name
    value: Value = ""
    concurrency: Count | None = None
    rate: Rate | None = None
    weight: Count | None = None
    fair_by: Value | None = None
    paused: bool | None = None
    note: str = ""  # the reason for the pause
    breaker: Count | None = None
    probe_ms: Ms | None = None
    aging_ms: Ms | None = None
    by_deadline: bool | None = None
    sticky_by: Value | None = None
    is_adaptive: bool | None = None
    unlimited: tuple[LimitField, ...] = ()  # among the fields that this command sets to 0
    budgets: tuple[Budget, ...] | None = None


class SetBreaker(Struct, array_like=True, frozen=True, gc=False, tag=54):
    """Open or close a breaker by hand."""

    kind: Literal["task", "key"]
    name: Name
    value: Value
    is_open: bool
    note: str = ""


class LowerLimits(Struct, array_like=True, frozen=True, gc=False, tag=470):
    """Count an outage error of a step against the adaptive limits of its running attempt, and with
    `counts_for_breakers` also against its circuit breakers."""

    job_id: Id
    attempt: Count
    counts_for_breakers: bool = False


class OpenBudgetPeriod(Struct, array_like=True, frozen=True, gc=False, tag=520):
    """Store the current period of a calendar that has none."""

    row: BudgetPeriod
