"""Tests that a cross-field rule's check agrees with the JSON schema generated from the rule."""

from itertools import product
from typing import Any

import msgspec
import pytest
from msgspec import UNSET, Raw, Struct, UnsetType
from openapi_schema_validator import OAS31Validator

from quorate.wire.cross_field_rules import (
    FieldRule,
    FieldRules,
    at_least_one,
    exactly_one,
    excludes_others,
    matches_pattern,
    nested_rules,
    not_both,
    only_with,
)


class Said(Struct, forbid_unknown_fields=True, omit_defaults=True):
    number: int | None = None
    text: str | None = None
    payload: Raw | UnsetType = UNSET
    switch: bool = False
    times: int = 3


VALUES: dict[str, tuple[Any, ...]] = {
    "number": (None, 0, 5),
    "text": (None, "", "a"),
    "payload": (None, {"a": 1}),
    "switch": (False, True),
    "times": (3, 0),
}
RULES = {
    "exactly_one": exactly_one("number", "text", "payload", "switch"),
    "any_given": at_least_one("text", "payload", "switch"),
    "not_both": not_both("number", "payload"),
    "not_both, a switch": not_both("text", "switch"),
    "needs": only_with("number", "text"),
    "needs, a switch": only_with("switch", "payload"),
    "needs it to be on": only_with("payload", "switch"),
    "alone": excludes_others("text", "number", message="leave this out"),
}


def bodies() -> list[dict[str, Any]]:
    """Returns every combination of `VALUES`, in which each field may also be omitted."""
    ways = [[{}, *({name: value} for value in values)] for name, values in VALUES.items()]
    return [{k: v for part in parts for k, v in part.items()} for parts in product(*ways)]


@pytest.mark.parametrize("rule", RULES.values(), ids=RULES)
def test_the_check_refuses_what_the_schema_refuses(rule: FieldRule) -> None:
    (schema,) = FieldRules(rule).schemas(Said)
    validator, refused, judged = OAS31Validator(schema), 0, bodies()
    for body in judged:
        said = msgspec.json.decode(msgspec.json.encode(body), type=Said)
        broken = FieldRules(rule).broken(said)
        assert validator.is_valid(body) == (broken is None), body
        refused += broken is not None
    assert 0 < refused < len(judged)


@pytest.mark.parametrize(
    ("rules", "schema_count"),
    [
        ([not_both("text", name) for name in ("number", "payload", "switch")], 1),
        ([not_both("number", "text"), only_with("text", "switch")], 1),
        ([only_with("number", "text"), only_with("switch", "text")], 1),
        ([only_with("text", "number"), only_with("text", "switch")], 1),
        ([not_both("text", "number"), only_with("text", "number")], 2),
        ([not_both("text", "number"), not_both("switch", "payload")], 2),
        ([at_least_one("text", "number", "switch"), at_least_one("text", "payload")], 2),
    ],
)
def test_merged_schemas_refuse_what_the_checks_refuse(
    rules: list[FieldRule], schema_count: int
) -> None:
    combined = FieldRules(*rules)
    schemas = combined.schemas(Said)
    assert len(schemas) == schema_count
    validator = OAS31Validator({"allOf": schemas})
    for body in bodies():
        request = msgspec.json.decode(msgspec.json.encode(body), type=Said)
        assert validator.is_valid(body) == (combined.broken(request) is None), body


def test_refusals_point_to_a_field_and_say_what_to_do() -> None:
    given = Said(number=0, text="a")
    assert exactly_one("number", "text").broken(Said()) == (
        "/number",
        "give exactly one of number and text",
    )
    assert exactly_one("number", "text").broken(given) == (
        "/text",
        "give exactly one of number and text",
    )
    assert at_least_one("number", "text").broken(Said()) == (
        "",
        "name at least one of number, text",
    )
    assert not_both("text", "number").broken(given) == ("/text", "give text or number, not both")
    assert only_with("number", "switch").broken(given) == (
        "/number",
        "this field can only be used together with `switch`",
    )


class Whole(Struct):
    RULES = FieldRules(
        nested_rules("part"), nested_rules("parts"), matches_pattern("name", "^[a-z]+$", "letters.")
    )

    name: str | None = None
    part: Part | None = None
    parts: list[Part] | None = None


class Part(Struct):
    RULES = FieldRules(not_both("a", "b"))

    a: int | None = None
    b: int | None = None


def test_nested_rules_report_the_path_of_the_nested_field() -> None:
    good, bad = Part(1), Part(1, 2)
    assert Whole.RULES.broken(Whole("a", good, [good, good])) is None
    assert Whole.RULES.broken(Whole("a", bad)) == ("/part/a", "give a or b, not both")
    assert Whole.RULES.broken(Whole("a", None, [good, bad])) == (
        "/parts/1/a",
        "give a or b, not both",
    )
    assert Whole.RULES.broken(Whole("A")) == (
        "/name",
        "this value does not have the required format: letters.",
    )
