"""Events take effect once, count under quotas, and are refused with the name of the limit."""

import asyncio
from typing import Any

import pytest
from api_fakes import Api
from tenants_rig import Tenants

from cluster.machine.reducers.durable import event_retention as retention
from cluster.machine.stored.hooks import tables as hooks_tables

APPROVAL = {"id": "ok", "wait_for": {"event": "approved", "consume": True}}
RULE = {"event": "*", "job": {"name": "book", "queue": "few"}}


async def send(api: Api, name: str, payload: Any, key: str) -> Any:
    return await api("POST", f"/v1/events/{name}", {"payload": payload}, Idempotency_Key=key)


async def test_a_repeated_approval_lets_one_workflow_go_on(api: Api) -> None:
    flows = [await api("POST", "/v1/workflows", {"name": "f", "steps": [APPROVAL]}) for _ in "ab"]
    answers = await asyncio.gather(*(send(api, "approved", 1, "k") for _ in range(3)))
    answers.append(await send(api, "approved", 1, "k"))
    assert [each.json for each in answers] == [answers[0].json] * 4
    assert sum("Idempotency-Replayed" in each.headers for each in answers) == 3
    shown = [await api.get(f"/v1/workflows/{flow.json['id']}") for flow in flows]
    assert [flow["status"] for flow in shown] == ["completed", "running"]


async def test_a_key_is_for_one_request(api: Api) -> None:
    await send(api, "paid", 1, "k")
    await api("PUT", "/v1/rules/book", RULE)
    assert (await send(api, "paid", 2, "k")).code == "idempotency_mismatch"
    assert (await send(api, "other", 1, "k")).code == "idempotency_mismatch"
    assert (await send(api, "paid", 1, "k")).json["job_ids"] == []
    assert (await api.get("/v1/jobs"))["items"] == []


async def test_a_refused_event_can_be_sent_again_with_its_key(api: Api) -> None:
    await api("PUT", "/v1/rules/book", RULE)
    await api("PATCH", "/v1/queues/few", {"jobs_max": 1})
    await send(api, "a", 1, "first")
    api.node.wall.advance(1)  # keys expire on whole seconds
    assert (await send(api, "b", 1, "second")).code == "queue_full"
    await api("PATCH", "/v1/queues/few", {"jobs_max": 2})
    assert len((await send(api, "b", 1, "second")).json["job_ids"]) == 1


async def test_tenants_do_not_share_keys(tenants: Tenants) -> None:
    for who in ("red", "blue"):
        sent = await tenants(who, "POST", "/v1/events/paid", {"payload": who}, Idempotency_Key="k")
        assert (sent.status, "Idempotency-Replayed" in sent.headers) == (200, False)


@pytest.mark.parametrize(
    ("quota", "rules", "accepted"),
    [
        ({"submissions_per_minute": 3}, 0, 3),
        ({"submissions_per_minute": 3}, 2, 3),
        ({"bytes_per_minute": 6_500}, 0, 6),
        ({"bytes_per_minute": 6_500}, 2, 2),
        ({"jobs": 5}, 2, 2),
    ],
)
async def test_events_and_their_jobs_count_under_quotas(
    tenants: Tenants, quota: dict[str, int], rules: int, accepted: int
) -> None:
    assert (await tenants("cluster", "PUT", "/v1/tenants/red", quota)).status == 200
    for number in range(rules):
        await tenants("red", "PUT", f"/v1/rules/r{number}", RULE)
    body = {"payload": "x" * 1_000}
    answers = [await tenants("red", "POST", f"/v1/events/e{n}", body) for n in range(accepted + 1)]
    assert [each.status for each in answers] == [200] * accepted + [429]
    assert next(iter(quota)) in answers[-1].json["detail"]
    assert len(tenants.api.node.raft.state.tables.events) == accepted
    assert len((await tenants.get("red", "/v1/jobs"))["items"]) == rules * accepted
    assert (await tenants("blue", "POST", "/v1/events/e", body)).status == 200


@pytest.mark.parametrize(
    ("module", "limit", "words"),
    [
        (hooks_tables, "BYTES", "limit of 3,900 bytes of events,"),
        (retention, "BYTES", "limit of 3,900 bytes of events that durable functions"),
    ],
)
async def test_the_tenant_over_its_share_is_refused_before_any_job_starts(
    tenants: Tenants, monkeypatch: pytest.MonkeyPatch, module: Any, limit: str, words: str
) -> None:
    monkeypatch.setattr(module, f"{limit}_MAX", 3_900)
    monkeypatch.setattr(module, f"{limit}_SHARE", 1_500)
    await tenants("red", "PUT", "/v1/rules/book", RULE)
    body = {"payload": "x" * 1_000}
    for number in range(10):  # Nothing waits for this topic, so its events make room.
        assert (await tenants("red", "POST", f"/v1/events/handled:{number}", body)).status == 200
    wait = {"id": "w", "wait_for": {"event": "e99"}}
    await tenants("red", "POST", "/v1/workflows", {"name": "f", "steps": [wait]})
    answers = [await tenants("red", "POST", f"/v1/events/e{n}", body) for n in range(4)]
    assert [each.status for each in answers] == [200, 200, 200, 409]
    assert words in answers[-1].json["detail"]
    assert len((await tenants.get("red", "/v1/jobs"))["items"]) == 13
    assert (await tenants("blue", "POST", "/v1/events/paid", body)).status == 200


async def test_an_event_that_a_step_consumes_needs_no_room(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hooks_tables, "EVENTS_MAX", 0)
    monkeypatch.setattr(hooks_tables, "EVENTS_SHARE", 0)
    await api("POST", "/v1/workflows", {"name": "f", "steps": [APPROVAL]})
    assert (await send(api, "approved", 1, "first")).json["delivered"] == 1
    assert "0 event names" in (await send(api, "approved", 1, "second")).json["detail"]
