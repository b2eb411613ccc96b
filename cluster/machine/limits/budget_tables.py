"""The current period of each calendar that a budget uses, and what key values have spent in it.

The state machine knows no time zones. The leader computes each period and logs it with
`OpenBudgetPeriod`. A timer removes the period at its end, with all that was spent in it.

Invariant: every row of `BudgetSpending` belongs to a period of `BudgetPeriods`.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from cluster.machine.base.dict_with_sorted_index import PaginatedDict
from cluster.machine.base.feature_levels import LEVEL_18
from cluster.machine.base.reducer_registry import KeyedTable, reduces, tenant_deletion
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.schedule_timing_types import Ms
from cluster.machine.base.tenant_row_quotas import Tenancy, TenantUsage, prefix_owner
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.command_results import DONE, Rejected, Result
from cluster.machine.limits.table import SCOPE_SEPARATOR, Calendar, Limit, Name
from quorate.wire.parsing.budgets import Period

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State
    from cluster.machine.time.correct_one_timestamp import ClockCorrection

SPENDING_MAX = 200_000
SPENDING_SHARE = 10_000
ROWS_PER_YIELD = 1_000
TIMER_PREFIX = "$:"  # prefix of the periods' timers
# In `effects.limits_changed`, this limit of no real key says that a period has begun or ended.
PERIODS_CHANGED = Limit("key", SCOPE_SEPARATOR)


class BudgetPeriod(Struct, array_like=True, frozen=True, gc=False):
    """One hour, day or month in a time zone. It excludes `end_ms`."""

    period: Period
    timezone: Name
    start_ms: Ms
    end_ms: Ms

    @property
    def calendar(self) -> Calendar:
        return self.period, self.timezone

    @property
    def timer(self) -> tuple[str, int]:
        return f"{TIMER_PREFIX}{self.period} {self.timezone}", self.end_ms


class OpenBudgetPeriod(Struct, array_like=True, frozen=True, gc=False, tag=520):
    """Store the current period of a calendar that has none."""

    row: BudgetPeriod


class BudgetPeriods(KeyedTable[Calendar, BudgetPeriod]):
    """It has at most three rows for each time zone."""

    section = "budget_periods"
    row = BudgetPeriod

    def __init__(self) -> None:
        super().__init__()
        self.by_calendar = self._rows

    def put(self, row: BudgetPeriod) -> None:
        self._rows[row.calendar] = row

    def expiries(self) -> Iterator[tuple[str, int]]:
        return (row.timer for row in self._rows.values())

    def set_back(self, shift: ClockCorrection) -> None:
        """End the periods that only a wrong clock has reached."""
        for row in [each for each in self._rows.values() if each.start_ms > shift.to_ms]:
            self.put(replace(row, start_ms=shift.to_ms, end_ms=shift.to_ms + 1))


class Account(NamedTuple):
    """One value of a limit key under one calendar."""

    name: str
    value: str
    period: Period = "d"
    timezone: str = ""


class AccountSpending(Struct, array_like=True, frozen=True, gc=False):
    """The units that an account has spent, by the scope of the jobs' application. The scope is
    empty for the jobs of applications that declare no limit for the key."""

    name: Name
    value: Name
    period: Period
    timezone: Name
    units: dict[str, int]

    @property
    def account(self) -> Account:
        return Account(self.name, self.value, self.period, self.timezone)


class BudgetSpending(KeyedTable[Account, AccountSpending]):
    section = "budget_spending"
    row = AccountSpending

    def __init__(self) -> None:
        super().__init__()
        self._rows = self.by_account = PaginatedDict[Account, AccountSpending]()
        self.usage = TenantUsage()

    def put(self, row: AccountSpending) -> None:
        if row.account not in self._rows:
            self.usage.add(prefix_owner(row.name))
        self._rows[row.account] = row

    def drop(self, account: Account) -> None:
        del self._rows[account]
        self.usage.add(prefix_owner(account.name), -1)

    def units_of(self, account: Account) -> dict[str, int]:
        row = self._rows.get(account)
        return {} if row is None else row.units

    def add(self, account: Account, scope: str, units: int) -> None:
        """Add units, which may be negative."""
        before = self.units_of(account)
        self.put(AccountSpending(*account, {**before, scope: before.get(scope, 0) + units}))

    def has_room(self, tenancy: Tenancy, account: Account) -> bool:
        owner = prefix_owner(account.name)
        return account in self._rows or self.usage.has_room(
            tenancy, owner, 1, limit=SPENDING_MAX, share=SPENDING_SHARE
        )

    def check(self) -> None:
        assert self.usage.total == len(self._rows), "the tenants' shares of budgets are wrong"
        totals = (units for row in self._rows.values() for units in row.units.values())
        assert min(totals, default=0) >= 0, "a budget has got back more than was charged"


@reduces(OpenBudgetPeriod)
def open_budget_period(state: State, command: OpenBudgetPeriod, effects: Effects) -> Result:
    table = state.tables.budget_periods
    row = command.row
    if row.calendar in table.by_calendar or not row.start_ms <= state.now_ms < row.end_ms:
        return Rejected.NOT_READY
    table.put(row)
    state.timers.expire_key(*row.timer)
    effects.limits_changed.append(PERIODS_CHANGED)
    return DONE


def end_period(state: State, key: str, due_ms: int, effects: Effects) -> Yielding[None]:
    """Forget a period whose timer is due, and what was spent in it."""
    periods = state.tables.budget_periods.by_calendar
    spending = state.tables.budget_spending
    for row in [each for each in periods.values() if each.timer[0] == TIMER_PREFIX + key]:
        del periods[row.calendar]
        for count, account in enumerate([*spending.by_account], 1):
            if (account.period, account.timezone) == row.calendar:
                spending.drop(account)
            if not count % ROWS_PER_YIELD:
                yield
        effects.limits_changed.append(PERIODS_CHANGED)


BUDGET_TYPE = ResourceType(
    name="budget",
    level=LEVEL_18,
    counts_as="definitions",
    tables=(BudgetPeriods, BudgetSpending),
    commands=(OpenBudgetPeriod,),
)


@tenant_deletion(BUDGET_TYPE)
def _delete_budget_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    spending = state.tables.budget_spending
    for account in [each for each in spending.by_account if prefix_owner(each.name) == tenant]:
        spending.drop(account)
        yield
