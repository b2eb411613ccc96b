"""Describes the log and snapshot formats of each feature level, and reads the released ones.

Each line of `golden/released_formats.txt` has a feature level, a name and a definition. A release
closes its level by adding that level's lines:

    python tests/machine/released_formats.py

A field has the level that `ResourceType.later` gives it, or else the lowest level of a command or
table that can contain it. Releases up to level 13 declared no levels for the fields of rows.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from msgspec import NODEFAULT, Struct, inspect
from msgspec.structs import asdict

from cluster.machine import snapshot
from cluster.machine.commands import Batch
from cluster.machine.feature_level_support import BASE_LEVEL, COMMAND_LEVELS, FIELD_LEVELS, LEVELS
from cluster.machine.resource_types import RESOURCE_TYPES

FILE = Path(__file__).parent / "golden" / "released_formats.txt"
HOW_TO_ADD = """\
A released feature level is frozen, because its nodes would drop or refuse an addition.
* Give a new command, table, field or literal value the level {level}, in `later` of its resource
  type: `LEVEL_{level}: (NewCommand, NewTable, "Struct.field", "Struct.field=value")`. If that level
  does not exist yet, declare it in cluster/machine/base/feature_levels.py.
* Append a new field to the end of its struct, with a default.
* Do not change the type, bounds, default or position of a released field. Add another field.
* Edit {file} only if you renamed something and its encoding is the same.
See "Feature levels" in docs/understand/contribute.md."""


class Line(NamedTuple):
    level: int
    name: str
    definition: str

    def __str__(self) -> str:
        return f"{self.level} {self.name}: {self.definition}"


def released_lines() -> set[Line]:
    found = re.findall(r"^(\d+) (.+?): (.*)$", FILE.read_text(encoding="utf-8"), re.MULTILINE)
    return {Line(int(level), name, definition) for level, name, definition in found}


def current_lines() -> set[Line]:
    """Describes every level that this code knows."""
    tables = {
        table.section: resource_type.level_of(table)
        for resource_type in RESOURCE_TYPES
        for table in resource_type.tables
    }
    roots: list[tuple[int, str, Any]] = [
        (BASE_LEVEL, "entry", Batch),
        *((level, f"command {each.__name__}", each) for each, level in COMMAND_LEVELS.items()),
        *(
            (tables.get(section, BASE_LEVEL), f"table {section}", record)
            for section, record in snapshot.RECORD_TYPES.items()
        ),
    ]
    lines = {Line(level, "level", "exists") for level in LEVELS}
    waiting: dict[int, list[inspect.Type]] = {level: [] for level in sorted(LEVELS)}
    types = inspect.multi_type_info([root for _, _, root in roots])
    for (level, name, _), root in zip(roots, types, strict=True):
        lines.add(Line(level, name, _text(root)))
        waiting[level].append(root)
    described = set()
    for level, found in waiting.items():  # The lowest level that reaches a struct describes it.
        while found:
            for struct in _structs_in(found.pop()):
                if struct.cls not in described:
                    described.add(struct.cls)
                    for line, field_type in _lines_of(struct, level):
                        lines.add(line)
                        waiting[line.level] += field_type
    return lines


def _lines_of(struct: Any, level: int) -> Iterator[tuple[Line, list[inspect.Type]]]:
    """Yields each line of a struct, with the types that it refers to."""
    owner = _name(struct)
    shape = "array" if getattr(struct, "array_like", True) else "map"
    tag = getattr(struct, "tag", None)
    yield Line(level, owner, shape if tag is None else f"{shape} with the tag {tag!r}"), []
    for position, field in enumerate(struct.fields):
        name = f"{owner}.{field.name}"
        own_level = max(level, FIELD_LEVELS.get(name, 0))
        later = {
            value: FIELD_LEVELS[f"{name}={value}"]
            for each in getattr(field.type, "types", [getattr(field.type, "item_type", field.type)])
            for value in getattr(each, "values", ())
            if f"{name}={value}" in FIELD_LEVELS
        }
        for value, value_level in later.items():
            yield Line(max(own_level, value_level), f"{name}={value}", "allowed"), []
        place = position if shape == "array" else field.encode_name
        definition = "Command" if name == "Batch.commands" else _text(field.type, {*later})
        if not field.required:
            is_made = field.default is NODEFAULT
            definition += f" = {_value(field.default_factory() if is_made else field.default)}"
        inner = [] if name == "Batch.commands" else [field.type]
        yield Line(own_level, name, f"[{place}] {definition}"), inner


def _name(struct: Any) -> str:
    return str(struct.cls.__name__)


def _structs_in(part: Any) -> Iterator[Any]:
    if hasattr(part, "fields"):
        yield part
    elif isinstance(part, inspect.Type | tuple):
        for inner in part if isinstance(part, tuple) else asdict(part).values():
            yield from _structs_in(inner)


def _text(part: Any, later_values: set[Any] | None = None) -> str:
    """Describes a type with its bounds and allowed values, but a struct only by its name."""
    if hasattr(part, "fields"):
        return _name(part)
    if isinstance(part, inspect.UnionType):
        return " | ".join(sorted(_text(each, later_values) for each in part.types))
    if isinstance(part, inspect.LiteralType):
        return f"one of {sorted({*part.values} - (later_values or set()), key=repr)}"
    if isinstance(part, inspect.EnumType):
        return f"one of {sorted((each.value for each in part.cls), key=repr)}"
    if isinstance(part, inspect.CustomType):
        return _name(part)
    if isinstance(part, inspect.Metadata):
        return _text(part.type, later_values)
    if isinstance(part, tuple):
        return ", ".join(map(_text, part))
    if not isinstance(part, inspect.Type):
        return repr(part)
    details = [
        _text(value, later_values) if "type" in key else f"{key}={value!r}"
        for key, value in asdict(part).items()
        if value is not None
    ]
    kind = type(part).__name__.removesuffix("Type").lower()
    return f"{kind}({', '.join(details)})" if details else kind


def _value(default: Any) -> str:
    """Describes a default, in a way that stays the same when its struct gets another field."""
    if not isinstance(default, Struct):
        return repr(default)
    usual = dict(zip(default.__struct_fields__[::-1], default.__struct_defaults__[::-1]))  # noqa: B905
    given = {key: value for key, value in asdict(default).items() if usual.get(key, ...) != value}
    return f"{type(default).__name__}({', '.join(f'{k}={_value(v)}' for k, v in given.items())})"


def changes_to_released_levels() -> str:
    """Returns what this code has changed at released levels, and what to do about it, or ""."""
    released = released_lines()
    last = max(line.level for line in released)
    current = {line for line in current_lines() if line.level <= last}
    changes = [
        f"{'added:  ' if line in current else 'removed:'} {line}"
        for line in sorted(current ^ released, key=lambda line: (line.name, line in current))
    ]
    advice = HOW_TO_ADD.format(level=last + 1, file=FILE.name)
    return "\n".join([*changes, advice]) if changes else ""


def close_newest_level() -> None:
    if FILE.exists() and (changes := changes_to_released_levels()):
        raise SystemExit(changes)
    FILE.write_text("".join(f"{line}\n" for line in sorted(current_lines())), encoding="utf-8")


if __name__ == "__main__":
    close_newest_level()
