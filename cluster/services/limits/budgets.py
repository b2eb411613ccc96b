"""Turns requests into budgets, and shows what a key value has spent."""

from datetime import datetime
from typing import TypedDict

from cluster.actors.node_parts import NodeParts
from cluster.machine.reducers.cells.directory import own_cell
from cluster.machine.reducers.limits.budgets import BudgetCheck, budgets_of
from cluster.machine.reducers.shards.shard_map import shard_map
from cluster.machine.state import State
from cluster.machine.stored.limits.rows import Budget, Limit, LimitSubject
from cluster.policy.budget_calendars import period_around
from cluster.services.base.name_validation import validation_error
from cluster.services.base.times import time_field
from quorate.wire.limits import WhenSpent
from quorate.wire.parsing.budgets import units_and_period
from quorate.wire.parsing.cron.zones import load_zone

DEFAULTS = Budget(1, "d")


class BudgetFields(TypedDict, total=False):
    budget: str
    timezone: str
    when_spent: WhenSpent


class SpendingFields(TypedDict, total=False):
    spent: int
    left: int
    resets_at: datetime | None


def budget_from(
    text: str, timezone: str | None, when_spent: WhenSpent | None, defaults: Budget = DEFAULTS
) -> Budget:
    """Raises ProblemError if the fields are no budget."""
    try:
        units, period = units_and_period(text)
        zone = load_zone(timezone or defaults.timezone)
    except ValueError as error:
        raise validation_error("/budget", str(error)) from None
    fails = defaults.fails if when_spent is None else when_spent == "fail"
    return Budget(units, period, zone.name, fails)


def replaced_budget(state: State, subject: LimitSubject) -> Budget:
    """Returns the budget from which an override takes the options that it leaves out. With another
    time zone, the override would count from zero."""
    limits = state.tables.limits
    replaced = [limits.declared(subject), *map(limits.as_in_code, limits.scoped_subjects(subject))]
    return next((budget for limit in replaced for budget in limit.budgets), DEFAULTS)


def budget_fields(limit: Limit) -> BudgetFields:
    """Of the budgets of several releases, shows the smallest."""
    if not limit.budgets:
        return {}
    budget = min(limit.budgets, key=lambda each: each.units)
    when_spent: WhenSpent = "fail" if budget.fails else "wait"
    return {"budget": budget.text, "timezone": budget.timezone, "when_spent": when_spent}


def spending_fields(node: NodeParts, subjects: list[LimitSubject]) -> SpendingFields:
    """Describes the budget with the least left, among those in force for these key values."""
    state = node.raft.state
    checks = [check for each in subjects if each.value for check in budgets_of(state, each)]
    if not checks:
        return {}
    check = min(checks, key=lambda each: (each.left, -each.resets_ms))
    if not check.spent and _is_counted_elsewhere(state, subjects[0]):
        return {}
    resets_at = time_field(resets_ms(node, check))
    return {"spent": check.spent, "left": check.left, "resets_at": resets_at}


def _is_counted_elsewhere(state: State, subject: LimitSubject) -> bool:
    shards = shard_map(state)
    if shards is None or shards.key != subject.name:
        return False
    return shards.cell_of(subject.value) != own_cell(state)


def resets_ms(node: NodeParts, check: BudgetCheck) -> int:
    return check.resets_ms or period_around(node.raft.now_ms, *check.budget.calendar)[1]
