"""Declares the tables and commands of limits, budgets and circuit breakers."""

from cluster.machine.base.command_results import Rejected
from cluster.machine.base.feature_levels import LEVEL_6, LEVEL_17, LEVEL_18
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.tenant_row_quotas import table_full_message
from cluster.machine.stored.limits.commands import (
    LowerLimits,
    OpenBudgetPeriod,
    SetBreaker,
    SetLimit,
)
from cluster.machine.stored.limits.tables.budgets import BudgetPeriods, BudgetSpending
from cluster.machine.stored.limits.tables.circuit_breakers import (
    BREAKERS_MAX,
    BREAKERS_SHARE,
    Breakers,
)
from cluster.machine.stored.limits.tables.limits import LIMITS_MAX, LIMITS_SHARE, Limits
from cluster.machine.stored.limits.tables.lowered_limits import LoweredLimits
from cluster.machine.stored.limits.tables.rate_limiters import RateLimiters

LIMIT_TYPE = ResourceType(
    name="limit",
    level=LEVEL_6,
    counts_as="definitions",
    tables=(Limits,),
    later={
        LEVEL_17: (
            "Limit.is_adaptive",
            "SetLimit.is_adaptive",
            "Limit.unlimited",
            "SetLimit.unlimited",
        ),
        LEVEL_18: (
            "Limit.budgets",
            "SetLimit.budgets",
            "Limit.unlimited=budget",
            "SetLimit.unlimited=budget",
            "Limit.kind=retained",
            "SetLimit.kind=retained",
        ),
    },
    audited={SetLimit: "change"},
    of_tenants=("limit of queue", "limit of task", "limit of key"),
    tenants=("limit of tenant",),
    refusals={Rejected.FULL: ("conflict", table_full_message("limits", LIMITS_MAX, LIMITS_SHARE))},
)

BREAKER_TYPE = ResourceType(
    name="breaker",
    level=LEVEL_6,
    later={LEVEL_18: ("Breaker.probe_waits",)},
    counts_as="definitions",
    tables=(Breakers,),
    audited={SetBreaker: "change"},
    of_tenants=("breaker of task", "breaker of key"),
    refusals={
        Rejected.FULL: (
            "conflict",
            table_full_message(
                "circuit breakers", BREAKERS_MAX, BREAKERS_SHARE, "Close one first."
            ),
        )
    },
)

# When a tenant is deleted, the removal of its limits also removes its rows.
LOWERED_LIMIT_TYPE = ResourceType(
    name="lowered limit",
    level=LEVEL_17,
    later={LEVEL_18: ("LowerLimits.counts_for_breakers",)},
    counts_as="definitions",
    tables=(LoweredLimits,),
    commands=(LowerLimits,),
)

BUDGET_TYPE = ResourceType(
    name="budget",
    level=LEVEL_18,
    counts_as="definitions",
    tables=(BudgetPeriods, BudgetSpending),
    commands=(OpenBudgetPeriod,),
)

START_TYPE = ResourceType(
    name="start",
    level=LEVEL_6,
    counts_as="definitions",
    tables=(RateLimiters,),
    later={LEVEL_18: ("Owed.kind=retained",)},
)
