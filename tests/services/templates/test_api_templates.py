"""Tests /v1/templates: versions, submissions from templates, and invalid input."""

from typing import Any

import pytest
from api_fakes import Api

REPORT: dict[str, Any] = {
    "job": {"name": "report", "payload": {"day": {"$param": "day"}}, "priority": 5},
    "parameters": {"day": {"type": "date"}, "pages": {"type": "integer", "default": 3}},
}


async def test_equal_content_is_one_version(api: Api) -> None:
    first = (await api("PUT", "/v1/templates/report", REPORT)).json
    again = {name: REPORT[name] for name in reversed(REPORT)}
    again["job"] = {"payload": {"day": {"$param": "day"}}, "name": "report"}
    again["job"] |= {"priority": 5, "on_conflict": "return"}  # "return" is the default
    assert (await api("PUT", "/v1/templates/report", again)).json == first
    bad = {**REPORT, "job": {**REPORT["job"], "name": "reprot"}, "reason": "faster"}
    assert (await api("PUT", "/v1/templates/report", bad)).json["active_version"] == 2
    back = {"version": 1, "reason": "nobody has this task", "if_version": 2}
    assert (await api("POST", "/v1/templates/report/activate", back)).json["active_version"] == 1
    assert (await api("POST", "/v1/templates/report/activate", back)).status == 412
    history = await api.get("/v1/templates/report/history")
    assert [each["version"] for each in history["versions"]] == [2, 1]
    assert [(each["version"], each["reason"]) for each in history["activations"]] == [
        (1, "nobody has this task"), (2, "faster"), (1, ""),
    ]  # fmt: skip


async def test_null_is_a_value_where_it_is_the_default(api: Api) -> None:
    pages = {"pages": {"type": "integer", "default": None}}
    job = {"name": "t", "payload": [{"$param": "pages"}]}
    assert (
        await api("PUT", "/v1/templates/report", {"job": job, "parameters": pages})
    ).status < 300
    for given, payload in (({}, [None]), ({"pages": None}, [None]), ({"pages": 1}, [1])):
        made = await api("POST", "/v1/templates/report/submit", {"parameters": given})
        assert made.json["payload"] == payload


async def test_jobs_schedules_and_workflows_are_made(api: Api) -> None:
    await api("PUT", "/v1/templates/report", REPORT)
    job = await api("POST", "/v1/templates/report/submit", {"parameters": {"day": "2026-12-24"}})
    assert (job.json["payload"], job.json["tags"]) == ({"day": "2026-12-24"}, ["template:report@1"])
    steps = [{"id": "a", "name": "t", "payload": {"$value": {"$param": "as it is"}}}]
    await api("PUT", "/v1/templates/flow", {"workflow": {"name": "w", "steps": steps}})
    flow = (await api("POST", "/v1/templates/flow/submit", {"key": "k"})).json
    made = await api.get(f"/v1/jobs/{flow['steps'][0]['job_id']}")
    assert made["payload"] == {"$param": "as it is"}
    cron = {"schedule": {"name": "t", "schedule": {"$param": "when"}}}
    cron["parameters"] = {"when": {"example": "@daily"}}
    await api("PUT", "/v1/templates/cron", cron)
    body = {"parameters": {"when": "0 3 * * *"}, "key": "nightly"}
    assert (await api("POST", "/v1/templates/cron/submit", body)).json["schedule_id"] == "nightly"


@pytest.mark.parametrize(
    ("given", "says"),
    [
        (
            {"day": "soon"},
            "day, a parameter of type date of template report@1: this must be a date",
        ),
        ({}, "day, a parameter of type date of template report@1: this parameter is required"),
        (
            {"day": "2026-12-24", "dya": 1},
            "there is no parameter dya; the template's parameters are: day, pages",
        ),
        ({"day": "2026-12-24", "pages": "3"}, "this must be an integer"),
    ],
)
async def test_a_value_that_does_not_fit_is_named(
    api: Api, given: dict[str, Any], says: str
) -> None:
    await api("PUT", "/v1/templates/report", REPORT)
    answer = await api("POST", "/v1/templates/report/submit", {"parameters": given})
    assert (answer.status, says in answer.json["detail"]) == (422, True), answer.json
    assert not (await api.get("/v1/jobs"))["items"]


@pytest.mark.parametrize(
    ("template", "pointer"),
    [
        ({"job": {"nmae": "x"}}, "/job/nmae"),
        ({"job": {"name": "x", "payload": [{"$param": "day"}]}}, "/job/payload/0"),
        (
            {
                "job": {"name": "x", "priority": {"$param": "p"}},
                "parameters": {"p": {"type": "integer", "minimum": 70}},
            },
            "/parameters/p",
        ),
        ({"parameters": {"p": {"type": "integer", "default": "x"}}, "job": {"name": "x"}},
         "/parameters/p/default"),
        ({"job": {"name": "x", "payload": ["of {$param: day}"]}}, "/job/payload/0"),
        ({"schedule": {"name": "x", "schedule": "61 * * * *"}}, "/schedule/schedule"),
        ({"schedule": {"name": "x", "schedule": "@daily", "calendars": ["no"]}},
         "/schedule/calendars/0"),
        ({"job": {"name": "x", "schedule": "0 3 31 2 *"}}, "/job/schedule"),
        ({}, "/job"),
    ],
)  # fmt: skip
async def test_an_invalid_template_is_not_stored(
    api: Api, template: dict[str, Any], pointer: str
) -> None:
    answer = await api("PUT", "/v1/templates/report", template)
    assert answer.status == 422
    assert answer.json["errors"][0]["pointer"] == pointer, answer.json
    assert (await api("GET", "/v1/templates/report")).status == 404


async def test_dollar_value_escapes_text_that_looks_like_a_parameter(api: Api) -> None:
    told = {"$value": "write {$param: day}"}
    await api("PUT", "/v1/templates/help", {"job": {"name": "x", "payload": told}})
    made = await api("POST", "/v1/templates/help/submit", {})
    assert made.json["payload"] == "write {$param: day}"


async def test_a_version_whose_calendar_is_deleted_cannot_be_activated(api: Api) -> None:
    await api("PUT", "/v1/calendars/off", {"days": [{"date": "2030-12-25"}]})
    for more in ({"calendars": ["off"]}, {}):
        body = {"schedule": {"name": "x", "schedule": "@daily", **more}}
        assert (await api("PUT", "/v1/templates/nightly", body)).status == 200
    assert (await api("DELETE", "/v1/calendars/off")).status < 300
    refused = await api("POST", "/v1/templates/nightly/activate", {"version": 1})
    assert (refused.status, "off" in refused.json["detail"]) == (422, True), refused.json
    assert (await api.get("/v1/templates/nightly"))["active_version"] == 2


@pytest.mark.parametrize(
    ("parameters", "says"),
    [
        ({"day": {"type": "dat"}}, "'dat': write one of any, "),
        ({"day": {"tpye": "date"}}, "no field `tpye`: did you mean type?"),
        ({"the day": {}}, "A name has up to 64 letters"),
    ],
)
async def test_a_mistake_in_a_parameter_is_refused_with_a_hint(
    api: Api, parameters: dict[str, Any], says: str
) -> None:
    body = {"job": {"name": "x"}, "parameters": parameters}
    assert says in (await api("PUT", "/v1/templates/t", body)).json["detail"]
