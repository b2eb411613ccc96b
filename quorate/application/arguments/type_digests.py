"""Describes the values that a parameter's type accepts, for a cluster below feature level 15.

Such a cluster compares these descriptions with those of release 0.4.0, so they must not change.

A description is a set of short digests: one for each member of a union, each value of an
enumeration and each field of a class. A type accepts the values of another if it has all of its
digests. So a new member, value or optional field only adds digests, and other changes replace some.
"""

from __future__ import annotations

import enum
import inspect
import re
import types
import typing
from collections.abc import Iterable, Iterator, Mapping
from hashlib import blake2b
from itertools import islice
from typing import Annotated, Any, Literal

from ...clients.custom_codecs import is_pydantic_model, ungrouped
from ...clients.values.type_structure import alias_targets, fields_of, is_record

DIGESTS_MAX = 200  # A larger type gets a single digest, so every change of it counts as narrowing.
FACTS_MAX = 20_000  # Classes that refer to one another can be reached on very many paths.
ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+")


def describe_type(kind: Any) -> str:
    """Returns the digests of a type, separated by spaces."""
    facts = islice(_facts(kind, "", ()), FACTS_MAX)
    digests = sorted({*map(_digest, facts)})
    return " ".join(digests) if len(digests) <= DIGESTS_MAX else _digest("".join(digests))


def _digest(text: str) -> str:
    return blake2b(text.encode(errors="backslashreplace"), digest_size=6).hexdigest()


def _facts(kind: Any, path: str, enclosing: tuple[Any, ...]) -> Iterator[str]:
    """Yields a text for each kind of value that the type accepts at `path`."""
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if origin is Annotated:
        yield from _facts(arguments[0], path + _constraints(arguments[1:]), enclosing)
    elif origin in (typing.Union, types.UnionType):
        for member in arguments:
            yield from _facts(member, path, enclosing)
    elif origin is Literal:
        yield from (f"{path}={each!r}" for each in arguments)
    elif origin is not None:
        yield (path := f"{path}:{getattr(origin, '__name__', '')}/{len(arguments)}")
        for index, argument in enumerate(arguments):
            yield from _facts(argument, f"{path}[{index}]", enclosing)
    elif kind not in enclosing and (targets := alias_targets(kind)):
        yield from _facts(targets[0], path, (*enclosing, kind))
    elif not isinstance(kind, type):
        yield f"{path}:{getattr(kind, '__name__', None) or _text(kind)}"
    elif issubclass(kind, enum.Enum):
        yield from (f"{path}={_text(each.value)}" for each in kind)
    elif kind not in enclosing and (fields := _fields(kind)):
        yield (path := f"{path}:{_required_fields(kind)}")
        for name, hint in fields.items():
            yield from _facts(hint, f"{path}.{name}", (*enclosing, kind))
    else:
        yield f"{path}:{kind.__name__}"


def _constraints(metadata: Iterable[Any]) -> str:
    """Describes the metadata of `Annotated`, without comments."""
    return "".join(_text(part) for part in ungrouped(metadata) if not isinstance(part, str))


def _text(value: object) -> str:
    """Returns a `repr` that is equal in every process."""
    return ADDRESS.sub("", repr(value))


def _required_fields(kind: type) -> list[str]:
    if is_pydantic_model(kind):
        return [name for name, field in fields_of(kind).items() if not field.default.exists]
    if issubclass(kind, dict):
        return sorted(getattr(kind, "__required_keys__", ()))
    try:
        parameters = inspect.signature(kind).parameters
    except (TypeError, ValueError):
        return []
    return [name for name, each in parameters.items() if each.default is each.empty]


def _fields(kind: type) -> Mapping[str, Any]:
    if not (is_record(kind) or issubclass(kind, tuple | dict)):
        return {}
    return {name: field.kind_with_rules for name, field in fields_of(kind).items()}
