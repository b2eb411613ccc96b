"""Tests that the OpenAPI schema of workflow steps allows exactly the steps that the API accepts."""

from typing import Any

import pytest
from api_fakes import Api
from openapi_schema_validator import OAS31Validator

INNER = [{"id": "b", "name": "t"}]
WAIT = {"seconds": 5}
EVENT = {"event": "paid", "timeout_seconds": 5}


@pytest.mark.parametrize(
    "step",
    [
        {"name": "t"},
        {"command": "true"},
        {"workflow": INNER},
        {"workflow": INNER, "payload": 1, "priority": 2, "keys": {"a": "b"}, "max_retries": 3},
        {"wait_for": WAIT, "queue": "mail", "keys": {}, "workflow": None},
        {"wait_for": EVENT},
    ],
)
async def test_steps_of_the_document_are_taken(api: Api, step: dict[str, Any]) -> None:
    assert await judged(api, step) == (True, 201)


@pytest.mark.parametrize(
    "step",
    [
        {},
        {"name": "t", "workflow": INNER},
        {"workflow": INNER, "queue": "mail"},
        {"workflow": INNER, "max_retries": 2},
        {"workflow": INNER, "wait_for": WAIT},
        {"name": "t", "wait_for": WAIT},
        {"wait_for": WAIT, "payload": None},
        {"wait_for": WAIT, "priority": 2},
        {"wait_for": WAIT, "keys": {"a": "b"}},
        {"wait_for": WAIT, "each": [1]},
        {"wait_for": WAIT, "tags": []},
        {"wait_for": {}},
        {"wait_for": {**WAIT, **EVENT}},
        {"wait_for": {**WAIT, "timeout_seconds": 5}},
    ],
)
async def test_steps_against_the_document_are_refused(api: Api, step: dict[str, Any]) -> None:
    assert await judged(api, step) == (False, 422)


async def judged(api: Api, step: dict[str, Any]) -> tuple[bool, int]:
    """Returns whether the schema allows the step, and the status with which the API responds."""
    step = {"id": "a", **step}
    components = (await api.get("/openapi.json"))["components"]
    schema = {"$ref": "#/components/schemas/StepRequest", "components": components}
    answer = await api("POST", "/v1/workflows", {"name": "w", "steps": [step]})
    return OAS31Validator(schema).is_valid(step), answer.status
