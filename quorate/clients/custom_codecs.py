"""JSON conversion for types that msgspec does not support: pydantic models, subclasses of built-in
types, lazy translations, URLs, IP addresses and forms.

pydantic and Django are optional, and are used only if the program has imported them.
"""

import dataclasses
import logging
import re
import sys
import typing
from collections import Counter, OrderedDict
from collections.abc import (
    AsyncGenerator,
    Callable,
    Coroutine,
    Generator,
    Iterable,
    Iterator,
    Mapping,
)
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache, lru_cache
from pathlib import PurePath
from typing import Any
from uuid import UUID

import msgspec

from ..system.fork_safety import late_import
from ..wire import decoders

logger = logging.getLogger("quorate")


STARS = b'"**********"'
_SECRET_REPR = re.compile(r"\w\(b?'\*{10}'\)")  # as in SecretStr('**********')
_CONSTRAINT_MODULES = ("annotated_types", "pydantic._internal._fields")  # of their base classes
_PATH = re.compile(r" - at `(\$[^`]*)`$")
_encode = msgspec.json.Encoder().encode


def _plain_datetime(value: datetime) -> datetime:
    return datetime(
        value.year,
        value.month,
        value.day,
        value.hour,
        value.minute,
        value.second,
        value.microsecond,
        value.tzinfo,
        fold=value.fold,
    )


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


@lru_cache(maxsize=1_000)
def _converter_to_base_type(kind: type) -> Callable[[Any], Any] | None:
    fitting = (convert for base, convert in _BASE_TYPE_CONVERTERS if issubclass(kind, base))
    return next(fitting, None)


def to_plain(value: Any, *, round_trip: bool = False) -> Any:
    """Converts a value to a type that msgspec can encode. Raises TypeError if there is none. With
    `round_trip`, a pydantic model is written as its own input, without computed fields."""
    kind: Any = type(value)  # A lazy proxy would fool `isinstance`.
    if convert := _converter_to_base_type(kind):
        return convert(value)
    if getattr(value, "model_dump", None) is not None:
        return dump_model(value, round_trip=round_trip)[0]
    if isinstance(value, Mapping):  # a form, a query, headers
        return dict(value)
    if isinstance(value, PurePath) or is_string_like(kind) or is_lazy_text(value):
        return str(value)
    if is_numpy_scalar(value):
        return value.item()
    if isinstance(value, (Generator, AsyncGenerator)):
        raise TypeError("a generator cannot be written as JSON: pass a list of its items instead")
    if isinstance(value, Coroutine):
        raise TypeError("a coroutine cannot be written as JSON: write `await` before its call")
    if hasattr(kind, "submit_many") and hasattr(kind, "job"):
        raise TypeError("a task is not data: pass its `.name` instead")
    raise TypeError(f"a value of type {kind.__name__} cannot be written as JSON")


def dump_model(model: Any, *, round_trip: bool = False) -> tuple[Any, bytes]:
    """Returns the fields of a pydantic model in JSON's own types, and as JSON."""
    cls: Any = type(model)
    if round_trip:
        fields = model.model_dump(mode="json", round_trip=True)
    elif _has_pydantics_dump(cls):  # `model_dump` takes as long as the call that it wraps.
        fields = model.__pydantic_serializer__.to_python(model, mode="json")
    else:
        fields = model.model_dump(mode="json")
    text = _encode(fields)
    has_stars = text.find(STARS) >= 0  # It is much faster than `in`.
    if has_stars and _SECRET_REPR.search(repr(model.model_dump(mode="python"))):
        _warn_of_masked_secret(cls.__name__)
    return fields, text


@lru_cache(maxsize=1_000)
def _has_pydantics_dump(cls: Any) -> bool:
    """Returns whether the class is a pydantic model that does not override `model_dump`."""
    return is_pydantic_model(cls) and cls.model_dump is sys.modules["pydantic"].BaseModel.model_dump


@cache
def _warn_of_masked_secret(model: str) -> None:
    logger.warning(
        "%s has a SecretStr, which pydantic serialises as asterisks, so the task will "
        "not receive its value. Add a field_serializer, or let the task look the secret "
        "up",
        model,
    )


def is_string_like(kind: type) -> bool:
    """Returns whether values of `kind` can be converted to a string and back without loss."""
    return kind.__name__.startswith(_STRING_LIKE_TYPES.get(kind.__module__, ()))


def is_lazy_text(value: Any) -> bool:
    """Returns whether the value is a lazy string of Django, such as one from `gettext_lazy`."""
    django = sys.modules.get("django.utils.functional")
    return django is not None and isinstance(value, django.Promise)


def is_numpy_scalar(value: Any) -> bool:
    """Returns whether the value is a NumPy bool or number that Python's own types hold exactly."""
    numpy = sys.modules.get("numpy")
    if numpy is None or not isinstance(value, numpy.generic):
        return False
    return value.dtype.kind in "biuf" and value.dtype.itemsize <= 8


def is_pydantic_type(annotation: Any) -> bool:
    """Returns whether this is a class that only pydantic can read, such as `EmailStr`. Models and
    URLs do not count, because `from_plain` lets msgspec read them."""
    if not (isinstance(annotation, type) and hasattr(annotation, "__get_pydantic_core_schema__")):
        return False
    is_url = is_string_like(annotation) and annotation.__name__.endswith(("Url", "Dsn"))
    has_fields = dataclasses.is_dataclass(annotation) or is_pydantic_model(annotation)
    return not (is_url or has_fields or issubclass(annotation, (Enum, PurePath, msgspec.Struct)))


def is_pydantic_dataclass(annotation: Any) -> bool:
    cls = typing.get_origin(annotation) or annotation
    is_dataclass = isinstance(cls, type) and dataclasses.is_dataclass(cls)
    return is_dataclass and "__pydantic_validator__" in vars(cls)


def is_pydantic_rule(metadata: Any) -> bool:
    """Returns whether this metadata of `Annotated` is a constraint or validator of pydantic."""
    return any(map(_is_single_rule, ungrouped([metadata])))


def _is_single_rule(metadata: object) -> bool:
    is_constraint = any(cls.__module__ in _CONSTRAINT_MODULES for cls in type(metadata).__mro__)
    return is_constraint or hasattr(metadata, "__get_pydantic_core_schema__")


def is_pydantic_field(value: Any) -> bool:
    """Returns whether this is what pydantic's `Field()` returns."""
    fields = sys.modules.get("pydantic.fields")
    return fields is not None and issubclass(type(value), fields.FieldInfo)


def ungrouped(metadata: Iterable[Any]) -> Iterator[Any]:
    """Yields the metadata of `Annotated`, with the constraints of each group in the group's place.
    `Field` and `StringConstraints` are such groups."""
    for each in metadata:
        if is_pydantic_field(each):
            yield from ungrouped(each.metadata)
        elif hasattr(type(each), "__is_annotated_types_grouped_metadata__"):
            yield from ungrouped(each)
        else:
            yield each


def is_pydantic_model(annotation: Any) -> bool:
    """Returns whether this is a subclass of pydantic's BaseModel."""
    pydantic = sys.modules.get("pydantic")
    return (
        pydantic is not None
        and isinstance(annotation, type)
        and pydantic.BaseModel in annotation.__mro__  # `issubclass` is slow for an ABC.
    )


def has_pydantic_model(annotation: Any, seen: frozenset[Any] = frozenset()) -> bool:
    """Returns whether a type, such as `list[Order]` or a dataclass, contains a pydantic model."""
    if is_pydantic_model(annotation):
        return True
    parts = list(typing.get_args(annotation))
    is_dataclass = isinstance(annotation, type) and dataclasses.is_dataclass(annotation)
    if is_dataclass and annotation not in seen:
        parts += typing.get_type_hints(annotation).values()
        seen |= {annotation}
    return any(has_pydantic_model(part, seen) for part in parts)


class ModelError(ValueError):
    """The first error of a pydantic validation. `place` is the field's path in the model."""

    def __init__(self, error: Any) -> None:
        first = error.errors()[0]
        super().__init__(first["msg"])
        self.place = "".join(f".{part}" for part in first["loc"])
        self.is_wrong_type = not self.place and first["type"].endswith("_type")


def cached[T](function: Callable[..., T]) -> Callable[..., T]:
    """Caches a function of annotations. Callers must not change its results."""
    from_cache = lru_cache(maxsize=2_000)(function)

    def call(*arguments: Any, **options: Any) -> T:
        try:
            return from_cache(*arguments, **options)
        except TypeError:  # An annotation cannot be hashed.
            return function(*arguments, **options)

    return call


@cached
def pydantic_reader(
    annotation: Any, *, from_json: bool = True, has_base64: bool = False
) -> Callable[[Any], Any]:
    """Returns a function that validates JSON with pydantic and raises ModelError. Models are
    encoded by field name, so the function accepts field names as well as aliases. Without
    `from_json`, it takes parsed JSON in which some parts are already decoded. `has_base64` says
    that msgspec has written the bytes outside of models."""
    with late_import():
        from pydantic import TypeAdapter, ValidationError

    if has_base64:  # A dataclass or TypedDict takes a configuration only from an outer type.
        new_type: Any = typing.NewType
        outer = new_type("Value", annotation)
        adapter = TypeAdapter[Any](outer, config={"val_json_bytes": "base64"})
    else:
        adapter = TypeAdapter[Any](annotation)

    def read(raw: Any) -> Any:
        try:
            if not from_json:
                return adapter.validate_python(raw, strict=False, by_alias=True, by_name=True)
            return adapter.validator.validate_json(raw, by_alias=True, by_name=True)
        except ValidationError as error:
            raise ModelError(error) from error

    return read


def from_plain(kind: type, value: Any) -> Any:
    """Converts parsed JSON to `kind`. Returns other values unchanged, for msgspec to reject."""
    if decode := _custom_decoder(kind):
        return decode(_encode(value))
    if isinstance(value, str) and (issubclass(kind, PurePath) or is_string_like(kind)):
        return kind(value)
    return value


@cached
def _custom_decoder(kind: Any) -> Callable[[bytes], Any] | None:
    """Returns the decoder of a pydantic model, `Counter` or `OrderedDict`."""
    if is_pydantic_model(kind):
        return pydantic_reader(kind)
    origin = typing.get_origin(kind) or kind
    if origin not in (Counter, OrderedDict):
        return None
    keys, items, *_ = (*typing.get_args(kind), Any, Any)
    mapping: Any = dict
    decode = decoders.decoder(mapping[keys, items], dec_hook=from_plain).decode
    return lambda raw: origin(decode(raw))


def decoding_error_text(error: Exception) -> str:
    """Returns a decoding error's message, with the full path to the invalid field."""
    text, cause = str(error), error if isinstance(error, ModelError) else error.__cause__
    if not isinstance(cause, ModelError):
        return text
    match = _PATH.search(text)
    return f"{cause} - at `{match[1] if match else '$'}{cause.place}`"
