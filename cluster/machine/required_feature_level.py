"""Finds the feature level that a command needs, given the newer fields that it uses.

An older release would ignore a field that was appended later, and its state would diverge.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache
from typing import Any, NamedTuple, get_args, get_type_hints

from msgspec import NODEFAULT, Struct
from msgspec.structs import fields

from cluster.machine.feature_level_support import COMMAND_LEVELS, FIELDS


class _FieldsToCheck(NamedTuple):
    """The fields of a struct to inspect. `later` has the name, default and level of each appended
    field. `inner` names the fields whose values may contain appended fields."""

    later: tuple[tuple[str, Any, int], ...]
    inner: tuple[str, ...]


def level_needed(command: Struct) -> int:
    """Return the lowest feature level at which all members understand the whole command."""
    return max(COMMAND_LEVELS[type(command)], _level_of(command))


def _level_of(value: Any) -> int:
    if isinstance(value, list | tuple):
        return max(map(_level_of, value), default=0)
    if not isinstance(value, Struct):
        return 0
    places = _places(type(value))
    own = [level for name, usual, level in places.later if getattr(value, name) != usual]
    return max([0, *own, *(_level_of(getattr(value, name)) for name in places.inner)])


@cache
def _places(kind: type[Struct]) -> _FieldsToCheck:
    later = tuple(
        (field.name, _default(field), level)
        for field in fields(kind)
        if (level := FIELDS.get(f"{kind.__name__}.{field.name}"))
    )
    hints = get_type_hints(kind)
    return _FieldsToCheck(
        later, tuple(name for name in hints if _has_later(_structs(hints[name], set())))
    )


def _default(field: Any) -> Any:
    return field.default if field.default is not NODEFAULT else field.default_factory()


def _has_later(structs: Iterable[type[Struct]]) -> bool:
    names = {each.__name__ for each in structs}
    return any(field.partition(".")[0] in names for field in FIELDS)


def _structs(hint: Any, found: set[type[Struct]]) -> set[type[Struct]]:
    """Return every struct type that a value of this type may contain."""
    if isinstance(hint, type) and issubclass(hint, Struct):
        if hint not in found:
            found.add(hint)
            for inner in get_type_hints(hint).values():
                _structs(inner, found)
        return found
    for inner in get_args(hint):
        _structs(inner, found)
    return found
