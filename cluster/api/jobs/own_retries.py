"""Marks a `max_retries` that a submission has set itself.

Once a task's defaults are filled into a request, its fields no longer show where a value came from.
The type of the value carries that fact from `with_defaults` to `JobSpec.has_own_retries`.
"""

from __future__ import annotations

from enum import IntEnum

from quorate.wire.parsing.job_fields import RETRIES_MAX

# An enum, because msgspec encodes no other subclass of `int`.
OwnRetries = IntEnum("OwnRetries", {f"N{n}": n for n in range(1, RETRIES_MAX + 1)})  # type: ignore[misc]


def are_own_retries(given: object, declared: int | None) -> bool:
    """Returns whether a request overrides its task's `max_retries`. The SDK sends a task's options
    with each job, so a value that equals the declared one is the task's."""
    return isinstance(given, int) and given not in (0, declared)
