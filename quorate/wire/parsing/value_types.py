"""The types that are stored beside a job's payload and output, as far as a node must know them.

They are the JSON text of a description, whose format `clients/values/value_types.py` defines. A
node validates it, and keeps it in step with an edited payload. The types of a payload describe
arguments by name (`_Named`), or else the payload as the task's first argument. If the node has put
results into a payload, its types are `_Inputs`: those of the payload's JSON, and the job's own.
If only events have put types into a payload, they are `_Event`: those of the payload's JSON.
"""

import re
from typing import Annotated, Any, Literal, Union

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from .. import decoders

PAYLOAD_TYPES_MAX = 16 << 10  # They are among a job's options, which stay in memory.
OUTPUT_TYPES_MAX = 256 << 10
EVENT_TYPES_PREFIX = '["event",'  # A worker without types may run such a job, and gets the JSON.
LEAVES = (
    *("Decimal", "UUID", "bytes", "bytearray", "date", "time", "datetime", "timedelta"),
    *("Path", "PurePosixPath", "PureWindowsPath", "int", "float"),
)

_ABOUT = "The Python types that the JSON does not show, as the SDK describes them."
PayloadTypes = Annotated[str, Meta(max_length=PAYLOAD_TYPES_MAX, description=_ABOUT)]
StoredPayloadTypes = Annotated[str, Meta(description=_ABOUT)]  # They may include those of results.
OutputTypes = Annotated[str, Meta(max_length=OUTPUT_TYPES_MAX, description=_ABOUT)]


class _Part(Struct, array_like=True, forbid_unknown_fields=True): ...


class _Zone(_Part, tag="zone"):
    name: Annotated[str, Meta(max_length=64)]
    fold: Literal[0, 1]


class _Array(_Part):
    items: Entries


class _Object(_Part, tag="object"):
    items: Entries


class _Map(_Part, tag="map"):
    keys: Entries
    items: Entries


class _Counter(_Part, tag="Counter"):
    mapping: Description | None


class _DefaultDict(_Part, tag="defaultdict"):
    mapping: Description | None
    factory: Annotated[str, Meta(max_length=64)]


class _Named(_Part, tag="dict"):
    fields: dict[str, Description | None]


class _Record(_Part, tag="class"):
    path: str
    fields: dict[str, Description | None]
    unset: list[str]


class _NeedsAnnotation(_Part, tag="named"):
    name: str
    value: Description | None


class _Event(_Part, tag="event"):
    payload: Description


_PARTS = (
    *(_Zone, _Object, _Map, _Counter, _DefaultDict, _Named, _Record, _NeedsAnnotation, _Event),
    *(msgspec.defstruct(name, [], bases=(_Part,), tag=name) for name in LEAVES),
    *(
        msgspec.defstruct(name, [], bases=(_Array,), tag=name)
        for name in ("list", "tuple", "set", "frozenset")
    ),
)
Description: Any = Union[*_PARTS]
Entries: Any = list[Description | Annotated[int, Meta(ge=0)] | None]


class _Inputs(_Part, tag="inputs"):
    results: Description | None
    own: Description | None


_CLASS_PATH = re.compile(rb'\["class","[^"]')
_decode = decoders.decoder(Description | _Inputs).decode


def problem_with_types(types: str, *, with_classes: bool = False) -> str:
    """Returns why the text is no description, or "". Only the result of a step may name a class."""
    try:
        description = _decode(types)
    except msgspec.DecodeError as error:
        return f"the types are malformed: {error}"
    except RecursionError:
        return "the types are nested too deeply"
    if not with_classes and _CLASS_PATH.search(msgspec.json.encode(description)):
        return "the types are malformed: only an annotation can name a class"
    return ""


def types_with_inputs(description: str, own: str) -> str:
    """Returns the types of a job whose payload contains results, and has this description."""
    return f'["inputs",{description},{own or "null"}]'


def types_of_outcome(output_types: str) -> str:
    """Returns the description of an `EndedJob` whose output has these types."""
    return f'["dict",{{"output":{output_types}}}]'


def types_of_follow_up(output_types: str, own: str) -> str:
    """Returns the types of an undo or a follow-up job, whose field `job` has such an output."""
    return types_with_inputs(f'["dict",{{"job":{types_of_outcome(output_types)}}}]', own)


def envelope_types(body_types: str) -> str:
    """Returns the types of the job that a rule starts for an event with these types."""
    return types_from_event(f'["dict",{{"body":{body_types}}}]')


def types_from_event(types: str) -> str:
    """Marks the types of a job's payload as those of an event."""
    return f"{EVENT_TYPES_PREFIX}{types}]"


def types_after_edit(types: str, old_payload: bytes, new_payload: bytes) -> str:
    """Returns the types of the parts that are the same in both payloads."""
    try:
        old = msgspec.json.decode(old_payload)
        new = msgspec.json.decode(new_payload)
        kept = _kept(_decode(types), old, new)
    except ValueError, IndexError, RecursionError:  # The types have never fitted the payload.
        return ""
    return "" if kept is None else msgspec.json.encode(kept).decode()


def _kept(part: Any, old: Any, new: Any) -> Any:
    if isinstance(part, _Inputs):
        kept = _Inputs(_kept(part.results, old, new), _kept(part.own, old, new))
        return kept if kept.results else kept.own
    if type(old) is not type(new):
        return None
    match part, new:
        case _Array(), list():
            return _kept_array(part, old, new)
        case _Object(), dict():
            parts = dict(zip(sorted(old), _expanded(part.items, old), strict=True))
            items = [_kept(parts.get(key), old.get(key), new[key]) for key in sorted(new)]
            return _Object(_shortened(items)) if any(items) else None
        case _Map(), dict():
            keys = dict(zip(old, _expanded(part.keys, old), strict=True))
            parts = dict(zip(old, _expanded(part.items, old), strict=True))
            items = [_kept(parts.get(key), old.get(key), new[key]) for key in new]
            return _Map(_shortened([*map(keys.get, new)]), _shortened(items))
        case _Event(), _:
            kept = _kept(part.payload, old, new)
            return None if kept is None else _Event(kept)
        case _Named() | _Record(), dict() if old != new:
            return _kept_fields(part, old, new)
    return part if old == new else None


def _kept_array(part: _Array, old: list[Any], new: list[Any]) -> _Array:
    """If items were added or removed, the others are recognised by their values."""
    parts = _expanded(part.items, old)
    if len(old) == len(new):
        return replace(part, items=_shortened([*map(_kept, parts, old, new)]))
    by_value = dict(zip(map(msgspec.json.encode, old), parts, strict=True))
    items = [by_value.get(msgspec.json.encode(item)) for item in new]
    return replace(part, items=_shortened(items))


def _kept_fields(part: _Named | _Record, old: dict[str, Any], new: dict[str, Any]) -> Any:
    """A field that has an alias in the JSON is in neither payload, and keeps its types."""
    fields = {name: _kept(each, old.get(name), new.get(name)) for name, each in part.fields.items()}
    kept = {name: each for name, each in fields.items() if each is not None}
    return replace(part, fields=kept) if kept else None


def _expanded(entries: list[Any], items: Any) -> list[Any]:
    """Returns the description of each item."""
    if len(entries) == 1:
        return entries * len(items)
    return [entries[entry] if type(entry) is int else entry for entry in entries]


def _shortened(parts: list[Any]) -> list[Any]:
    first_positions: dict[bytes, int] = {}
    entries = []
    for position, part in enumerate(parts):
        first = first_positions.setdefault(msgspec.json.encode(part), position)
        entries.append(part if first == position else first)
    return entries[:1] if len(first_positions) == 1 else entries
