"""Saves the values in the fields of an exception as JSON, and restores them with their types.

A value that JSON represents exactly is saved as it is. Every other value becomes an object
`{"$": kind, "v": ...}`. Classes of the user are filled without running their `__init__`.

Restoring imports the module of a saved class. That is safe because only the worker that holds a
job can save its steps.

The saved values are JSON's own types, bytes, tuples, sets, decimals, enums, UUIDs, dates, paths,
records of such values, and other exceptions. The responses of httpx and requests keep their status,
headers and body, and the errors of aiohttp and urllib their status and headers. The objects of
Stripe and the diagnostics of psycopg are saved too.
"""

import base64
import dataclasses
import json
import math
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from pathlib import Path, PurePath, PurePosixPath
from types import SimpleNamespace
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec

from ...system.fork_safety import import_module, late_import
from . import http_exception_encoding
from .moved_modules import MOVED_MODULES
from .unsaved_error_fields import Place, Unsavable

TAG = "$"
BYTES_MAX = 2 << 20  # For all fields of one error. A step may save twice as much.
VALUE_BYTES = 16  # What each value counts beside its text.
DEPTH_MAX = 30
TOO_LARGE = f"the fields of an error may have {BYTES_MAX >> 20} MiB together"

# Types that are restored from their `str`.
FROM_TEXT: dict[str, Callable[[str], Any]] = {
    "Decimal": Decimal,
    "Fraction": Fraction,
    "UUID": UUID,
    "float": float,
    "complex": complex,
    "int": int,
    "date": date.fromisoformat,
    "time": time.fromisoformat,
    "Path": Path,
    "PurePosixPath": PurePosixPath,
}
COLLECTIONS = {"tuple": tuple, "set": set, "frozenset": frozenset}


def place_of(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def lookup_class(place: str) -> type | None:
    """Looks up a class by its saved name, `module:qualname`. Returns None if it is not found.

    A replay skips the steps that have loaded the class's module, through `lazy import` or an import
    in a function, so it imports the module. It never runs a package's `__main__`.
    """
    module, _, name = place.partition(":")
    module = MOVED_MODULES.get(module, module)
    if "<locals>" in name or (module.endswith(".__main__") and module not in sys.modules):
        return None
    with suppress(Exception), late_import():  # A module's own code may raise anything.
        found: Any = import_module(module)
        for part in name.split("."):
            found = getattr(found, part)
        return found if isinstance(found, type) else None
    return None


class FieldEncoder:
    """Converts the field values of an exception, including nested exceptions, to JSON values. All
    values of one exception share one size limit."""

    def __init__(self, save_error: Callable[[BaseException, FieldEncoder], Any]) -> None:
        self._save_error = save_error
        self._path: list[int] = []  # The ids of the values that are being saved.
        self.bytes_left = BYTES_MAX
        self.work = BYTES_MAX // VALUE_BYTES * 2  # A budget that failed fields use up, too.
        self.tagged = 0  # How many values needed a tag so far.

    def field(self, value: Any) -> Any:
        """Saves one field. If that raises Unsavable, the field does not count towards the size
        limit."""
        bytes_left_before = self.bytes_left
        try:
            return self.save(value)
        except Exception as error:
            self.bytes_left = bytes_left_before
            if isinstance(error, Unsavable):
                raise
            raise Unsavable(
                f"saving this field of the step's exception raised {type(error).__name__}"
            ) from error

    def save(self, value: Any) -> Any:
        self.work -= 1
        self.use(VALUE_BYTES)
        if id(value) in self._path or len(self._path) > DEPTH_MAX:
            raise Unsavable("the value in the step's error contains itself or is nested too deeply")
        self._path.append(id(value))
        try:
            return self._save(value)
        finally:
            self._path.pop()

    def use(self, size: int) -> None:
        if size > self.bytes_left or self.work < 0:
            raise Unsavable(TOO_LARGE)
        self.bytes_left -= size

    def tag(self, kind: str, value: Any, place: str = "") -> dict[str, Any]:
        self.tagged += 1
        self.bytes_left -= VALUE_BYTES + len(place)
        return {TAG: kind, "v": value, **({"class": place} if place else {})}

    def _save(self, value: Any) -> Any:
        if value is None or isinstance(value, bool):
            return value
        if isinstance(value, Enum):
            class_path = place_of(type(value))
            if lookup_class(class_path) is None and isinstance(value, (str, int)):
                return self.save(value.value)  # The value compares equal to the member.
            return self.tag("enum", self.save(value.value), class_path)
        if isinstance(value, BaseException):
            return self.tag("error", self._save_error(value, self))
        if (tagged_value := http_exception_encoding.save(value, self)) is not None:
            return self.tag(*tagged_value)
        if (fields := _fields_of(value)) is not None:
            return self.tag("record", self.save(fields), place_of(type(value)))
        if isinstance(value, (Mapping, list, tuple, set, frozenset)):
            return self._collection(value)
        if isinstance(value, (str, bytes, bytearray)):
            return self._text(value)
        return self._scalar(value)

    def _text(self, value: str | bytes | bytearray) -> Any:
        if len(value) > self.bytes_left:
            raise Unsavable(TOO_LARGE)
        try:
            text = str.__str__(value) if isinstance(value, str) else value.decode()
            self.use(len(msgspec.json.encode(text)))
        except UnicodeError:
            is_text = isinstance(value, str)
            raw = value.encode(errors="surrogatepass") if isinstance(value, str) else value
            self.use(len(raw) * 4 // 3)
            return self.tag("surrogates" if is_text else "base64", base64.b64encode(raw).decode())
        return text if isinstance(value, str) else self.tag("bytes", text)

    def _collection(self, value: Any) -> Any:
        if isinstance(value, Mapping):
            pairs = [
                [self.save(key), self.save(http_exception_encoding.without_credential(key, each))]
                for key, each in value.items()
            ]
            is_plain = all(isinstance(key, str) and key != TAG for key, _ in pairs)
            return dict(pairs) if is_plain else self.tag("dict", pairs)
        items = [self.save(each) for each in value]
        kinds = (name for name, kind in COLLECTIONS.items() if isinstance(value, kind))
        return items if isinstance(value, list) else self.tag(next(kinds), items)

    def _scalar(self, value: Any) -> Any:
        if isinstance(value, int) and abs(value) < 1 << 63:
            return int(value)
        if isinstance(value, float) and math.isfinite(value):
            return float(value)
        if isinstance(value, datetime):
            zone = value.tzinfo.key if isinstance(value.tzinfo, ZoneInfo) else None
            return self.tag("datetime", [value.isoformat(), zone])
        if isinstance(value, timedelta):
            return self.tag("timedelta", [value.days, value.seconds, value.microseconds])
        if isinstance(value, PurePath):
            return self.tag("Path" if isinstance(value, Path) else "PurePosixPath", str(value))
        for kind in (Decimal, Fraction, UUID, float, complex, int, date, time):
            if isinstance(value, kind):
                return self.tag(kind.__name__, self.save(str(value)))
        raise Unsavable(
            f"a value of type {type(value).__name__} cannot be saved with a step's exception"
        )


def _fields_of(value: Any) -> dict[str, Any] | None:
    """Returns the fields of a dataclass, named tuple, msgspec struct, pydantic model, Stripe object
    or namespace."""
    kind = type(value)
    if _is_stripe_object(kind):
        return dict(json.loads(str(value)))  # This has nested objects as JSON, and no API key.
    if dataclasses.is_dataclass(kind):
        if not all(each.repr for each in dataclasses.fields(kind)):
            raise Unsavable(
                f"the dataclass {kind.__name__} hides a field with repr=False, which may be a "
                "secret"
            )
        return {each.name: getattr(value, each.name) for each in dataclasses.fields(kind)}
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.asdict(value)
    if isinstance(value, tuple) and hasattr(kind, "_fields"):
        return dict(zip(kind._fields, value, strict=True))
    if hasattr(kind, "model_construct"):
        return dict(value)
    return dict(vars(value)) if kind is SimpleNamespace else None


def _is_stripe_object(kind: type) -> bool:
    return kind.__module__.startswith("stripe.") and hasattr(kind, "construct_from")


class FieldDecoder:
    """Rebuilds the field values of an exception from the JSON values that `FieldEncoder` has
    produced."""

    def __init__(self, restore_error: Callable[[Any, Place], BaseException]) -> None:
        self._restore_error = restore_error

    def restore(self, saved: Any, at: Place) -> Any:
        """Restores one value. Raises an exception if a class that it needs is missing or has
        changed."""
        if isinstance(saved, list):
            return [self.restore(each, at) for each in saved]
        if not isinstance(saved, dict):
            return saved
        if TAG not in saved:
            return {key: self.restore(each, at.inside(key)) for key, each in saved.items()}
        kind, value = saved[TAG], saved["v"]
        if kind == "error":
            return self._restore_error(value, at)
        value = self.restore(value, at)
        if kind in ("enum", "record"):
            return _instance(saved["class"], value, is_enum=kind == "enum")
        if kind in http_exception_encoding.RESTORERS:
            return http_exception_encoding.RESTORERS[kind](value, at)
        return _BUILT_IN[kind](value)


def _datetime(saved: list[Any]) -> datetime:
    value = datetime.fromisoformat(saved[0])
    return value.astimezone(ZoneInfo(saved[1])) if saved[1] else value


_BUILT_IN: dict[str, Callable[[Any], Any]] = {
    **FROM_TEXT,
    **COLLECTIONS,
    "dict": dict,
    "bytes": str.encode,
    "base64": base64.b64decode,
    "surrogates": lambda text: base64.b64decode(text).decode(errors="surrogatepass"),
    "datetime": _datetime,
    "timedelta": lambda parts: timedelta(*parts),
}


def _instance(class_path: str, value: Any, *, is_enum: bool) -> Any:
    value_class: Any = lookup_class(class_path)
    if value_class is None:
        raise Unsavable(
            f"the value's class {class_path} cannot be imported, or is defined inside a function"
        )
    if is_enum and issubclass(value_class, Enum):
        return value_class(value)
    if issubclass(value_class, tuple) and hasattr(value_class, "_fields"):
        return tuple.__new__(value_class, [value[name] for name in value_class._fields])
    if _is_stripe_object(value_class):
        return value_class.construct_from(value, None)
    if hasattr(value_class, "model_construct"):
        return value_class.model_construct(**value)
    if issubclass(value_class, msgspec.Struct) or value_class is SimpleNamespace:
        return value_class(**value)
    with suppress(TypeError):
        names = [each.name for each in dataclasses.fields(value_class)]
        instance = object.__new__(value_class)
        for name in names:
            if name in value or not hasattr(value_class, name):  # A new field may have a default.
                object.__setattr__(instance, name, value[name])
        return instance
    raise Unsavable(f"the value's class {class_path} has changed since the step's error was saved")
