"""Compares the verdict on two schemas with what decoding does to values of the old type."""

from dataclasses import dataclass, make_dataclass
from datetime import date
from itertools import product
from typing import Annotated, Any, Literal

import msgspec
import pytest

from cluster.actors.applications.schema_comparison import SchemaComparer
from quorate.application.arguments.json_schemas import schema_of


@dataclass
class Tree:
    children: list[Tree]
    size: int


@dataclass
class WiderTree:
    size: float
    children: list[WiderTree]


# Each type, with values that tell it from the others.
SAMPLES: list[tuple[Any, list[Any]]] = [
    (Any, [1, "a", None, [None], {"z": None}]),
    (int, [-1, 7]),
    (Annotated[int, msgspec.Meta(ge=0)], [0, 7]),
    (Annotated[int, msgspec.Meta(ge=5)], [5]),
    (float, [1.5]),
    (bool, [True]),
    (int | None, [-1, None]),
    (int | str, [-1, "z"]),
    (str, ["z"]),
    (date, ["2026-01-01"]),
    (Literal["a"], ["a"]),
    (Literal["a", "b"], ["a", "b"]),
    (list, [[], [None]]),
    (list[int], [[], [1]]),
    (tuple[int, int], [[1, 2]]),
    (tuple[int, str], [[1, "a"]]),
    (dict, [{}, {"z": None}]),
    (dict[str, Any], [{}, {"z": None}]),
    (dict[str, int], [{}, {"z": 1}]),
    (make_dataclass("Box", [("a", int)]), [{"a": 1}]),
    (make_dataclass("Box", [("a", int), ("b", int)]), [{"a": 1, "b": 2}]),
    (make_dataclass("Box", [("a", int), ("b", int, 0)]), [{"a": 1}, {"a": 1, "b": 2}]),
    (Tree, [{"children": [{"children": [], "size": 1}], "size": 1}]),
    (WiderTree, [{"children": [], "size": 1.5}]),
]


def survives(value: Any, kind: Any) -> bool:
    try:
        decoded = msgspec.json.decode(msgspec.json.encode(value), type=kind)
    except msgspec.ValidationError:
        return False
    return not isinstance(value, dict) or value.keys() <= msgspec.to_builtins(decoded).keys()


def test_a_schema_is_as_wide_exactly_if_all_values_survive() -> None:
    rows = [(kind, msgspec.json.encode(schema_of(kind)), values) for kind, values in SAMPLES]
    for (kind, new, _), (_, old, values) in product(rows, repeat=2):
        expected = all(survives(each, kind) for each in values)
        assert SchemaComparer().is_as_wide(new, old) == expected, (new, old)


@pytest.mark.parametrize(
    "text",
    [
        b"5",
        b'{"$ref": "#/$defs/missing"}',
        b'{"$ref": "#/$defs/a", "$defs": {"a": {"$ref": "#/$defs/a"}}}',
        b'{"anyOf": 1}',
        b'{"enum": [[]]}',
    ],
)
def test_a_malformed_schema_counts_as_a_change(text: bytes) -> None:
    assert not SchemaComparer().is_as_wide(text, b'{"type": "integer"}')
    assert not SchemaComparer().is_as_wide(b'{"type": "integer"}', text)
