"""Tests that an incoming webhook delivery starts its job exactly once."""

import hashlib
import hmac
from typing import Any

from api_fakes import Answer, Api
from tenants_rig import Tenants

from cluster.actors.workers.connection_types import AttemptError

SECRET = "It's a Secret to Everybody"
HOOK: dict[str, Any] = {
    "sender": "github",
    "secret": SECRET,
    "job": {"name": "t", "queue": "builds", "max_retries": 0},
}


async def deliver(
    api: Api, body: str, event: str = "push", secret: str = SECRET, hook: str = "code"
) -> Answer:
    digest = hmac.new(secret.encode(), body.encode(), hashlib.sha256).hexdigest()
    headers = {"X_Hub_Signature_256": f"sha256={digest}", "X_GitHub_Event": event}
    return await api("POST", f"/v1/hooks/{hook}", body.encode(), **headers)


def repetition(first: Answer) -> dict[str, Any]:
    reason = f"This repeats the delivery that started job {first.json['job_id']}."
    return {**first.json, "is_new": False, "reason": reason}


async def test_a_delivery_starts_its_job_once(api: Api) -> None:
    view = await api("PUT", "/v1/hooks/code", HOOK)
    assert (view.json["path"], SECRET in str(view.json)) == ("/v1/hooks/code", False)
    first = await deliver(api, '{"ref": "main"}')
    assert (first.status, first.json["is_new"]) == (200, True)
    job = await api.get(f"/v1/jobs/{first.json['job_id']}")
    assert job["payload"] == {"event": "push", "body": {"ref": "main"}}
    assert (job["queue"], job["tags"], job["created_by"]) == (
        "builds", ["hook:code"], "hook code",
    )  # fmt: skip
    again = await deliver(api, '{"ref": "main"}')
    assert (again.status, again.json) == (200, repetition(first))
    assert (await deliver(api, '{"ref": "next"}')).json["is_new"]


async def test_a_repeated_delivery_retries_its_failed_job(api: Api) -> None:
    """That is what a user of GitHub's "Redeliver" button expects."""
    await api("PUT", "/v1/hooks/code", HOOK)
    job_id = (await deliver(api, "{}")).json["job_id"]
    worker = await api.worker(queues=("builds",))
    await worker.take()
    error = AttemptError(int(job_id), 1, "ValueError", "no good")
    assert await api.node.registry.fail(worker.id, [error]) == []
    assert (await api.get(f"/v1/jobs/{job_id}"))["status"] == "failed"
    again = (await deliver(api, "{}")).json
    assert (again["job_id"], again["is_new"]) == (job_id, False)
    assert "had failed, and runs again" in again["reason"]
    assert (await api.get(f"/v1/jobs/{job_id}"))["status"] != "failed"


async def test_a_forged_delivery_is_refused_and_counted(api: Api) -> None:
    await api("PUT", "/v1/hooks/code", HOOK)
    refused = await deliver(api, "{}", secret="guessed it")
    assert (refused.status, refused.code) == (401, "unauthorized")
    view = await api.get("/v1/hooks/code")
    assert (view["refused"], view["refusal"]) == (
        1,
        "it is signed with another secret, or was changed after it was signed",
    )
    assert (await deliver(api, "{}", hook="other")).code == "unknown_hook"
    assert (await api.get("/v1/jobs"))["items"] == []


async def test_a_full_queue_refuses_new_deliveries_but_not_repeated_ones(api: Api) -> None:
    await api("PUT", "/v1/hooks/code", HOOK)
    first = await deliver(api, "1")
    await api("PATCH", "/v1/queues/builds", {"jobs_max": 1})
    assert (await deliver(api, "1")).json == repetition(first)
    assert (await deliver(api, "2")).code == "queue_full"
    view = await api.get("/v1/hooks/code")
    assert (view["refused"], "maximum of 1" in view["refusal"]) == (1, True)


async def test_only_events_that_are_wanted_start_jobs(api: Api) -> None:
    await api("PUT", "/v1/hooks/code", {**HOOK, "events": ["push", "pull_*"]})
    for event, is_wanted in (
        ("push", True),
        ("pull_request", True),
        ("star", False),
        ("ping", False),
    ):
        answer = await deliver(api, f'"{event}"', event)
        assert (answer.status, answer.json["job_id"] is not None) == (200, is_wanted)


async def test_a_secret_is_changed_without_a_gap(api: Api) -> None:
    await api("PUT", "/v1/hooks/code", {**HOOK, "secret": "the new one", "old_secret": SECRET})
    assert (await deliver(api, "1")).status == 200
    assert (await deliver(api, "1", secret="the new one")).json["is_new"] is False
    await api("PUT", "/v1/hooks/code", {**HOOK, "secret": "the new one"})
    assert (await deliver(api, "2")).status == 401


async def test_a_hook_of_a_tenant_starts_jobs_there(tenants: Tenants, api: Api) -> None:
    red = tenants.keys["red"]
    made = await api("PUT", "/v1/hooks/code", HOOK, **red)
    name = made.json["path"].rpartition("/")[2]
    job_id = (await deliver(api, "{}", hook=name)).json["job_id"]
    assert (await api.get(f"/v1/jobs/{job_id}", **red))["queue"] == "builds"


INVALID_CHANGES = [
    ({"job": {"name": "t", "payload": 1}}, "/job"),
    ({"job": {"command": "ls"}}, "/job"),
    ({"job": {"name": "t", "priority": 99}}, "priority"),
    ({"job": {}}, "name"),
    ({"secret": "short"}, "secret"),
    ({"secret": "secret://missing"}, "missing"),
    ({"sender": "pigeon"}, "sender"),
    ({"events": ["*.paid"]}, "followed by *"),
]


async def test_an_invalid_hook_definition_is_refused(api: Api) -> None:
    for change, told in INVALID_CHANGES:
        answer = await api("PUT", "/v1/hooks/code", {**HOOK, **change})
        assert 400 <= answer.status < 500, change
        assert told in answer.raw.decode()


async def test_a_hook_name_with_a_slash_is_refused(api: Api) -> None:
    assert (await api("PUT", "/v1/hooks/a%2Fb", HOOK)).code == "validation"
