"""Describes for a plan how a version changes the declared limits, and what overrides them."""

from collections.abc import Iterator, Mapping

from msgspec import Raw, json

from cluster.machine.state import State
from cluster.machine.stored.limits.rows import Limit, LimitField, LimitSubject
from cluster.machine.stored.limits.tables.limits import rate_text
from cluster.services.limits.declared_limits import completed_limits, operator_subject
from quorate.wire import decoders
from quorate.wire.applications import DeclaredTaskRequest, PlannedChangeView
from quorate.wire.limits import UNLIMITED, DeclaredLimit
from quorate.wire.parsing.job_fields import TaskOptions

Tasks = Mapping[str, DeclaredTaskRequest]
Titled = dict[str, tuple[LimitSubject, DeclaredLimit]]  # by a title such as `task charge`


def without_limits(options: Raw) -> Raw:
    """Returns a task's options without its limits, which a plan lists by themselves."""
    if b'"limits"' not in bytes(options):
        return options
    fields = json.decode(options, type=dict[str, Raw])
    fields.pop("limits", None)
    return Raw(json.encode(fields))


def limit_changes(state: State, tenant: str, old: Tasks, new: Tasks) -> Iterator[PlannedChangeView]:
    before = _limits_of(tenant, old)
    after = _limits_of(tenant, new)
    for title, (subject, _) in sorted((before | after).items()):
        old_texts = _texts(before[title][1]) if title in before else {}
        new_texts = _texts(after[title][1]) if title in after else {}
        overrides = _overrides(state, subject)
        details = [
            _change_text(name, old_texts.get(name), new_texts.get(name), overrides.get(name))
            for name in old_texts | new_texts
            if old_texts.get(name) != new_texts.get(name)
        ]
        if details:
            action = "add" if title not in before else "change" if title in after else "remove"
            yield PlannedChangeView("limit", f"of {title}", action, "; ".join(details))


def override_notes(state: State, tenant: str, tasks: Tasks) -> Iterator[str]:
    for title, (subject, limit) in sorted(_limits_of(tenant, tasks).items()):
        overrides = _overrides(state, subject)
        for name, text in _texts(limit).items():
            if name in overrides:
                yield (
                    f"the code gives the {title} the {name} {text}, but an operator has set "
                    f"{overrides[name]}, which stays in force"
                )


def removed_key_notes(state: State, tenant: str, old: Tasks, new: Tasks) -> Iterator[str]:
    """Stored jobs keep their keys, so a renamed key's new limit does not cover them."""
    after = _limits_of(tenant, new)
    job_keys = state.tables.job_keys
    for title, (subject, _) in sorted(_limits_of(tenant, old).items()):
        if subject.kind != "key" or title in after:
            continue
        if job_keys.usage_of(subject) if subject.value else job_keys.has_values(subject.name):
            yield (
                f"stored jobs have the {title}, and lose its limit when the last worker of the "
                "earlier release has left. If you have renamed the key, keep its app.limit until "
                "those jobs have ended"
            )


def _limits_of(tenant: str, tasks: Tasks) -> Titled:
    found: Titled = {}
    for task, declared in tasks.items():
        if b'"limits"' in bytes(declared.options):
            for limit in completed_limits(decoders.decode(declared.options, type=TaskOptions)):
                title = f"task {task}" if limit.key is None else limit.title
                found[title] = operator_subject(tenant, task, limit), limit
    return found


def _change_text(name: str, old: str | None, new: str | None, override: str | None) -> str:
    text = f"{name} {new}" if old is None else f"{name} {old} -> {new or 'none'}"
    return text if override is None else f"{text} (an operator's {override} applies)"


def _texts(limit: DeclaredLimit) -> dict[LimitField, str]:
    texts: dict[LimitField, str] = {}
    if limit.concurrency:
        texts["concurrency"] = f"{limit.concurrency}{' (adaptive)' * limit.adaptive}"
    if limit.rate:
        texts["rate"] = limit.rate + (f" with a burst of {limit.burst}" if limit.burst else "")
    if limit.breaker:
        probes = f" with a probe every {limit.probe_seconds:g} s" if limit.probe_seconds else ""
        texts["breaker"] = f"{limit.breaker}{probes}"
    if limit.budget:
        zone = f" in {limit.timezone}" if limit.timezone else ""
        failing = " that fails further jobs" if limit.when_spent == "fail" else ""
        texts["budget"] = f"{limit.budget}{zone}{failing}"
    return texts


def _overrides(state: State, subject: LimitSubject) -> dict[LimitField, str]:
    limit: Limit = state.tables.limits.declared(subject)
    values = {
        "concurrency": limit.concurrency,
        "rate": rate_text(limit.rate),
        "breaker": limit.breaker,
        "budget": " and ".join(each.text for each in limit.budgets),
    }
    return {name: str(values[name] or UNLIMITED) for name in limit.fields}
