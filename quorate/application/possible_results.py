"""Tells what a task can return, to decide whether a later task's parameter is meant for it."""

import dis
import inspect
from datetime import date, time, timedelta
from decimal import Decimal
from itertools import pairwise
from pathlib import PurePath
from types import NoneType
from typing import Any
from uuid import UUID

from ..clients.values.type_structure import ARRAYS, is_mapping, members_of, origin_of
from .typed_references import result_type
lazy from .tasks import Task

_JSON_TYPES: dict[Any, set[str]] = {
    bool: {"boolean"},
    int: {"number"},
    float: {"number"},
    Decimal: {"number", "string"},
    timedelta: {"number", "string"},
    **{cls: {"string"} for cls in (str, bytes, UUID, date, time, PurePath)},
}


def returns_nothing(task: Task[Any]) -> bool:
    if (returns := result_type(task)) is not Any:
        return returns in (None, NoneType)
    code = getattr(inspect.unwrap(task.function), "__code__", None)
    instructions = [] if code is None else [*dis.get_instructions(code)]
    returned = [before for before, each in pairwise(instructions) if each.opname == "RETURN_VALUE"]
    return bool(returned) and all(each.argrepr == "None" for each in returned)


def may_fit(sent: Any, expected: Any) -> bool:
    """Returns False if no value of the type `sent`, other than None, can have the other type."""
    given = _json_types(sent)
    accepted = _json_types(expected)
    return not (given and accepted) or not given.isdisjoint(accepted)


def _json_types(kind: Any) -> set[str]:
    """Returns the types of JSON that an annotation stands for, or nothing if they are unknown."""
    found: set[str] = set()
    for member in members_of(kind):
        cls = origin_of(member)
        if cls in ARRAYS:
            found.add("array")
        elif is_mapping(member):
            found.add("object")
        elif base := next((b for b in getattr(cls, "__mro__", ()) if b in _JSON_TYPES), None):
            found |= _JSON_TYPES[base]
        elif cls is not NoneType:
            return set()
    return found
