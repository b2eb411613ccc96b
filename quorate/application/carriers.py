"""Where a Scheduler is expected, something else may stand that has one, such as an application with
Celery's names. Its class has a method `__quorate_scheduler__`, which gets the name of the module in
which it was found, and gives a Scheduler that knows all tasks."""

from __future__ import annotations

from typing import Any

from .app import Scheduler

CARRIER = "__quorate_scheduler__"


def scheduler_of(value: Any, module: str = "") -> Scheduler | None:
    """None for what has none. `module`: in which it was found, if that is known."""
    if isinstance(value, Scheduler):
        return value
    give = getattr(type(value), CARRIER, None)
    found = give(value, module) if callable(give) else None
    return found if isinstance(found, Scheduler) else None


def has_scheduler(value: Any) -> bool:
    """Whether `scheduler_of` would find one."""
    return isinstance(value, Scheduler) or hasattr(type(value), CARRIER)
