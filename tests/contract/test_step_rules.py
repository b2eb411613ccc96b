"""The OpenAPI document and the node agree on which handlers and teardowns are valid."""

from itertools import product
from typing import Any

import pytest
from msgspec import json

from quorate.wire.workflows import StepRequest

jsonschema = pytest.importorskip("jsonschema")

EDGES: list[dict[str, Any]] = [
    {},
    *({"on": on} for on in ("success", "failure", "ended")),
    {"at_least": 1},
    {"when": {"op": "==", "value": 1}},
    {"when": None, "at_least": None},
]
CHOICES: list[list[dict[str, Any]]] = [
    [{}, {"after": []}, *({"after": ["a", {"step": "b", **edge}]} for edge in EDGES)],
    [{}, {"teardown_of": None}, {"teardown_of": []}],
    [{}, {"handles_failure": False}, {"handles_failure": True}],
    [{"join": "all", "undo": None}, {"join": 1}, {"each": []}, {"undo": {"name": "undo"}}],
]


def test_the_schema_of_a_step_has_the_rules_of_handlers_and_teardowns() -> None:
    schema = jsonschema.Draft202012Validator({"allOf": StepRequest.RULES.schemas(StepRequest)})
    verdicts = set()
    for parts in product(*CHOICES):
        step = {"id": "c", "name": "c"} | {k: v for part in parts for k, v in part.items()}
        violation = StepRequest.RULES.broken(json.decode(json.encode(step), type=StepRequest))
        assert schema.is_valid(step) == (violation is None), step
        verdicts.add(violation and violation[0])
    assert verdicts == {None, "/after", "/teardown_of", "/handles_failure"}
