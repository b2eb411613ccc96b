"""Tests that creating never overwrites, and that an edit changes only its own fields."""

import asyncio

import pytest

from cluster.api.http import idempotency

ALERT = {"watch": "failure_rate", "limit": 0.5, "queue": "mail", "window_seconds": 120}
CHANNEL = {"kind": "slack", "url": "https://first.example/hook"}
CREATIONS = [
    ("PUT", "/v1/alerts/a", ALERT, {**ALERT, "limit": 0.9}),
    ("PUT", "/v1/channels/c", CHANNEL, {**CHANNEL, "url": "https://second.example/hook"}),
    ("PUT", "/v1/limits/customer", {"rate": "5/s"}, {"concurrency": 2}),
    ("PUT", "/v1/limits/customer/7", {"weight": 3}, {"concurrency": 2}),
    ("PATCH", "/v1/limits/customer", {"rate": "5/s"}, {"concurrency": 2}),
    ("PATCH", "/v1/limits/customer/7", {"budget": "9/d"}, {"concurrency": 2}),
    ("PATCH", "/v1/tasks/t", {"concurrency": 1}, {"concurrency": 2}),
]


@pytest.mark.parametrize(("method", "path", "first", "second"), CREATIONS)
async def test_only_one_of_two_creations_succeeds(api, method, path, first, second):
    creations = (api(method, path, body, If_None_Match="*") for body in (first, second))
    created, refused = sorted(await asyncio.gather(*creations), key=lambda each: each.status)
    assert (created.status, refused.status) == (200, 412)
    assert "already exists" in refused.json["detail"]
    if "channels" in path:
        assert (await api.get("/v1/channels"))["items"] == [created.json]
    else:
        assert await api.get(path) == created.json
    assert (await api(method, path, second)).status == 200


@pytest.mark.parametrize(("method", "path", "first", "second"), CREATIONS)
async def test_a_repeated_creation_takes_effect_once(api, monkeypatch, method, path, first, second):
    headers = {"If_None_Match": "*", "Idempotency_Key": "k"}
    created = await api(method, path, first, **headers)
    assert (await api(method, path, first, **headers)).json == created.json
    monkeypatch.setattr(idempotency, "CACHE_BYTES_MAX", 0)  # as on a new leader
    assert (await api(method, path, second, Idempotency_Key="l")).status == 200
    assert (await api(method, path, second, Idempotency_Key="l")).code == "already_applied"


async def test_concurrent_edits_of_an_alert_keep_its_other_fields(api):
    await api("PUT", "/v1/channels/c", CHANNEL)
    escalation = {"after_seconds": 60, "notify": ["c"]}
    await api("PUT", "/v1/alerts/a", {**ALERT, "notify": ["c"], "escalation": escalation})
    before = await api.get("/v1/alerts/a")
    edits = ({"note": "call Ann"}, {"notify": []})
    await asyncio.gather(*(api("PATCH", "/v1/alerts/a", each) for each in edits))
    after = await api.get("/v1/alerts/a")
    assert after == {**before, "note": "call Ann", "notify": [], "changed_at": after["changed_at"]}

    edit = {"watch": "failures", "limit": 3, "task": "t", "escalation": None, "note": None}
    moved = (await api("PATCH", "/v1/alerts/a", edit)).json
    assert (moved["queue"], moved["task"], moved["window_seconds"]) == (None, "t", None)
    assert (moved["escalation"], moved["note"]) == (None, "")
    assert (await api("PATCH", "/v1/alerts/a", {"colour": None})).pointer == "/colour"
    assert (await api("PATCH", "/v1/alerts/b", {"note": ""})).code == "unknown_alert"


@pytest.mark.parametrize("path", ["/v1/limits/customer", "/v1/limits/customer/7"])
async def test_an_edit_of_a_limit_keeps_its_other_fields(api, path):
    await api("PUT", path, {"rate": "5/s", "burst": 2, "weight": 3, "breaker": 4})
    before = await api.get(path)
    await api("PATCH", path, {"concurrency": 2, "weight": None})
    assert await api.get(path) == {**before, "concurrency": 2, "weight": None}
    assert "pause it instead" in (await api("PATCH", path, {"concurrency": 0})).json["detail"]
