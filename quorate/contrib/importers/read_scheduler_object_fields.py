"""Uniform access to values of Python schedulers: live objects, pickles and JSON exports."""

from base64 import b64decode
from collections.abc import Mapping
from datetime import UTC, date, datetime, timedelta, timezone, tzinfo
from math import isfinite
from typing import Any

from ...wire.parsing.cron.zones import load_zone
from . import safe_pickle
from .import_plan import UnsupportedEntry
from .safe_pickle import UnbuiltObject

CLASS, STATE, PICKLE = "__apscheduler_class__", "__apscheduler_state__", "__apscheduler_pickle__"


def unwrap_exported_object(value: Mapping[str, Any]) -> Any:
    """Unwraps the objects of `export_jobs`, as an `object_hook` for JSON. Raises ValueError."""
    if PICKLE in value:
        return safe_pickle.read(b64decode(value[PICKLE]))
    if CLASS in value:
        return make_unbuilt_object(value[CLASS], value.get(STATE))
    return value


def make_unbuilt_object(reference: str, state: Any) -> UnbuiltObject:
    """Returns an `UnbuiltObject` with this state for the class at `module:name`."""
    unbuilt = UnbuiltObject(safe_pickle.GlobalName(reference.replace(":", ".")), ())
    unbuilt.state = state
    return unbuilt


def class_name_of(value: Any) -> str:
    """Returns the name of the value's class, without the module."""
    if isinstance(value, UnbuiltObject):
        return value.kind.rpartition(".")[2]
    return type(value).__name__


def pickled_fields(value: Any) -> dict[str, Any]:
    """Returns the attributes that the value is pickled with."""
    if isinstance(value, UnbuiltObject):
        return value.fields()
    state = value.__getstate__() if hasattr(value, "__getstate__") else None
    if isinstance(state, tuple):
        state = {
            name: each for part in state if isinstance(part, dict) for name, each in part.items()
        }
    return dict(state or getattr(value, "__dict__", {}))


def zone_name(value: Any) -> str | None:
    """Returns the IANA name of a tzinfo, or None if it has none."""
    if value is None or isinstance(value, str):
        return value
    if isinstance(value, UnbuiltObject):
        if value.kind in ("pytz._UTC", "datetime.timezone"):
            is_utc = not value.args or as_timedelta(value.args[0]) == timedelta()
            return "UTC" if is_utc else None
        name = value.args[0] if value.args else value.fields().get("key")
        return name if isinstance(name, str) else None
    if isinstance(value, tzinfo) and value.utcoffset(None) == timedelta():
        return "UTC"
    return getattr(value, "key", None) or getattr(value, "zone", None)


def required_zone(value: Any) -> str:
    name = zone_name(value)
    if name is None:
        raise UnsupportedEntry(
            "the time zone of an imported trigger or date has no name: use one such as "
            "Europe/Berlin"
        )
    return name


def as_timedelta(value: Any) -> timedelta | None:
    """Returns a timedelta or a number of seconds as a timedelta, and None for other values."""
    if isinstance(value, UnbuiltObject) and value.kind == "datetime.timedelta":
        return timedelta(*value.args)
    if isinstance(value, (int, float)) and not isinstance(value, bool):
        return timedelta(seconds=value)
    return value if isinstance(value, timedelta) else None


def as_datetime(value: Any) -> datetime | None:
    """Returns a datetime with its time zone (UTC if it has none), and None for other values."""
    timestamp = _datetime(value)
    return timestamp.replace(tzinfo=UTC) if timestamp and timestamp.tzinfo is None else timestamp


def _datetime(value: Any) -> datetime | None:
    if isinstance(value, UnbuiltObject) and value.kind == "datetime.datetime":
        raw, *rest = value.args
        return _decode_datetime(raw).replace(tzinfo=_tzinfo(rest[0]) if rest else None)
    return value if isinstance(value, datetime) else None


def _tzinfo(value: Any) -> tzinfo:
    """Decodes a pickled time zone. pytz stores the offset that applies to this particular
    datetime."""
    constructor, args = (value.kind, value.args) if isinstance(value, UnbuiltObject) else ("", ())
    if constructor == "datetime.timezone":
        return timezone(as_timedelta(args[0]) or timedelta())
    if constructor == "pytz._p" and len(args) > 1:
        return timezone(timedelta(seconds=args[1]))
    if constructor == "pytz.FixedOffset":
        return timezone(timedelta(minutes=args[0]))
    return load_zone(required_zone(value)).info


def _decode_datetime(raw: bytes) -> datetime:
    """Decodes the pickled form of a datetime: year, month, day, hour, minute, second,
    microseconds."""
    if len(raw) != 10:
        raise ValueError("a datetime in the scheduler's pickled data is incomplete")
    fold = raw[2] > 127
    micros = int.from_bytes(raw[7:])
    return datetime(
        int.from_bytes(raw[:2]), raw[2] & 127, raw[3], raw[4], raw[5], raw[6], micros, fold=fold
    )


def as_json_value(value: Any, what: str) -> Any:
    """Returns an argument as a JSON value. Raises UnsupportedEntry."""
    if isinstance(value, float) and not isfinite(value):
        raise UnsupportedEntry(
            f"{what} is {value}, which JSON cannot represent: pass a string or None"
        )
    if value is None or isinstance(value, (str, int, float, bool)):
        return value
    if isinstance(value, (list, tuple)):
        return [as_json_value(each, what) for each in value]
    if isinstance(value, Mapping):
        return {str(name): as_json_value(each, what) for name, each in value.items()}
    if found := _datetime(value):
        return found.isoformat()
    if isinstance(value, date):
        return value.isoformat()
    raise UnsupportedEntry(
        f"{what} is a {class_name_of(value)}, but a payload must be JSON: pass an id by which the "
        "task can load the object"
    )


def has_dates(value: Any) -> bool:
    """Returns whether `as_json_value` turns a date in this value into a string."""
    if isinstance(value, Mapping | list | tuple):
        return any(map(has_dates, value.values() if isinstance(value, Mapping) else value))
    return isinstance(value, date) or _datetime(value) is not None
