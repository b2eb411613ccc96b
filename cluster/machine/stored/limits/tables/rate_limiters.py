"""The state of the rate limiters, which use the generic cell rate algorithm (GCRA). For each limit,
the table stores the time at which all earlier starts are paid off.

Each start adds one interval of *debt*. If a rate allows only one start at a time, a late start
would delay all later ones. The next start may therefore come earlier, and the times of the recent
starts ensure that no period has too many.
"""

from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator
from itertools import starmap
from typing import Annotated, Any, NamedTuple

from msgspec import Meta, Struct

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.schedule_timing_types import Ms
from cluster.machine.base.snapshot_record_splitting import DictRows
from cluster.machine.stored.limits.rows import (
    DEBT_MAX_NS,
    MS_NS,
    LimitSubject,
    Name,
    Ns,
    Rate,
    SubjectKind,
    Value,
)
from cluster.machine.stored.limits.tables.limits import LATENESS_MS

CATCH_UP_MAX_NS = 100 * MS_NS  # or one interval; a start that is later than this is not caught up


class Owed(Struct, array_like=True, frozen=True, gc=False):
    """The state of one rate limiter (`RateLimiterState`) in a snapshot. Its debt is paid off at
    `free_ms` plus `rest_ns`. The last start was at `started_ms`, under a rate with this interval
    and tolerance."""

    kind: SubjectKind
    name: Name
    value: Value
    free_ms: Ms
    rest_ns: Annotated[int, Meta(ge=0, lt=MS_NS)] = 0
    started_ms: Ms = 0
    interval_ns: Ns = 0
    tolerance_ns: Ns = 0
    early_ns: Ns = 0  # this and the next field exist from level 11 on
    recent: tuple[Ms, ...] = ()


class RateLimiterState(NamedTuple):
    """The state of one rate limiter, whose debt is paid off at `free_ns`. For rates that allow one
    start at a time, the next start may come `early_ns` sooner, and `recent` holds the times of up
    to one period's starts."""

    free_ns: int
    started_ms: int
    interval_ns: int
    tolerance_ns: int
    early_ns: int = 0
    recent: tuple[int, ...] = ()

    @property
    def late_max_ns(self) -> int:
        return max(self.interval_ns, CATCH_UP_MAX_NS) if self.recent else 0

    def matches_rate(self, rate: Rate) -> bool:
        return self.interval_ns == rate.interval_ns and self.tolerance_ns == rate.tolerance_ns

    def next_ns(self, rate: Rate) -> int:
        """Return the earliest time of the next start under this rate."""
        next_ns = (
            self.free_ns - self.early_ns if self.matches_rate(rate) else self.free_ns_under(rate)
        )
        if len(self.recent) >= rate.count and rate.is_single:
            after_ms = rate.period_ms + LATENESS_MS  # a margin, because delivery times vary
            next_ns = max(next_ns, (self.recent[-rate.count] + after_ms) * MS_NS)
        return next_ns

    def with_starts(
        self, previous: RateLimiterState | None, rate: Rate, units: int, now_ns: int
    ) -> RateLimiterState:
        """Return this limiter state with the `units` new starts added to `recent`. If they came
        late, set `early_ns` so that the next start can make up for the delay."""
        early_ns, recent = 0, (self.started_ms,) * min(units, rate.count)
        if previous is not None:
            recent = (*previous.recent, *recent)[-rate.count :]
            late_max_ns = previous.late_max_ns
            if previous.matches_rate(rate) and now_ns - previous.next_ns(rate) <= late_max_ns:
                due_ns = max(previous.free_ns - previous.early_ns, now_ns - late_max_ns)
                early_ns = max(self.free_ns - due_ns - units * rate.interval_ns, 0)
        return self._replace(early_ns=early_ns, recent=recent)

    def free_ns_under(self, rate: Rate) -> int:
        """Return when the debt would be paid off under a different rate, capped at one period of
        that rate. Only the time of the last start is known, so earlier starts count as late as
        possible."""
        if not self.interval_ns or self.matches_rate(rate):
            return self.free_ns
        started_ns = self.started_ms * MS_NS
        owed_ns = self.free_ns - started_ns
        starts = -(-owed_ns // self.interval_ns)
        first_ago_ns = starts * self.interval_ns - owed_ns
        owed_ns = starts * rate.interval_ns - min(first_ago_ns, rate.interval_ns)
        cap_ns = rate.period_ms * MS_NS + rate.tolerance_ns - rate.interval_ns
        return started_ns + min(owed_ns, cap_ns, DEBT_MAX_NS)


class RateLimiters:
    """The table of rate limiter states. Each start checks two old entries and drops those that are
    paid off. Changing a rate does not touch this table, because callers pass the current rate."""

    section = "starts"
    row = Owed

    def __init__(self) -> None:
        self._debts: OrderedDict[LimitSubject, RateLimiterState] = OrderedDict()
        self.catches_up = False  # whether late starts are caught up, from level 11 on
        self._saves_order = False

    def save_order(self) -> None:
        """Let snapshots have the order of pruning, from level 19 on. They read the dict in the
        order of insertion, which `move_to_end` does not change."""
        if not self._saves_order:
            self._saves_order = True
            self._debts = OrderedDict(self._debts)

    def sort(self) -> None:
        """Give all replicas one order of pruning. A replica that loaded a snapshot from before
        level 19 has another order than one that replayed the log."""
        self._debts = OrderedDict(sorted(self._debts.items()))

    def __len__(self) -> int:
        return len(self._debts)

    def records_in_parts(self) -> DictRows:
        return DictRows([self._debts], self._row_of)

    def rows(self) -> Iterator[Owed]:
        return starmap(self._row_of, self._debts.items())

    @staticmethod
    def _row_of(subject: Any, debt: Any) -> Owed:
        return Owed(*subject, *divmod(debt.free_ns, MS_NS), *debt[1:])

    def load(self, rows: Iterable[Any]) -> None:
        for row in rows:
            free_ns = row.free_ms * MS_NS + row.rest_ns
            self._debts[LimitSubject(row.kind, row.name, row.value)] = RateLimiterState(
                free_ns=free_ns,
                started_ms=row.started_ms,
                interval_ns=row.interval_ns,
                tolerance_ns=row.tolerance_ns,
                early_ns=row.early_ns,
                recent=row.recent,
            )

    def free_ns(self, subject: LimitSubject, rate: Rate) -> int:
        """Return the earliest time of the subject's next start under this rate."""
        debt = self._debts.get(subject)
        return 0 if debt is None else debt.next_ns(rate)

    def record(self, subject: LimitSubject, rate: Rate, units: int, now_ns: int) -> bool:
        """Record `units` starts. Returns whether they were late enough that the next start may come
        much sooner than one interval from now."""
        previous = self._debts.get(subject)
        new_debt = self._add_debt(subject, rate, units, now_ns)
        if self.catches_up and rate.is_single:
            new_debt = self._debts[subject] = new_debt.with_starts(previous, rate, units, now_ns)
        if len(self._debts) > 1 or new_debt.free_ns <= now_ns:  # Otherwise nothing is paid off.
            self._prune_after(subject, now_ns)
        if not new_debt.early_ns:
            return False
        expected_ns = now_ns + units * rate.interval_ns
        return expected_ns - new_debt.next_ns(rate) > LATENESS_MS * MS_NS

    def repeat(
        self, rates: dict[LimitSubject, Rate], starts: list[LimitSubject], now_ns: int
    ) -> None:
        """Do `record` for one start of each subject in `starts`, in that order. Each subject must
        already have a start at `now_ns` under its rate, and that rate must allow bursts."""
        for subject, count in Counter(starts).items():
            self._add_debt(subject, rates[subject], count, now_ns)
        if len(self._debts) > 1:
            for subject in starts:
                self._prune_after(subject, now_ns)

    def _prune_after(self, subject: LimitSubject, now_ns: int) -> None:
        self._move_to_end(subject)
        for _ in range(2):
            oldest_subject, debt = next(iter(self._debts.items()))
            if debt.free_ns + debt.late_max_ns > now_ns:
                self._move_to_end(oldest_subject)
            else:
                del self._debts[oldest_subject]

    def _move_to_end(self, subject: LimitSubject) -> None:
        if self._saves_order:
            self._debts[subject] = self._debts.pop(subject)
        else:
            self._debts.move_to_end(subject)

    def _add_debt(
        self, subject: LimitSubject, rate: Rate, units: int, now_ns: int
    ) -> RateLimiterState:
        previous = self._debts.get(subject)
        free_ns = 0 if previous is None else previous.free_ns_under(rate)
        owed_ns = max(free_ns - now_ns, 0) + units * rate.interval_ns
        free_ns = now_ns + min(max(owed_ns, 0), DEBT_MAX_NS)
        debt = RateLimiterState(free_ns, now_ns // MS_NS, rate.interval_ns, rate.tolerance_ns)
        self._debts[subject] = debt
        return debt

    def correct(self, subject: LimitSubject, rate: Rate, units: int, now_ns: int) -> None:
        """Adjust the debt by `units`, which may be negative, after a job has reported its actual
        cost."""
        self._add_debt(subject, rate, units, now_ns)
        if self._debts[subject].free_ns <= now_ns:
            self.forget(subject)

    def carry_over(self, source: LimitSubject, target: LimitSubject) -> None:
        """Let `target` owe at least what `source` owes, because its limit takes over. For a key
        without a value, do that for each value."""
        owing = [source] if source in self._debts else []
        if source.kind == "key" and not source.value:
            owing = [each for each in self._debts if each[:2] == source[:2]]
        for subject in owing:
            debt = self._debts[subject]
            heir = target._replace(value=subject.value)
            if heir not in self._debts or self._debts[heir].free_ns < debt.free_ns:
                self._debts[heir] = debt

    def forget(self, subject: LimitSubject) -> None:
        """Reset the subject's rate limiter."""
        self._debts.pop(subject, None)

    def set_back(self, shift: ClockCorrection) -> None:
        """Adjust the debts after the clock was set back. Each debt lasts as long as before, counted
        from the corrected time."""
        for subject, debt in self._debts.items():
            free_ms, rest_ns = divmod(debt.free_ns, MS_NS)
            self._debts[subject] = debt._replace(
                free_ns=shift.correct_past(free_ms) * MS_NS + rest_ns,
                started_ms=shift.correct_past(debt.started_ms),
                recent=tuple(map(shift.correct_past, debt.recent)),
            )

    def check(self) -> None:
        assert all(debt.free_ns > 0 for debt in self._debts.values()), "a rate limiter has no time"
