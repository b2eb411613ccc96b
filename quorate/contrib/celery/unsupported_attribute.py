"""Errors with advice for the names that Celery has and this package lacks."""

from __future__ import annotations

from collections.abc import Container
from typing import Self

USE_TRANSPORT = 'To keep this feature, run Celery itself with broker_url="quorate://...".'


class UnsupportedAttribute:
    """Raises AttributeError with advice when it is read. An instance can still set the name."""

    def __init__(self, advice: str) -> None:
        self._advice = advice

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = f"{owner.__name__}.{name}"

    def __get__(self, instance: object, owner: type | None = None) -> Self:
        if instance is None:
            return self
        raise AttributeError(f"Celery's {self._name} has no counterpart: {self._advice}")


def missing_name(module: str, name: str, in_celery: Container[str]) -> Exception:
    """Returns the error for a name that a module lacks. For a name that Celery has, it is an
    ImportError, because `from module import name` would drop the text of an AttributeError."""
    if name in in_celery:
        return ImportError(f"{module}.{name} has no counterpart in quorate.celery. {USE_TRANSPORT}")
    return AttributeError(f"module {module!r} has no attribute {name!r}")
