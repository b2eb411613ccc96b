"""Describes the code that decoding runs, so that a retry can tell whether it has been corrected.

Results cannot tell that, because an unchanged validator may read the clock. If the digest misses a
change, a job keeps the arguments of its first attempt.
"""

from __future__ import annotations

import dis
import inspect
import sys
import zlib
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from decimal import Decimal
from enum import Enum
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from ...clients.values import type_structure as types

HOOKS = ("__post_init__", "__attrs_post_init__", "model_post_init")
SCALARS = (str, bytes, int, float, Decimal, timedelta, Enum)


def validators_of(kind: Any) -> list[Any]:
    """Returns the user's functions that decoding runs, which may change the value."""
    if type(kind).__module__ == "pydantic.functional_validators":
        return [getattr(kind, "func", None)]
    found = [getattr(kind, name) for name in HOOKS if getattr(kind, name, None)]
    if decorators := getattr(kind, "__pydantic_decorators__", None):
        declared = [*decorators.field_validators.values(), *decorators.model_validators.values()]
        found += [each.func for each in declared]
    return [each for each in found if getattr(each, "__module__", "") != "pydantic.main"]


class ValidatorCode:
    """The validators of some annotations, with the functions and constants that they name.

    Attributes:
        digest: Also covers the constant defaults of fields. It is equal in every process.
        assigned: The names of the fields that the code may assign.
    """

    def __init__(self, kinds: list[Any]) -> None:
        self.assigned: set[str] = set()
        self._texts: set[str] = set()
        self._seen: set[tuple[FunctionType, int]] = set()
        for kind in kinds:
            if types.is_record(kind):
                for field in types.fields_of(kind).values():
                    self._texts.add(field.name + _text_of(field.default.value))
            for validator in validators_of(kind):
                package = _package_of(validator)
                self._add_function(validator, types.origin_of(kind), package)
        self.digest = f"{zlib.crc32(ascii(sorted(self._texts)).encode()):08x}"

    def _add_function(self, function: Any, owner: Any, package: str) -> None:
        # `isinstance` would evaluate a lazy proxy.
        if type(function) in (MethodType, classmethod, staticmethod):
            function = function.__func__
        elif type(function) is property:
            function = function.fget
        if type(function) is not FunctionType or (function, id(owner)) in self._seen:
            return
        if _package_of(function) != package and _is_from_library(function):
            return
        self._seen.add((function, id(owner)))
        names = {*self._add_code(function.__code__)}
        self._texts.add(_text_of((function.__defaults__, function.__kwdefaults__)))
        for name, value in _named_values(function, owner, names):
            if name.isupper() or name in function.__code__.co_freevars:
                self._texts.add(name + _text_of(value))
            self._add_function(value, owner, package)

    def _add_code(self, code: CodeType) -> list[str]:
        """Returns the names that the code and the functions inside it use."""
        self._texts.add(_text_of((code.co_code, code.co_names, code.co_consts)))
        stores = (each for each in dis.get_instructions(code) if each.opname == "STORE_ATTR")
        self.assigned.update(each.argval for each in stores)
        self.assigned.update(each for each in code.co_consts if isinstance(each, str))
        names = [*code.co_names]
        for nested in filter(inspect.iscode, code.co_consts):
            names += self._add_code(nested)
        return names


def _named_values(function: FunctionType, owner: Any, names: set[str]) -> Iterator[tuple[str, Any]]:
    """Looks the names up in the function's closure, module and class, and in what it imports."""
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The cell is empty.
            yield name, cell.cell_contents
    used = [function.__globals__.get(name) for name in names]
    holders = [each for each in used if issubclass(type(each), ModuleType | type)]
    holders += getattr(owner, "__mro__", ())
    for scope in (function.__globals__, *map(vars, holders)):
        yield from ((name, scope[name]) for name in names if name in scope)


def _package_of(function: Any) -> str:
    return str(getattr(function, "__module__", "")).partition(".")[0]


def _is_from_library(function: FunctionType) -> bool:
    is_installed = "-packages" in function.__code__.co_filename
    return is_installed or _package_of(function) in sys.stdlib_module_names


def _text_of(value: Any, depth: int = 4) -> str:
    """Leaves out other objects than plain data, because their `repr` may have an address."""
    if depth and type(value) in (tuple, list, set, frozenset, dict):
        parts = value.items() if type(value) is dict else value
        texts = [_text_of(each, depth - 1) for each in parts]
        return f"({','.join(texts if type(value) in (tuple, list) else sorted(texts))})"
    return repr(value) if issubclass(type(value), SCALARS) else ""
