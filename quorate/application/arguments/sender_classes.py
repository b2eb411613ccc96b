"""Makes the receiver read each value as the class that its sender meant.

A sender adds only the markers that its own annotation needs. If the receiver's union is wider, this
module adds the missing markers. If the receiver's union has lost the class, the value does not fit.
Nor does it fit if the receiver has given its number or position to another member of the class.
"""

from contextlib import suppress
from enum import Enum, Flag
from typing import Any

from msgspec import Raw, ValidationError, json

from ...clients.custom_codecs import ModelError
from ...clients.values import markers
from ...clients.values import type_structure as types
from ...errors import PayloadInvalid
from .sender_shapes import (
    MAPPING,
    SCALAR,
    Shape,
    class_digest,
    closest_classes,
    counted,
    is_renumbered,
    member_numbers,
    name_digest,
    numbered_names,
    object_shapes,
    part_shapes,
)

OF_RECORDS = (markers.TYPE, markers.UNSET_FIELDS)  # the markers among a record's fields


def with_sender_classes(text: Raw, kind: Any, shapes: list[Shape], path: str) -> Raw:
    """Returns the JSON with the markers that the annotation needs. Raises PayloadInvalid."""
    raw = bytes(text)
    if not shapes and markers.PREFIX not in raw:
        return text
    if root := markers.root_model_in(kind):
        return with_sender_classes(text, types.item_type(root, "root"), shapes, path)
    if shapes and markers.PREFIX in raw and Any in types.members_of(kind):
        return _without_markers(text)
    _require_same_order(raw, kind, shapes, path)
    if raw[:1] == b'"':
        return _in_string(text, kind, shapes)
    if raw[:1] == b"{" and not markers.is_marked_scalar(raw):
        return _in_object(text, kind, shapes, path)
    _, arrays, _ = markers.by_json_type(kind)
    if raw[:1] != b"[" or len(arrays) != 1:
        return text
    items = markers.split_array(raw)
    marked = [
        with_sender_classes(
            item, types.item_type(arrays[0], i), part_shapes(shapes, i), f"{path}[]"
        )
        for i, item in enumerate(items)
    ]
    return text if marked == items else Raw(json.encode(marked))


def _without_markers(text: Raw) -> Raw:
    """Returns the JSON for a receiver that reads it as plain values, and would see the markers."""
    raw = bytes(text)
    if markers.PREFIX not in raw or raw[:1] not in (b"[", b"{"):
        return text
    if raw[:1] == b"[":
        return Raw(json.encode([*map(_without_markers, markers.split_array(raw))]))
    fields = markers.split_object(raw)
    if markers.VALUE in fields:
        return _without_markers(fields[markers.VALUE])
    kept = {key: _without_markers(each) for key, each in fields.items() if key not in OF_RECORDS}
    return Raw(json.encode(kept))


def _require_same_order(raw: bytes, kind: Any, shapes: list[Shape], path: str) -> None:
    """A member may get a new name. But no name may move to another number."""
    for member in types.members_of(kind):
        numbers = member_numbers(member) or counted(numbered_names(member))
        if not numbers:
            continue
        ours = {name_digest(name): number for name, number in numbers.items()}
        used = _used_numbers(raw, types.origin_of(member), [*ours.values()])
        namesakes = [each for each in shapes if each.name.endswith(class_digest(member))]
        for theirs in (each.members for each in namesakes or shapes):
            if is_renumbered(theirs, ours, used):
                raise PayloadInvalid(f"the code has the members of `{path}` in another order")


def _used_numbers(raw: bytes, cls: type, numbers: list[int]) -> list[int]:
    if not issubclass(cls, Enum):
        return numbers if raw[:1] == b"[" else []
    if not raw.removeprefix(b"-").isdigit():
        return []
    if issubclass(cls, Flag):
        return [bit for bit in numbers if bit & int(raw)]
    return [int(raw)]


def _in_string(text: Raw, kind: Any, shapes: list[Shape]) -> Raw:
    for member in markers.text_members(kind):
        is_meant = [each.name for each in shapes] == [SCALAR + class_digest(member)]
        if is_meant and markers.is_ambiguous(kind, bytes(text)):
            return Raw(json.encode({markers.TYPE: markers.name_of(member), markers.VALUE: text}))
    return text


def _in_object(text: Raw, kind: Any, shapes: list[Shape], path: str) -> Raw:
    fields = markers.split_object(text)
    marked = dict(fields)
    objects, _, _ = markers.by_json_type(kind)
    member = objects[0] if len(objects) == 1 else None
    if markers.records_in(kind) and not any(map(types.is_root_model, objects)):
        member = _select_record(marked, kind, shapes, path)
    if member is None or member is Any:
        return text
    if types.is_record(member):
        declared = types.fields_of(member).values()
        kinds = {key: each.kind for each in declared for key in each.aliases if type(key) is str}
        kinds |= {each.key: each.kind for each in declared}
    else:
        if any(each.is_record for each in shapes):
            marked = {key: each for key, each in fields.items() if key not in OF_RECORDS}
        kinds = {key: types.item_type(member, key) for key in marked}
    shapes = object_shapes(shapes, member)
    for key in filter(kinds.__contains__, fields):
        parts = part_shapes(shapes, key)
        marked[key] = with_sender_classes(fields[key], kinds[key], parts, f"{path}.{key}")
    return text if marked == fields else Raw(json.encode(marked))


def _select_record(fields: dict[str, Raw], kind: Any, shapes: list[Shape], path: str) -> Any:
    """Returns the record as which the receiver reads an object, or None if it cannot read it.
    Adds a marker to `fields` if the receiver could otherwise choose another record."""
    ours = {class_digest(each): each for each in markers.records_in(kind)}
    records = [each for each in shapes if each.is_record]
    theirs = {each.name for each in records}
    if markers.TYPE in fields:
        name = json.decode(fields[markers.TYPE], type=str)
        if name_digest(name) in ours:
            return ours[name_digest(name)]
        if not shapes or (len(theirs) > 1 and name_digest(name) in theirs):
            raise PayloadInvalid(f"the code does not take the class {name[:80]} for `{path}`")
    chosen = next(iter(ours)) if len(ours) == 1 else _decoded_class(kind, fields)
    if not records or any(each.name == MAPPING for each in shapes):
        return ours.get(chosen)
    meant = closest_classes(records, fields.keys() - OF_RECORDS)
    remaining = sorted(meant & ours.keys())
    if not remaining:
        is_renamed = chosen not in theirs and not markers.is_ambiguous(kind, json.encode(fields))
        if not is_renamed:
            raise PayloadInvalid(f"the code would read `{path}` as another class")
    elif any(_decoded_class(ours[each], fields) for each in ours.keys() - theirs):
        for digest in remaining:
            if len(theirs) == 1 or _decoded_class(ours[digest], fields):
                fields[markers.TYPE] = Raw(json.encode(markers.name_of(ours[digest])))
                return ours[digest]
    return ours.get(chosen)


def _decoded_class(kind: Any, fields: dict[str, Raw]) -> str:
    with suppress(ValidationError, ModelError, TypeError):
        return class_digest(type(markers.decoder(kind)(json.encode(fields))))
    return ""
