"""Tests that an event starts one job for each rule that matches it."""

import asyncio
from typing import Any

import pytest
from api_fakes import Api
from tenants_rig import Tenants

from cluster.machine.stored.hooks import tables as hooks_tables


async def rule(api: Api, name: str, event: str, **fields: Any) -> None:
    body = {"event": event, "job": {"name": name}, **fields}
    api.node.wall.advance(1)
    answer = await api("PUT", f"/v1/rules/{name}", body)
    assert answer.status == 200, answer.json
    api.node.wall.advance(1)


async def started(api: Api, event: str, payload: Any, **headers: str) -> list[Any]:
    """Sends an event and returns the task name and payload of each job that it started."""
    answer = await api("POST", f"/v1/events/{event}", {"payload": payload}, **headers)
    assert answer.status == 200, answer.json
    jobs = [await api.get(f"/v1/jobs/{job_id}") for job_id in answer.json["job_ids"]]
    return [(job["name"], job["payload"]) for job in jobs]


async def test_an_event_starts_the_jobs_of_all_rules_that_fit(api: Api) -> None:
    await rule(api, "book", "payment:*")
    await rule(api, "thank", "payment:42")
    above = {"op": ">", "value": 100, "pointer": "/total"}
    await rule(api, "check", "payment:*", when=[above])
    await rule(api, "other", "refund:*")
    told = {"event": "payment:42", "body": {"total": 99}}
    assert await started(api, "payment:42", {"total": 99}) == [("book", told), ("thank", told)]
    large = await started(api, "payment:7", {"total": 101})
    assert [name for name, _ in large] == ["book", "check"]
    assert await started(api, "payment", None) == []


async def test_a_repeated_event_starts_nothing_more(api: Api) -> None:
    await rule(api, "book", "payment:*")
    for _ in range(2):
        assert len(await started(api, "payment:1", 5, Idempotency_Key="x")) == 1
    assert len((await api.get("/v1/jobs"))["items"]) == 1


async def test_a_rule_with_past_also_matches_earlier_events(api: Api) -> None:
    for number in (1, 2):
        await started(api, f"payment:{number}", number)
    await rule(api, "late", "payment:*")
    assert (await api.get("/v1/jobs"))["items"] == []
    for _ in range(2):
        await rule(api, "book", "payment:*", past=True)
    jobs = (await api.get("/v1/jobs"))["items"]
    assert [job["payload"]["body"] for job in jobs] == [2, 1]


async def test_past_events_are_those_from_before_the_rule(api: Api) -> None:
    await started(api, "payment:1", 1)
    await rule(api, "book", "payment:*")
    assert len(await started(api, "payment:2", 2)) == 1
    for queue in ("a", "b", "b"):
        job = {"name": "book", "queue": queue}
        await rule(api, "book", "payment:*", job=job, past=True)
    jobs = (await api.get("/v1/jobs"))["items"]
    assert sorted(job["payload"]["body"] for job in jobs) == [1, 2]


async def test_events_concurrent_with_a_new_rule_start_one_job_each(api: Api) -> None:
    events = [started(api, f"payment:{n}", n) for n in range(20)]
    rules = [rule(api, "book", "payment:*", past=True) for _ in range(3)]
    await asyncio.gather(*events[:10], *rules, *events[10:])
    jobs = (await api.get("/v1/jobs"))["items"]
    assert sorted(job["payload"]["body"] for job in jobs) == [*range(20)]


async def test_a_repetition_is_answered_though_the_queue_is_full(api: Api) -> None:
    await rule(api, "book", "*", job={"name": "book", "queue": "few"})
    first = await started(api, "a", 1, Idempotency_Key="x")
    await api("PATCH", "/v1/queues/few", {"jobs_max": 1})
    assert await started(api, "a", 1, Idempotency_Key="x") == first
    refused = await api("POST", "/v1/events/b", {"payload": 1})
    assert refused.code == "queue_full"


async def test_an_event_that_cannot_be_kept_starts_nothing(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hooks_tables, "EVENTS_MAX", 1)
    monkeypatch.setattr(hooks_tables, "EVENTS_SHARE", 1)
    await rule(api, "book", "b")
    assert len(await started(api, "b", 1)) == 1
    # The handled event makes room. This one starts no job, so it stays.
    assert (await api("POST", "/v1/events/a", {})).status == 200
    refused = await api("POST", "/v1/events/b", {})
    assert (refused.code, "shorter ttl" in refused.json["detail"]) == ("conflict", True)
    assert len((await api.get("/v1/jobs"))["items"]) == 1
    kept_not = await api("POST", "/v1/events/b", {"ttl_seconds": 0})
    assert len(kept_not.json["job_ids"]) == 1


async def test_storing_an_unchanged_rule_writes_no_log_entry(api: Api) -> None:
    await rule(api, "book", "payment:*")
    before = api.node.raft.applied_index
    await rule(api, "book", "payment:*")
    assert api.node.raft.applied_index == before


async def test_a_tenant_has_events_of_its_own(tenants: Tenants) -> None:
    body = {"event": "*", "job": {"name": "t"}}
    for who in ("cluster", "red"):
        assert (await tenants(who, "PUT", "/v1/rules/all", body)).status == 200
    for who in ("cluster", "red", "blue"):
        sent = await tenants(who, "POST", "/v1/events/paid", {"payload": who})
        assert len(sent.json["job_ids"]) == (who != "blue")
    assert len((await tenants.get("red", "/v1/jobs"))["items"]) == 1
    for who, seen in (("cluster", {"cluster"}), ("blue", {"blue"})):
        await tenants(who, "PUT", "/v1/rules/past", {**body, "past": True})
        jobs = (await tenants.get(who, "/v1/jobs"))["items"]
        told = {job["payload"]["body"] for job in jobs if "rule:past" in job["tags"]}
        assert told == seen


@pytest.mark.parametrize(
    "fields",
    [
        {"event": "", "job": {"name": "t"}},
        {"event": "*.paid", "job": {"name": "t"}},
        {"event": "a", "job": {"name": "t", "payload": 1}},
        {"event": "a", "job": {"name": "t", "command": "ls"}},
        {"event": "a", "job": {"name": "t", "unique_key": "x"}},
        {"event": "a", "job": {"name": "t"}, "when": [{"op": "~", "value": 1}]},
    ],
)
async def test_an_invalid_rule_is_refused(api: Api, fields: dict[str, Any]) -> None:
    assert (await api("PUT", "/v1/rules/r", fields)).status == 422


async def test_jobs_with_the_same_key_run_in_order_or_are_debounced(api: Api) -> None:
    """A customer's payments run in order, and a page is indexed only in its latest version."""
    await rule(api, "book", "payment:*", job={"name": "book", "key": "/customer"})
    last = {"name": "index", "key": "/id", "on_conflict": "after", "delay_seconds": 5}
    await rule(api, "index", "page:*", job=last)
    for number, customer in enumerate(("ann", "bob", "ann", None)):
        await started(api, f"payment:{number}", {"customer": customer})
    reasons = [job["reason"] for job in (await api.get("/v1/jobs?name=book"))["items"]]
    assert reasons == ["no_worker", "dependencies", "no_worker", "no_worker"]
    for version in (1, 2, 3):
        await started(api, "page:7", {"id": 7, "version": version})
    (job,) = (await api.get("/v1/jobs?name=index"))["items"]
    assert (job["unique_key"], job["payload"]["body"]["version"]) == ("7", 3)


async def test_an_event_without_the_key_of_its_rule_starts_a_job_and_is_logged(
    api: Api, caplog: pytest.LogCaptureFixture
) -> None:
    await rule(api, "book", "payment", job={"name": "book", "key": "/customer"})
    assert len(await started(api, "payment", {"customer": 0})) == 1
    assert "/customer" not in caplog.text
    for payload in ({"client": "private"}, {"customer": None}, None):
        assert len(await started(api, "payment", payload)) == 1
    (warning,) = [text for text in caplog.messages if "/customer" in text]
    assert "rule book" in warning and "private" not in warning
