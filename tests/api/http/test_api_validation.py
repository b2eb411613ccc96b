"""Tests that errors in a request are explained, with a JSON pointer to the wrong field."""

import asyncio
import itertools
import tracemalloc

import msgspec
import pytest
from api_fakes import serving, until

from cluster.actors.errors import DiskFull, LevelTooLow, Overloaded
from cluster.actors.time_slicing import SLICE_STEPS
from cluster.api.http import forwarding
from cluster.api.http.errors import KINDS
from cluster.api.http.route_table import TABLE
from cluster.consensus import ProposalOutcome
from cluster.machine.base.command_results import Rejected
from cluster.machine.stored.alerts.commands import SetChannel
from cluster.machine.stored.schedules.commands import DeleteCalendar
from cluster.services.base.decoding import BodyDecoder, pointer_and_message
from cluster.services.base.errors import (
    REJECTED,
    ProblemError,
    problem_from_exception,
    problem_from_rejection,
)
from cluster.services.base.parameters import BODY_BYTES_MAX
from quorate.wire.jobs import JobRequest

T = {"name": "t"}

WRONG = [
    ({}, "/name", "required"),
    ({"name": ""}, "/name", "length"),
    ({"name": "x" * 129}, "/name", "length"),
    ({"name": "a\nb"}, "/name", "printable"),
    ({"name": " padded"}, "/name", "trailing spaces"),
    ({"name": 5}, "/name", "str"),
    ({"name": None}, "/name", "str"),
    ({**T, "retires": 5}, "/retires", "no field"),
    ({**T, "a/b~c": 5}, "/a~1b~0c", "no field"),
    ({**T, "queue": ""}, "/queue", "length"),
    ({**T, "queue": "\x00"}, "/queue", "printable"),
    ({**T, "priority": 0}, "/priority", ">= 1"),
    ({**T, "priority": 11}, "/priority", "<= 10"),
    ({**T, "priority": "urgent"}, "/priority", "urgent"),
    ({**T, "priority": 1.5}, "/priority", "float"),
    ({**T, "max_retries": -1}, "/max_retries", ">= 0"),
    ({**T, "max_retries": 101}, "/max_retries", "<= 100"),
    ({**T, "timeout_seconds": 0}, "/timeout_seconds", "> 0"),
    ({**T, "timeout_seconds": "60"}, "/timeout_seconds", "str"),
    ({**T, "timeout_seconds": 1e18}, "/timeout_seconds", "<="),
    ({**T, "delay_seconds": -1}, "/delay_seconds", ">= 0"),
    ({**T, "run_at": "1970-01-01T01:00:00Z"}, "/run_at", "duration"),
    ({**T, "run_at": "2030-01-01T00:00:00"}, "/run_at", "timezone"),
    ({**T, "run_at": "tomorrow"}, "/run_at", "RFC3339"),
    ({**T, "run_at": "2030-01-01T00:00:00Z", "delay_seconds": 1}, "/run_at", "not both"),
    ({**T, "schedule": "* * * * *", "delay_seconds": 1}, "/delay_seconds", "schedule"),
    ({**T, "schedule": "* * * * *", "run_at": "2030-01-01T00:00:00Z"}, "/run_at", "schedule"),
    ({**T, "schedule": "* * * * *", "unique_key": "k"}, "/unique_key", "schedule"),
    ({**T, "schedule": "0 0 30 2 *"}, "/schedule", "never fires"),
    ({**T, "schedule": "61 * * * *"}, "/schedule", "minute"),
    ({**T, "schedule": "* * * *"}, "/schedule", "five"),
    ({**T, "retry": {"strategy": "random"}}, "/retry/strategy", "random"),
    ({**T, "retry": {"base": 1}}, "/retry/base", "no field"),
    ({**T, "retry": {"base_seconds": 9, "max_seconds": 3}}, "/retry/max_seconds", "base_seconds"),
    ({**T, "tags": ["ok", 5]}, "/tags/1", "int"),
    ({**T, "tags": ["ok", "no\tgo"]}, "/tags/1", "printable"),
    ({**T, "tags": ["t"] * 33}, "/tags", "length"),
    ({**T, "unique_key": ""}, "/unique_key", "length"),
    ({**T, "on_conflict": "ignore"}, "/on_conflict", "ignore"),
    ({**T, "expires_at": "2026-11-18T11:06:40Z"}, "/expires_at", "later than"),
    (
        {**T, "expires_at": "2030-01-01T00:00:00Z", "queue_timeout_seconds": 5},
        "/expires_at",
        "not both",
    ),
    (
        {**T, "total_timeout_seconds": 5, "delay_seconds": 5},
        "/total_timeout_seconds",
        "would expire",
    ),
    ({"command": "x", "name": " "}, "/name", "trailing spaces"),
    ({"command": "x", "name": "n", "tags": [str(n) for n in range(32)]}, "/tags", "32"),
    ({"command": "x", "payload": 1}, "/payload", "command"),
    ({"command": ""}, "/command", "length"),
    ({"command": [1]}, "/command/0", "int"),
    ([], "", "object"),
    ("text", "", "object"),
]


async def test_a_wrong_field_is_pointed_at(api, node):
    for body, pointer, word in WRONG:
        answer = await api("POST", "/v1/jobs", body)
        assert answer.status == 422, body
        assert (answer.code, answer.pointer) == ("validation", pointer), answer.json
        assert word in answer.json["detail"]
    assert node.writes == 0


@pytest.mark.parametrize(
    "raw",
    [
        b"",
        b"{",
        b'{"name": nope}',
        b"\xff\xfe",
        b'{"name":"t","payload":"\xff"}',
        b'{"name":"t"} x',
    ],
)
async def test_a_body_that_is_no_json_is_a_bad_request(api, raw):
    answer = await api("POST", "/v1/jobs", raw)
    assert (answer.status, answer.code) == (400, "invalid_json")


@pytest.mark.parametrize(
    ("path", "raw", "place"),
    [
        ("jobs", b'{"name": "a", "priority": 1e3, x"}', "byte 31"),
        ("jobs", b'{"name":"t","priority":3.0,"max_retries":2.0', "truncated"),
        (
            "workflows",
            b'{"name":"w","steps":[{"id":"a","priority":2.0,"join":1.0 "name":1}]}',
            "57",
        ),
        ("jobs/batch", b'[{"name":"t","priority":3.0,}]', "byte 28"),
    ],
)
async def test_broken_json_behind_a_number_with_a_point_is_a_bad_request(api, path, raw, place):
    answer = await api("POST", f"/v1/{path}", raw)
    assert (answer.status, answer.code) == (400, "invalid_json")
    assert place in answer.json["detail"]


async def test_corrupted_bodies_raise_nothing_but_problem_errors():
    """Deletes or replaces each byte of a body that has many kinds of values."""
    body = b'{"name":"t","priority":3.0,"tags":["a",1.0],"costs":{"a":1.0},"retry":{"jitter":2.0}}'
    decode, refused = BodyDecoder(JobRequest, optional=False).decode, 0
    for place, mark in itertools.product(
        range(len(body)), (b"", b'"', b"}", b",", b".", b"\\", b"\xff")
    ):
        try:
            decode(body[:place] + mark + body[place + 1 :], None)
        except ProblemError:
            refused += 1
    assert refused > 500


@pytest.mark.parametrize(
    ("path", "raw", "pointer"),
    [
        ("jobs", rb'{"name":"t","payload":{"to":["\uD83D\uDE00","cut \uD83D"]}}', "/payload/to/1"),
        ("jobs", rb'{"name":"t","payload":{"a":{"\udc00":1}}}', "/payload/a"),
        ("jobs/batch", rb'[{"name":"t"},{"name":"t","payload":"\ud800"}]', "/1/payload"),
    ],
)
async def test_an_unpaired_surrogate_is_pointed_at(api, path, raw, pointer):
    answer = await api("POST", f"/v1/{path}", raw)
    assert (answer.status, answer.code, answer.pointer) == (400, "invalid_json", pointer)
    assert "unpaired surrogate" in answer.json["detail"]


async def test_an_unpaired_surrogate_in_an_ndjson_line_is_pointed_at(api):
    lines = b'{"name":"t"}\n' + rb'{"name":"t","payload":"\ud800"}'
    answer = await api("POST", "/v1/jobs/batch", lines, type="application/x-ndjson")
    assert (answer.status, answer.json["errors"][0]["pointer"]) == (207, "/1/payload")


async def test_bodies_that_are_no_messagepack_or_have_no_json_form(api):
    cut = await api("POST", "/v1/jobs", b"\x81\xa4name", type="application/msgpack")
    assert (cut.status, cut.code) == (400, "invalid_json")
    strange = msgspec.msgpack.encode({"name": "t", "payload": msgspec.msgpack.Ext(5, b"x")})
    answer = await api("POST", "/v1/jobs", strange, type="application/msgpack")
    assert (answer.status, answer.code) == (422, "validation")


async def test_infinite_numbers_are_no_durations(api):
    answer = await api("POST", "/v1/jobs", b'{"name":"t","delay_seconds":1e999}')
    assert answer.status in (400, 422)


async def test_a_large_payload_is_pointed_at(tmp_path):
    async with serving(tmp_path, payload_max_bytes=100) as api:
        fits = await api("POST", "/v1/jobs", {"name": "t", "payload": "x" * 98})
        assert fits.status == 201
        answer = await api("POST", "/v1/jobs", {"name": "t", "payload": "x" * 99})
        assert (answer.status, answer.code) == (413, "payload_too_large")
        assert answer.pointer == "/payload"
        answer = await api("POST", "/v1/jobs", {"command": "x" * 99})
        assert (answer.status, answer.pointer) == (413, "/payload")


async def test_a_large_body_is_refused(tmp_path):
    async with serving(tmp_path, request_max_bytes=2000, payload_max_bytes=1000) as api:
        answer = await api("POST", "/v1/jobs", {"name": "t", "payload": "x" * 3000})
        assert (answer.status, answer.code) == (413, "payload_too_large")


async def test_only_batches_and_results_may_be_large(tmp_path):
    async with serving(tmp_path, payload_max_bytes=1000) as api:
        wide = b" " * (BODY_BYTES_MAX + 1000)
        refused = await api("POST", "/v1/workers/w1/heartbeat", b"{}" + wide)
        assert (refused.status, refused.code) == (413, "payload_too_large")
        assert (await api("POST", "/v1/workers/w1/heartbeat", b"{}" + wide[2:])).status == 404
        assert (await api("POST", "/v1/jobs/batch", b"[]" + wide)).status == 201


async def test_a_full_queue_gets_429_with_retry_after(tmp_path):
    async with serving(tmp_path, queue_jobs_max=2) as api:
        await api.submit()
        await api.submit()
        answer = await api("POST", "/v1/jobs", T)
        assert (answer.status, answer.code) == (429, "queue_full")
        assert answer.headers["Retry-After"] == "1"
        assert (await api("POST", "/v1/jobs", {**T, "queue": "other"})).status == 201


@pytest.mark.parametrize(
    ("method", "action"),
    [("GET", ""), ("GET", "/timeline"), ("GET", "/logs"), ("POST", "/cancel"), ("POST", "/retry"),
     ("POST", "/clone"), ("GET", "/result")],
)  # fmt: skip
async def test_ids_of_no_job_are_unknown(api, method, action):
    for job_id in ("abc", "0x1", "-1", "1.5", "٣", "99999999999999999999999", "7", "0"):
        answer = await api(method, f"/v1/jobs/{job_id}{action}")
        assert (answer.status, answer.code, job_id) == (404, "unknown_job", job_id)


@pytest.mark.parametrize(
    ("query", "pointer"),
    [("limit=0", "/limit"), ("limit=501", "/limit"), ("limit=x", "/limit"), ("color=red", "/color"),
     ("status=done", "/status"), ("cursor=zzz", "/cursor"), ("consistency=maybe", "/consistency"),
     ("status=failed&status=pending", "/status"), ("tag=a&limit=5&tag=b", "/tag")],
)  # fmt: skip
async def test_wrong_query_parameters_are_pointed_at(api, query, pointer):
    answer = await api("GET", f"/v1/jobs?{query}")
    assert (answer.status, answer.code, answer.pointer) == (422, "validation", pointer)


async def test_a_query_parameter_may_be_repeated_with_its_value(api):
    assert (await api("GET", "/v1/jobs?tag=a&tag=a")).status == 200


async def test_unknown_paths_and_methods_are_problems_too(api):
    answer = await api("GET", "/v1/nothing")
    assert (answer.status, answer.code) == (404, "not_found")
    answer = await api("DELETE", "/v1/jobs")
    assert (answer.status, answer.code) == (405, "method_not_allowed")
    assert "POST" in answer.json["detail"]
    assert answer.headers["Allow"] == "GET, HEAD, POST"
    answer = await api("DELETE", "/v1/jobs/batch")  # must not match the route of one job
    assert answer.headers["Allow"] == "POST"


@pytest.mark.parametrize(
    ("path", "body", "choices"),
    [
        ("/v1/jobs", {**T, "priority": "urgent"}, "1 to 10, critical, high, normal, low"),
        ("/v1/jobs", {**T, "retry": {"strategy": "?"}}, "exponential, linear, fibonacci, fixed"),
        ("/v1/jobs", {**T, "on_conflict": "?"}, "reject, return, replace"),
        ("/v1/jobs/batch", {"jobs": [{**T, "on_conflict": "?"}]}, "reject, return, replace"),
        ("/v1/jobs/cancel", {"filter": {"status": "done"}}, "pending, running, completed"),
    ],
)
async def test_a_wrong_choice_is_answered_with_the_right_ones(api, path, body, choices):
    answer = await api("POST", path, body)
    named = answer.json["errors"][0]["detail"].partition("write one of ")[2]
    assert set(choices.split(", ")) <= set(named.split(", "))


async def test_a_wrong_choice_in_a_query_is_answered_with_the_right_ones(api):
    answer = await api("GET", "/v1/jobs?status=done")
    assert "write one of " in answer.json["detail"]
    assert "completed" in answer.json["detail"]


MISSPELT = [
    ("jobs", {**T, "max_retrys": 5}, "did you mean max_retries?"),
    ("jobs", {**T, "runAt": 5}, "did you mean run_at?"),
    ("jobs", {**T, "delay": 5}, "did you mean delay_seconds?"),
    ("jobs", {**T, "attempts": 5}, "did you mean max_retries? It does not count"),
    ("jobs", {**T, "maxAttempts": 5}, "did you mean max_retries? It does not count"),
    ("jobs", {**T, "job_id": "x"}, "did you mean unique_key?"),
    ("jobs", {**T, "data": {}}, "did you mean payload?"),
    ("jobs", {**T, "cron": "* * * * *"}, "did you mean schedule?"),
    ("jobs", {**T, "retry": {"base": 1}}, "did you mean base_seconds?"),
    ("jobs/batch", {"jobs": [{**T, "tz": "UTC"}]}, "did you mean timezone?"),
    ("schedules", {**T, "interval": 5}, "did you mean every_seconds?"),
]


async def test_an_unknown_field_is_answered_with_the_one_that_is_meant(api):
    for path, body, hint in MISSPELT:
        answer = await api("POST", f"/v1/{path}", body)
        assert hint in answer.json["errors"][0]["detail"]


async def test_an_unknown_field_that_resembles_none_gets_no_guess(api):
    for name in ("zzz", "x" * 5000):
        answer = await api("POST", "/v1/jobs", {**T, name: 1})
        assert answer.json["detail"] == f"there is no field `{name}`"


async def test_pages_of_other_origins_are_turned_away(api):
    for method, path in (("POST", "/v1/jobs"), ("GET", "/v1/workers/stream")):
        upgrade = {"Upgrade": "websocket"} if method == "GET" else {}
        answer = await api(method, path, T, Origin="http://evil.example", **upgrade)
        assert (answer.status, answer.code) == (403, "cross_origin")
    answer = await api("POST", "/v1/jobs", T, type="text/plain", Origin="null")
    assert (answer.status, answer.code) == (403, "cross_origin")
    assert (await api("POST", "/v1/jobs", T, Origin=api.url)).status == 201
    assert (await api("GET", "/v1/jobs", Origin="http://evil.example")).status == 200


async def test_a_foreign_host_header_is_refused(api):
    """With DNS rebinding, a foreign page has the same origin as the node for the browser."""
    evil = {"Host": "evil.example:8000", "Origin": "http://evil.example:8000"}
    for method, path in (("POST", "/v1/jobs"), ("GET", "/v1/jobs")):
        answer = await api(method, path, T, **evil)
        assert (answer.status, answer.code) == (403, "cross_origin")
    own = ("localhost:1", "[::1]:8000", "10.0.0.7", "quorate.localhost", "host.docker.internal:80")
    for name in own:
        assert (await api("GET", "/v1/jobs", Host=name)).status == 200


async def test_a_lost_answer_and_an_overload_are_told_apart(api, node):
    node.log.fate = ProposalOutcome.UNKNOWN
    answer = await api("POST", "/v1/jobs", T)
    assert (answer.status, answer.code) == (504, "outcome_unknown")

    def overloaded(command, is_submission):
        raise Overloaded("too much is queued", 3)

    node.parts.proposer.propose_lazily = overloaded
    answer = await api("POST", "/v1/jobs", T)
    assert (answer.status, answer.code, answer.headers["Retry-After"]) == (503, "overloaded", "3")

    def full(command, is_submission):
        raise DiskFull("disk full: on n2, n3", 5)

    node.parts.proposer.propose_lazily = full
    answer = await api("POST", "/v1/jobs", T)
    assert (answer.status, answer.code, answer.headers["Retry-After"]) == (503, "disk_full", "5")
    assert "on n2, n3" in answer.json["detail"]


async def test_a_bug_is_a_problem_and_not_a_traceback(api, node, caplog):
    node.parts.proposer.propose_lazily = lambda command, is_submission: 1 / 0
    answer = await api("POST", "/v1/jobs", T)
    assert (answer.status, answer.code) == (500, "internal")
    assert "division" not in answer.json["detail"]
    assert "ZeroDivisionError" in caplog.text


async def test_losing_leadership_during_a_request_is_no_quorum_when_nobody_leads(
    api, node, monkeypatch
):
    monkeypatch.setattr(forwarding, "LEADER_WAIT_SECONDS", 0.05)
    node.log.held = True
    request = asyncio.create_task(api("POST", "/v1/jobs", T))
    await until(lambda: node.log.pending)
    node.log.fate = ProposalOutcome.REFUSED
    node.follow(None)
    node.log.release()
    answer = await request
    assert (answer.status, answer.code) == (503, "no_quorum")
    assert answer.headers["Retry-After"] == "1"


def test_every_refusal_of_the_machine_has_a_problem():
    assert set(REJECTED) == set(Rejected)
    assert {code for code, _ in REJECTED.values()} <= set(KINDS)
    documented = {code for row in TABLE for code in row.problems}
    assert documented <= set(KINDS)


@pytest.mark.parametrize(
    ("message", "pointer"),
    [
        ("Expected `str`, got `int` - at `$.a[0].b`", "/a/0/b"),
        ("Expected `int`, got `str`", ""),
        ("Object contains unknown field `a b` - at `$.jobs[3]`", "/jobs/3/a b"),
        ("Object missing required field `jobs`", "/jobs"),
        ("Expected `str`, got `int` - at `$.labels[...]`", "/labels/..."),
        ("Expected `int`, got `str` - at `key` in `$.m`", "/m"),
    ],
)
def test_places_in_decoder_messages_become_pointers(message, pointer):
    assert pointer_and_message(msgspec.ValidationError(message))[0] == pointer


async def test_a_whole_number_may_be_written_with_a_point(api):
    kept = {"keys": {"api": "mail"}, "costs": {"api": 2.0}}
    job = {**T, **kept, "priority": 3.0, "max_retries": 0.0, "payload": [1.0, 2]}
    assert (await api("POST", "/v1/jobs", job)).json["priority"] == 3
    ids = (await api("POST", "/v1/jobs/batch", [T, job])).json["ids"]
    for job_id in ("1", *ids[1:]):
        shown = await api("GET", f"/v1/jobs/{job_id}")
        assert b'"payload":[1.0,2]' in shown.raw and shown.json["max_retries"] == 0
    held = {"running": [{"job_id": 7, "attempt": n} for n in (1, 2.0, 3e0)]}
    assert (await api("POST", "/v1/workers/w9/heartbeat", held)).code == "unknown_worker"
    for wrong in (3.5, "3", 1e300, 11.0):
        answer = await api("POST", "/v1/jobs", {**T, "priority": wrong})
        assert (answer.status, answer.pointer) == (422, "/priority")


async def test_whole_numbers_with_a_point_may_stand_in_many_places(api):
    steps = [{"id": "a", "name": "t", "priority": 3.0}]
    for _ in range(7):  # each nesting level has different JSON paths
        beside = {"id": "b", "name": "t", "priority": 2.0, "max_retries": 1.0, "costs": {"k": 2.0}}
        undo = {"name": "t", "priority": 4.0, "max_retries": 0.0}
        steps = [{"id": "a", "workflow": steps}, {**beside, "keys": {"k": "v"}, "undo": undo}]
    assert (await api("POST", "/v1/workflows", {"name": "w", "steps": steps})).status == 201


def test_huge_unknown_field_names_are_not_kept_in_memory():
    decoder = BodyDecoder(JobRequest, optional=False)

    def refuse(name: str) -> None:
        with pytest.raises(ProblemError, match="there is no field"):
            decoder.decode_json(msgspec.json.encode({name: 1}))

    refuse("x")
    tracemalloc.start()
    try:
        for n in range(4):
            refuse(f"{n}" * 500_000)
        kept, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert kept < 500_000


async def test_a_required_query_parameter_is_enforced_and_documented(api):
    refused = await api("GET", "/v1/cluster/history/piece")
    assert (refused.status, refused.code) == (422, "validation")
    document = await api.get("/openapi.json")
    parameters = document["paths"]["/v1/cluster/history/piece"]["get"]["parameters"]
    required = {each["name"] for each in parameters if each.get("required")}
    assert required == {"index", "last_index"}


async def test_the_document_has_what_generated_clients_need(api):
    document = await api.get("/openapi.json")
    schemas = document["components"]["schemas"]
    assert '"items":false' not in msgspec.json.encode(document).decode()
    assert not [name for name in schemas if not name.isidentifier()]
    pair = {"type": "array", "minItems": 2, "maxItems": 2, "items": {"type": "integer"}}
    assert pair in schemas["Member"]["properties"]["feature_levels"]["anyOf"]
    for path in ("/v1/schedules/{schedule_id}", "/v1/schedules/{schedule_id}/diff"):
        operation = document["paths"][path].get("patch") or document["paths"][path]["post"]
        (ref,) = operation["requestBody"]["content"]["application/json"]["schema"].values()
        fields = schemas[ref.rpartition("/")[2]]["properties"]
        assert fields.keys() == schemas["ScheduleRequest"]["properties"].keys()
        assert not any("default" in field for field in fields.values())
        assert all({"type": "null"} in field["anyOf"] for field in fields.values())
        (retry, _) = fields["retry"]["anyOf"]
        kind = schemas[retry["$ref"].rpartition("/")[2]]
        assert not any("default" in field for field in kind["properties"].values())


@pytest.mark.parametrize("path", ["/v1/jobs/status", "/v1/jobs/cancel", "/v1/dlq/purge"])
async def test_thousands_of_unknown_ids_let_others_run(api, path):
    turns = 0

    async def other() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    asking = asyncio.create_task(api("POST", path, {"ids": list(range(10**9, 10**9 + 10_000))}))
    beside = asyncio.create_task(other())
    answer = await asking
    beside.cancel()
    assert {item["code"] for item in answer.json["items"]} == {"unknown_job"}
    assert turns > 10_000 / SLICE_STEPS


def test_a_feature_level_error_does_not_name_the_internal_command() -> None:
    problem = problem_from_exception(LevelTooLow("SetChannel", 6, 4))
    assert problem is not None
    assert "this request needs feature level 6, the cluster is at 4: install" in str(problem)


def test_a_rejection_names_the_resource_type_of_its_command():
    """Both commands get the same rejection, `IN_USE`."""
    assert (
        "a schedule uses this calendar"
        in problem_from_rejection(Rejected.IN_USE, None, DeleteCalendar("c")).detail
    )
    assert (
        "an alert uses this channel"
        in problem_from_rejection(Rejected.IN_USE, None, SetChannel("c")).detail
    )
