"""Values of types that msgspec does not know, on their way to JSON and back: pydantic models,
subclasses of the plain types, texts that are translated when they are read, addresses, forms.

Neither pydantic nor Django has to be installed; they are looked for only where they are loaded.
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

logger = logging.getLogger("quorate")

STARS = b'"**********"'
_PATH = re.compile(r" - at `(\$[^`]*)`$")


def _plain_datetime(value: datetime) -> datetime:
    return datetime(
        value.year, value.month, value.day, value.hour, value.minute, value.second,
        value.microsecond, value.tzinfo, fold=value.fold,
    )  # fmt: skip


# msgspec knows these, but not their subclasses. Each is made plain by the method of the plain type:
# what a subclass says of itself may be another subclass.
_PLAIN: tuple[tuple[type, Callable[[Any], Any]], ...] = (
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


# Of these modules, the types whose text says all; not those that hide what they hold.
_TEXTS = {
    "ipaddress": ("IPv4", "IPv6"),
    "pydantic.networks": ("",),
    "pydantic_core._pydantic_core": ("Url", "MultiHostUrl"),
    "starlette.datastructures": ("URL",),
}


def to_plain(value: Any) -> Any:
    """What msgspec can write of it. TypeError for what has no JSON form."""
    kind = type(value)  # a lazy object says that it is an instance of what it stands for
    for plain_kind, plain in _PLAIN:
        if issubclass(kind, plain_kind):
            return plain(value)
    dump = getattr(value, "model_dump", None)
    if dump is not None:
        plain_fields = dump(mode="json")
        if STARS in msgspec.json.encode(plain_fields):
            _warn_of_stars(kind.__name__)
        return plain_fields
    if isinstance(value, Mapping):  # a form, a query, headers
        return dict(value)
    if isinstance(value, PurePath) or _is_text(kind):
        return str(value)
    django = sys.modules.get("django.utils.functional")
    if django is not None and isinstance(value, django.Promise):  # of gettext_lazy
        return str(value)
    if isinstance(value, (Generator, AsyncGenerator)):
        raise TypeError("a generator has not run yet: give a list of what it yields")
    raise TypeError(f"a value of type {kind.__name__} cannot be written as JSON")


@cache
def _warn_of_stars(model: str) -> None:
    logger.warning(
        "%s has a SecretStr, of which pydantic writes stars, and the task gets no more than these: "
        "write it with a field_serializer, or let the task look it up",
        model,
    )


def _is_text(kind: type) -> bool:
    """Whether all that there is to a value is what `str` makes of it, and `kind` of that."""
    return kind.__name__.startswith(_TEXTS.get(kind.__module__, ()))


def is_pydantic_model(annotation: Any) -> bool:
    """True for a BaseModel subclass."""
    pydantic = sys.modules.get("pydantic")
    return (
        pydantic is not None
        and isinstance(annotation, type)
        and issubclass(annotation, pydantic.BaseModel)
    )


def has_pydantic_model(annotation: Any, seen: frozenset[Any] = frozenset()) -> bool:
    """Whether one is anywhere in a type like `list[Order | Refund]`, or in a dataclass."""
    if is_pydantic_model(annotation):
        return True
    parts = list(typing.get_args(annotation))
    if dataclasses.is_dataclass(annotation) and annotation not in seen:
        parts += typing.get_type_hints(annotation).values()
        seen |= {annotation}
    return any(has_pydantic_model(part, seen) for part in parts)


class ModelError(ValueError):
    """What pydantic says, in a line; `place` is where inside of the model."""

    def __init__(self, error: Any) -> None:
        first = error.errors()[0]
        super().__init__(first["msg"])
        self.place = "".join(f".{part}" for part in first["loc"])


@cache
def pydantic_reader(annotation: Any) -> Callable[[bytes], Any]:
    """From JSON text to what pydantic makes of it; raises ModelError. A model is written with the
    names of its fields, so it is read by them even where it has other names for the outside."""
    import pydantic

    adapter = pydantic.TypeAdapter[Any](annotation)
    has_names = "by_name" in inspect.signature(adapter.validate_json).parameters  # from 2.11 on
    names: dict[str, Any] = {"by_alias": True, "by_name": True} if has_names else {}

    def read(raw: bytes) -> Any:
        try:
            return adapter.validate_json(raw, **names)
        except pydantic.ValidationError as error:
            raise ModelError(error) from error

    return read


def from_plain(kind: type, value: Any) -> Any:
    """A value of that type. What is none yet is refused by msgspec afterwards."""
    if is_pydantic_model(kind):
        return pydantic_reader(kind)(msgspec.json.encode(value))
    if isinstance(value, str) and (issubclass(kind, PurePath) or _is_text(kind)):
        return kind(value)
    return value


def told_of(error: Exception) -> str:
    """A decoder's message, with the whole way to the place that it is about."""
    text, cause = str(error), error if isinstance(error, ModelError) else error.__cause__
    if not isinstance(cause, ModelError):
        return text
    found = _PATH.search(text)
    return f"{cause} - at `{found[1] if found else '$'}{cause.place}`"
