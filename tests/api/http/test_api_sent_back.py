"""Tests the errors for a GET response that is edited and sent back, and for similar mistakes."""

import json

import pytest


@pytest.mark.parametrize("method", ["PUT", "PATCH"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
async def test_all_read_only_fields_are_named_in_one_error(api, method, encoding):
    await api("PUT", "/v1/schedules/x", {"name": "t", "schedule": "0 9 * * *", "priority": 3})
    read = (await api("GET", "/v1/schedules/x")).json | {"schedule": "0 8 * * *"}
    refused = await api(method, "/v1/schedules/x", json.dumps(read).encode(encoding))
    assert (refused.status, refused.json["errors"][0]["pointer"]) == (422, "/schedule_id")
    start, _, names = refused.json["detail"].partition(": ")
    assert start == "leave out these read-only fields"
    left = {name: value for name, value in read.items() if name not in names.split(", ")}
    answer = await api(method, "/v1/schedules/x", left)
    assert (answer.status, answer.json["outcome"]) == (200, "changed")
    assert {change["field"] for change in answer.json["changes"]} == {"schedule"}


@pytest.mark.parametrize("path", ["queues/default", "tasks/t", "jobs/1"])
async def test_names_and_counts_are_read_only(api, path):
    await api("POST", "/v1/jobs", {"name": "t"})
    read = (await api("GET", f"/v1/{path}")).json
    answer = await api("PATCH", f"/v1/{path}", read)
    assert answer.json["detail"].startswith("leave out these read-only fields: ")


async def test_a_misspelt_field_is_still_named(api):
    answer = await api("PATCH", "/v1/queues/default", {"name": "x", "concurency": 3})
    assert "leave out these read-only fields: name" in answer.json["detail"]
    answer = await api("PATCH", "/v1/queues/default", {"concurency": 3})
    assert "did you mean concurrency?" in answer.json["detail"]


@pytest.mark.parametrize("path", ["/v1/jobs/", "/v1//jobs", "/v1/schedules/x/"])
async def test_extra_slashes_in_a_path_get_a_hint(api, path):
    answer = await api("POST", path, {"name": "t"})
    assert (answer.status, answer.code) == (404, "not_found")
    assert "leave out slashes at its end, and doubled slashes" in answer.json["detail"]


async def test_a_string_in_place_of_an_object_gets_a_list_of_the_fields(api):
    body = {"name": "t", "schedule": "@daily", "windows": ["22:00-06:00"]}
    answer = await api("POST", "/v1/schedules", body)
    assert answer.pointer == "/windows/0"
    assert (
        answer.json["detail"] == "Expected `object`, got `str`: write one with from, to, weekdays"
    )
