"""Validates the limits that an application's code declares for its tasks and limit keys."""

from typing import Any

import msgspec

from ..errors import TaskDefinitionError
from ..system.fork_safety import late_import
from ..wire import decoders
from ..wire.limits import KEY_LIMITS_MAX, DeclaredLimit
from ..wire.parsing.cron.errors import TimingError
lazy from .app import Scheduler
lazy from .tasks import Task

LIMIT_OPTIONS = ("concurrency", "adaptive", "rate", "burst", "breaker", "probe_seconds")
# "custmer" is a typo for "customer". With difflib's default, "free_customer" would be one too.
TYPO_SIMILARITY_MIN = 0.8


def declared_limit(title: str, **fields: Any) -> DeclaredLimit:
    """Raises TaskDefinitionError if the fields are no valid limit."""
    try:
        limit = decoders.convert(fields, DeclaredLimit)
        if limit.timezone:
            with late_import():
                from ..wire.parsing.cron.zones import load_zone

            load_zone(limit.timezone)
    except (msgspec.ValidationError, TimingError) as error:
        raise TaskDefinitionError(f"{title}: the limit is invalid: {error}") from None
    if fault := limit.fault():
        raise TaskDefinitionError(f"{title}: {fault}")
    return limit


def task_limit(task: Task[Any], fields: dict[str, Any]) -> DeclaredLimit:
    """Raises TaskDefinitionError if the task cannot have this limit."""
    limit = declared_limit(f"task {task.name}", **fields)
    if task.batch is not None and 0 < (limit.concurrency or 0) < task.batch.size:
        raise TaskDefinitionError(
            f"task {task.name}: concurrency counts jobs, not calls, so no batch could become full: "
            f"give {task.batch.size} for each call that may run at once"
        )
    return limit


def add_key_limit(app: Scheduler, limit: DeclaredLimit) -> None:
    """Raises TaskDefinitionError if the application cannot have this further limit."""
    subject = limit.key or "", limit.value or ""
    if app._key_limits.get(subject, limit) != limit:
        raise TaskDefinitionError(
            f"the {limit.title} has two different limits: declare them in one call of app.limit"
        )
    if subject not in app._key_limits and len(app._key_limits) >= KEY_LIMITS_MAX:
        raise TaskDefinitionError(
            f"an application can declare {KEY_LIMITS_MAX} limits of keys: set those of further "
            "values with `quorate limits set`"
        )
    app._key_limits[subject] = limit


def unused_key_limits(app: Scheduler) -> dict[str, str]:
    """Returns a note for each limited key that no task, step or schedule of the code has.
    The key may be misspelt, but a submission may also name it."""
    if not app._key_limits:
        return {}
    used = _keys_in_code(app)
    names = ", ".join(sorted(used)) or "none"
    return {
        key: f"no task of {app.name} has the limit key {key!r}, so its limit applies only to jobs "
        f"that are submitted with that key. The tasks' keys are: {names}"
        for key, _ in sorted(app._key_limits)
        if key not in used
    }


def misspelt_key_limits(app: Scheduler) -> list[str]:
    """Returns the notes of `unused_key_limits` whose key closely matches a key in the code."""
    with late_import():
        from difflib import get_close_matches

    return [
        note
        for key, note in unused_key_limits(app).items()
        if get_close_matches(key, _keys_in_code(app), cutoff=TYPO_SIMILARITY_MIN)
    ]


def require_costs_for_budgets(app: Scheduler) -> None:
    """Raises TaskDefinitionError if the code uses a key with a budget, but never gives it a cost.
    A key that only submissions name may get its costs there too."""
    budgeted = {key for (key, _), limit in app._key_limits.items() if limit.budget}
    if budgeted and (uncounted := (budgeted & _keys_in_code(app)) - _keys_in_code(app, "costs")):
        key = min(uncounted)
        raise TaskDefinitionError(
            f"the budget of the limit key {key!r} would limit nothing, because only jobs with "
            f'costs count. Add costs={{"{key}": 1}}, or your own estimate, to the tasks that '
            "spend it"
        )


def _keys_in_code(app: Scheduler, option: str = "keys") -> set[str]:
    declarations = [
        *(task.options for task in app.tasks.values()),
        *(spec.options for spec in app.schedules),
        *(step.fields for flow in [*app._flows.values()] for step in flow.steps.values()),
    ]
    return {key for options in declarations for key in options.get(option) or ()}
