"""The table of adaptive concurrency limits that are below their declared number.

The rules that change it are in `adaptive_concurrency`. The table passes each current value on to
`Limits`, so that every gate finds the lowered limit where it would find the declared one.
"""

from collections.abc import Callable, Iterator
from typing import Annotated, Literal

from msgspec import Meta, Struct, json

from cluster.machine.base.schedule_timing_types import COUNT_MAX, Count, Ms
from cluster.machine.base.table_protocols import KeyedTable
from cluster.machine.base.tenant_row_quotas import Tenancy, TenantUsage
from cluster.machine.stored.limits.rows import LimitSubject, Name, Value
from cluster.machine.stored.limits.tables.limits import Limits

LOWERED_MAX = 10_000
LOWERED_SHARE = 1_000
ONE_JOB = 1_000_000  # A limit has a fraction, which is stored in millionths of a job.
RECOVERY_MS = 60_000  # A limit grows each time that this passes without an outage error.
TIMER_PREFIX = "a:"  # prefix of this table's timers


class LoweredLimit(Struct, array_like=True, frozen=True, gc=False):
    """The current value of the adaptive limit of a task, or of one value of the key `name`.
    `running` jobs counted against the limit when it was last lowered, at `lowered_ms`. Its next
    recovery counts from `quiet_since_ms`. The first one after an error takes `first_pause_ms`."""

    kind: Literal["task", "key"]
    name: Name
    value: Value
    millionths: Annotated[int, Meta(ge=ONE_JOB, le=COUNT_MAX * ONE_JOB)]
    running: Count
    lowered_ms: Ms
    quiet_since_ms: Ms
    first_pause_ms: Ms = RECOVERY_MS

    @property
    def subject(self) -> LimitSubject:
        return LimitSubject(self.kind, self.name, self.value)

    @property
    def concurrency(self) -> int:
        return self.millionths // ONE_JOB

    @property
    def is_recovering(self) -> bool:
        """Whether time has raised the limit since its last outage error."""
        return self.quiet_since_ms > self.lowered_ms

    @property
    def timer(self) -> tuple[str, int]:
        """The prefixed key and the time of the next recovery."""
        pause_ms = RECOVERY_MS if self.is_recovering else self.first_pause_ms
        return TIMER_PREFIX + json.encode(self.subject).decode(), self.quiet_since_ms + pause_ms


class LoweredLimits(KeyedTable[LimitSubject, LoweredLimit]):
    """Invariant: each row belongs to an adaptive limit, and is below its declared number."""

    section = "lowered_limits"
    row = LoweredLimit
    timestamp_fields = ("lowered_ms", "quiet_since_ms")

    def __init__(self) -> None:
        super().__init__()
        self.limits = Limits()  # `Tables` replaces it with the state's table.
        self.usage = TenantUsage()

    def find(self, subject: LimitSubject) -> LoweredLimit | None:
        return self._rows.get(subject)

    def put(self, row: LoweredLimit) -> None:
        if row.subject not in self._rows:
            self.usage.add(row.subject.owner)
        self._rows[row.subject] = row
        self.limits.set_current(row.subject, row.concurrency)

    def make_room(
        self, tenancy: Tenancy, subject: LimitSubject, on_evicted: Callable[[LimitSubject], None]
    ) -> bool:
        """Return whether there is room for a new row. If the table is full, the owner's limit with
        the oldest outage error returns to its declared number."""
        owner = subject.owner
        if self.usage.has_room(tenancy, owner, 1, limit=LOWERED_MAX, share=LOWERED_SHARE):
            return True
        if owner not in self.usage.by_owner:
            return False
        oldest = next(each for each in self._rows if each.owner == owner)
        self.drop(oldest)
        on_evicted(oldest)
        return True

    def drop(self, subject: LimitSubject) -> None:
        if self._rows.pop(subject, None) is not None:
            self.usage.add(subject.owner, -1)
            self.limits.set_current(subject, None)

    def expiries(self) -> Iterator[tuple[str, int]]:
        return (row.timer for row in self._rows.values())

    def follow_change(self, changed: LimitSubject) -> None:
        """Drop the rows that a changed or removed limit has made obsolete."""
        for subject in [*self._affected_by(changed)]:
            if not self._is_below_declared(subject):
                self.drop(subject)

    def _affected_by(self, changed: LimitSubject) -> Iterator[LimitSubject]:
        if changed.kind == "key" and not changed.value:
            yield from (each for each in self._rows if each[:2] == changed[:2])
        elif changed in self._rows:
            yield changed

    def _is_below_declared(self, subject: LimitSubject) -> bool:
        declared = self.limits.declared(subject)
        return declared.is_adaptive and self._rows[subject].concurrency < declared.concurrency

    def check(self) -> None:
        assert all(map(self._is_below_declared, self._rows)), "a lowered limit is obsolete"
        current = {subject: row.concurrency for subject, row in self._rows.items()}
        assert current == self.limits.lowered, "the index of lowered limits is wrong"
