"""The shapes of a contract: which classes the sender's version expects where, and their fields.

Shapes are written as `name,key.1.2,key`, with spaces between them. Names and keys are digests. The
numbers after a key are the positions of the shapes that its value may have. The first shape has the
parameters. A value without shapes is unknown: it may have any class, and all of its fields count.

If JSON identifies the members of a class by number, the keys with `@` list their names in order.
An enum that does not count from 1 has a further row at the end, `#position,name:number,...`.
"""

import typing
from base64 import urlsafe_b64encode
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from functools import lru_cache
from hashlib import blake2b
from types import NoneType
from typing import Any

from ...clients.values import markers
from ...clients.values import type_structure as types
from ...wire.contracts import ALIAS, NUMBERS

ARRAY, MAPPING, SCALAR = "[", "{", "="  # A name without one of these prefixes is a record's.
ANY_KEY = "*"
NUMBERED = "@"
SHAPES_MAX = 500  # A generic class can expand without end.


@dataclass(eq=False)
class Shape:
    name: str
    parts: dict[str, list[Shape]] = field(default_factory=dict)
    numbers: dict[str, int] = field(default_factory=dict)  # from the row with `#`

    @property
    def is_record(self) -> bool:
        return not self.name.startswith((ARRAY, MAPPING, SCALAR))

    @property
    def numbered(self) -> list[str]:
        return [key.removeprefix(NUMBERED) for key in self.parts if key.startswith(NUMBERED)]

    @property
    def members(self) -> dict[str, int]:
        """The number of each member. Positions count from 1."""
        return self.numbers or counted(self.numbered)

    def part(self, key: str | int) -> list[Shape] | None:
        """Returns the shapes of a field or item, or None if the sender ignores that field."""
        digest = name_digest(str(key))
        known = (each for each in (digest, ALIAS + digest, ANY_KEY) if each in self.parts)
        return self.parts.get(next(known, ""))


@lru_cache(maxsize=4_096)
def name_digest(name: str) -> str:
    return urlsafe_b64encode(blake2b(name.encode(), digest_size=3).digest()).decode()


def class_digest(kind: Any) -> str:
    return name_digest(markers.name_of(kind))


def numbered_names(kind: Any) -> list[str]:
    """Returns the members of a class in order, if JSON has only their numbers or positions."""
    origin = types.origin_of(kind)
    if not isinstance(origin, type):
        return []
    if issubclass(origin, Enum):
        is_counted = all(each.value == number for number, each in enumerate(origin, 1))
        return [each.name for each in origin] if is_counted else []
    is_named_tuple = issubclass(origin, tuple) and hasattr(origin, "_fields")
    is_array = getattr(getattr(origin, "__struct_config__", None), "array_like", False)
    return [*types.fields_of(kind)] if is_named_tuple or is_array else []


def member_numbers(kind: Any) -> dict[str, int]:
    """Returns the members of an enum or flag whose values are integers."""
    if not (isinstance(kind, type) and issubclass(kind, Enum)):
        return {}
    return {each.name: each.value for each in kind if type(each.value) is int}


def counted(names: Iterable[str]) -> dict[str, int]:
    return {name: number for number, name in enumerate(names, 1)}


# -- writing ---------------------------------------------------------------------------------------


def shapes_text(parameters: Mapping[str, Any], *, with_numbers: bool = False) -> str:
    """Returns the shapes of these annotations. Most plain JSON needs none."""
    found: list[Any] = []

    def positions(kind: Any) -> str:
        members = _described_members(kind)
        found.extend(each for each in members if each not in found)
        return "".join(f".{found.index(each) + 1}" for each in members)

    roots = {name_digest(name): positions(kind) for name, kind in parameters.items()}
    shapes = ["".join(f",{key}{numbers}" for key, numbers in roots.items() if numbers)]
    for member in found:  # The list grows meanwhile.
        if len(found) > SHAPES_MAX:
            return ""
        name, parts = _describe(member)
        parts |= {NUMBERED + name_digest(each): Any for each in numbered_names(member)}
        shapes.append(",".join([name, *(key + positions(kind) for key, kind in parts.items())]))
    if with_numbers:
        shapes += _number_rows(found)
    is_plain = all(
        each in types.ARRAYS or each in types.MAPPINGS for each in map(types.origin_of, found)
    )
    # A lone dict takes every object whole, even one whose key is the name of its parameter.
    members = _described_members(next(iter(parameters.values()))) if len(parameters) == 1 else []
    is_lone_dict = any(map(types.is_mapping, members))
    return "" if is_plain and not is_lone_dict else " ".join(shapes)


def _number_rows(kinds: list[Any]) -> Iterable[str]:
    for position, kind in enumerate(kinds, 1):
        if (numbers := member_numbers(kind)) and not numbered_names(kind):
            pairs = (f"{name_digest(name)}:{number}" for name, number in numbers.items())
            yield ",".join([f"{NUMBERS}{position}", *pairs])


def _described_members(kind: Any) -> list[Any]:
    members = [each for each in types.members_of(kind) if each is not NoneType]
    if len(members) == 1 and types.is_root_model(members[0]):
        return _described_members(types.item_type(members[0], "root"))
    if Any in members or any(map(types.is_root_model, members)):
        return []
    if len(members) == 1 and isinstance(members[0], type):
        return [] if members[0] in (str, int, float, bool) else members
    described = (each for each in members if _has_parts(each) or numbered_names(each))
    return sorted(described, key=markers.name_of)


def _has_parts(kind: Any) -> bool:
    return types.is_record(kind) or types.is_mapping(kind) or types.origin_of(kind) in types.ARRAYS


def _describe(kind: Any) -> tuple[str, dict[str, Any]]:
    """Returns the name of a type's shape, and the annotations of its parts by key."""
    origin, arguments = types.origin_of(kind), typing.get_args(kind)
    if types.is_record(kind):
        return class_digest(kind), _kept_fields(kind)
    if types.is_typed_dict(kind):
        return MAPPING, _kept_fields(kind)
    if origin is tuple and arguments and ... not in arguments:
        return ARRAY, {name_digest(str(index)): each for index, each in enumerate(arguments)}
    if _has_parts(kind):
        return MAPPING if types.is_mapping(kind) else ARRAY, {ANY_KEY: types.item_type(kind, 0)}
    return SCALAR + class_digest(kind), {}


def _kept_fields(kind: Any) -> dict[str, Any]:
    parts = {name_digest(each.key): each.kind for each in types.fields_of(kind).values()}
    origin = types.origin_of(kind)
    for each in types.pydantic_fields_of(origin).values():
        for digest in map(name_digest, (each.name, *each.alias_keys)):
            if digest not in parts:
                parts[ALIAS + digest] = each.kind
    if tag_field := getattr(getattr(origin, "__struct_config__", None), "tag_field", None):
        parts[name_digest(tag_field)] = Any
    config = getattr(origin, "model_config", getattr(origin, "__pydantic_config__", None))
    if isinstance(config, dict) and config.get("extra") == "allow":
        parts[ANY_KEY] = Any
    elif (extra := types.extra_items(kind)) is not None:
        parts[ANY_KEY] = extra
    return parts


# -- reading ---------------------------------------------------------------------------------------


@lru_cache(maxsize=256)
def parameter_shapes(text: str, name: str) -> list[Shape]:
    """Returns the shapes of one parameter. A malformed text has none."""
    rows = [each.split(",") for each in text.split(" ")]
    shapes = {str(position): Shape(row[0]) for position, row in enumerate(rows)}
    for shape, row in zip(shapes.values(), rows, strict=True):
        for key, *positions in (each.split(".") for each in row[1:]):
            if not shapes.keys() >= {*positions}:
                return []
            shape.parts[key] = [shapes[each] for each in positions]
    try:
        for head, *pairs in (row for row in rows if row[0].startswith(NUMBERS)):
            members = (each.split(":") for each in pairs)
            shapes[head[1:]].numbers = {member: int(number) for member, number in members}
    except KeyError, ValueError:
        return []
    return shapes["0"].part(name) or []


def has_fields(text: str) -> bool:
    """Returns whether the shapes name a field. Plain dicts and enums have none."""
    keys = (key for row in text.split(" ")[1:] for key in row.split(",")[1:])
    return any(not key.startswith((ANY_KEY, NUMBERED)) for key in keys)


def object_shapes(shapes: list[Shape], kind: Any) -> list[Shape]:
    """Returns the shapes that an object may have had, if the receiver reads it as `kind`."""
    objects = [each for each in shapes if each.is_record or each.name == MAPPING]
    return [each for each in objects if each.name == class_digest(kind)] or objects


def part_shapes(shapes: list[Shape], key: str | int) -> list[Shape]:
    """Returns the shapes of an object's field, or of the item with this index."""
    parts = [each.part(key) for each in shapes if (each.name == ARRAY) == isinstance(key, int)]
    return [] if [] in parts else [*dict.fromkeys(each for part in parts for each in part or ())]


def is_renumbered(theirs: dict[str, int], ours: dict[str, int], used: Collection[int]) -> bool:
    """Returns whether a name has moved to or from one of the used numbers."""
    our_names = {number: name for name, number in ours.items()}
    pairs = [(our_names.get(at, name), name) for name, at in theirs.items() if at in used]
    return any(our != their and (our in theirs or their in ours) for our, their in pairs)


def has_lost_field(theirs: list[Shape], ours: list[Shape]) -> bool:
    """Returns whether the receiver's shapes lack or renumber a sender's field, at any depth."""
    pairs = _counterparts(theirs, ours)
    for their, our in pairs:  # The list grows meanwhile.
        if is_renumbered(their.members, our.members, our.members.values()):
            return True
        for key, parts in their.parts.items():
            if key.startswith((ALIAS, NUMBERED)):
                continue
            known = [each for each in (key, ALIAS + key, ANY_KEY) if each in our.parts]
            if not known:
                return True
            found = _counterparts(parts, our.parts[known[0]])
            pairs.extend(each for each in found if each not in pairs)
    return False


def _counterparts(theirs: list[Shape], ours: list[Shape]) -> list[tuple[Shape, Shape]]:
    """Pairs each of the sender's shapes with its namesake, or else with the receiver's new ones."""
    names = {each.name for each in theirs}
    new = [each for each in ours if each.is_record and each.name not in names]
    return [
        (their, our)
        for their in theirs
        for our in [each for each in ours if each.name == their.name] or new or ours
    ]


def closest_classes(records: list[Shape], keys: Collection[str]) -> set[str]:
    """Returns the records whose fields match the keys best. The sender leaves out the marker of a
    union's member only if this measure selects the member: see `markers.is_ambiguous`."""
    digests = {*map(name_digest, keys)}

    def distance(record: Shape) -> tuple[int, int]:
        own = {key for key in record.parts if not key.startswith((ALIAS, ANY_KEY, NUMBERED))}
        return sum(record.part(key) is None for key in keys), len(own - digests)

    least = min(map(distance, records))
    return {each.name for each in records if distance(each) == least}
