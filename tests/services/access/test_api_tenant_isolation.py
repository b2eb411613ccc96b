"""Tests tenant isolation on the /v1 routes of the OpenAPI document: a tenant that uses another
tenant's names gets the same responses as for names that do not exist."""

import random
import re
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from api_fakes import Api, serving
from route_bodies import BODIES
from tenants_rig import Tenants

from cluster.api.auth import payload_redaction
from cluster.services.access import quota_enforcement
from quorate.wire.parsing import secret_references_in_requests as markers

VICTIMS = [f"t{n}" for n in range(9)]
SECRET = "their-own-business"
# Additional request bodies. Upper-case placeholders are replaced by another tenant's names.
MORE: dict[str, list[dict[str, Any]]] = {
    "POST /v1/jobs": [
        {"name": "t", "queue": "QUEUE", "unique_key": "KEY", "on_conflict": "replace"},
        {"name": "t", "depends_on": ["JOB"]},
        {"name": "t", "locks": ["LOCK"], "keys": {"customer": "KEY"}},
    ],
    "POST /v1/templates/{name}/activate": [{"version": 1, "pending": True, "replay_failed": True}],
    "POST /v1/jobs/cancel": [
        *({"ids": ["JOB"]}, {"ids": ["JOB"], "undo": "UNDO"}, {"filter": {"queue": "QUEUE"}}),
    ],
    "POST /v1/jobs/retry": [{"ids": ["JOB"]}, {"filter": {"queue": "QUEUE"}}],
    "POST /v1/jobs/erase": [{"ids": ["JOB"]}],
    "POST /v1/workflows/erase": [{"ids": ["WORKFLOW"]}],
    "POST /v1/jobs/status": [{"ids": ["JOB"]}],
    "POST /v1/store/jobs": [{"job_ids": ["JOB"]}],
    "POST /v1/steps": [
        {"moves": [{"job_id": "JOB", "attempt": 1, "number": 1, "kind": kind, "events": ["EVENT"]}]}
        for kind in ("completed", "wait", "leave", "call")
    ],
    "POST /v1/dlq/replay": [{"ids": ["JOB"]}, {"filter": {"queue": "QUEUE"}}],
    "POST /v1/dlq/purge": [{"ids": ["JOB"]}, {"filter": {"queue": "QUEUE"}}],
    "PUT /v1/alerts/{name}": [
        {"watch": "waiting", "limit": 1, "queue": "QUEUE", "notify": ["CHANNEL"]},
        {"watch": "failures", "limit": 1, "schedule": "SCHEDULE"},
    ],
    "POST /v1/workflows": [{"name": "w", "key": "KEY", "steps": [{"id": "a", "name": "t"}]}],
    "PUT /v1/locks/{name}": [{"owner": "OWNER"}],
}
PLACES = {
    "job_id": "JOB", "schedule_id": "SCHEDULE", "workflow_id": "WORKFLOW", "worker_id": "WORKER",
    "key_id": "ID", "backfill_id": "BACKFILL", "file": "NAME", "key": "KEY", "value": "KEY",
    "member_id": "NAME", "tag": "TEMPLATE", "undo_id": "UNDO",
}  # fmt: skip
BY_RESOURCE_TYPE = {
    "queues": "QUEUE", "locks": "LOCK", "secrets": "SECRET", "alerts": "ALERT",
    "channels": "CHANNEL", "events": "EVENT", "tenants": "NAME", "checkins": "CHECKIN",
    "hooks": "HOOK", "rules": "RULE", "templates": "TEMPLATE",
}  # fmt: skip
# Skipped routes: the streams, which never end, and the channel test, which sends a message.
LEFT_OUT = {"GET /v1/workers/stream", "GET /v1/stats/stream", "POST /v1/channels/{name}/test"}

Headers = dict[str, str]


def bearer(made: Any) -> Headers:
    return {"Authorization": f"Bearer {made.json['key']}"}


async def settle(api: Api, tenant: str, key: Headers) -> dict[str, str]:
    """Creates the tenant's resources under unique names, and returns the names by placeholder."""
    own = {
        kind: f"{kind.lower()}-of-{tenant}"
        for kind in (*BY_RESOURCE_TYPE.values(), *PLACES.values())
    }
    own |= {"BACKFILL": "7", "NAME": tenant, "OWNER": f"owner-of-{tenant}"}
    job = {"name": "t", "queue": own["QUEUE"], "unique_key": own["KEY"], "payload": SECRET}
    own["JOB"] = (await api("POST", "/v1/jobs", job, **key)).json["id"]
    schedule = {"name": "t", "every_seconds": 1e6, "payload": SECRET}
    steps = [{"id": "a", "name": "t", "payload": SECRET}]
    flow = {"name": "w", "key": own["KEY"], "steps": steps}
    own["WORKFLOW"] = (await api("POST", "/v1/workflows", flow, **key)).json["id"]
    cancelled = {"ids": [(await api("POST", "/v1/jobs", {"name": "t"}, **key)).json["id"]]}
    own["UNDO"] = (await api("POST", "/v1/jobs/cancel", cancelled, **key)).json["undo"]
    offer = {"speaks": [], "queues": ["idle"], "tasks": ["none"]}
    own["WORKER"] = (await api("POST", "/v1/workers", offer, **key)).json["worker_id"]
    own["ID"] = (await api.get("/v1/access", **key))["key_id"]
    for method, path, body in (
        ("PUT", f"/v1/schedules/{own['SCHEDULE']}", schedule),
        ("PUT", f"/v1/channels/{own['CHANNEL']}", {"kind": "pagerduty", "secret": SECRET}),
        ("PUT", f"/v1/alerts/{own['ALERT']}", {"watch": "waiting", "limit": 9, "queue": "*"}),
        ("PUT", f"/v1/rules/{own['RULE']}", {"event": own["EVENT"], "job": {"name": SECRET}}),
        ("PUT", f"/v1/templates/{own['TEMPLATE']}", {"job": {"name": "t", "payload": SECRET}}),
        ("PUT", f"/v1/hooks/{own['HOOK']}", {**BODIES["PUT /v1/hooks/{name}"], "secret": SECRET}),
        ("PUT", f"/v1/checkins/{own['CHECKIN']}", {"every_seconds": 9, "note": SECRET}),
        ("PUT", f"/v1/secrets/{own['SECRET']}", {"tasks": ["*"], "value": SECRET}),
        ("PATCH", f"/v1/queues/{own['QUEUE']}", {"paused": True, "note": SECRET}),
        ("POST", f"/v1/locks/{own['LOCK']}", {"owner": own["OWNER"], "ttl_seconds": 3_600}),
        ("POST", f"/v1/events/{own['EVENT']}", {"payload": SECRET, "ttl_seconds": 80_000}),
    ):
        answer = await api(method, path, body, **key)
        assert answer.status < 300, (path, answer)
    return own


async def belongings(api: Api, keys: dict[str, Headers]) -> list[Any]:
    """Returns the lists of all resources of the victims, as each victim sees them."""
    lists = ("jobs", "schedules", "workflows", "locks", "queues", "secrets", "alerts", "channels",
             "checkins", "hooks", "rules", "templates",
             "keys", "dlq", "undo")  # fmt: skip
    return [await api.get(f"/v1/{name}", **keys[tenant]) for tenant in VICTIMS for name in lists]


def filled(value: Any, names: dict[str, str]) -> Any:
    if isinstance(value, dict):
        return {name: filled(inner, names) for name, inner in value.items()}
    if isinstance(value, list):
        return [filled(inner, names) for inner in value]
    return names.get(value, value) if isinstance(value, str) else value


def without_names(text: str) -> str:
    """Masks the names, keys and numbers in a response, so that two responses can be compared."""
    text = re.sub(r"qrt_\w+|/v1/checkins/[^\"]+", "KEY", text)
    text = re.sub(r"\b(\w+-of-\w+|t\d)\b", "NAME", text)
    return re.sub(r"\d+", "#", re.sub(r'"(etag|public_id)":"[^"]*"|\b[0-9a-f]{12,}\b', "#", text))


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    async with serving(tmp_path, encryption_key="ab" * 32) as served:
        yield served


@pytest.mark.real
@pytest.mark.parametrize(
    "requests", [400, pytest.param(100_000, marks=[pytest.mark.nightly, pytest.mark.timeout(7200)])]
)
async def test_names_of_other_tenants_behave_like_unknown_names(
    api: Api, requests: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quota_enforcement, "SUBMISSIONS_MAX", 1_000_000)
    admin = bearer(await api("POST", "/v1/access/init", {}))
    keys, owned = {}, {}
    for tenant in VICTIMS:
        body = {"name": "lead", "role": "admin", "tenant": tenant}
        keys[tenant] = bearer(await api("POST", "/v1/keys", body, **admin))
        owned[tenant] = await settle(api, tenant, keys[tenant])
    thieves = [
        bearer(await api("POST", "/v1/keys", {"name": "x", "role": role, "tenant": "red"}, **admin))
        for role in ("viewer", "submitter", "worker", "operator", "admin")
    ]
    before = await belongings(api, keys)
    document = await api.get("/openapi.json")
    routes = [
        (method.upper(), path)
        for path, methods in sorted(document["paths"].items())
        for method in sorted(methods)
        if f"{method.upper()} {path}" not in LEFT_OUT and path.startswith("/v1/")
    ]
    # Each victim has a fixed set of unknown names. A resource that a thief creates under a victim's
    # name still exists in later requests, and so must its counterpart.
    nobodys = {
        tenant: {kind: f"{kind.lower()}-of-x{tenant}" for kind in owned[tenant]}
        | {
            "BACKFILL": "7",
            "JOB": f"{10**9 + n}",
            "UNDO": f"{10**9 + n}",
            "WORKFLOW": f"{10**9 + n}",
            "WORKER": f"w{10**6 + n}",
            "ID": f"{n:012x}",
        }
        for n, tenant in enumerate(VICTIMS)
    }
    rng, told, differ = random.Random(18), Counter[int](), dict[str, Any]()
    for number in range(requests):
        method, path = routes[number % len(routes)]
        name, thief = f"{method} {path}", rng.choice(thieves)
        victim = rng.choice(VICTIMS)
        body = rng.choice([BODIES.get(name), *MORE.get(name, [])])
        if name == "POST /v1/jobs" and body == BODIES[name]:
            body = {"name": "t", "unique_key": "KEY"}  # a repeat reveals nothing about others
        if name == "POST /v1/messages" and body == BODIES[name]:
            body = {"job": {"name": "t", "unique_key": "KEY"}}
        if name == "POST /v1/tasks":
            body = {"queues": ["QUEUE"], "tasks": BODIES[name]["tasks"]}
        place = BY_RESOURCE_TYPE.get(path.split("/")[2], "NAME")
        sent_requests, answers = [], []
        for names in (owned[victim], nobodys[victim]):
            asked = re.sub(r"{(\w+)}", lambda at: names[PLACES.get(at[1], place)], path)  # noqa: B023
            if "locks" in path and method == "DELETE":
                asked += f"?owner={names['OWNER']}"
            sent = filled(body if body is not None or method == "GET" else {}, names)
            sent_requests.append((asked, sent))
            answer = await api(method, asked, sent, **thief)
            text = answer.raw.decode()
            assert SECRET not in text, name
            answers.append((answer.status, without_names(text)))
        # Equal requests name nothing. Their answers can differ, as when a cached forecast expires.
        if sent_requests[0] != sent_requests[1] and answers[0] != answers[1]:
            differ[name] = answers
        told[answers[0][0] // 100] += 1
    assert not differ
    assert told[4] > requests // 4
    assert not told[5]
    assert await belongings(api, keys) == before


async def test_a_tenant_can_neither_read_nor_change_the_things_of_another(tenants: Tenants) -> None:
    api, keys = tenants.api, tenants.keys
    own = await settle(api, "blue", keys["blue"])
    job, flow = f"/v1/jobs/{own['JOB']}", f"/v1/workflows/{own['WORKFLOW']}"
    worker, schedule = f"/v1/workers/{own['WORKER']}", f"/v1/schedules/{own['SCHEDULE']}"
    before = [await api.get(path, **keys["blue"]) for path in (job, flow, schedule)]
    reads = [job, flow, worker, schedule, f"{job}/logs", f"{job}/steps", f"{job}/public-id"]
    posts = [f"{job}/{verb}" for verb in ("cancel", "retry", "clone")]
    posts += [f"{flow}/{verb}" for verb in ("cancel", "pause", "resume", "retry")]
    posts += [f"{worker}/{verb}" for verb in ("poll", "heartbeat", "drain")]
    posts += [f"{schedule}/pause", f"{schedule}/trigger", f"/v1/undo/{own['UNDO']}"]
    reports = [f"{job}/{verb}" for verb in ("complete", "release")]
    for method, paths, body in [
        ("GET", reads, None),
        ("POST", posts, {}),
        ("POST", [f"{job}/secrets"], {"attempt": 1}),
        ("POST", [f"{worker}/complete"], {"jobs": [{"job_id": own["JOB"], "attempt": 1}]}),
        ("PUT", reports, {"attempt": 1}),
        ("PATCH", [job], {"priority": 1}),
        ("DELETE", [worker, schedule, f"/v1/keys/{own['ID']}"], None),
    ]:
        for path in paths:
            answer = await tenants("red", method, path, body)
            assert answer.status == 404, (path, answer)
            assert answer.code.startswith("unknown_"), (path, answer)
    for path in ("/v1/jobs/status", "/v1/jobs/cancel", "/v1/jobs/retry", "/v1/dlq/purge"):
        answer = await tenants("red", "POST", path, {"ids": [own["JOB"]]})
        assert [item["code"] for item in answer.json["items"]] == ["unknown_job"], path
    dependent = await tenants("red", "POST", "/v1/jobs", {"name": "t", "depends_on": [own["JOB"]]})
    assert 400 <= dependent.status < 500
    everything = {"filter": {"name": "t"}}
    assert (await tenants("red", "POST", "/v1/jobs/cancel", everything)).json["items"] == []
    for name in ("jobs", "workflows", "workers", "schedules", "queues", "locks", "secrets", "undo"):
        assert (await tenants.get("red", f"/v1/{name}"))["items"] == [], name
    assert [await api.get(path, **keys["blue"]) for path in (job, flow, schedule)] == before


async def test_secrets_go_only_to_the_running_attempt_of_a_job_of_their_tenant(
    tenants: Tenants,
) -> None:
    for tenant in ("red", "blue"):
        stored = await tenants(
            tenant, "PUT", "/v1/secrets/db", {"tasks": ["*"], "value": f"password of {tenant}"}
        )
        assert stored.status == 200, stored
    marker = "m" * 16
    job = {"name": "t", "payload": {"password": f"{{secret:db:{marker}}}"}}
    refused = await tenants("red", "POST", "/v1/jobs", job, **{markers.HEADER: "short"})
    assert refused.status == 422
    made = await tenants("red", "POST", "/v1/jobs", job, **{markers.HEADER: marker})
    path = f"/v1/jobs/{made.json['id']}/secrets"
    assert (await tenants("red", "POST", path, {"attempt": 1})).code == "stale_attempt"
    await (await tenants.api.worker(queues=("red.default",))).take()
    assert (await tenants("red", "POST", path, {"attempt": 2})).code == "stale_attempt"
    assert (await tenants("blue", "POST", path, {"attempt": 1})).code == "unknown_job"
    assert (await tenants("red", "POST", path, {"attempt": 1})).json == {
        "values": {"db": "password of red"}
    }


async def test_a_viewer_sees_no_payload_in_a_large_response_or_beside_a_huge_number(
    tenants: Tenants,
) -> None:
    viewer = await tenants.key("red", role="viewer")
    for filling in (b'"%b"' % (b"x" * payload_redaction.INLINE_BYTES_MAX), b"1e999"):
        body = b'{"name": "t", "payload": ["%b", %b]}' % (SECRET.encode(), filling)
        made = await tenants("red", "POST", "/v1/jobs", body)
        assert (await tenants.api.get(made.headers["Location"], **viewer))["payload"] is None
