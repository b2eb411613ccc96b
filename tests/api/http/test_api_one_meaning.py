"""A request has one meaning. The headers with which release 0.7.0 chose one are ignored."""

import pytest
from api_fakes import Api
from tenants_rig import Tenants

OLD_MEANINGS = {"X-Quorate-Strict": "false", "X-Quorate-Meaning": "names-as-written"}


@pytest.fixture(autouse=True, params=[{}, OLD_MEANINGS], ids=["plain", "with headers"])
def headers(api: Api, request: pytest.FixtureRequest) -> None:
    api.client.session.headers.update(request.param)


async def test_a_unique_key_covers_one_queue_of_a_tenant(tenants: Tenants) -> None:
    job = {"name": "t", "unique_key": "k"}
    answers = [
        await tenants("cluster", "POST", "/v1/jobs", job | {"queue": queue})
        for queue in ("red.a", "red.b", "red.a")
    ]
    assert [each.status for each in answers] == [201, 201, 200]
    address = {"task": "t", "unique_key": "k"}
    refused = await tenants("cluster", "POST", "/v1/messages", address)
    assert "name its queue" in refused.json["detail"]
    sent = await tenants("cluster", "POST", "/v1/messages", address | {"queue": "red.b"})
    assert sent.json["job_id"] == answers[1].json["id"]


async def test_a_search_finds_the_jobs_whose_key_has_expired(api: Api) -> None:
    job_id = await api.submit(unique_key="k", unique_ttl_seconds=0)
    await api("POST", f"/v1/jobs/{job_id}/cancel")
    (found,) = (await api.get("/v1/jobs?name=t&unique_key=k"))["items"]
    assert found["id"] == job_id


async def test_a_workflow_in_a_tenants_queues_waits_for_its_events(tenants: Tenants) -> None:
    steps = [
        {"id": "paid", "wait_for": {"event": "paid"}},
        {"id": "ship", "name": "t", "queue": "red.a", "after": ["paid"]},
    ]
    flow = await tenants("cluster", "POST", "/v1/workflows", {"name": "w", "steps": steps})
    for sender in ("cluster", "blue", "red"):
        await tenants(sender, "POST", "/v1/events/paid", {})
        shown = await tenants.get("cluster", f"/v1/workflows/{flow.json['id']}")
        assert (shown["steps"][0]["status"] == "completed") == (sender == "red")


async def test_a_misspelled_tenant_is_not_deleted(api: Api) -> None:
    await api("PATCH", "/v1/queues/rde.mail", {"note": "kept"})
    assert (await api("DELETE", "/v1/tenants/rde")).code == "unknown_tenant"
    assert (await api.get("/v1/queues/rde.mail"))["note"] == "kept"


async def test_a_rule_that_no_event_can_match_is_refused(api: Api) -> None:
    for event, status in (("e" * 128, 200), ("e" * 128 + "*", 200), ("e" * 129, 422)):
        answer = await api("PUT", "/v1/rules/r", {"event": event, "job": {"name": "t"}})
        assert answer.status == status


async def test_the_document_has_no_header_for_a_meaning(api: Api) -> None:
    document = (await api("GET", "/openapi.json")).raw.decode()
    assert not [name for name in OLD_MEANINGS if name in document]
