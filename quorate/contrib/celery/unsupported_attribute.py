"""A placeholder for an attribute that Celery's classes have and Quorate's classes lack."""

from __future__ import annotations

from typing import Self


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
