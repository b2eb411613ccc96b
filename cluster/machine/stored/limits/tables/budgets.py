"""The current period of each calendar that a budget uses, and what key values have spent in it.

The state machine knows no time zones. The leader computes each period and logs it with
`OpenBudgetPeriod`. A timer removes the period at its end, with all that was spent in it.

Invariant: every row of `BudgetSpending` belongs to a period of `BudgetPeriods`.
"""

from collections.abc import Iterator
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.dict_with_sorted_index import PaginatedDict
from cluster.machine.base.schedule_timing_types import Ms
from cluster.machine.base.table_protocols import KeyedTable
from cluster.machine.base.tenant_row_quotas import Tenancy, TenantUsage, prefix_owner
from cluster.machine.stored.limits.rows import Calendar, Name
from quorate.wire.parsing.budgets import Period

SPENDING_MAX = 200_000
SPENDING_SHARE = 10_000
TIMER_PREFIX = "$:"  # prefix of the periods' timers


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
