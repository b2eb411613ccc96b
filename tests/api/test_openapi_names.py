"""Tests the names, patterns and sizes of the schemas in the OpenAPI document."""

import json
import math
import re
from typing import Any

import pytest
from api_fakes import Api
from jsonschema import Draft202012Validator
from msgspec import defstruct

from cluster.api.openapi import schemas_of
from tests.api import openapi_document


@pytest.fixture(scope="module")
def document() -> dict[str, Any]:
    return openapi_document.document()


def parameters(document: Any, method: str, path: str) -> dict[str, Any]:
    return {each["name"]: each["schema"] for each in document["paths"][path][method]["parameters"]}


def component(document: Any, schema: Any) -> Any:
    return document["components"]["schemas"][schema["$ref"].rpartition("/")[2]]


def test_each_diff_has_its_own_parameters(document: Any) -> None:
    of_schedule = parameters(document, "post", "/v1/schedules/{schedule_id}/diff")
    assert "count" in of_schedule
    assert "before" not in of_schedule
    assert "before" in parameters(document, "get", "/v1/templates/{name}/diff")


@pytest.mark.parametrize(
    ("method", "path", "field"),
    [("post", "/v1/workers/release", "worker_id"), ("get", "/v1/jobs/{job_id}/steps", "began")],
)
def test_each_list_has_its_own_items(document: Any, method: str, path: str, field: str) -> None:
    answer = document["paths"][path][method]["responses"]["200"]["content"]["application/json"]
    items = component(document, answer["schema"])["properties"]["items"]["items"]
    assert field in component(document, items)["properties"]


def test_two_classes_of_one_name_are_refused() -> None:
    twins = [defstruct("Twin", [(name, int)], module=name) for name in ("one", "other")]
    with pytest.raises(ValueError, match="both called Twin"):
        schemas_of(twins)


@pytest.mark.parametrize(
    ("method", "path", "name", "good", "bad"),
    [
        ("get", "/v1/jobs", "description", "\u65e5\u672c", "*"),
        ("get", "/v1/dlq", "description", "* a", "- -"),
        ("get", "/v1/schedules/{schedule_id}/dates", "from", "2027-01-31", "2027"),
        ("get", "/v1/schedules/{schedule_id}/dates", "to", "2027-01-31T08:00:00Z", "2027-13-01"),
        ("put", "/v1/templates/{name}/tags/{tag}", "tag", "v2027", "2027"),
    ],
)
def test_patterns_say_what_the_node_refuses(
    document: Any, method: str, path: str, name: str, good: str, bad: str
) -> None:
    pattern = parameters(document, method, path)[name]["pattern"]
    assert re.search(pattern, good)
    assert not re.search(pattern, bad)


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/jobs", {"locks": ["NAME"]}),
        ("/v1/jobs", {"keys": {"NAME": "a"}}),
        ("/v1/jobs", {"keys": {"a": "NAME"}}),
        ("/v1/jobs", {"requires": {"NAME": "a"}}),
        ("/v1/jobs", {"avoids": {"a": "NAME"}}),
        ("/v1/jobs", {"resources": {"NAME": 1}}),
        ("/v1/jobs", {"release": "NAME"}),
        ("/v1/workflows", {"steps": [{"id": "a", "wait_for": {"event": "NAME"}}]}),
    ],
)
async def test_the_schema_says_which_names_a_body_refuses(
    document: Any, api: Api, path: str, body: Any
) -> None:
    schema = document["paths"][path]["post"]["requestBody"]["content"]["application/json"]["schema"]
    validator = Draft202012Validator({**schema, "components": document["components"]})
    for name, is_valid in (("a b", True), (" a", False), ("a\\tb", False)):
        request = {"name": "t", **json.loads(json.dumps(body).replace("NAME", name))}
        assert ((await api("POST", path, request)).status < 300) == is_valid
        assert validator.is_valid(request) == is_valid


async def test_the_schema_says_which_event_names_a_rule_may_have(document: Any, api: Api) -> None:
    content = document["paths"]["/v1/rules/{name}"]["put"]["requestBody"]["content"]
    schema = content["application/json"]["schema"]
    validator = Draft202012Validator({**schema, "components": document["components"]})
    longest = "n" * 128
    valid = ["a", "a b", "*", "a *", longest, f"{longest}*"]
    for event in (*valid, " a", "a ", " *", "a\tb", "a*b", f"{longest}n", f"{longest}n*"):
        request = {"event": event, "job": {"name": "t"}}
        status = (await api("PUT", "/v1/rules/r", request)).status
        assert status == (200 if event in valid else 422), event
        assert validator.is_valid(request) == (event in valid), event


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [("POST", "/v1/events/NAME", {}), ("PUT", "/v1/limits/customer/NAME", {"concurrency": 1})],
)
async def test_a_name_in_a_path_may_have_braces(
    api: Api, method: str, path: str, body: Any
) -> None:
    answer = await api(method, path.replace("NAME", "a%7Bb%7D"), body)
    assert answer.status < 300, answer
    assert "a{b}" in str(answer)


def test_no_request_expands_to_a_huge_union(document: Any) -> None:
    """TypeScript multiplies the alternatives of all rules, and gives up at several thousand."""
    sizes = {
        name: math.prod(len(rule.get("anyOf", [rule])) for rule in schema.get("allOf", ()))
        for name, schema in document["components"]["schemas"].items()
    }
    assert sizes["JobRequest"] > 1
    assert {name: size for name, size in sizes.items() if size > 256} == {}


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("put", "/v1/rules/{name}", {"event": "e", "job": {"name": "t"}}),
        ("put", "/v1/hooks/{name}", {"sender": "token", "secret": "x" * 8, "job": {"name": "t"}}),
        ("post", "/v1/events/{name}", {}),
    ],
)
async def test_the_longest_name_is_that_of_the_schema(
    document: Any, api: Api, method: str, path: str, body: Any
) -> None:
    name = "n" * parameters(document, method, path)["name"]["maxLength"]
    assert (await api(method.upper(), path.format(name=name), body)).status < 300
    assert (await api(method.upper(), path.format(name=f"{name}n"), body)).status == 422


async def test_an_idempotency_key_is_checked_even_if_the_request_needs_none(
    document: Any, api: Api
) -> None:
    key = "k" * parameters(document, "post", "/v1/jobs/cancel")["Idempotency-Key"]["maxLength"]
    for each, status in ((key, 200), (f"{key}k", 422)):
        answer = await api("POST", "/v1/jobs/cancel", {"ids": ["1"]}, Idempotency_Key=each)
        assert answer.status == status, answer


def test_only_the_route_that_sends_preference_applied_lists_it(document: Any) -> None:
    paths = document["paths"]
    assert [path for path in paths if "Preference-Applied" in json.dumps(paths[path])] == [
        "/v1/jobs/batch"
    ]
