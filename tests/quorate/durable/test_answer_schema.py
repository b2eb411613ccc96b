"""Tests that answers to questions are validated against the schema of the expected type."""

import dataclasses
import enum
import sys
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any, Literal

import msgspec
import pytest
from msgspec import Meta

from quorate.application.durable.questions import _schema_of
from quorate.wire.question_answer_validation import (
    SchemaViolation,
    find_schema_violation,
    unsupported_feature,
)


class Way(enum.Enum):
    CARD = "card"
    CASH = "cash"


@dataclasses.dataclass
class Refund:
    ok: bool
    amount: Decimal | None = None
    way: Way = Way.CARD
    inner: list[Refund] = dataclasses.field(default_factory=list)


def schema(kind: Any) -> Any:
    return msgspec.json.decode(_schema_of(kind))


@pytest.mark.parametrize(
    ("kind", "value", "place", "text"),
    [
        (bool, 1, "", "true or false, not 1"),
        (int, True, "", "a whole number, not true"),
        (float, 3, None, ""),
        (Literal["a", "b"], "c", "", 'one of "a", "b", not "c"'),
        (Annotated[int, Meta(ge=1, le=5)], 9, "", "a number up to 5, not 9"),
        (Annotated[str, Meta(min_length=1)], "", "", '1 or more characters, not ""'),
        (Annotated[datetime, Meta(tz=True)], "soon", "", "a time like"),
        (tuple[int, str], [1, 2], "/1", "a text, not 2"),
        (dict[str, int], {"a/b": None}, "/a~1b", "a whole number, not null"),
        (Refund, [], "", "an object with ok, not []"),
        (Refund, {}, "/ok", "this is missing"),
        (Refund, {"ok": True, "way": "x"}, "/way", 'one of "card", "cash", not "x"'),
        (Refund, {"ok": True, "amount": "x"}, "/amount", "a decimal number as text or null"),
        (Refund, {"ok": True, "inner": [{"ok": 0}]}, "/inner/0/ok", "true or false, not 0"),
        (Refund, {"ok": True, "inner": [{"ok": True, "amount": "1.5"}]}, None, ""),
    ],
)
def test_a_mismatch_is_reported_with_its_json_pointer(
    kind: Any, value: Any, place: str | None, text: str
) -> None:
    found = find_schema_violation(schema(kind), value)
    assert (found and found.pointer) == place
    assert text in (found.text if found else "")


def test_types_of_pydantic() -> None:
    pydantic = pytest.importorskip("pydantic")

    class Order(pydantic.BaseModel):  # type: ignore[name-defined, misc]
        sum: Decimal
        count: int = pydantic.Field(default=1, ge=1)

    assert find_schema_violation(schema(Order), {"sum": "1.50"}) is None
    assert find_schema_violation(schema(Order), {"sum": "1.50", "count": 0}) == SchemaViolation(
        "/count", "expected a number of at least 1, not 0"
    )
    assert find_schema_violation(schema(Order | None), None) is None


@pytest.mark.parametrize("kind", [bytes, datetime, Annotated[str, Meta(pattern="^a")]])
def test_types_that_cannot_be_validated_are_refused(kind: Any) -> None:
    with pytest.raises(TypeError):
        _schema_of(kind)


@pytest.mark.parametrize(
    "given",
    [
        {"$ref": "#/$defs/x"}, {"$ref": "http://a/b"}, {"type": "file"}, {"enum": 5}, {"items": 5},
        {"properties": {"a": 5}}, {"format": "email"}, {"type": 5}, 5, None,
    ],
)  # fmt: skip
def test_invalid_schemas_are_detected(given: Any) -> None:
    assert unsupported_feature(given)


def test_validation_gives_up_on_an_endlessly_recursive_schema() -> None:
    for endless in ({"$ref": "#"}, {"anyOf": [{"$ref": "#"}, {"$ref": "#"}]}):
        assert unsupported_feature(endless) == ""
        assert "nested too deeply" in str(find_schema_violation(endless, 1))


MANY = list(range(5_000))


@pytest.mark.parametrize(
    ("part", "item"),
    [
        ({"enum": MANY}, 4_999),
        ({"enum": [[n] for n in MANY]}, [4_999]),
        ({"required": ["a"] * 5_000}, {"a": 1}),
        ({"properties": dict.fromkeys(map(str, MANY), True)}, {}),
        ({"type": ["null"] * 4_000 + ["integer"]}, 1),
    ],
    ids=["choices", "lists as choices", "required", "properties", "types"],
)
def test_a_long_schema_and_a_long_answer_do_not_multiply(part: Any, item: Any) -> None:
    schema, lines = {"type": "array", "items": part}, 0

    def count(frame: Any, event: str, argument: Any) -> Any:
        nonlocal lines
        lines += 1
        return count

    assert find_schema_violation(schema, [item]) is None
    before = sys.gettrace()
    sys.settrace(count)
    try:
        found = find_schema_violation(schema, [item] * 50_000)
    finally:
        sys.settrace(before)
    assert found is not None
    assert "too long" in found.text
    assert lines < 1_000_000


@pytest.mark.parametrize(
    "schema", [{"required": [[]]}, {"format": []}, {"$ref": "#/$defs/a", "$defs": []}]
)
def test_parts_of_the_wrong_shape_are_refused(schema: Any) -> None:
    assert unsupported_feature(schema)


def test_an_answer_to_a_stored_schema_of_the_wrong_shape_is_refused() -> None:
    assert find_schema_violation({"required": [[]]}, {}) is not None
