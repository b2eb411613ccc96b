"""Compares measured costs with their budgets."""

from budget_table import Budget


def overruns(measured: dict[str, float], budgets: dict[str, Budget]) -> dict[str, str]:
    """Returns a description of each measurement that exceeds its budget."""
    return {
        name: f"{value:,.1f}, budget {budget.limit:,.1f}, {budget.measured:,.1f} when it was set"
        for name, budget in budgets.items()
        if (value := measured[name]) > budget.limit
    }


def cheapest(rounds: list[dict[str, float]]) -> dict[str, float]:
    """Returns the minimum of each count, because heartbeats and timers can only add to it."""
    return {name: min(each.get(name, 0) for each in rounds) for name in rounds[0]}
