"""Applies the command that sets or removes a limit."""

from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_17
from cluster.machine.effects import Effects
from cluster.machine.reducers.registry import reduces
from cluster.machine.reducers.tenants.records import record_settings
from cluster.machine.state import State
from cluster.machine.stored.limits.commands import SetLimit
from cluster.machine.stored.limits.rows import Limit, LimitField, LimitSubject
from cluster.machine.stored.limits.tables.limits import LIMITS_MAX, LIMITS_SHARE


@reduces(SetLimit)
def set_limit(state: State, command: SetLimit, effects: Effects) -> Result:
    table = state.tables.limits
    old = table.find(LimitSubject(command.kind, command.name, command.value))
    # A tenant cannot keep an admin from setting its quotas by filling the table itself.
    is_quota = command.kind == "tenant" and state.level >= LEVEL_12
    if (
        old.is_default
        and not is_quota
        and not table.usage.has_room(
            state, old.subject.owner, 1, limit=LIMITS_MAX, share=LIMITS_SHARE
        )
    ):
        return Rejected.FULL
    concurrency = old.concurrency if command.concurrency is None else command.concurrency
    rate = old.rate if command.rate is None else command.rate
    weight = old.weight if command.weight is None else command.weight
    fair_by = old.fair_by if command.fair_by is None else command.fair_by
    paused_ms, note = old.paused_ms, old.note
    if command.paused is not None:
        paused_ms = (paused_ms or state.now_ms) if command.paused else 0
        note = command.note if command.paused else ""
    breaker = old.breaker if command.breaker is None else command.breaker
    probe_ms = old.probe_ms if command.probe_ms is None else command.probe_ms
    aging_ms = old.aging_ms if command.aging_ms is None else command.aging_ms
    by_deadline = old.by_deadline if command.by_deadline is None else command.by_deadline
    sticky_by = old.sticky_by if command.sticky_by is None else command.sticky_by
    is_adaptive = old.is_adaptive if command.is_adaptive is None else command.is_adaptive
    is_adaptive = is_adaptive and concurrency > 0 and command.kind in ("task", "key")
    budgets = old.budgets if command.budgets is None else command.budgets
    row = Limit(
        kind=old.kind,
        name=old.name,
        value=old.value,
        concurrency=concurrency,
        rate=rate,
        weight=weight,
        fair_by=fair_by,
        paused_ms=paused_ms,
        note=note,
        breaker=breaker,
        probe_ms=probe_ms,
        aging_ms=aging_ms,
        by_deadline=by_deadline,
        sticky_by=sticky_by,
        is_adaptive=is_adaptive,
        unlimited=_unlimited_after(old, command),
        budgets=budgets,
    )
    table.put(row)
    state.tables.lowered_limits.follow_change(row.subject)
    if scoped := table.scoped_subjects(row.subject):
        state.tables.declared_limits.drop_obsolete_state()
        effects.limits_changed += [Limit(*subject) for subject in scoped]
        for subject in scoped:  # An override and its removal must not grant a new burst.
            if rate.count and not old.rate.count:
                state.tables.starts.carry_over(subject, row.subject)
            elif old.rate.count and not rate.count:
                state.tables.starts.carry_over(row.subject, subject)
    is_counted = row.name in state.tables.tenants_running
    if row.kind == "tenant" or (row.is_tenant_task_limit and is_counted == row.is_default):
        # Nodes of earlier releases miss the jobs that are being stopped, and all must count alike.
        state.tables.count_tenants(with_stopping=state.level >= LEVEL_17)
    if row.kind == "tenant" and state.tables.tenant_records.find(row.name) is not None:
        record_settings(state, row.name)
    effects.limits_changed.append(row)
    return DONE


def _unlimited_after(old: Limit, command: SetLimit) -> tuple[LimitField, ...]:
    given = {
        "concurrency": command.concurrency,
        "rate": command.rate,
        "breaker": command.breaker,
        "budget": command.budgets,
    }
    kept = [name for name in old.unlimited if given[name] is None]
    return tuple(sorted({*kept, *command.unlimited}))
