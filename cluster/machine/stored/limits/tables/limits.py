"""Concurrency and rate limits for queues, tenants, tasks and key values.

A concurrency limit uses the existing counts of running jobs. A rate limit uses GCRA (a leaky bucket
as a meter) and needs one timestamp per subject: the time at which its debt is paid off. Each start
advances that time, and is allowed while the time is not too far ahead. No timer refills anything,
and a new leader reads the same timestamp. For low rates, `starts` also keeps the times of recent
starts.
"""

from collections import Counter
from typing import TYPE_CHECKING

from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from cluster.machine.base.dict_with_sorted_index import PaginatedDict
from cluster.machine.base.schedule_timing_types import COUNT_MAX
from cluster.machine.base.table_protocols import KeyedTable
from cluster.machine.base.tenant_row_quotas import TenantUsage, prefix_owner
from cluster.machine.stored.limits.rows import (
    DEBT_MAX_NS,
    MS_NS,
    OF_TENANT,
    SCOPE_SEPARATOR,
    Calendar,
    Limit,
    LimitField,
    LimitSubject,
    Rate,
)
from quorate.wire.parsing.rates import UNITS_MS

if TYPE_CHECKING:
    from cluster.machine.stored.jobs.tables.limit_keys import KeyUsage, KeyUsages

LIMITS_MAX, LIMITS_SHARE = 100_000, 1_000
LATENESS_MS = 20  # how late a leader may be with an allowed start
LATE_SHARE = 40  # one start in 40 may be sacrificed to catch up on late ones


def scope_name(tenant: str, application: str) -> str:
    return OF_TENANT + application if tenant else application


def scoped_name(name: str, scope: str) -> str:
    """Return the name of a task or key in the limits of one application: see `declared_limits`."""
    return f"{name}{SCOPE_SEPARATOR}{scope}"


def is_scoped(name: str) -> bool:
    return SCOPE_SEPARATOR in name


def without_scope(name: str) -> str:
    return name.partition(SCOPE_SEPARATOR)[0]


def rate_of(count: int, period_ms: int, burst: int) -> Rate:
    """Build a `Rate`. Without a burst, no sliding window of one period has more than `count`
    starts. A few may start together to catch up after a late leader, and the interval is slightly
    longer in return. At low rates jobs start one at a time, and `starts` catches up. Raises
    ValueError if the debt could exceed a year."""
    period_ns = period_ms * MS_NS
    burst_size = burst or 1 + max(count * LATENESS_MS // period_ms, count // LATE_SHARE)
    intervals = count if burst else count - burst_size + 1
    interval_ns = -(-period_ns // intervals)
    if burst_size * interval_ns > DEBT_MAX_NS:
        raise ValueError(
            "the burst of the rate limit is too large: at this rate it would take more than a "
            "year to refill"
        )
    return Rate(count, period_ms, burst, interval_ns, burst_size * interval_ns)


def rate_text(rate: Rate) -> str | None:
    """Format a rate as in API requests, such as `10/s`. Returns None for no rate."""
    if not rate.count:
        return None
    fitting = ((u, ms) for u, ms in reversed(UNITS_MS.items()) if not rate.period_ms % ms)
    unit, unit_ms = next(fitting, ("ms", 1))
    units = rate.period_ms // unit_ms
    return f"{rate.count}/{units if units > 1 else ''}{unit}"


class _ScopedKey(Struct, gc=False):
    """A key with a declared limit. `limit` is that of the values without a limit of their own."""

    plain_name: str
    name_in_code: str
    limit: Limit | UnsetType | None = UNSET


class Limits(KeyedTable[LimitSubject, Limit]):
    """The table of limits, with indexes by queue, task, tenant and key for the assignment path.

    The rows have the declared concurrency. The indexes and `of_key` have the current one, which is
    lower while an adaptive limit is lowered.

    `in_code` has the limits that applications declare, which are no rows. `of_key`, `of_scoped` and
    `declared` return such a limit without the fields that an operator's row overrides."""

    section = "limits"
    row = Limit
    timestamp_fields = ("paused_ms",)

    def __init__(self) -> None:
        super().__init__()
        self._rows = self.by_subject = PaginatedDict[LimitSubject, Limit]()
        self.queues = PaginatedDict[str, Limit]()
        self.tasks = PaginatedDict[str, Limit]()
        self.tenants: dict[str, Limit] = {}
        self.keys: Counter[str] = Counter()  # the number of limits on each key
        self.tenant_tasks: dict[str, Limit] = {}  # limits on tasks of one tenant
        self.knows_tenants = True  # False before LEVEL_9
        self._for_all_values: dict[str, Limit] = {}  # each key's limit for all values
        # Whether a value's own limit inherits from the limit for all values (from LEVEL_7 on).
        self.inherits_options = False
        self._merged: dict[LimitSubject, Limit] = {}  # cache for `of_key`
        self._scoped_keys: dict[str, _ScopedKey] = {}  # cache for `of_key`, by scoped name
        # Each key's concurrency limit per value, or 0 if some value has another limit.
        self.key_concurrency: dict[str, int] = {}
        self._scoped_concurrency: dict[str, int] = {}  # the same by scoped name, as a cache
        self.breakers = 0  # the number of limits with a circuit breaker
        self.keys_with_rate_or_pause = 0  # the number of key limits with a rate or a pause
        self.adaptive = 0  # the number of adaptive limits
        self.in_code: dict[LimitSubject, Limit] = {}  # by scoped subject
        self.scoped_names: dict[tuple[str, str], list[str]] = {}  # by kind and plain name
        self.tasks_in_code = PaginatedDict[str, None]()  # by plain name
        self._keys_with_values_in_code: set[str] = set()  # Single values have their own limit.
        self.has_tasks_in_code = False
        self.has_keys_in_code = False
        self.has_breakers_in_code = False
        self.has_adaptive_in_code = False
        self._has_key_rates_in_code = False
        self.retained_keys = 0  # the places of key limits in `LockHolders`
        self.keys_need_checks = False  # whether comparing the keys' own counters does not suffice
        self.lowered = PaginatedDict[LimitSubject, int]()  # the values of `LoweredLimits`
        self._lowered_values: Counter[str] = Counter()  # the number of lowered values of each key
        self.usage = TenantUsage()
        self.budget_calendars: set[Calendar] = set()  # those of all budgets, also in code
        self._row_calendars = Counter[Calendar]()
        self._code_calendars: set[Calendar] = set()

    def find(self, subject: LimitSubject) -> Limit:
        return self._rows.get(subject) or Limit(*subject)

    def of_key(self, subject: LimitSubject) -> Limit | None:
        """Return the limit for one value of a key: its own, or else the one for all values."""
        if subject.name not in self.keys:
            is_in_code = self.has_keys_in_code and SCOPE_SEPARATOR in subject.name
            return self._of_scoped_key(subject.name, subject.value) if is_in_code else None
        value_limit, fallback = self._rows.get(subject), self._for_all_values.get(subject.name)
        if value_limit is None or fallback is None or not self.inherits_options:
            limit = value_limit or fallback
        elif (limit := self._merged.get(subject)) is None:
            limit = self._merged[subject] = value_limit.filled_in(fallback)
        if self.lowered and limit is not None:
            return self._current(subject, limit)
        return limit

    def _of_scoped_key(self, name: str, value: str) -> Limit | None:
        """Cache `of_scoped` for the values that have no limit of their own. All get the same."""
        if name not in self._scoped_keys:
            name_in_code = self.name_in_code(LimitSubject("key", name))
            self._scoped_keys[name] = _ScopedKey(without_scope(name), name_in_code)
        key = self._scoped_keys[name]
        if (
            ("key", key.name_in_code, value) in self.in_code
            or ("key", key.plain_name, value) in self._rows
            or ("key", name, value) in self.lowered
        ):
            return self.of_scoped(LimitSubject("key", name, value))
        if key.limit is UNSET:
            key.limit = self.of_scoped(LimitSubject("key", name, value))
        return key.limit

    def of_scoped(self, subject: LimitSubject) -> Limit | None:
        """Return what applies now of a limit that an application declares."""
        limit = self.declared(subject)
        return None if limit.is_default else self._current(subject, limit)

    def name_in_code(self, subject: LimitSubject) -> str:
        """Return the name under which `in_code` has the limit of a scoped subject."""
        kind, name, _ = subject
        if kind == "key" and name not in self.scoped_names.get((kind, without_scope(name)), ()):
            return name.partition(".")[2]  # The application has no tenant, and the job has one.
        return name

    def as_in_code(self, subject: LimitSubject) -> Limit:
        """Return the limit of a scoped subject before any override."""
        kind, name, value = subject.kind, self.name_in_code(subject), subject.value
        own = self.in_code.get(LimitSubject(kind, name, value))
        fallback = self.in_code.get(LimitSubject(kind, name)) if value else None
        if own is None or fallback is None:
            return own or fallback or Limit(*subject)
        return own.filled_in(fallback)

    def overridden(self, subject: LimitSubject) -> tuple[LimitField, ...]:
        """Return the fields that an operator has set for the task or key of a scoped subject."""
        name = without_scope(subject.name)
        if name not in self.keys and name not in self.tasks:
            return ()
        return self.declared(subject._replace(name=name)).fields

    def scoped_subjects(self, subject: LimitSubject) -> list[LimitSubject]:
        """Return this task or key value in each application that declares a limit for it."""
        kind, name, value = subject
        names = self.scoped_names.get((kind, name), [])
        if kind == "key" and (tenant := prefix_owner(name)):
            shared = self.scoped_names.get((kind, name.removeprefix(f"{tenant}.")), ())
            names = [*names, *(f"{tenant}.{each}" for each in shared)]
        return [LimitSubject(kind, each, value) for each in dict.fromkeys(names)]

    def set_in_code(self, limits: dict[LimitSubject, Limit]) -> None:
        self.in_code = limits
        self._scoped_keys.clear()
        self._scoped_concurrency.clear()
        self._keys_with_values_in_code = {subject.name for subject in limits if subject.value}
        self.scoped_names = {}
        for kind, name in sorted({subject[:2] for subject in limits}):
            self.scoped_names.setdefault((kind, without_scope(name)), []).append(name)
        self.tasks_in_code = PaginatedDict[str, None]()
        for subject in limits:
            if subject.kind == "task":
                self.tasks_in_code[without_scope(subject.name)] = None
        self.has_tasks_in_code = bool(self.tasks_in_code)
        self.has_keys_in_code = any(subject.kind == "key" for subject in limits)
        self.has_breakers_in_code = any(limit.breaker for limit in limits.values())
        self.has_adaptive_in_code = any(limit.is_adaptive for limit in limits.values())
        self._has_key_rates_in_code = any(limit.has_key_rate_or_pause for limit in limits.values())
        self._code_calendars = {each.calendar for row in limits.values() for each in row.budgets}
        self._note_key_checks()

    def count_retained_keys(self, delta: int) -> None:
        self.retained_keys += delta
        self._note_key_checks()

    def _note_key_checks(self) -> None:
        self.budget_calendars = self._code_calendars.union(self._row_calendars)
        self.keys_need_checks = bool(
            self._has_key_rates_in_code
            or self.keys_with_rate_or_pause
            or self.budget_calendars
            or self.retained_keys
        )

    @property
    def has_adaptive(self) -> bool:
        return self.adaptive > 0 or self.has_adaptive_in_code

    def declared(self, subject: LimitSubject) -> Limit:
        """Return the limit that applies to a task or to a key value, as it is before lowering."""
        if is_scoped(subject.name):
            limit = self.as_in_code(subject)
            return limit.without(fields) if (fields := self.overridden(subject)) else limit
        fallback = self._for_all_values.get(subject.name) if subject.kind == "key" else None
        return self.find(subject) if fallback is None else self.find(subject).filled_in(fallback)

    def _current(self, subject: LimitSubject, declared: Limit) -> Limit:
        if subject not in self.lowered:
            return declared
        return replace(declared, concurrency=self.lowered[subject])

    def set_current(self, subject: LimitSubject, concurrency: int | None) -> None:
        """Index the current value of an adaptive limit. None stands for the declared number."""
        self._scoped_concurrency.clear()
        lowered_before = len(self.lowered)
        if concurrency is None:
            del self.lowered[subject]
        else:
            self.lowered[subject] = concurrency
        if is_scoped(subject.name):
            return
        if subject.kind == "task":
            self.put(self.find(subject))
            return
        self._lowered_values[subject.name] += len(self.lowered) - lowered_before
        if not self._lowered_values[subject.name]:
            del self._lowered_values[subject.name]
        if subject.name in self.keys:
            self.key_concurrency[subject.name] = self._concurrency_of(subject.name)

    def allows_one_more(self, usages: KeyUsages, *, count_uncommitted: bool = False) -> bool:
        """Return whether the concurrency limits of these key values allow one more job. Valid only
        without `keys_need_checks`. `count_uncommitted` also counts assignments that are not yet
        committed."""
        for usage in usages:
            running = usage.running + usage.going if count_uncommitted else usage.running
            if not running:
                continue
            if SCOPE_SEPARATOR in usage.name:
                of_all_values = self._scoped_concurrency.get(usage.name)
            else:
                of_all_values = self.key_concurrency.get(usage.name, COUNT_MAX)
            if running >= (of_all_values or self.concurrency_for(usage)):
                return False
        return True

    def concurrency_for(self, usage: KeyUsage) -> int:
        """Return how many jobs may run now with a key value, whose name may be scoped."""
        if SCOPE_SEPARATOR in usage.name:
            return self._scoped_concurrency.get(usage.name) or self._find_scoped_concurrency(usage)
        if of_all_values := self.key_concurrency.get(usage.name, COUNT_MAX):
            return of_all_values
        limit = self.of_key(usage.subject)
        return COUNT_MAX if limit is None else limit.concurrency or COUNT_MAX

    def _find_scoped_concurrency(self, usage: KeyUsage) -> int:
        """Look up a declared limit, and cache its concurrency if no value can have another."""
        limit = self._of_scoped_key(usage.name, usage.value)
        concurrency = COUNT_MAX if limit is None else limit.concurrency or COUNT_MAX
        key = self._scoped_keys[usage.name]
        if (
            not self.lowered
            and key.name_in_code not in self._keys_with_values_in_code
            and self.key_concurrency.get(key.plain_name, COUNT_MAX)
        ):
            self._scoped_concurrency[usage.name] = concurrency
        return concurrency

    def put(self, row: Limit) -> None:
        rows_before = len(self._rows)
        old = self.find(row.subject)
        self.breakers += bool(row.breaker) - bool(old.breaker)
        self.adaptive += row.is_adaptive - old.is_adaptive
        self.keys_with_rate_or_pause += row.has_key_rate_or_pause - old.has_key_rate_or_pause
        if row.budgets != old.budgets:
            self._row_calendars += Counter(each.calendar for each in row.budgets)
            self._row_calendars -= Counter(each.calendar for each in old.budgets)
        self._note_key_checks()
        self._put(row)
        self.usage.add(row.subject.owner, len(self._rows) - rows_before)
        if row.is_tenant_task_limit:
            self.tenant_tasks.pop(row.name, None)
            if not row.is_default:
                self.tenant_tasks[row.name] = self._current(row.subject, row)
        self._scoped_keys.clear()
        self._scoped_concurrency.clear()
        self._merged.pop(row.subject, None)
        if row.kind == "key" and not row.value:
            self._merged.clear()
            self._for_all_values.pop(row.name, None)
            if not row.is_default:
                self._for_all_values[row.name] = row
        if row.kind == "key" and len(self._rows) != rows_before:
            self.keys[row.name] += len(self._rows) - rows_before
            if not self.keys[row.name]:
                del self.keys[row.name]
        if row.kind == "key":
            self.key_concurrency[row.name] = self._concurrency_of(row.name)
            if row.name not in self.keys:
                del self.key_concurrency[row.name]

    def _concurrency_of(self, key: str) -> int:
        fallback = self._for_all_values.get(key)
        if self.keys[key] > (fallback is not None) or key in self._lowered_values:
            return 0
        return (fallback.concurrency if fallback is not None else 0) or COUNT_MAX

    def _put(self, row: Limit) -> None:
        index = self._indexes_by_kind().get(row.kind)
        if row.is_default:
            self._rows.pop(row.subject, None)
            if index is not None:
                index.pop(row.name, None)
            return
        self._rows[row.subject] = row
        if index is not None:
            index[row.name] = self._current(row.subject, row)

    def _indexes_by_kind(self) -> dict[str, dict[str, Limit]]:
        return {"queue": self.queues, "task": self.tasks, "tenant": self.tenants}

    def check(self) -> None:
        assert not any(row.is_default for row in self._rows.values()), "an empty limit"
        assert self.breakers == sum(row.breaker > 0 for row in self._rows.values()), "breakers"
        assert self.keys_with_rate_or_pause == sum(
            row.has_key_rate_or_pause for row in self._rows.values()
        ), "odd keys"
        fallbacks = {
            row.name: row for row in self._rows.values() if row.kind == "key" and not row.value
        }
        assert fallbacks == self._for_all_values, "the index of limits for all values is wrong"
        names = Counter(row.name for row in self._rows.values() if row.kind == "key")
        assert names == self.keys, "the index of limited keys is wrong"
        assert self.adaptive == sum(row.is_adaptive for row in self._rows.values()), "adaptive"
        current = [self._current(subject, row) for subject, row in self._rows.items()]
        assert self.tenant_tasks == {r.name: r for r in current if r.is_tenant_task_limit}, "own"
        assert self.key_concurrency == {name: self._concurrency_of(name) for name in names}, (
            "wrong key maxima"
        )
        for kind, index in self._indexes_by_kind().items():
            rows = {row.name: row for row in current if row.kind == kind}
            assert rows == index, f"{kind}s: the index of limits is wrong"
