"""Turns the limits in a task's declared options into their stored form, and shows them.

`cluster.machine.stored.declared_limits.index` explains how they are enforced.
"""

from collections.abc import Mapping
from hashlib import blake2b

from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.machine import views
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.state import State
from cluster.machine.stored.declared_limits.strictest import binding
from cluster.machine.stored.limits.rows import (
    NO_RATE,
    OF_TENANT,
    PROBE_MS,
    SCOPE_SEPARATOR,
    Limit,
    LimitField,
    LimitSubject,
    Rate,
)
from cluster.machine.stored.limits.tables.limits import is_scoped, rate_of, rate_text, scope_name
from cluster.machine.stored.tasks.rows import LimitScope
from cluster.machine.stored.tenants.task_names import qualified_task_name
from cluster.services.access.principals import prefix_for_tenant
from cluster.services.base.name_validation import check_label, validation_error
from cluster.services.base.times import time_field
from cluster.services.jobs.declared_task_defaults import (
    DEFAULT_QUEUE,
    DeclaredVariant,
    DeclaredVariants,
)
from cluster.services.limits.budgets import budget_fields, budget_from
from quorate.wire.limits import DeclaredLimit, DeclaredLimitView
from quorate.wire.parsing.cron.zones import load_zone
from quorate.wire.parsing.job_fields import TaskOptions
from quorate.wire.parsing.rates import count_and_period

TASK_CHARACTERS_MAX = 115  # A stored name also has a tenant and an application.
UNNAMED = "#"  # begins the scope of a program without a name


def check_declared_limits(task: str, options: TaskOptions) -> None:
    """Raises ProblemError unless the cluster can enforce the limits in these options."""
    if not options.limits:
        return
    if len({(each.key, each.value) for each in options.limits}) < len(options.limits):
        raise validation_error("/limits", "a task or key has two limits: give them in one")
    for position, limit in enumerate(options.limits):
        pointer = f"/limits/{position}"
        for text in filter(None, (limit.key, limit.value)):
            check_label(text, pointer)
        if limit.key is None and len(task) > TASK_CHARACTERS_MAX:
            message = (
                f"a task with a limit needs a name of at most {TASK_CHARACTERS_MAX} characters"
            )
            raise validation_error(pointer, message)
        if fault := limit.fault():
            raise validation_error(pointer, fault)
        try:
            _rate_of(limit)
            if limit.timezone:
                load_zone(limit.timezone)
        except ValueError as error:
            raise validation_error(pointer, str(error)) from None


def _rate_of(limit: DeclaredLimit) -> Rate:
    if limit.rate is None:
        return NO_RATE
    return rate_of(*count_and_period(limit.rate), limit.burst or 0)


def completed_limits(options: TaskOptions) -> list[DeclaredLimit]:
    """Returns the declared limits. A value's budget takes omitted options from its key's budget."""
    limits = options.limits or ()
    of_keys = {each.key: each for each in limits if each.value is None}
    return [_with_budget_options(each, of_keys.get(each.key, each)) for each in limits]


def _with_budget_options(limit: DeclaredLimit, defaults: DeclaredLimit) -> DeclaredLimit:
    if limit.budget is None:
        return limit
    return replace(
        limit,
        timezone=limit.timezone or defaults.timezone,
        when_spent=limit.when_spent or defaults.when_spent,
    )


def outline_limits(application: str, tasks: Mapping[str, TaskOptions]) -> tuple[Limit, ...]:
    """Returns the limits of a version. Any of its tasks may list those of the keys."""
    tenant = prefix_owner(application)
    found: dict[LimitSubject, Limit] = {}
    for task, options in tasks.items():
        for limit in completed_limits(options):
            if (subject := operator_subject(tenant, task, limit)) not in found:
                found[subject] = _stored(tenant, task, limit)
    return tuple(found.values())


def limit_scopes(tenant: str, task: str, variants: DeclaredVariants) -> tuple[LimitScope, ...]:
    """Returns the limits of programs without a name, because their variants may be encrypted."""
    unnamed = [each for each in variants if not (each.application or each.canary_of)]
    if not any(each.options.limits for each in unnamed):
        return ()
    return tuple(_scope_of(tenant, task, each) for each in unnamed)


def _scope_of(tenant: str, task: str, variant: DeclaredVariant) -> LimitScope:
    """Such programs are told apart by the queue that they declare for the task."""
    queue = variant.options.queue or DEFAULT_QUEUE
    name = UNNAMED + blake2b(queue.encode(), digest_size=6).hexdigest()
    limits = tuple(_stored(tenant, task, each) for each in completed_limits(variant.options))
    return LimitScope(scope_name(tenant, name), variant.queues, limits)


def operator_subject(tenant: str, task: str, limit: DeclaredLimit) -> LimitSubject:
    """Returns the subject whose settings override a limit of this tenant's application."""
    if limit.key is not None:
        return LimitSubject("key", prefix_for_tenant(tenant) + limit.key, limit.value or "")
    return LimitSubject("task", qualified_task_name(tenant, task) if tenant else task)


def _stored(tenant: str, task: str, limit: DeclaredLimit) -> Limit:
    budget = limit.budget and budget_from(limit.budget, limit.timezone, limit.when_spent)
    return Limit(
        *operator_subject(tenant, task, limit),
        concurrency=limit.concurrency or 0,
        rate=_rate_of(limit),
        breaker=limit.breaker or 0,
        probe_ms=int((limit.probe_seconds or 0) * 1000),
        is_adaptive=limit.adaptive,
        budgets=(budget,) if budget else (),
    )


def declared_limit_views(node: NodeParts, subject: LimitSubject) -> list[DeclaredLimitView]:
    """Returns the limits that applications declare for a task, a key or one value of a key."""
    limits = node.raft.state.tables.limits
    scoped = limits.scoped_subjects(subject)
    return [_view(node, each) for each in scoped if not limits.as_in_code(each).is_default]


def _view(node: NodeParts, subject: LimitSubject) -> DeclaredLimitView:
    state = node.raft.state
    limit = state.tables.limits.as_in_code(subject)
    overridden = state.tables.limits.overridden(subject)
    breaker = views.breaker(state, subject)
    is_counted = subject.kind == "task" or bool(subject.value)
    return DeclaredLimitView(
        application=application_of(subject.name),
        concurrency=limit.concurrency or None,
        adaptive=limit.is_adaptive,
        rate=rate_text(limit.rate),
        burst=limit.rate.burst or None,
        breaker=limit.breaker or None,
        probe_seconds=(limit.probe_ms or PROBE_MS) / 1000 if limit.breaker else None,
        overridden=[name for name in limit.fields if name in overridden],
        running=state.tables.declared_limits.runs(subject) if is_counted else None,
        current_concurrency=views.adaptive_concurrency(state, subject),
        breaker_opened_at=time_field(0 if breaker is None else breaker.opened_ms),
        **budget_fields(limit),
    )


def binding_release(state: State, subject: LimitSubject, field: LimitField) -> str:
    """Returns the release from which a field of a declared limit comes, or ""."""
    declared = state.tables.declared_limits.by_release(subject) if is_scoped(subject.name) else []
    found = binding(declared, field)
    return "" if found is None else found.release


def application_of(scoped_name: str) -> str | None:
    name = scoped_name.partition(SCOPE_SEPARATOR)[2].removeprefix(OF_TENANT)
    return None if name.startswith(UNNAMED) else name
