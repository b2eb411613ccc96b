"""Opens and ends the periods of budgets."""

from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.limits.commands import OpenBudgetPeriod
from cluster.machine.stored.limits.rows import SCOPE_SEPARATOR, Limit
from cluster.machine.stored.limits.tables.budgets import TIMER_PREFIX

ROWS_PER_YIELD = 1_000
# In `effects.limits_changed`, this limit of no real key says that a period has begun or ended.
PERIODS_CHANGED = Limit("key", SCOPE_SEPARATOR)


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
