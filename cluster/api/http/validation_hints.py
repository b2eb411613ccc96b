"""Builds hints for validation errors, such as allowed values and similar field names, from the JSON
Schema of a request.

It is used only for invalid or very large requests. Results are cached, because a batch may repeat
one mistake ten thousand times. `steps` is always the path to a value in the request.
"""

from __future__ import annotations

import functools
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Any

import msgspec

from cluster.settings.file_env_and_flags import did_you_mean

PARTS_MAX = 6  # the most fields of an object that a hint lists
WORD_CHARACTERS_MAX = 32  # Longer names resemble no field and are slow to compare.

# Option names from other job queues (lower case, without `_`), mapped to our fields. The first
# field that the request type has is suggested.
FOREIGN_NAMES = {
    "args": ("payload",),
    "attempts": ("max_retries",),
    "backoff": ("retry",),
    "countdown": ("delay_seconds",),
    "cron": ("schedule",),
    "data": ("payload",),
    "eta": ("run_at",),
    "id": ("unique_key",),
    "interval": ("every_seconds",),
    "jobid": ("unique_key", "id"),
    "kwargs": ("payload",),
    "maxattempts": ("max_retries",),
    "params": ("payload",),
    "pattern": ("schedule",),
    "repeat": ("schedule",),
    "retries": ("max_retries",),
    "singletonkey": ("unique_key",),
    "task": ("name",),
    "tz": ("timezone",),
}
FIRST = " It does not count the first attempt."
REMARKS = {"attempts": FIRST, "maxattempts": FIRST}


@functools.lru_cache(maxsize=256)
def choices(kind: Any, steps: tuple[str, ...]) -> str:
    """Returns the allowed values at this path, as text."""
    texts: list[str] = []
    for place in _places(kind, steps):
        texts.extend(text for text in place.get("enum", ()) if text)
        if "maximum" in place:
            texts.append(f"{place['minimum']} to {place['maximum']}")
    return ", ".join(texts)


@functools.cache
def most_items(kind: Any) -> Mapping[str, int]:
    """Returns the maximum number of items for each field of `kind` that has such a limit."""
    found, info = dict[str, int](), msgspec.inspect.type_info(kind)
    for field in info.fields if isinstance(info, msgspec.inspect.StructType) else ():
        field_type = field.type
        for each in (
            field_type.types if isinstance(field_type, msgspec.inspect.UnionType) else (field_type,)
        ):
            most = getattr(each, "max_length", None)
            if most is not None and not isinstance(each, msgspec.inspect.StrType):
                found[field.encode_name] = most
    return found


@functools.lru_cache(maxsize=256)
def rule(kind: Any, steps: tuple[str, ...]) -> str:
    """Returns the description of the pattern that the value at this path must match."""
    return " ".join(
        each.get("description", each["pattern"])
        for place in _places(kind, steps)
        for each in (place, place.get("propertyNames", {}))
        if "pattern" in each
    )


def similar_field(kind: Any, steps: tuple[str, ...]) -> str:
    """Returns a `: did you mean ...?` hint for an unknown field, or "" if nothing is similar."""
    # The length is checked first, so that the cache never holds huge names.
    return "" if len(steps[-1]) > WORD_CHARACTERS_MAX else _similar_field(kind, steps)


def parts_of(kind: Any, steps: tuple[str, ...]) -> str:
    """Returns a hint that lists the fields of the object at this path, or "" if it has many."""
    names = _fields(kind, steps)
    return f": write one with {', '.join(names)}" if 0 < len(names) <= PARTS_MAX else ""


def response_only_fields(kind: Any, answer: Any, names: Container[str]) -> list[str]:
    """Returns those of `names` that are fields of the response type but not of the request type."""
    taken = _fields(kind, ())
    return [name for name in _fields(answer, ()) if name in names and name not in taken]


@functools.lru_cache(maxsize=256)
def _similar_field(kind: Any, steps: tuple[str, ...]) -> str:
    *parents, name = steps
    fields = _fields(kind, tuple(parents))
    word = name.lower()
    normalised = word.replace("_", "")
    meant = [field for field in FOREIGN_NAMES.get(normalised, ()) if field in fields]
    meant += [field for field in fields if field.startswith(f"{word}_")]  # delay: delay_seconds
    if meant:
        return f": did you mean {meant[0]}?{REMARKS.get(normalised, '')}"
    return did_you_mean(word, fields)


@functools.lru_cache(maxsize=64)
def _fields(kind: Any, steps: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(name for place in _places(kind, steps) for name in place.get("properties", ()))


def _places(kind: Any, steps: Iterable[str]) -> list[dict[str, Any]]:
    """Returns the schemas at this path. A union has several."""
    roots, parts = msgspec.json.schema_components((kind,), ref_template="{name}")
    places = _opened(roots, parts)
    for step in steps:
        places = _opened([inner for place in places for inner in _inside(place, step)], parts)
    return places


def _opened(schemas: Iterable[dict[str, Any]], parts: dict[str, Any]) -> list[dict[str, Any]]:
    """Returns the schemas together with the targets of their `$ref` and `anyOf`."""
    places = list(schemas)
    for place in places:  # The list grows during the loop.
        if "$ref" in place:
            places.append(parts[place["$ref"]])
        places.extend(place.get("anyOf", ()))
    return places


def _inside(place: dict[str, Any], step: str) -> Iterator[dict[str, Any]]:
    if step in place.get("properties", {}):
        yield place["properties"][step]
    elif isinstance(place.get("additionalProperties"), dict):  # any name, as in `metadata`
        yield place["additionalProperties"]
    elif isinstance(place.get("items"), dict):
        yield place["items"]
