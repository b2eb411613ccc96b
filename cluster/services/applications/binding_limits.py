"""Tells a promotion which limits of other releases are stricter than those that it promotes."""

import shlex
from collections.abc import Iterator

from cluster.machine.state import State
from cluster.machine.stored.applications.rows import Application
from cluster.machine.stored.declared_limits.sources import scope_of
from cluster.machine.stored.declared_limits.strictest import ReleaseLimit, binding, strictest
from cluster.machine.stored.limits.rows import Limit, LimitField, LimitSubject
from cluster.machine.stored.limits.tables.limits import rate_text, scoped_name, without_scope
from cluster.machine.stored.tenants.task_names import TENANT_SEPARATOR
from cluster.services.access.tenant_name_prefixes import without_tenant


def binding_limit_notes(state: State, application: str) -> Iterator[str]:
    """Call it after the switch. Yields one note for each limit and each other release that
    tightens it."""
    row = state.tables.applications.find(application) or Application(application)
    suffix = scoped_name("", scope_of(row.name))
    for subject in sorted(
        each for each in state.tables.limits.in_code if each.name.endswith(suffix)
    ):
        overridden = state.tables.limits.overridden(subject)
        texts: dict[str, list[str]] = {}
        for field, (release, limit) in _tightened(
            row, state.tables.declared_limits.by_release(subject)
        ):
            if field not in overridden:
                texts.setdefault(release, []).append(_field_text(limit, field))
        for release, fields in texts.items():
            retire = shlex.join(["quorate", "apps", "retire", without_tenant(row.name), release])
            yield (
                f"Release {release} limits the {_title(subject)} to {' and '.join(fields)}. That "
                f"applies until its workers have stopped, or until `{retire}`."
            )


def _tightened(
    row: Application, declared: list[ReleaseLimit]
) -> Iterator[tuple[LimitField, ReleaseLimit]]:
    """Yields the fields that are stricter than the current release's, with the binding release."""
    others = [each for each in declared if row.state_of(each.release) in ("canary", "earlier")]
    if not others:
        return
    own = [each for each in declared if each not in others]
    combined = strictest(declared)
    for field in combined.fields:
        if own and _field_text(strictest(own), field) == _field_text(combined, field):
            continue
        if (found := binding(others, field)) is not None:
            yield field, found


def _field_text(limit: Limit, field: LimitField) -> str:
    if field == "concurrency":
        return f"the concurrency {limit.concurrency}{' (adaptive)' * limit.is_adaptive}"
    if field == "rate":
        burst = f" with a burst of {limit.rate.burst}" if limit.rate.burst else ""
        return f"the rate {rate_text(limit.rate)}{burst}"
    if field == "budget":
        smallest = min(limit.budgets, key=lambda each: each.units, default=None)
        return "no budget" if smallest is None else f"the budget {smallest.text}"
    return f"a breaker after {limit.breaker} failures"


def _title(subject: LimitSubject) -> str:
    name = without_scope(subject.name)
    if subject.kind == "task":
        return f"task {name.rpartition(TENANT_SEPARATOR)[2]}"
    return f"key {without_tenant(name)} {subject.value}".rstrip()
