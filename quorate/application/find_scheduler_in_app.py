"""Finds the Scheduler inside another application object, such as a Celery-compatible app.

The class of such an object defines `__quorate_scheduler__`. That method takes the name of the
module in which the object was found, and returns a Scheduler with all its tasks.
"""

from __future__ import annotations

from typing import Any

from .app import Scheduler

CARRIER = "__quorate_scheduler__"


def scheduler_of(value: Any, module: str = "") -> Scheduler | None:
    """Returns the Scheduler of `value`, or None. `module` is where the value was found, if
    known."""
    if isinstance(value, Scheduler):
        return value
    give = getattr(type(value), CARRIER, None)
    found = give(value, module) if callable(give) else None
    return found if isinstance(found, Scheduler) else None


def has_scheduler(value: Any) -> bool:
    """Whether `scheduler_of` would find one."""
    return isinstance(value, Scheduler) or hasattr(type(value), CARRIER)
