"""Implements Celery's API on a Quorate cluster, so a project can move by changing its imports.

    from quorate.celery import Celery, shared_task, group, chain, chord
    from quorate.celery.schedules import crontab

This package is frozen: `quorate.broker` runs Celery itself, and supports its add-ons.

Celery itself is not needed. An unsupported feature raises an error where the program uses it.

Each task call becomes a job whose payload is a `request.Message`. `canvas_submission.py` submits
the jobs, `execution.py` runs them, and `state_lookup.py` translates their status into Celery's
states.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from .app import Celery, current_application
from .app.task import Task
from .canvas import (
    Signature,
    chain,
    chord,
    chunks,
    group,
    maybe_signature,
    signature,
    subtask,
    xmap,
    xstarmap,
)
from .registry import shared_task
from .request import current
from .unsupported_attribute import missing_name
from .utils import uuid


class _Proxy:
    """Forwards every access to the application or task that is current at that time."""

    def __init__(self, find: Any) -> None:
        object.__setattr__(self, "_find", find)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._find(), name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._find(), name, value)

    def __bool__(self) -> bool:
        return self._find() is not None

    def __eq__(self, other: object) -> bool:
        return bool(self._find() == other)

    def __hash__(self) -> int:
        return hash(self._find())

    def __repr__(self) -> str:
        return repr(self._find())


def _current_task() -> Task | None:
    task_and_request = current()
    return task_and_request[0] if task_and_request else None


current_app = _Proxy(current_application)
current_task = _Proxy(_current_task)

if not TYPE_CHECKING:

    def __getattr__(name: str) -> Any:
        internals = ("apps", "backends", "bin", "bootsteps", "concurrency", "platforms")
        raise missing_name("celery", name, internals)


__all__ = [
    "Celery",
    "Signature",
    "Task",
    "chain",
    "chord",
    "chunks",
    "current_app",
    "current_task",
    "group",
    "maybe_signature",
    "shared_task",
    "signature",
    "subtask",
    "uuid",
    "xmap",
    "xstarmap",
]
