"""Fields of a step's error that could not be saved. Reading one raises `FieldNotSaved`."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from ...errors import FieldNotSaved


class Unsavable(Exception):
    """A value cannot be saved or restored. The message is the reason, as a clause."""


class Place(NamedTuple):
    """The location of a field in a saved error: the step, and a path such as
    `HTTPStatusError.response`."""

    step: str
    path: str

    def inside(self, name: str) -> Place:
        return Place(self.step, f"{self.path}.{name}")

    def error(self, reason: str) -> FieldNotSaved:
        return FieldNotSaved(
            f"{self.path} is not available in the error of step {self.step!r}, because {reason}. "
            "Catch the error inside the step, and return or raise the values that you need."
        )


class UnsavedField:
    """A descriptor for a field of a restored exception that is missing or was read-only. Reading it
    raises FieldNotSaved, unless a value has been assigned on the instance."""

    def __init__(self, name: str, at: Place, reason: str = "") -> None:
        self.name, self.at, self.reason = name, at, reason

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        if instance is None:
            return self
        if self.name not in vars(instance):
            raise self.at.error(self.reason)
        return vars(instance)[self.name]

    def __set__(self, instance: Any, value: Any) -> None:
        vars(instance)[self.name] = value


class UnsavedArgument(str):
    """Takes the place of an item of `args` that could not be saved."""

    _field: UnsavedField

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        raise self._field.at.error(self._field.reason)


def unsaved_argument(text: str, at: Place, reason: str) -> str:
    argument = UnsavedArgument(text)
    argument._field = UnsavedField("", at, reason)
    return argument


def make_subclass(kind: type, members: Mapping[str, Any], *more_bases: type) -> Any:
    """Creates a subclass of `kind` with the same name and these extra attributes, so that a
    restored object can raise FieldNotSaved for its missing fields."""
    names = {"__module__": kind.__module__, "__qualname__": kind.__qualname__}
    missing = [each for each in members.values() if isinstance(each, UnsavedField) and each.reason]
    if missing and (base_getattr := getattr(kind, "__getattr__", None)) is not None:

        def __getattr__(self: Any, name: str) -> Any:
            """Calls the base class's `__getattr__`, but raises FieldNotSaved if the lookup needs a
            field that was not saved."""
            if isinstance(field := members.get(name), UnsavedField):
                raise field.at.error(field.reason)
            try:
                return base_getattr(self, name)
            except KeyError:
                raise missing[0].at.error(missing[0].reason) from None

        members = {**members, "__getattr__": __getattr__}
    return type(kind.__name__, (kind, *more_bases), {**names, **members})


def mark_missing(instance: Any, at: Place, reasons: Mapping[str, str]) -> None:
    """Makes these attributes of an ordinary object raise `FieldNotSaved` when they are read."""
    for name in reasons:
        vars(instance).pop(name, None)
    fields = {
        name: UnsavedField(name, at.inside(name.lstrip("_")), reason)
        for name, reason in reasons.items()
    }
    instance.__class__ = make_subclass(type(instance), fields)
