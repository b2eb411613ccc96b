"""/v1/templates: input at the limits, and what a key that may not see payloads can read."""

import json
import tracemalloc
from typing import Any

import pytest
from api_fakes import Api
from tenants_rig import Tenants

P = {"$param": "p"}
T = "/v1/templates/t"


def nested(depth: int, value: Any = 1) -> Any:
    for _ in range(depth):
        value = [value]
    return value


def workflow(*steps: Any) -> dict[str, Any]:
    return {"workflow": {"name": "w", "steps": list(steps)}}


@pytest.mark.parametrize("verb", ["preview", "submit"])
@pytest.mark.parametrize(
    "template",
    [
        {"job": {"name": "t", "payload": [P] * 4_000}},
        {"job": {"command": [P] * 4_000}},
        {"schedule": {"name": "t", "every_seconds": 60, "payload": [P] * 4_000}},
        workflow(*({"id": f"s{n}", "name": "t", "payload": P} for n in range(500))),
    ],
    ids=["payload", "command", "schedule", "workflow"],
)
async def test_a_repeated_parameter_is_refused_before_the_request_is_built(
    api: Api, template: Any, verb: str
) -> None:
    assert (await api("PUT", T, {**template, "parameters": {"p": {}}})).status == 200
    assert (await api("POST", f"{T}/{verb}", {"parameters": {"p": "x"}})).status < 300
    tracemalloc.start()
    try:
        refused = await api("POST", f"{T}/{verb}", {"parameters": {"p": "x" * 25_000}})
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (refused.status, refused.pointer) == (413, "/parameters/p")
    assert peak < 5 << 20


@pytest.mark.parametrize("parameter", [{"default": "x" * 25_000}, {"min_length": 1_000_000}])
async def test_examples_are_bounded_like_values(api: Api, parameter: Any) -> None:
    body = {"job": {"name": "t", "payload": [P] * 4_000}, "parameters": {"p": parameter}}
    assert (await api("PUT", T, body)).status == 413


@pytest.mark.parametrize(
    ("body", "pointer"),
    [
        ({"job": {"name": "t", "payload": nested(330)}}, "/job"),
        ({"job": {"name": "t"}, "parameters": {"p": {"type": "any", "default": nested(600)}}},
         "/parameters"),
        ({"job": P, "parameters": {"p": {}}}, "/job"),
        ({"workflow": {"$value": 1}}, "/workflow"),
        ({"job": {"name": "t"}, "if_version": 2**31}, "/if_version"),
        ({"job": {"name": "t"}, "source": "\0"}, "/source"),
        ({"job": {"name": "t"}, "source": "2"}, "/source"),
    ],
)  # fmt: skip
async def test_bad_templates_are_refused_and_not_stored(api: Api, body: Any, pointer: str) -> None:
    refused = await api("PUT", T, json.dumps(body).encode())
    assert (refused.status, refused.pointer) == (422, pointer)
    assert (await api("GET", T)).status == 404


async def test_the_deepest_template_works_with_every_route(tenants: Tenants) -> None:
    viewer = await tenants.key("red", role="viewer")
    for leaf in (1, P):
        body = {"job": {"name": "t", "payload": nested(298, leaf)}}
        body["parameters"] = {"p": {"type": "any"}}
        assert (await tenants("red", "PUT", T, body)).status == 200
    assert (await tenants("red", "POST", f"{T}/submit", {"parameters": {"p": 1}})).status == 201
    deep = {"parameters": {"p": nested(800)}}
    assert (await tenants("red", "POST", f"{T}/submit", deep)).status == 422
    assert (await tenants.api("GET", f"{T}/diff", **viewer)).status == 200
    back = await tenants("red", "POST", f"{T}/activate", {"version": 1, "pending": True})
    assert back.json["jobs_changed"] == 1


async def test_a_whole_definition_may_come_from_an_object_parameter(api: Api) -> None:
    said = {"name": "t", "every_seconds": 60}
    for text in ("one", "two"):
        parameters = {"p": {"type": "object", "default": said, "description": text}}
        assert (await api("PUT", T, {"schedule": P, "parameters": parameters})).status == 200
        assert (await api("POST", f"{T}/submit", {})).status == 201
    back = await api("POST", f"{T}/activate", {"version": 1, "pending": True})
    assert back.json["left_count"] == 1


async def test_a_workflow_that_waits_or_nests_can_be_a_template(api: Api) -> None:
    inner = [{"id": "w", "wait_for": {"event": "go"}}, {"id": "j", "name": "t"}]
    body = workflow({"id": "a", "wait_for": {"seconds": 5}}, {"id": "b", "workflow": inner})
    assert (await api("PUT", T, body)).status == 200
    made = await api("POST", f"{T}/preview", {})
    assert made.json["request"]["steps"][1]["workflow"][1]["tags"] == ["template:t@1"]
    assert (await api("POST", f"{T}/submit", {})).status == 201


@pytest.mark.parametrize("length", [117, 118, 128])
async def test_long_names_run_and_their_jobs_follow_a_rollback(api: Api, length: int) -> None:
    paths = [f"/v1/templates/{'n' * (length - 1)}{last}" for last in "ab"]
    for path in paths:
        for version in range(1, 11):
            await api("PUT", path, {"job": {"name": "t", "payload": version}})
        assert (await api("POST", f"{path}/submit", {})).status == 201
    back = await api("POST", f"{paths[0]}/activate", {"version": 1, "pending": True})
    assert back.json["jobs_changed"] == 1


async def test_names_and_tags_are_printable(api: Api) -> None:
    body = {"job": {"name": {"$param": "p"}}, "parameters": {"p": {}}}
    assert (await api("PUT", "/v1/templates/a%00", body)).status == 422
    assert (await api("PUT", T, body)).status == 200
    for tag in ("a%00", "2027"):
        assert (await api("PUT", f"{T}/tags/{tag}", {"version": 1})).status == 422
    assert (await api("POST", f"{T}/preview", {"parameters": {"p": "\0"}})).status == 422
    schedule = {"name": "\0", "every_seconds": 60}
    assert (await api("POST", "/v1/schedules/preview", schedule)).pointer == "/name"


SECRET = "hunter2"
LINE = f"curl -u name:{SECRET}"


WITH_SECRET = [
    {"job": {"command": LINE}},
    {"job": {"command": {"$value": ["curl", SECRET]}}},
    {"job": {"name": "t", "on_failure": {"command": LINE}}},
    {"job": {"command": P}, "parameters": {"p": {"default": LINE}}},
    {"job": {"command": P}, "parameters": {"p": {"example": LINE, "choices": [LINE]}}},
    {"job": {"name": "t"}, "parameters": {"p": {"type": "any", "default": {"field": [LINE]}}}},
    {"schedule": {"command": LINE, "every_seconds": 60}},
    workflow({"id": "a", "command": LINE}, {"id": "b", "name": "t", "each": [SECRET]}),
]


async def test_a_viewer_sees_nothing_that_becomes_a_payload(tenants: Tenants) -> None:
    viewer = await tenants.key("red", role="viewer")
    for number, template in enumerate(WITH_SECRET):
        url = f"{T}{number}"
        changed = json.loads(json.dumps(template).replace(SECRET, f"{SECRET}b"))
        for body in ({"job": {"name": "first"}}, template, changed):
            assert (await tenants("red", "PUT", url, body)).status == 200
        assert SECRET.encode() in (await tenants("red", "GET", url)).raw
        for method, path, body in [
            ("GET", url, None),
            ("GET", f"{url}/diff", None),
            ("GET", f"{url}/diff?before=1&after=2", None),
            ("GET", f"{url}/diff?before=2&after=1", None),
            ("POST", f"{url}/plan", {"job": {"name": "other"}}),
            ("POST", f"{url}/preview", {}),
            ("POST", f"{url}/preview", {"parameters": {"p": "guess"}}),
        ]:
            answer = await tenants.api(method, path, body, **viewer)
            assert answer.status == 200 or (answer.status == 422 and "preview" in path)
            assert SECRET.encode() not in answer.raw, (path, template)
        assert (await tenants.api.get(f"{url}/diff", **viewer))["changes"]
    listed = await tenants.api.get("/v1/templates", **viewer)
    assert len(listed["items"]) == len(WITH_SECRET)
    assert SECRET not in json.dumps(listed)
