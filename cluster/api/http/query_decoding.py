"""Decodes query parameters into typed values. Durations, times and booleans accept the same
spellings as command-line flags and environment variables."""

import re
from collections.abc import Callable, Mapping
from datetime import datetime
from functools import cache
from typing import Any

import msgspec
from msgspec import inspect
from multidict import MultiMapping

from cluster.services.base.decoding import pointer_and_message
from cluster.services.base.errors import ProblemError
from quorate.wire import decoders
from quorate.wire.parsing.booleans import parse_boolean
from quorate.wire.parsing.durations import parse_duration
from quorate.wire.parsing.timestamps import parse_timestamp

# An unescaped + arrives as a space. A space between a time and its offset must be such a +.
_LOST_PLUS = re.compile(r"(:\d\d(?:\.\d+)?) (?=\d\d:?\d\d(?:\[|\Z))")


def decode_query[T](query: MultiMapping[str], kind: type[T]) -> T:
    """Returns the parameters as a struct. Raises ProblemError."""
    parsers = _field_parsers(kind)  # type: ignore[arg-type]  # classes do have a hash
    values: dict[str, object] = dict(query)
    list_fields = values.keys() & _list_fields(kind)  # type: ignore[arg-type]  # classes do have a hash
    for name in list_fields:
        values[name] = query.getall(name)
    if len(values) < len(query):  # Otherwise only the first of several values would count.
        for name, value in query.items():
            if name not in list_fields and value != values[name]:
                raise _invalid_parameter(
                    "this query parameter is given with two values, and takes one: give it only "
                    "once",
                    f"/{name}",
                )
    for name in values.keys() & parsers:
        try:
            values[name] = parsers[name](query[name])
        except ValueError as error:
            raise _invalid_parameter(str(error), f"/{name}") from None
    try:
        return decoders.convert(values, kind, strict=False)
    except msgspec.ValidationError as error:
        pointer, text = pointer_and_message(error, kind)
        raise _invalid_parameter(text, pointer) from None


def check_path_parameters(values: Mapping[str, str], types: Mapping[str, Any]) -> None:
    """Raises ProblemError if a path parameter does not match its type."""
    for name, kind in types.items():
        try:
            decoders.convert(values[name], kind)
        except msgspec.ValidationError as error:
            _, text = pointer_and_message(error, kind)
            raise ProblemError(
                "validation", f"the {name} in the URL's path is invalid: {text}"
            ) from None


def _invalid_parameter(text: str, pointer: str) -> ProblemError:
    return ProblemError("validation", f"query parameter: {text}", pointer=pointer)


@cache
def _list_fields(kind: type) -> frozenset[str]:
    """Returns the fields that may be given several times."""
    fields = inspect.type_info(kind).fields  # type: ignore[attr-defined]
    field_types = {f.encode_name: f.type for f in fields}
    return frozenset(name for name, each in field_types.items() if _is_list(each))


def _is_list(kind: Any) -> bool:
    if isinstance(kind, inspect.Metadata):
        return _is_list(kind.type)
    return isinstance(kind, inspect.ListType | inspect.VarTupleType)


@cache
def _field_parsers(kind: type) -> dict[str, Callable[[str], object]]:
    """Returns custom parsers for fields that msgspec would misread, such as `2027` as Unix time."""
    fields = inspect.type_info(kind).fields  # type: ignore[attr-defined]
    found = {field.encode_name: _parser_for(field.type) for field in fields}
    return {name: reader for name, reader in found.items() if reader is not None}


def _parser_for(kind: Any) -> Callable[[str], object] | None:
    match kind:
        case inspect.Metadata():
            return _parser_for(kind.type)
        case inspect.UnionType():
            return next(filter(None, map(_parser_for, kind.types)), None)
        case inspect.DateTimeType():
            return _timestamp
        case inspect.BoolType():
            return parse_boolean
        case inspect.FloatType():  # Every float parameter is a duration in seconds.
            return parse_duration
    return None


def _timestamp(text: str) -> datetime:
    return parse_timestamp(_LOST_PLUS.sub(r"\1+", text))
