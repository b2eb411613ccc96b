"""Tests grouping dead letters by cause, and listing, counting, fixing and replaying a group."""

import asyncio
from types import SimpleNamespace

import msgspec
import pytest

from cluster.actors.time_slicing import SLICE_MS
from cluster.actors.workers.connection_types import AttemptError
from cluster.clock import ManualClock
from cluster.machine.state import State
from cluster.services.dead_letters.grouping_by_cause import (
    STALE_MS_MIN,
    ScanCache,
    normalize_message,
)
from cluster.services.jobs import replay_payload_patch
from cluster.services.jobs.replay_payload_patch import merge_patch, merged_payload
from quorate.wire.parsing.encoded_attributes import NAMED_ARGUMENTS, SINGLE_ARGUMENT


@pytest.fixture
async def causes(api):
    """Creates seven dead letters with three causes, two of one task. Returns their ids."""
    worker = await api.worker(tasks=["charge", "mail"])
    ids = []
    for number in range(7):
        name, error, text = (
            ("charge", "KeyError", f"no card for customer {number}")
            if number < 4
            else ("charge", "TimeoutError", f"bank{number}.example: no answer in 30.5 s")
            if number < 6
            else ("mail", "KeyError", "no card for customer 7")
        )
        job_id = int(
            await api.submit(name=name, max_retries=0, payload={"n": number, "card": None})
        )
        await worker.take()
        await api.node.registry.fail(worker.id, [AttemptError(job_id, 1, error, text)])
        ids.append(str(job_id))
    return ids


async def test_failures_are_grouped_by_task_type_and_message(api, causes):
    answer = await api.get("/v1/dlq/groups")
    assert (answer["count"], answer["groups"]) == (7, 3)
    told = [(g["name"], g["error_type"], g["message"], g["count"]) for g in answer["items"]]
    assert told == [
        ("charge", "KeyError", "no card for customer #", 4),
        ("charge", "TimeoutError", "bank#.example: no answer in # s", 2),
        ("mail", "KeyError", "no card for customer #", 1),
    ]
    first = answer["items"][0]
    assert (first["example"], first["newest_job_id"]) == ("no card for customer 3", causes[3])
    assert first["first_at"] <= first["last_at"] and first["queues"] == ["default"]
    assert (await api.get("/v1/dlq/groups?limit=1"))["groups"] == 3


async def test_a_group_is_listed_page_by_page_and_counted(api, causes):
    group = (await api.get("/v1/dlq/groups"))["items"][0]["group"]
    page = await api.get(f"/v1/dlq?group={group}&limit=3")
    assert [job["id"] for job in page["items"]] == causes[3:0:-1]
    rest = await api.get(f"/v1/dlq?group={group}&limit=3&cursor={page['next_cursor']}")
    assert [job["id"] for job in rest["items"]] == causes[:1] and rest["next_cursor"] is None
    counts = await api.get(f"/v1/jobs/count?group={group}")
    assert counts == {"pending": 0, "running": 0, "failed": 4}
    assert (await api.get("/v1/jobs/count?error=timeouterror"))["failed"] == 2
    assert (await api.get("/v1/jobs/count?name=charge"))["failed"] == 6


async def test_a_payload_field_is_fixed_in_a_whole_group(api, causes):
    group = (await api.get("/v1/dlq/groups"))["items"][0]["group"]
    body = {"filter": {"group": group}, "payload_merge": {"card": "visa"}, "max_retries": 1}
    answer = (await api("POST", "/v1/dlq/replay", body)).json
    assert (answer["count"], answer["more"]) == (4, False)
    job = await api.get(f"/v1/jobs/{causes[2]}")
    assert job["payload"] == {"n": 2, "card": "visa"} and job["max_retries"] == 1
    assert (await api.get("/v1/dlq/groups"))["count"] == 3


async def test_the_before_filter_excludes_later_failures(api, causes):
    job = await api.get(f"/v1/jobs/{causes[0]}")
    body = {"filter": {"name": "charge", "before": job["finished_at"]}}
    assert (await api("POST", "/v1/dlq/purge", body)).json["count"] == 0


INVALID_REPLAYS = [
    ({}, "/ids"),
    ({"all": True, "filter": {"name": "t"}}, "/ids"),
    ({"filter": {}}, "/filter"),
    ({"filter": {"error": ""}}, "/filter"),
    ({"filter": {"name": "t"}, "payload": 1, "payload_merge": {}}, "/payload_merge"),
    ({"filter": {"eror": "x"}}, "/filter/eror"),
    ({"all": True, "payload_merge": [1]}, "/payload_merge"),
]


async def test_an_invalid_replay_request_changes_nothing(api, causes):
    for body, pointer in INVALID_REPLAYS:
        answer = await api("POST", "/v1/dlq/replay", body)
        assert answer.status == 422, body
        assert answer.pointer == pointer
    assert (await api.get("/v1/dlq/groups"))["count"] == 7


async def test_a_payload_that_would_be_too_large_is_refused_before_anything_is_done(api, causes):
    body = {"all": True, "payload_merge": {"text": "x" * 300_000}}
    answer = await api("POST", "/v1/dlq/replay", body)
    assert answer.code == "payload_too_large"
    assert (await api.get("/v1/dlq/groups"))["count"] == 7


async def test_a_change_is_not_copied_into_payloads_without_bound(api, causes, monkeypatch):
    monkeypatch.setattr(replay_payload_patch, "GROWTH_BYTES_MAX", 5_000)
    change = {"payload_merge": {"text": "x" * 1_000}}
    answer = await api("POST", "/v1/dlq/replay", {"all": True, **change})
    assert (answer.code, answer.pointer) == ("payload_too_large", "/payload_merge")
    assert (await api("POST", "/v1/dlq/replay", {"ids": causes[:4], **change})).json["count"] == 4


async def test_fields_are_merged_into_objects_only(api):
    """Otherwise the merge would replace the payload 8, and lose it."""
    for payload in ({"order": 7}, 8, None):
        await api.bury(payload=payload)
    body = {"all": True, "payload_merge": {"channel": "sms"}}
    answer = await api("POST", "/v1/dlq/replay", body)
    assert (answer.status, answer.pointer) == (422, "/payload_merge")
    assert "is not a JSON object" in str(answer.json)
    found = (await api.get("/v1/dlq"))["items"]
    assert [job["payload"] for job in found] == [None, 8, {"order": 7}]
    body = {"ids": [found[0]["id"], found[2]["id"]], "payload_merge": {"channel": "sms"}}
    assert (await api("POST", "/v1/dlq/replay", body)).json["count"] == 2
    payloads = [(await api.get(f"/v1/jobs/{job_id}"))["payload"] for job_id in body["ids"]]
    assert payloads == [{"channel": "sms"}, {"order": 7, "channel": "sms"}]


async def test_held_jobs_are_listed_with_their_reason(api):
    await api.submit(name="lost", queue="attic")
    await api.submit(name="t", queue="mail")
    await api("POST", "/v1/queues/mail/pause")
    held = await api.get("/v1/jobs/held")
    assert [(h["queue"], h["name"], h["reason"], h["ready"]) for h in held["items"]] == [
        ("attic", "lost", "no_worker", 1),
        ("mail", "t", "queue_paused", 1),
    ]


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("user 4711 is gone", "user # is gone"),
        ("order 3f2504e0-4f89-11d3-9a0c-0305e82c3301", "order #"),
        ("at 0x7f3a, after 3.5 s, 10:30", "at #, after # s, #"),
        ("sha deadbeef01 of facade", "sha # of facade"),
        ("a width of -3 px, x-3", "a width of # px, x-#"),
        ("", ""),
    ],
)
def test_numbers_and_ids_in_a_message_are_masked(message, expected):
    assert normalize_message(message) == expected


@pytest.mark.parametrize(
    ("payload", "changes", "expected"),
    [
        (b'{"a": 1.50, "b": 2}', {"b": 3}, b'{"a":1.50,"b":3}'),
        (b'{"a": 1, "b": 2}', {"a": None}, b'{"b":2}'),
        (b'{"a": {"x": 1, "y": 2}}', {"a": {"y": None, "z": 3}}, b'{"a":{"x":1,"z":3}}'),
        (b'{"a": [1]}', {"a": {"y": {"z": None}}}, b'{"a":{"y":{}}}'),
        (b"[1, 2]", {"a": 1}, b'{"a":1}'),
        (b"", {"a": "\u00fc"}, '{"a":"\u00fc"}'.encode()),
    ],
)
def test_fields_are_merged_as_in_json_merge_patch(payload, changes, expected):
    raw = {name: msgspec.Raw(msgspec.json.encode(value)) for name, value in changes.items()}
    assert merge_patch(payload, raw) == expected


def test_a_merged_payload_keeps_its_argument_marker():
    for mark in (SINGLE_ARGUMENT, NAMED_ARGUMENTS):
        text = merged_payload(7, mark + b'"a":1}', {"b": msgspec.Raw(b"2")})
        assert text == mark + b'"a":1,"b":2}'


async def test_a_key_for_some_queues_counts_only_them(api):
    for queue in ("mail", "mail", "attic"):
        await api.submit(queue=queue)
    admin = (await api("POST", "/v1/access/init", {})).json["key"]
    asked = {"name": "mailer", "role": "viewer", "queues": ["mail"]}
    made = await api("POST", "/v1/keys", asked, Authorization=f"Bearer {admin}")
    bearer = {"Authorization": f"Bearer {made.json['key']}"}
    assert (await api.get("/v1/jobs/count", **bearer))["pending"] == 2
    held = await api.get("/v1/jobs/held", **bearer)
    assert [(h["queue"], h["ready"]) for h in held["items"]] == [("mail", 2)]
    assert (await api("GET", "/v1/jobs/count?queue=attic", **bearer)).status == 403


async def test_a_busy_node_rescans_as_often_as_an_idle_one():
    """How long a scan is cached depends on its own work, not on the time spent in other tasks."""
    clock, state, looked = ManualClock(), State(), []
    services = SimpleNamespace(clock=clock, raft=SimpleNamespace(state=state))

    async def look(slices):
        looked.append(clock.monotonic_ms())
        asyncio.get_running_loop().call_soon(clock.advance, 60_000)
        clock.advance(SLICE_MS)
        await slices.step()
        return len(looked)

    scans = ScanCache()
    assert await scans.find(services, "all", look, may_be_old=True) == 1
    state.totals.failed += 1
    assert await scans.find(services, "all", look, may_be_old=True) == 1
    clock.advance(STALE_MS_MIN)
    assert await scans.find(services, "all", look, may_be_old=True) == 2


async def test_equal_failures_of_two_tenants_are_separate_groups(tenants):
    dead = {}
    for who in ("red", "blue", "cluster"):
        job = (await tenants(who, "POST", "/v1/jobs", {"name": "t", "max_retries": 0})).json
        worker = await tenants.api.worker(queues=["*"])
        await worker.take()
        error = AttemptError(int(job["id"]), 1, "KeyError", "no card")
        await tenants.api.node.registry.fail(worker.id, [error])
        await tenants.api.node.registry.leave(worker.id)
        dead[who] = job["id"]
    groups = (await tenants.get("cluster", "/v1/dlq/groups"))["items"]
    whose = {group["tenant"]: group for group in groups}
    assert {tenant: group["count"] for tenant, group in whose.items()} == {
        "red": 1, "blue": 1, None: 1
    }  # fmt: skip
    (own,) = (await tenants.get("red", "/v1/dlq/groups"))["items"]
    assert own["group"] == whose["red"]["group"]
    replayed = await tenants(
        "cluster", "POST", "/v1/dlq/replay", {"filter": {"group": own["group"]}}
    )
    assert [item["id"] for item in replayed.json["items"]] == [dead["red"]]


async def test_a_dry_run_lists_only_jobs_that_the_action_applies_to(api):
    dead = await api.bury()
    waits = await api.submit()
    for verb, fitting in (("retry", dead), ("cancel", waits)):
        body = {"ids": [dead, waits, "9999"], "dry_run": True}
        items = (await api("POST", f"/v1/jobs/{verb}", body)).json["items"]
        assert [item["id"] for item in items] == [fitting]


@pytest.mark.parametrize("verb", ["replay", "purge"])
async def test_a_page_of_conflicting_jobs_does_not_block_the_next(api, monkeypatch, verb):
    """The two newest dead letters cannot be replayed, because other jobs hold their keys."""
    monkeypatch.setattr("cluster.services.jobs.bulk_selection.IDS_MAX", 2)
    monkeypatch.setattr("cluster.services.bulk.cancel_retry_status.IDS_MAX", 2)
    keys = [{}, *({"unique_key": key, "unique_ttl_seconds": 0} for key in "ab")]
    dead = [await api.bury(**key) for key in keys]
    for key in keys[1:]:
        await api.submit(**key)
    first = (await api("POST", f"/v1/dlq/{verb}", {"all": True})).json
    assert (first["count"], first["more"]) == (0 if verb == "replay" else 2, True)
    on = {"all": True, "cursor": first["next_cursor"], "undo": first["undo"]}
    second = (await api("POST", f"/v1/dlq/{verb}", on)).json
    assert (second["count"], second["more"], second["next_cursor"]) == (1, False, None)
    assert [each["id"] for each in second["items"]] == dead[:1]
    wrong = await api("POST", f"/v1/dlq/{verb}", {"ids": dead, "cursor": first["next_cursor"]})
    assert wrong.code == "validation"
