"""Steps that wait for an event or a time, over HTTP."""

from typing import Any

import pytest
from api_fakes import Api


async def begin(api: Api, *steps: dict[str, Any]) -> Any:
    return await api("POST", "/v1/workflows", {"name": "flow", "steps": steps})


async def test_an_event_is_what_the_step_returns(api: Api) -> None:
    flow = await begin(
        api,
        {"id": "paid", "wait_for": {"event": "payment:42", "timeout_seconds": 60}},
        {"id": "ship", "name": "ship", "after": ["paid"]},
    )
    (paid, ship) = flow.json["steps"]
    assert (paid["status"], paid["reason"]) == ("running", "waits for event payment:42")
    assert (paid["name"], paid["job_id"], ship["status"]) == ("wait_for", None, "waiting")
    sent = await api("POST", "/v1/events/payment:42", {"payload": {"sum": 7}})
    assert (sent.status, sent.json["delivered"]) == (200, 1)
    (paid, ship) = (await api.get(f"/v1/workflows/{flow.json['id']}"))["steps"]
    assert (paid["status"], paid["output"]) == ("completed", {"sum": 7})
    assert (await api.get(f"/v1/jobs/{ship['job_id']}"))["payload"] == {"sum": 7}
    late = await begin(api, {"id": "paid", "wait_for": {"event": "payment:42"}})
    assert (late.json["status"], late.json["steps"][0]["output"]) == ("completed", {"sum": 7})


@pytest.mark.parametrize(
    ("step", "pointer"),
    [
        ({"wait_for": {}}, "/steps/0/wait_for"),
        ({"wait_for": {"event": "a", "seconds": 1}}, "/steps/0/wait_for"),
        ({"wait_for": {"seconds": 1, "timeout_seconds": 1}}, "/steps/0/wait_for/timeout_seconds"),
        ({"wait_for": {"seconds": 1, "consume": True}}, "/steps/0/wait_for/consume"),
        ({"wait_for": {"event": "a"}, "name": "ship"}, "/steps/0/name"),
        ({"wait_for": {"event": "a"}, "each": [1]}, "/steps/0/each"),
    ],
)
async def test_what_cannot_be_waited_for_is_refused(api: Api, step: Any, pointer: str) -> None:
    refused = await begin(api, {"id": "a", **step})
    assert (refused.status, refused.pointer) == (422, pointer)


async def test_an_event_payload_has_the_size_limit_of_a_result(api: Api) -> None:
    large = await api("POST", "/v1/events/a", {"payload": "x" * 70_000})
    assert (large.status, large.code) == (413, "payload_too_large")


async def test_an_event_may_be_used_up(api: Api) -> None:
    gate = {"id": "gate", "wait_for": {"event": "deploy-approved", "consume": True}}
    assert (await api("POST", "/v1/events/deploy-approved", {"payload": 1})).status == 200
    first, second = await begin(api, gate), await begin(api, gate)
    assert (first.json["status"], second.json["status"]) == ("completed", "running")
