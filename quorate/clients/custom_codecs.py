"""JSON conversion for types that msgspec does not support: pydantic models, subclasses of built-in
types, lazy translations, URLs, IP addresses and forms.

pydantic and Django are optional, and are used only if the program has imported them.
"""

from __future__ import annotations

import dataclasses
import inspect
import logging
import re
import sys
import typing
from collections.abc import AsyncGenerator, Callable, Generator, Mapping
from datetime import date, datetime, timedelta
from decimal import Decimal
from functools import cache
from pathlib import PurePath
from typing import Any
from uuid import UUID

import msgspec

from ..wire.fork_safety import late_import

logger = logging.getLogger("quorate")

STARS = b'"**********"'
_PATH = re.compile(r" - at `(\$[^`]*)`$")


def _plain_datetime(value: datetime) -> datetime:
    return datetime(
        value.year, value.month, value.day, value.hour, value.minute, value.second,
        value.microsecond, value.tzinfo, fold=value.fold,
    )  # fmt: skip


# msgspec supports these types, but not their subclasses. The conversion uses the base type's
# method, because an overridden method may return another subclass.
_BASE_TYPE_CONVERTERS: tuple[tuple[type, Callable[[Any], Any]], ...] = (
    (str, str.__str__),
    (int, int.__int__),
    (float, float.__float__),
    (datetime, _plain_datetime),
    (date, lambda value: date(value.year, value.month, value.day)),
    (timedelta, lambda value: timedelta(seconds=value.total_seconds())),
    (Decimal, Decimal),
    (UUID, lambda value: UUID(int=value.int)),
    (bytes, lambda value: bytes.__add__(value, b"")),
)


# Module -> name prefixes of the types that `str` converts without loss. Secret types are excluded.
_STRING_LIKE_TYPES = {
    "ipaddress": ("IPv4", "IPv6"),
    "pydantic.networks": ("",),
    "pydantic_core._pydantic_core": ("Url", "MultiHostUrl"),
    "starlette.datastructures": ("URL",),
}


def to_plain(value: Any) -> Any:
    """Converts a value to a type that msgspec can encode. Raises TypeError if there is none."""
    kind = type(value)  # A lazy proxy would fool `isinstance`.
    for base_type, convert in _BASE_TYPE_CONVERTERS:
        if issubclass(kind, base_type):
            return convert(value)
    dump = getattr(value, "model_dump", None)
    if dump is not None:
        plain_fields = dump(mode="json")
        if STARS in msgspec.json.encode(plain_fields):
            _warn_of_masked_secret(kind.__name__)
        return plain_fields
    if isinstance(value, Mapping):  # a form, a query, headers
        return dict(value)
    if isinstance(value, PurePath) or _is_string_like(kind):
        return str(value)
    django = sys.modules.get("django.utils.functional")
    if django is not None and isinstance(value, django.Promise):  # of gettext_lazy
        return str(value)
    if isinstance(value, (Generator, AsyncGenerator)):
        raise TypeError("a generator cannot be written as JSON: pass a list of its items instead")
    raise TypeError(f"a value of type {kind.__name__} cannot be written as JSON")


@cache
def _warn_of_masked_secret(model: str) -> None:
    logger.warning(
        "%s has a SecretStr, which pydantic serialises as asterisks, so the task will "
        "not receive its value. Add a field_serializer, or let the task look the secret "
        "up",
        model,
    )


def _is_string_like(kind: type) -> bool:
    """Returns whether values of `kind` can be converted to a string and back without loss."""
    return kind.__name__.startswith(_STRING_LIKE_TYPES.get(kind.__module__, ()))


def is_pydantic_model(annotation: Any) -> bool:
    """Returns whether this is a subclass of pydantic's BaseModel."""
    pydantic = sys.modules.get("pydantic")
    return (
        pydantic is not None
        and isinstance(annotation, type)
        and issubclass(annotation, pydantic.BaseModel)
    )


def has_pydantic_model(annotation: Any, seen: frozenset[Any] = frozenset()) -> bool:
    """Returns whether a type, such as `list[Order]` or a dataclass, contains a pydantic model."""
    if is_pydantic_model(annotation):
        return True
    parts = list(typing.get_args(annotation))
    if dataclasses.is_dataclass(annotation) and annotation not in seen:
        parts += typing.get_type_hints(annotation).values()
        seen |= {annotation}
    return any(has_pydantic_model(part, seen) for part in parts)


class ModelError(ValueError):
    """The first error of a pydantic validation. `place` is the field's path in the model."""

    def __init__(self, error: Any) -> None:
        first = error.errors()[0]
        super().__init__(first["msg"])
        self.place = "".join(f".{part}" for part in first["loc"])


@cache
def pydantic_reader(annotation: Any, from_json: bool = True) -> Callable[[Any], Any]:
    """Returns a function that validates JSON with pydantic and raises ModelError. Models are
    encoded by field name, so the function accepts field names as well as aliases. Without
    `from_json`, it takes parsed JSON in which some parts are already decoded."""
    with late_import():
        from pydantic import TypeAdapter, ValidationError

    adapter = TypeAdapter[Any](annotation)
    supports_by_name = (
        "by_name" in inspect.signature(adapter.validate_json).parameters
    )  # from 2.11 on
    options: dict[str, Any] = {"by_alias": True, "by_name": True} if supports_by_name else {}

    def read(raw: Any) -> Any:
        try:
            if not from_json:
                return adapter.validate_python(raw, strict=False, **options)
            return adapter.validate_json(raw, **options)
        except ValidationError as error:
            raise ModelError(error) from error

    return read


def from_plain(kind: type, value: Any) -> Any:
    """Converts parsed JSON to `kind`. Returns other values unchanged, for msgspec to reject."""
    if is_pydantic_model(kind):
        return pydantic_reader(kind)(msgspec.json.encode(value))
    if isinstance(value, str) and (issubclass(kind, PurePath) or _is_string_like(kind)):
        return kind(value)
    return value


def decoding_error_text(error: Exception) -> str:
    """Returns a decoding error's message, with the full path to the invalid field."""
    text, cause = str(error), error if isinstance(error, ModelError) else error.__cause__
    if not isinstance(cause, ModelError):
        return text
    match = _PATH.search(text)
    return f"{cause} - at `{match[1] if match else '$'}{cause.place}`"
