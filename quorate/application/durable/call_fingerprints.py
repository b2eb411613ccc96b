"""Takes a snapshot of a call's function and arguments, to tell later whether another call is equal.

Data is compared by value, so that a variable or a dict that a loop changes makes calls differ. Any
other object is compared by its identity and its public attributes. Globals are not compared.
"""

from collections import deque
from contextlib import suppress
from enum import Enum
from functools import partial
from types import CellType, FunctionType, MethodType, ModuleType
from typing import Any
from weakref import ref

VALUES_MAX = 2_000  # A call with more values equals no other call.
TEXT_CHARACTERS_MAX = 100  # A longer text is kept as its hash.
SCALARS = frozenset({int, float, bool, type(None)})


class Fingerprint:
    """It keeps no large argument alive, and is valid only in this process."""

    __slots__ = ("is_mutable", "tokens")

    def __init__(self, call: object, context: object) -> None:
        self.is_mutable = False  # Another fingerprint of the same objects may differ.
        self.tokens: list[Any] | None = None  # None if the call cannot be compared.
        with suppress(Exception):  # An argument may raise anything when it is inspected.
            self.tokens = self._walk(call, context)

    def matches(self, other: Fingerprint) -> bool:
        try:
            return self.tokens is not None and self.tokens == other.tokens
        except Exception:  # An array has no truth value.
            return False

    def _walk(self, call: object, context: object) -> list[Any] | None:
        tokens: list[Any] = []
        pending: list[tuple[Any, bool]] = [(call, False)]  # With whether it is in a plain object.
        functions: set[FunctionType] = set()  # A closure may contain its own function.
        while pending:
            value, is_attribute = pending.pop()
            kind = type(value)
            if kind is str or kind is bytes:
                token = value if len(value) <= TEXT_CHARACTERS_MAX else hash(value)
            elif kind in SCALARS or issubclass(kind, type | Enum | ModuleType):
                token = value
            elif value is context or (kind is FunctionType and value in functions):
                token = None
            else:
                if kind is FunctionType:
                    functions.add(value)
                elif kind is not tuple:
                    self.is_mutable = True
                token, parts = _split(value, is_attribute)
                if len(tokens) + len(pending) + len(parts) > VALUES_MAX:
                    return None
                is_attribute |= isinstance(token, ref)
                pending += [(part, is_attribute) for part in parts]
            tokens.append((kind, token))
        return tokens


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
