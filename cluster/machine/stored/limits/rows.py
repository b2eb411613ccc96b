"""The stored values of limits, budgets and circuit breakers."""

from collections.abc import Container
from typing import Annotated, Literal, NamedTuple

from msgspec import Meta, Struct
from msgspec.structs import replace

from cluster.machine.base.schedule_timing_types import COUNT_MAX, Count, Ms
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.stored.tenants.task_names import TENANT_SEPARATOR, task_owner
from quorate.wire.parsing.budgets import Period

NAME_CHARACTERS_MAX = 200
MS_NS = 1_000_000
PROBE_MS = 30_000  # the default pause between the probes of a circuit breaker
SHOWN_IF_SET = (
    "weight",
    "fair_by",
    "paused_ms",
    "note",
    "probe_ms",
    "aging_ms",
    "by_deadline",
    "sticky_by",
    "is_adaptive",
    "unlimited",
)
SCOPE_SEPARATOR = "\x1e"  # before the application in the name of a declared limit
OF_TENANT = "."  # begins the name of a scope whose application belongs to a tenant

# No stored limit has the kind "breaker" or "retained": see `circuit_breakers` and `lock_holders`.
SubjectKind = Literal["queue", "task", "key", "tenant", "breaker", "retained"]
# The parts of a declared limit that an operator can override separately.
LimitField = Literal["concurrency", "rate", "breaker", "budget"]
Calendar = tuple[Period, str]  # the period and the time zone of a budget
DEBT_MAX_NS = 400 * 86_400_000 * MS_NS  # keeps timestamps within the bounds of a snapshot
Name = Annotated[str, Meta(min_length=1, max_length=NAME_CHARACTERS_MAX)]
Value = Annotated[str, Meta(max_length=NAME_CHARACTERS_MAX)]
Ns = Annotated[int, Meta(ge=0, le=DEBT_MAX_NS)]


class LimitSubject(NamedTuple):
    """The target of a limit: a queue, a task, a tenant, or one `value` of the key `name`. For a
    key, an empty `value` means every value that has no limit of its own."""

    kind: SubjectKind
    name: str
    value: str = ""

    @property
    def owner(self) -> str:
        """The tenant whose storage quota a limit or a circuit breaker of this subject uses."""
        if self.kind == "tenant":
            return self.name
        is_task = self.kind == "task" or (self.kind == "breaker" and not self.value)
        return task_owner(self.name) if is_task else prefix_owner(self.name)

    @property
    def is_awaited(self) -> bool:
        """Whether jobs may be waiting for this subject's limit. Always True, because only
        `KeyUsage` tracks that."""
        return True


class Rate(Struct, array_like=True, frozen=True, gc=False):
    """A rate of `count` starts per `period_ms`, with up to `burst` at once. `count` 0 means
    unlimited.

    The proposer precomputes the GCRA parameters: `interval_ns` is the cost of one start, and
    `tolerance_ns` the largest debt allowed.
    """

    count: Count
    period_ms: Ms = 0
    burst: Count = 0
    interval_ns: Ns = 0
    tolerance_ns: Ns = 0

    @property
    def is_single(self) -> bool:
        """Whether this is a low rate (2 to LATE_SHARE - 1 per period) whose jobs start one at a
        time."""
        return self.count > 1 and not self.burst and self.tolerance_ns == self.interval_ns


NO_RATE = Rate(0)


class Budget(Struct, array_like=True, frozen=True, gc=False):
    """The `units` that each value of a key may spend in a calendar period: see `budgets`. With
    `fails`, further jobs fail instead of waiting."""

    units: Annotated[int, Meta(ge=1)]
    period: Period
    timezone: Name = "UTC"
    fails: bool = False

    @property
    def calendar(self) -> Calendar:
        return self.period, self.timezone

    @property
    def text(self) -> str:
        return f"{self.units}/{self.period}"


class Limit(Struct, array_like=True, frozen=True, gc=False):
    """The limits of one subject. `concurrency` is the maximum of running jobs (0: unlimited). For a
    queue, `fair_by` is the key whose values share the queue fairly. For such a value, `weight` is
    its share (0: the default)."""

    kind: SubjectKind
    name: Name
    value: Value = ""
    concurrency: Count = 0
    rate: Rate = NO_RATE
    weight: Count = 0
    fair_by: Value = ""
    paused_ms: Ms = 0  # when this key was paused; 0: not paused
    note: str = ""
    breaker: Count = 0  # consecutive failures that open the circuit breaker; 0: no breaker
    probe_ms: Ms = 0  # the pause between probes; 0: the default
    aging_ms: Ms = 0  # for a queue: waiting this long gains a job one priority level
    by_deadline: bool = False  # for a queue: earliest deadline first within a priority
    sticky_by: Value = ""  # for a queue: jobs with equal values of this key use the same worker
    is_adaptive: bool = False  # outage errors lower `concurrency`: see `adaptive_concurrency`
    unlimited: tuple[LimitField, ...] = ()  # lifts what the code or the key's own limit sets
    budgets: tuple[Budget, ...] = ()  # for a key; several only if its releases differ

    @property
    def subject(self) -> LimitSubject:
        return LimitSubject(self.kind, self.name, self.value)

    @property
    def is_default(self) -> bool:
        options = (self.concurrency, self.rate.count, self.weight, self.fair_by, self.paused_ms)
        order = (self.aging_ms, self.by_deadline, self.sticky_by)
        return not (any(options) or self.breaker or any(order) or self.unlimited or self.budgets)

    @property
    def fields(self) -> tuple[LimitField, ...]:
        """The fields that have a value, or are set to unlimited."""
        values: dict[LimitField, int] = {
            "concurrency": self.concurrency,
            "rate": self.rate.count,
            "breaker": self.breaker,
            "budget": len(self.budgets),
        }
        return tuple(name for name, value in values.items() if value or name in self.unlimited)

    def without(self, fields: Container[LimitField]) -> Limit:
        limit = self
        if "concurrency" in fields:
            limit = replace(limit, concurrency=0, is_adaptive=False)
        if "rate" in fields:
            limit = replace(limit, rate=NO_RATE)
        if "breaker" in fields:
            limit = replace(limit, breaker=0, probe_ms=0)
        if "budget" in fields:
            limit = replace(limit, budgets=())
        return limit

    def filled_in(self, fallback: Limit) -> Limit:
        """Return this key value's limit with its unset options taken from `fallback`, the limit for
        all values."""
        fallback = fallback.without(self.unlimited)
        return replace(
            self,
            unlimited=(*self.unlimited, *fallback.unlimited),
            concurrency=self.concurrency or fallback.concurrency,
            is_adaptive=self.is_adaptive if self.concurrency else fallback.is_adaptive,
            rate=self.rate if self.rate.count else fallback.rate,
            weight=self.weight or fallback.weight,
            paused_ms=self.paused_ms or fallback.paused_ms,
            note=self.note if self.paused_ms else fallback.note,
            breaker=self.breaker or fallback.breaker,
            probe_ms=self.probe_ms or fallback.probe_ms,
            budgets=self.budgets or fallback.budgets,
        )

    @property
    def is_tenant_task_limit(self) -> bool:
        """Whether this limit applies to a task of one tenant."""
        return self.kind == "task" and TENANT_SEPARATOR in self.name

    @property
    def has_key_rate_or_pause(self) -> bool:
        """Whether this key limit has a rate or a pause, and so needs more than a concurrency
        check."""
        return self.kind == "key" and bool(self.rate.count or self.paused_ms)

    def is_full(self, running: int) -> bool:
        """Return whether so many running jobs reach the concurrency limit."""
        return 0 < self.concurrency <= running

    def headroom(self, running: int, free_ns: int, now_ns: int, cost: int = 1) -> int:
        """Return how many more jobs may start now, given the `running` jobs and a debt that ends at
        `free_ns`. Each job counts as `cost` starts. A job that costs more than the tolerance starts
        once there is no debt."""
        if self.paused_ms:
            return 0
        room = max(self.concurrency - running, 0) if self.concurrency else COUNT_MAX
        if not self.rate.count or not cost:
            return room
        step_ns = cost * self.rate.interval_ns
        slack_ns = max(self.rate.tolerance_ns - step_ns, 0) - max(free_ns - now_ns, 0)
        return min(room, slack_ns // step_ns + 1) if slack_ns >= 0 else 0

    def opens_ns(self, free_ns: int, cost: int = 1) -> int:
        """Return the time at which the rate limit lets the next job start."""
        if not self.rate.count:
            return 0
        return free_ns - max(self.rate.tolerance_ns - cost * self.rate.interval_ns, 0)


class Breaker(Struct, array_like=True, frozen=True, gc=False):
    """The circuit breaker of a task, or of one value of the key `name`. A closed breaker without
    failures has no row."""

    name: Name
    value: Value = ""
    in_a_row: Count = 0
    opened_ms: Ms = 0  # 0: closed
    probe_ms: Ms = PROBE_MS
    note: str = ""  # given when it was opened manually
    probe_id: int = 0  # the running probe job
    probe_waits: bool = False  # Whether the latest probe has begun a durable wait.

    @property
    def is_probed(self) -> bool:
        """Whether the next probe must wait for the running one."""
        return bool(self.probe_id) and not self.probe_waits

    @property
    def subject(self) -> LimitSubject:
        return LimitSubject("breaker", self.name, self.value)

    @property
    def limit(self) -> Limit:
        """The limit that holds while the breaker is open."""
        pause_ns = self.probe_ms * MS_NS
        rate = Rate(1, self.probe_ms, 0, pause_ns, pause_ns)
        return Limit("breaker", self.name, self.value, 1, rate)
