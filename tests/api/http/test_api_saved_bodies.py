"""Tests that bodies from Windows, editors and curl are read as intended or refused entirely."""

import json

import pytest

JOBS = [{"name": "t", "payload": f"Müller {n}"} for n in range(3)]
LINES = "\n".join(json.dumps(job, ensure_ascii=False) for job in JOBS)
NDJSON = "application/x-ndjson"
CURL = "application/x-www-form-urlencoded"  # the default of curl --data-binary
OVER_LINES = "[\n  " + ",\n  ".join(json.dumps(job, ensure_ascii=False) for job in JOBS) + "\n]\n"
PRETTY = "\n".join(json.dumps(job, ensure_ascii=False, indent=2) for job in JOBS)


def payloads(node):
    return [json.loads(job.payload) for job in node.raft.state.tables.jobs.values()]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le"])
@pytest.mark.parametrize("text", [LINES, OVER_LINES, PRETTY, LINES.replace("\n", "\r\n")])
async def test_jobs_are_taken_however_they_were_saved(api, node, encoding, text):
    answer = await api("POST", "/v1/jobs/batch", text.encode(encoding), type=NDJSON)
    assert (answer.status, answer.json["ids"]) == (201, ["1", "2", "3"])
    assert payloads(node) == [job["payload"] for job in JOBS]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
async def test_a_lone_body_may_have_a_byte_order_mark(api, node, encoding):
    body = json.dumps(JOBS[0], ensure_ascii=False).encode(encoding)
    assert (await api("POST", "/v1/jobs", body)).status == 201
    assert payloads(node) == ["Müller 0"]


@pytest.mark.parametrize("media", [CURL, "text/plain", "application/json"])
async def test_ndjson_is_recognised_without_its_content_type(api, node, media):
    answer = await api("POST", "/v1/jobs/batch", LINES.encode(), type=media)
    assert (answer.status, answer.json["ids"]) == (201, ["1", "2", "3"])
    one = await api("POST", "/v1/jobs/batch", b'{"command": "true"}\n', type=media)
    assert (one.status, one.json["ids"]) == (201, ["4"])
    wrong = b'{"name": "t"}\n{"name": "t", "colour": 1}'
    some = await api("POST", "/v1/jobs/batch", wrong, type=media)
    assert (some.status, some.json["errors"][0]["pointer"]) == (207, "/1/colour")


@pytest.mark.parametrize("media", [CURL, "application/json", NDJSON])
async def test_an_error_in_the_first_line_does_not_hide_ndjson(api, node, media):
    """Otherwise the error would claim that there is no field `name`."""
    for text in (LINES.replace("\n", "\r"), PRETTY):
        answer = await api("POST", "/v1/jobs/batch", text.encode(), type=media)
        assert (answer.status, answer.json["errors"]) == (201, [])
    wrong = b'{"name": "t", "payload": NaN}\n{"name": "t"}'
    some = await api("POST", "/v1/jobs/batch", wrong, type=media)
    assert (some.status, some.json["ids"]) == (207, [None, "7"])
    assert "malformed" in some.json["errors"][0]["detail"]
    commas = OVER_LINES.strip("[] \n").encode()
    answer = await api("POST", "/v1/jobs/batch", commas, type=media)
    assert (answer.status, answer.code) == (400, "invalid_json")
    assert "write one job per line" in answer.json["detail"]


@pytest.mark.parametrize(
    "text",
    [
        OVER_LINES.strip("[] \n"),  # commas, but no brackets
        json.dumps({"jobs": JOBS}, indent=1).replace("\n  ", " "),
        PRETTY.replace('"t"', "t", 1) + '\n{"name": "t"}',
        'name,queue\n{"name": "t"}',
        "\x1e" + LINES.replace("\n", "\n\x1e") + '\n{"name": "t"}',
    ],
)
async def test_other_formats_are_not_read_as_ndjson(api, node, text):
    """One of their lines may happen to be a valid job, and only that job would be stored."""
    answer = await api("POST", "/v1/jobs/batch", text.encode(), type=NDJSON)
    assert (answer.status, answer.code) == (400, "invalid_json")
    assert "write one job per line" in answer.json["detail"]
    assert node.writes == 0


async def test_json_is_unicode_whatever_its_label(api, node):
    body = json.dumps(JOBS[0], ensure_ascii=False)
    latin = 'application/json; charset="ISO-8859-1"'
    assert (await api("POST", "/v1/jobs", body.encode(), type=latin)).status == 201
    answer = await api("POST", "/v1/jobs", body.encode("latin-1"), type=latin)
    assert (answer.status, answer.code) == (400, "invalid_json")
    assert "not UTF-8 (line 1): send JSON as UTF-8" in answer.json["detail"]
    assert payloads(node) == ["Müller 0"]


@pytest.mark.parametrize("value", ["[", '{"a":'])
async def test_a_payload_that_is_nested_too_deeply_is_refused(api, value):
    def nested(levels):
        inner = value * levels + "1" + ("]" if value == "[" else "}") * levels
        return b'{"name": "t", "payload": ' + inner.encode() + b"}"

    assert (await api("POST", "/v1/jobs", nested(500))).status == 201
    refused = await api("POST", "/v1/jobs", nested(900))
    assert (refused.status, refused.pointer) == (422, "/payload")
    assert "500 levels" in refused.json["detail"]
    some = await api("POST", "/v1/jobs/batch", b"[" + nested(900) + b"," + nested(2) + b"]")
    assert (some.status, some.json["ids"]) == (207, [None, "2"])
    schedule = nested(900)[:-1] + b', "schedule": "@daily"}'
    assert (await api("POST", "/v1/schedules", schedule)).pointer == "/payload"


async def test_brackets_in_strings_do_not_count_as_nesting(api):
    payload = ["[[{" * 400, '\\"[{' * 400, *[{"a": [1]}] * 600]
    assert (await api("POST", "/v1/jobs", {"name": "t", "payload": payload})).status == 201


async def test_a_name_does_not_end_with_a_line_break(api):
    body = {"id": "abc\n", "name": "t", "schedule": "@daily"}
    answer = await api("POST", "/v1/schedules", body)
    assert (answer.status, answer.pointer) == (422, "/id")
    calendar = await api("POST", "/v1/calendars", {"name": "de\n", "days": ["2027-01-01"]})
    assert (calendar.status, calendar.pointer) == (422, "/name")
    assert (
        await api("PUT", "/v1/schedules/abc%0A", {"name": "t", "schedule": "@daily"})
    ).status == 422


@pytest.mark.parametrize(
    ("query", "first"),
    [
        ("after=2027-03-28T00:30:00Z", "2027-03-28T01:00"),
        ("after=2027-03-28T02:30:00+02:00", "2027-03-28T01:00"),  # a + that was not escaped
        ("after=2027-03-28T03:30:00%2B02:00%5BEurope/Berlin%5D&omitted=no", "2027-03-28T02:00"),
    ],
)
async def test_query_parameters_accept_the_same_spellings_as_cli_flags(api, query, first):
    await api("PUT", "/v1/schedules/x", {"name": "t", "schedule": "0 * * * *"})
    answer = await api.get(f"/v1/schedules/x/next?count=1&{query}")
    assert answer["next"][0]["utc"].startswith(first)


@pytest.mark.parametrize(
    ("query", "pointer"),
    [
        ("after=2027", "/after"),
        ("after=1830294000", "/after"),
        ("after=2027-01-01", "/after"),
        ("omitted=perhaps", "/omitted"),
    ],
)
async def test_a_query_that_may_mean_another_time_is_refused(api, query, pointer):
    await api("PUT", "/v1/schedules/x", {"name": "t", "schedule": "0 * * * *"})
    answer = await api("GET", f"/v1/schedules/x/next?{query}")
    assert (answer.status, answer.pointer) == (422, pointer)
    assert "query parameter" in answer.json["detail"]


async def test_waiting_takes_a_duration(api):
    job_id = await api.submit(name="t")
    assert (await api("GET", f"/v1/jobs/{job_id}?wait=10ms")).status == 200
    assert (await api("GET", f"/v1/jobs/{job_id}?wait=1M")).pointer == "/wait"


@pytest.mark.parametrize("path", ["/v1/jobs", "/v1/jobs/batch"])
@pytest.mark.parametrize("text", ["name=t&payload=1", "name: t", "name,queue\nt,mail", "<html>"])
async def test_the_error_for_a_non_json_body_quotes_its_start(api, path, text):
    """For example, the requests library sends `data=` as a form."""
    answer = await api("POST", path, text.encode(), type=CURL)
    assert (answer.status, answer.code) == (400, "invalid_json")
    assert f"not JSON, because it begins with {text[:24]!r}: send JSON" in answer.json["detail"]


async def test_a_body_of_blanks_is_called_empty(api):
    assert (await api("POST", "/v1/jobs", b" \r\n")).json["detail"] == "the body is empty"


async def test_javascript_is_told_how_to_send_an_object(api):
    """`[object Object]` begins like a list, which would belong to another route."""
    answer = await api("POST", "/v1/jobs", b"[object Object]", type="text/plain;charset=UTF-8")
    assert (answer.status, answer.code) == (400, "invalid_json")
    assert "JSON.stringify" in answer.json["detail"]
