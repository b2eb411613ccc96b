"""The audit views of limits, budgets and circuit breakers, and their deletion with a tenant."""

from collections.abc import Iterator
from typing import Any

from msgspec import to_builtins

from cluster.machine.base.feature_levels import LEVEL_11
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.effects import Effects
from cluster.machine.reducers.limits.changes import set_limit
from cluster.machine.reducers.limits.circuit_breakers import set_breaker
from cluster.machine.reducers.registry import audit_view, tenant_deletion
from cluster.machine.reducers.tenants.task_names import task_name_for_audit, tenant_task_prefix
from cluster.machine.state import State
from cluster.machine.stored.limits.commands import SetBreaker, SetLimit
from cluster.machine.stored.limits.resource_type import BREAKER_TYPE, BUDGET_TYPE, LIMIT_TYPE
from cluster.machine.stored.limits.rows import NO_RATE, SHOWN_IF_SET, LimitSubject
from cluster.machine.stored.limits.tables.circuit_breakers import breaker_of


@audit_view(LIMIT_TYPE)
def _describe_limit(state: State, command: SetLimit) -> tuple[str, Any]:
    subject = LimitSubject(command.kind, command.name, command.value)
    row = state.tables.limits.find(subject)
    details = {"concurrency": row.concurrency, "rate": to_builtins(row.rate)}
    if row.breaker:
        details["breaker"] = row.breaker
    if row.budgets:
        details["budgets"] = to_builtins(row.budgets)
    if state.level >= LEVEL_11:
        details |= {name: value for name in SHOWN_IF_SET if (value := getattr(row, name))}
    name = task_name_for_audit(state, " ".join(subject).strip())
    return f"limit of {name}", None if row.is_default else details


@tenant_deletion(LIMIT_TYPE)
def _delete_limit_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    task_prefix = tenant_task_prefix(state, tenant)
    for kind, name, value in [row.subject for row in state.tables.limits.rows()]:
        is_tenant_owned = kind in ("queue", "key") and name.startswith(f"{tenant}.")
        is_task = kind == "task" and name.startswith(task_prefix)
        if is_tenant_owned or is_task or (kind, name) == ("tenant", tenant):
            reset = SetLimit(
                kind=kind,
                name=name,
                value=value,
                concurrency=0,
                rate=NO_RATE,
                weight=0,
                fair_by="",
                paused=False,
                breaker=0,
                probe_ms=0,
                aging_ms=0,
                by_deadline=False,
                sticky_by="",
                budgets=(),
            )
            set_limit(state, reset, effects)
            yield


@audit_view(BREAKER_TYPE)
def _describe_breaker(state: State, command: SetBreaker) -> tuple[str, Any]:
    subject = LimitSubject(command.kind, command.name, command.value)
    row = state.tables.breakers.find(breaker_of(subject))
    details = {"opened_ms": row.opened_ms, "note": row.note} if row is not None else None
    return f"breaker of {task_name_for_audit(state, ' '.join(subject).strip())}", details


@tenant_deletion(BREAKER_TYPE)
def _delete_breaker_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    task_prefix = tenant_task_prefix(state, tenant)
    for row in [*state.tables.breakers.rows()]:
        if row.value and row.name.startswith(f"{tenant}."):  # a key's breaker: tasks have no value
            command = SetBreaker("key", row.name, row.value, is_open=False)
        elif row.name.startswith(task_prefix):
            command = SetBreaker("task", row.name, "", is_open=False)
        else:
            continue
        set_breaker(state, command, effects)
        yield


@tenant_deletion(BUDGET_TYPE)
def _delete_budget_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    spending = state.tables.budget_spending
    for account in [each for each in spending.by_account if prefix_owner(each.name) == tenant]:
        spending.drop(account)
        yield
