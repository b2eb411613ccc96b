"""Encodes arguments and results as JSON, and preserves the types that Celery preserves.

Dates, times, UUIDs, decimals and bytes become objects with `__type__` and `__value__`. So does a
mapping with a key that starts with a dollar sign, because nodes would read it as a reference in the
step of a workflow.

An application may name a serializer that it has registered with kombu. Then every value that JSON
would change goes through that serializer. The receiver uses only the serializer of its own
settings, so a sender cannot choose another one.
"""

from __future__ import annotations

import base64
import sys
import uuid
from collections.abc import Callable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any

from .exceptions import EncodeError, ImproperlyConfigured
from .kombu.serialization import REGISTERED, Codec

TYPE, VALUE = "__type__", "__value__"
PLAIN = (str, int, float, bool, type(None))
BUILT_IN = (None, "json", "msgpack", "yaml", "pickle")  # the settings refuse pickle

_DECODERS: dict[str, Callable[[Any], Any]] = {
    "datetime": datetime.fromisoformat,
    "date": date.fromisoformat,
    "time": time.fromisoformat,
    "timedelta": lambda seconds: timedelta(seconds=seconds),
    "uuid": uuid.UUID,
    "decimal": Decimal,
    "bytes": base64.b64decode,
    "dict": lambda pairs: {name: decode(value) for name, value in pairs},
    "custom": lambda text: _required_codec()[1](str(text)),
    "custom-bytes": lambda text: _required_codec()[1](base64.b64decode(text)),
}


def encode(value: Any) -> Any:
    """Converts a value to plain JSON values. Raises EncodeError if that is impossible."""
    if type(value) in PLAIN:
        return value
    if type(value) is dict and not value:  # Most parts of a message are empty.
        return {}
    codec = _codec()
    if codec is None:
        return _as_json(value)
    return _encode_with_codec([*value] if type(value) is tuple else value, codec)


def _codec() -> Codec | None:
    """Returns the current application's own serializer, if it has one."""
    from .app import current_application

    conf = current_application().conf
    names = [
        each for each in (conf.task_serializer, conf.result_serializer) if each not in BUILT_IN
    ]
    if not names:
        return None
    name = names[0]
    if name in REGISTERED:
        return REGISTERED[name]
    registry = getattr(sys.modules.get("kombu.serialization"), "registry", None)
    if registry is None or name not in registry.name_to_type:
        raise ImproperlyConfigured(
            f"the serializer {name!r} is not registered: call kombu.serialization.register() "
            "before the first task is sent"
        )

    def loads(data: Any) -> Any:
        content_type = registry.name_to_type[name]
        return registry.loads(data, content_type, "binary", accept=[content_type])

    return lambda value: registry.dumps(value, name)[2], loads


def _required_codec() -> Codec:
    codec = _codec()
    if codec is None:
        raise ImproperlyConfigured(
            "this value was written by a custom serializer, but this application has none: set the "
            "same task_serializer as in the sender"
        )
    return codec


def _encode_with_codec(value: Any, codec: Codec) -> Any:
    """Encodes a value with the application's custom serializer.

    Lists, dicts with string keys and plain values stay readable JSON. Only other values go through
    the serializer.
    """
    kind = type(value)
    if kind in PLAIN:
        return value
    if kind is list:
        return [_encode_with_codec(each, codec) for each in value]
    is_signature = isinstance(value, dict) and kind.__module__.startswith(f"{__package__}.")
    if is_signature or (kind is dict and all(type(name) is str for name in value)):
        return _encode_mapping(value, lambda each: _encode_with_codec(each, codec))
    try:
        data = codec[0](value)
    except Exception as error:
        raise EncodeError(
            f"the custom Celery serializer cannot encode a value of type {kind.__name__}: {error}"
        ) from error
    if isinstance(data, str):
        return {TYPE: "custom", VALUE: data}
    return {TYPE: "custom-bytes", VALUE: base64.b64encode(data).decode()}


def _as_json(value: Any) -> Any:
    if isinstance(value, Enum):
        return _as_json(value.value)
    if isinstance(value, PLAIN):
        return value
    if isinstance(value, Mapping):
        return _encode_mapping(value, _as_json)
    if isinstance(value, (list, tuple)):
        return [_as_json(each) for each in value]
    return _encode_tagged(value)


def _encode_mapping(value: Mapping[Any, Any], convert: Callable[[Any], Any]) -> Any:
    pairs = [
        (name if isinstance(name, str) else _encode_key(name), convert(v))
        for name, v in value.items()
    ]
    if any(name[:1] == "$" or name == TYPE for name, _ in pairs):
        return {TYPE: "dict", VALUE: [*map(list, pairs)]}
    return dict(pairs)


def _encode_key(name: Any) -> str:
    """Converts a dict key to a string, as the `json` module does."""
    if isinstance(name, str):
        return name
    if name is None or isinstance(name, bool):
        return {None: "null", True: "true", False: "false"}[name]
    if isinstance(name, (int, float)):
        return str(name)
    raise EncodeError(f"JSON keys must be strings, not {type(name).__name__}: {name!r}")


def _encode_tagged(value: Any) -> Any:
    match value:
        case datetime() | date() | time():
            base: Any = next(each for each in (datetime, date, time) if isinstance(value, each))
            return {TYPE: base.__name__, VALUE: base.isoformat(value)}
        case timedelta():
            return {TYPE: "timedelta", VALUE: value.total_seconds()}
        case uuid.UUID():
            return {TYPE: "uuid", VALUE: str(value)}
        case Decimal():
            return {TYPE: "decimal", VALUE: str(value)}
        case bytes() | bytearray() | memoryview():
            return {TYPE: "bytes", VALUE: base64.b64encode(value).decode()}
    if callable(to_json := getattr(value, "__json__", None)):
        return _as_json(to_json())
    if type(value).__module__ == "django.utils.functional":  # A lazily translated string.
        return str(value)
    raise EncodeError(
        f"Object of type {type(value).__name__} is not JSON serializable: pass its id or "
        "a dict instead. Types from kombu's register_type() need Celery itself, with "
        'broker_url="quorate://..."'
    )


def decode(value: Any) -> Any:
    """Reverses `encode`. Tuples come back as lists."""
    if isinstance(value, list):
        return [decode(each) for each in value]
    if not isinstance(value, dict):
        return value
    if value.keys() == {TYPE, VALUE} and (decoder := _DECODERS.get(value[TYPE])) is not None:
        return decoder(value[VALUE])
    return {name: decode(each) for name, each in value.items()}
