"""Takes a snapshot of a call's function and arguments, to tell later whether another call is equal.

Data is compared by value, so that a variable or a dict that a loop changes makes calls differ. Any
other object is compared by its identity and its public attributes. Globals are not compared.
"""

from collections import deque
from contextlib import suppress
from enum import Enum
from functools import partial
from itertools import chain
from operator import length_hint
from types import CellType, FunctionType, MethodType, ModuleType
from typing import Any
from weakref import ref

VALUES_MAX = 2_000  # A call with more values equals no other call.
TEXT_CHARACTERS_MAX = 100  # A longer text is kept as its hash.
SCALARS = frozenset({int, float, bool, type(None)})
LARGE_GROUP = 16
_NAMED = (type, Enum, ModuleType)  # They are compared as they are, without their attributes.


class Fingerprint:
    """It keeps no large argument alive, and is valid only in this process."""

    __slots__ = ("is_mutable", "kinds", "tokens")

    def __init__(self, call: object, context: object) -> None:
        self.is_mutable = False  # Another fingerprint of the same objects may differ.
        self.kinds: list[type] = []  # The type of each value.
        self.tokens: list[Any] | None = None  # One for each value, if the call can be compared.
        try:
            self.tokens = self._walk(call, context)
        except Exception:  # An argument may raise anything when it is inspected.
            return

    def matches(self, other: Fingerprint) -> bool:
        if self.tokens is None or self.kinds != other.kinds:
            return False
        try:
            return self.tokens == other.tokens
        except Exception:  # An array has no truth value.
            return False

    def _walk(self, call: object, context: object) -> list[Any] | None:  # noqa: PLR0912  (a helper would cost every step a call)
        """Visits a group of values at a time. The items of the built-in containers in a group form
        the next group, so plain data needs no call for each value."""
        tokens: list[Any] = []
        pending: list[tuple[Any, bool]] = [((call,), False)]  # With whether they are in an object.
        functions: set[FunctionType] = set()  # A closure may contain its own function.
        count = 1
        while pending:
            group, is_attribute = pending.pop()
            kinds = [*map(type, group)]
            self.kinds += kinds
            if len(group) >= LARGE_GROUP:  # A list of records then needs no loop in Python.
                distinct = {*kinds}
                if _are_own_tokens(group, distinct):
                    tokens += group
                    continue
                if distinct == {dict}:
                    count += 2 * sum(map(len, group))
                    if count > VALUES_MAX:
                        return None
                    self.is_mutable = True
                    tokens += map(len, group)
                    pending.append(([*chain(*group)], is_attribute))
                    pending.append(([*chain(*map(dict.values, group))], is_attribute))
                    continue
            items: list[Any] = []
            for value in group:
                kind = type(value)
                if kind is str or kind is bytes:
                    tokens.append(value if len(value) <= TEXT_CHARACTERS_MAX else hash(value))
                elif kind in SCALARS:
                    tokens.append(value)
                elif kind is dict or kind is tuple or kind is list:
                    count += 2 * len(value) if kind is dict else len(value)
                    if count > VALUES_MAX:
                        return None
                    self.is_mutable |= kind is not tuple
                    tokens.append(len(value))
                    items += value
                    if kind is dict:
                        items += value.values()
                else:
                    token, parts = self._of_object(value, is_attribute, context, functions)
                    count += len(parts)
                    if count > VALUES_MAX:
                        return None
                    tokens.append(token)
                    pending.append(([*parts], is_attribute or type(token) is ref))
            if items:
                pending.append((items, is_attribute))
        return tokens

    def _of_object(
        self, value: Any, is_attribute: bool, context: object, functions: set[FunctionType]
    ) -> tuple[Any, Any]:
        """Like `_split`, but it stops at the values whose parts are not compared."""
        kind = type(value)
        if issubclass(kind, _NAMED):
            return value, ()
        if value is context or (kind is FunctionType and value in functions):
            return None, ()
        if kind is FunctionType:
            functions.add(value)
        else:
            self.is_mutable = True
        return _split(value, is_attribute)


def _are_own_tokens(values: list[Any], kinds: set[type]) -> bool:
    """Returns whether the values, which have these types, are all scalars or short texts."""
    if kinds <= SCALARS:
        return True
    if not kinds - SCALARS <= {str, bytes}:
        return False
    return max(map(length_hint, {*values})) <= TEXT_CHARACTERS_MAX


def _split(value: Any, is_attribute: bool) -> tuple[Any, Any]:
    """Returns what identifies the value itself, and the values that it contains. Raises TypeError
    for a value that cannot be compared. It avoids `isinstance`, which would load a lazy proxy."""
    kind: Any = type(value)
    if issubclass(kind, tuple | list | deque):
        return len(value), value
    if kind is FunctionType:
        code = value.__code__  # Equal lambdas on two lines are the same function.
        body = code.co_name, code.co_code, code.co_consts, code.co_names, id(value.__globals__)
        return body, (value.__defaults__, value.__kwdefaults__, *(value.__closure__ or ()))
    if kind is CellType:
        with suppress(ValueError):  # The variable has no value yet.
            return 1, (value.cell_contents,)
        return 0, ()
    if kind is MethodType:
        return None, (value.__func__, value.__self__)
    if issubclass(kind, partial):
        return None, (value.func, value.args, value.keywords)
    if issubclass(kind, dict | set | frozenset):
        if len(value) > VALUES_MAX:
            raise TypeError("too many values")
        if issubclass(kind, dict):
            return len(value), (*dict.keys(value), *dict.values(value))
        return frozenset(value), ()
    fields = getattr(kind, "__struct_fields__", None) or getattr(kind, "__dataclass_fields__", None)
    if kind.__eq__ is object.__eq__:
        return _identity(value), () if is_attribute else _public_attributes(value)
    if fields:
        return None, [getattr(value, name, None) for name in fields]
    if kind.__hash__ is not None:
        return value, ()
    return None, (vars(value),)


def _identity(value: object) -> object:
    try:
        return ref(value)
    except TypeError:
        return value


def _public_attributes(value: object) -> list[Any]:
    names = [*getattr(value, "__dict__", ()), *getattr(type(value), "__slots__", ())]
    return [getattr(value, name, None) for name in names if not name.startswith("_")]
