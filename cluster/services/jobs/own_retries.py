"""Marks a `max_retries` that a submission has set itself.

Once a task's defaults are filled into a request, its fields no longer show where a value came from.
The type of the value carries that fact from `with_defaults` to `JobSpec.has_own_retries`.
"""

from enum import IntEnum
from typing import Any, cast

from msgspec.structs import replace

from cluster.machine.stored.jobs.rows import Callback, JobSpec
from cluster.machine.stored.workflows.rows import StepPlan
from quorate.wire.parsing.job_fields import RETRIES_MAX

_NESTED = ("spec", "undo", "on_success", "on_failure")
# An enum, because msgspec encodes no other subclass of `int`.
OwnRetries = IntEnum("OwnRetries", {f"N{n}": n for n in range(1, RETRIES_MAX + 1)})  # type: ignore[misc]


def are_own_retries(given: object, declared: int | None) -> bool:
    """Returns whether a request overrides its task's `max_retries`. The SDK sends a task's options
    with each job, so a value that equals the declared one is the task's."""
    return isinstance(given, int) and given not in (0, declared)


def without_own_retries[T](value: T) -> T:
    """Returns options, steps or follow-up jobs without `has_own_retries`. A response spells out
    every `max_retries`, so that field must not make a definition count as changed."""
    changed: Any = value
    if isinstance(value, JobSpec):
        changed = replace(value, has_own_retries=False)
    elif isinstance(value, tuple):
        changed = tuple(map(without_own_retries, value))
    elif isinstance(value, Callback | StepPlan):
        for name in _NESTED:  # The longest chain allows one stack frame per job.
            if (inner := getattr(value, name, None)) is not None:
                changed = replace(changed, **{name: without_own_retries(inner)})
    return cast(T, changed)
