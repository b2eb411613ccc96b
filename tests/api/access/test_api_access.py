"""Tests API keys: enabling access control, permissions, expiry, revocation and rotation."""

import asyncio
import re
from typing import Any

import aiohttp
import msgspec
import pytest
from acceptor_rig import JOB, Served, post
from api_fakes import Api

from cluster.actors.workers.connection_types import AttemptError
from cluster.api.auth import auth_middleware
from cluster.api.nodes.peer_history_client import PeerHistoryClient
from cluster.services.access.principals import Keyring
from quorate import AccessDenied, Client
from quorate.clients.resources.workflows import Run

HOUR_MS = 3_600_000


def bearer(key: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {key}"}


async def opened(api: Api, **wanted: Any) -> dict[str, str]:
    """Enables access control and returns the request headers of the first admin."""
    answer = await api("POST", "/v1/access/init", wanted)
    assert answer.status == 201, answer
    return bearer(answer.json["key"])


async def made(api: Api, admin: dict[str, str], role: str, **wanted: Any) -> dict[str, str]:
    answer = await api("POST", "/v1/keys", {"name": role, "role": role, **wanted}, **admin)
    assert answer.status == 201, answer
    return bearer(answer.json["key"])


async def test_no_key_is_required_until_access_control_is_enabled(api: Api) -> None:
    assert await api.get("/v1/access") == {
        "is_session": False,
        "routes": [],
        "enabled": False, "key_id": None, "name": None, "role": None,
        "tenant": None, "queues": [], "payloads": True, "expires_at": None,
        "sign_on": [],
    }  # fmt: skip
    assert (await api("POST", "/v1/keys", {"name": "k", "role": "viewer"})).code == "conflict"
    assert (await api("GET", "/v1/jobs", **bearer("anything"))).status == 200
    admin = await opened(api)
    refused = await api("GET", "/v1/jobs")
    assert (refused.status, refused.code) == (401, "unauthorized")
    assert "QUORATE_KEY" in refused.json["detail"]
    assert refused.headers["WWW-Authenticate"] == "Bearer"
    assert (await api("GET", "/v1/jobs", **admin)).status == 200
    again = await api("POST", "/v1/access/init")
    assert (again.status, again.code) == (409, "conflict")
    me = await api.get("/v1/access", **admin)
    assert (me["enabled"], me["name"], me["role"]) == (True, "first admin", "admin")


async def test_the_log_holds_no_secret(api: Api) -> None:
    entries: list[bytes] = []
    propose = api.node.raft.propose_raw

    def listen(commands: Any, callback: Any) -> None:
        entries.extend(map(bytes, commands))
        propose(commands, callback)

    api.node.raft.propose_raw = listen  # type: ignore[method-assign]
    admin = await opened(api)
    submitter = await made(api, admin, "submitter")
    for headers in (admin, submitter):
        secret = headers["Authorization"].rpartition("_")[2].encode()
        assert len(secret) == 64
        assert entries and not any(secret in entry for entry in entries)


async def test_keys_apply_at_once_although_a_worker_is_connected(api: Api) -> None:
    await api.worker()
    await opened(api)
    assert (await api("POST", "/v1/jobs", {"name": "t"})).status == 401
    assert (await api("POST", "/v1/workers", {"speaks": [], "tasks": ["t"]})).status == 401
    assert (await api.get("/v1/access"))["payloads"] is False
    assert (await api("GET", "/v1/jobs")).status == 401


async def test_a_revoked_key_and_an_expired_one_end_at_once(api: Api) -> None:
    admin = await opened(api)
    revoked = await made(api, admin, "submitter")
    passing = await made(api, admin, "submitter", expires_seconds=60)
    for headers in (revoked, passing):
        assert (await api("POST", "/v1/jobs", {"name": "t"}, **headers)).status == 201
    key_id = (await api.get("/v1/access", **revoked))["key_id"]
    assert (await api("DELETE", f"/v1/keys/{key_id}", **admin)).status == 204
    assert (await api("POST", "/v1/jobs", {"name": "t"}, **revoked)).status == 401
    api.node.wall.advance(60_000)
    ended = await api("POST", "/v1/jobs", {"name": "t"}, **passing)
    assert (ended.status, "expired" in ended.json["detail"]) == (401, True)
    (shown,) = [k for k in (await api.get("/v1/keys", **admin))["items"] if k["expired"]]
    assert shown["name"] == "submitter"


async def test_long_polls_and_streams_end_when_their_key_is_revoked(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auth_middleware, "CHECK_INTERVAL_S", 0.01)
    admin = await opened(api)
    made = (await api("POST", "/v1/keys", {"name": "w", "role": "worker"}, **admin)).json
    mine = bearer(made["key"])
    job = (await api("POST", "/v1/jobs", {"name": "t"}, **mine)).json["id"]
    worker = (await api("POST", "/v1/workers", {"speaks": [], "tasks": ["other"]}, **mine)).json[
        "worker_id"
    ]

    async def is_cut(method: str, path: str, headers: dict[str, str]) -> bool:
        try:
            async with api.client.request(method, path, headers=headers) as answer:
                return await answer.read() == b""
        except aiohttp.ClientError:
            return True

    begun, watched = asyncio.Semaphore(0), auth_middleware.close_when_key_ends

    def watch(*request: Any) -> Any:
        begun.release()
        return watched(*request)

    monkeypatch.setattr(auth_middleware, "close_when_key_ends", watch)
    ways = [
        ("GET", "/v1/stats/stream"),
        ("GET", f"/v1/jobs/{job}/events"),
        ("GET", f"/v1/jobs/{job}?wait=60"),
        ("POST", f"/v1/workers/{worker}/poll"),
    ]
    cut = [asyncio.create_task(is_cut(*way, mine)) for way in ways]
    kept = asyncio.create_task(is_cut("GET", f"/v1/jobs/{job}?wait=60", admin))
    for _ in (*cut, kept):
        await begun.acquire()
    await api("DELETE", f"/v1/keys/{made['id']}", **admin)
    assert await asyncio.gather(*cut) == [True] * 4
    await api("POST", f"/v1/jobs/{job}/cancel", **admin)
    assert not await kept


async def test_a_key_is_accepted_as_a_bearer_token_or_in_its_own_header(api: Api) -> None:
    key = (await opened(api))["Authorization"].split()[1]
    for headers in (
        {"Authorization": f"bearer  {key} "},
        {"X-Quorate-Key": key},
        {"X-Quorate-Key": key, "Authorization": "Basic dTpw"},  # Basic credentials are for a proxy
    ):
        assert (await api("GET", "/v1/jobs", **headers)).status == 200


async def test_the_last_admin_cannot_lock_everybody_out(api: Api) -> None:
    admin = await opened(api)
    key_id = (await api.get("/v1/access", **admin))["key_id"]
    refused = await api("DELETE", f"/v1/keys/{key_id}", **admin)
    assert (refused.status, "another key" in refused.json["detail"]) == (409, True)
    await made(api, admin, "admin")
    assert (await api("DELETE", f"/v1/keys/{key_id}", **admin)).status == 204
    assert (await api("DELETE", f"/v1/keys/{key_id}", **admin)).status == 401


async def test_a_key_is_rotated_without_a_gap(api: Api) -> None:
    admin = await opened(api)
    old = await made(api, admin, "submitter")
    key_id = (await api.get("/v1/access", **old))["key_id"]
    rotated = await api("POST", f"/v1/keys/{key_id}/rotate", {"overlap_seconds": 60}, **admin)
    new = bearer(rotated.json["key"])
    again = await api("POST", f"/v1/keys/{key_id}/rotate", **admin)
    assert again.code == "conflict"
    assert "is valid until 2026-11-18 11:07 UTC" in again.json["detail"]
    for headers in (old, new):
        assert (await api.get("/v1/access", **headers))["key_id"] == key_id
    api.node.wall.advance(60_000)
    assert (await api("GET", "/v1/jobs", **old)).status == 401
    newer = await api("POST", f"/v1/keys/{key_id}/rotate", **admin)
    newest = await api("POST", f"/v1/keys/{key_id}/rotate", {"overlap_seconds": 0}, **admin)
    found = [await api("GET", "/v1/jobs", **bearer(each.json["key"])) for each in (newer, newest)]
    assert [each.status for each in found] == [401, 200]


async def test_wrong_keys_are_slowed_down_and_right_ones_are_not(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses: list[float] = []

    async def sleep(seconds: float) -> None:
        if seconds:
            pauses.append(seconds)

    admin = await opened(api)
    index = api.node.raft.applied_index
    monkeypatch.setattr(auth_middleware.asyncio, "sleep", sleep)
    for _ in range(9):
        assert (await api("GET", "/v1/jobs", **bearer("qrt_k_guess"))).status == 401
    assert pauses == [0.25, 0.5, 1.0, 2.0, 4.0, 4.0]
    assert (await api.get("/v1/access", **bearer("qrt_k_guess")))["key_id"] is None
    assert pauses.pop() == 4.0
    assert len(pauses) == 6
    assert (await api("GET", "/v1/jobs", **admin)).status == 200
    assert len(pauses) == 6
    assert api.node.raft.applied_index == index
    assert b"quorate_access_refused 10.0" in (await api("GET", "/metrics", **admin)).raw


async def test_a_key_limited_to_some_queues_cannot_see_or_use_others(api: Api) -> None:
    other = await api.submit(queue="other")
    admin = await opened(api)
    mine = await made(api, admin, "submitter", queues=["mail", "default"])
    job = await api("POST", "/v1/jobs", {"name": "t", "queue": "mail"}, **mine)
    assert job.status == 201
    refused = await api("POST", "/v1/jobs", {"name": "t", "queue": "other"}, **mine)
    assert (refused.status, refused.code) == (403, "forbidden")
    batch = [{"name": "t", "queue": queue} for queue in ("mail", "other")]
    part = await api("POST", "/v1/jobs/batch", batch, **mine)
    assert (part.status, part.json["errors"][0]["code"]) == (207, "forbidden")
    for verb, method in (("", "GET"), ("/timeline", "GET"), ("/result", "GET"), ("/clone", "POST"),
                         ("/public-id", "GET"),
                         ("/cancel", "POST"), ("/retry", "POST")):  # fmt: skip
        there = await api(method, f"/v1/jobs/{other}{verb}", **mine)
        missing = await api(method, f"/v1/jobs/999{verb}", **mine)
        assert there.status == missing.status == 404
        told = [re.sub(rb"(id |jobs/)\d+", b"", answer.raw) for answer in (there, missing)]
        assert told[0] == told[1]
    assert len((await api.get("/v1/jobs", **mine))["items"]) == 2
    assert len((await api.get("/v1/jobs?queue=mail", **mine))["items"]) == 2
    assert (await api("GET", "/v1/jobs?queue=other", **mine)).code == "forbidden"
    assert (await api("GET", "/v1/calendars", **mine)).code == "forbidden"
    moved = await api("POST", f"/v1/jobs/{job.json['id']}/clone", {"queue": "other"}, **mine)
    assert moved.code == "forbidden"


@pytest.mark.parametrize("option", ["on_success", "on_failure"])
async def test_a_follow_up_job_needs_access_to_its_queue(api: Api, option: str) -> None:
    mine = await made(api, await opened(api), "submitter", queues=["default", "mail"])
    for queue, status in (("mail", 201), ("other", 403)):
        job = {"name": "t", option: {"name": "next", "queue": queue}}
        for body in (job, {"name": "first", "on_success": job}):
            assert (await api("POST", "/v1/jobs", body, **mine)).status == status


async def test_a_worker_for_some_queues_gets_no_job_of_others(api: Api) -> None:
    admin = await opened(api)
    mine = await made(api, admin, "worker", queues=["mail"])
    for queue in ("mail", "other"):
        await api("POST", "/v1/jobs", {"name": "t", "queue": queue}, **admin)
    foreign = await api(
        "POST", "/v1/workers", {"speaks": [], "queues": ["other"], "tasks": ["t"]}, **mine
    )
    assert foreign.code == "forbidden"
    everything = {"speaks": [], "queues": ["*"], "tasks": ["t"], "slots": 5}
    worker = (await api("POST", "/v1/workers", everything, **mine)).json["worker_id"]
    taken = (await api("POST", f"/v1/workers/{worker}/poll", {"max": 5}, **mine)).json["jobs"]
    assert [job["queue"] for job in taken] == ["mail"]
    theirs = (await api("POST", "/v1/workers", everything, **admin)).json["worker_id"]
    assert (await api("POST", f"/v1/workers/{theirs}/poll", **mine)).code == "unknown_worker"


async def test_a_key_without_payload_access_sees_null_payloads(api: Api) -> None:
    admin = await opened(api)
    job = (await api("POST", "/v1/jobs", {"name": "t", "payload": {"to": "ann"}}, **admin)).json
    assert job["payload"] == {"to": "ann"}
    path = f"/v1/jobs/{job['id']}"
    viewer = await made(api, admin, "viewer")
    shown = await api("GET", path, **viewer)
    assert (shown.json["payload"], shown.headers["X-Quorate-Payloads"]) == (None, "hidden")
    assert shown.json["name"] == "t"
    assert (await api("GET", f"{path}/result", **viewer)).code == "forbidden"
    await api(
        "PUT", "/v1/schedules/s", {"name": "t", "every_seconds": 9, "payload": "crimson"}, **admin
    )
    operator = await made(api, admin, "operator")
    change = {"priority": 1, "payload": "azure"}
    refused = await api("PATCH", "/v1/schedules/s", change, **operator)
    assert (refused.code, b"crimson" in refused.raw) == ("forbidden", False)
    changed = await api("PATCH", "/v1/schedules/s", {"priority": 1}, **operator)
    assert (changed.status, b"crimson" in changed.raw) == (200, False)
    assert "priority: 5 -> 1" in changed.json["change_explanation"]
    replaced = await api("PATCH", "/v1/schedules/s", {"payload": "azure"}, **admin)
    assert "payload: crimson -> azure" in replaced.json["change_explanation"]
    shown = await api("GET", "/v1/schedules/s", **operator)
    assert (shown.status, b"crimson" in shown.raw, b"azure" in shown.raw) == (200, False, False)
    trusted = await made(api, admin, "viewer", payloads=True)
    assert (await api.get(path, **trusted))["payload"] == {"to": "ann"}


async def test_a_key_without_payload_access_sees_no_error_messages(api: Api) -> None:
    """An error message may quote the payload, for example in a shell command's output."""
    buried = await api.bury()
    steps = [{"id": "a", "name": "t", "max_retries": 0}, {"id": "b", "name": "t", "after": ["a"]}]
    flow = (await api("POST", "/v1/workflows", {"name": "w", "steps": steps})).json["id"]
    worker = await api.worker()
    (step,) = await worker.take()
    error = AttemptError(step.job_id, 1, "ValueError", "no good: 4711", log="")
    assert await api.node.registry.fail(worker.id, [error]) == []
    admin = await opened(api)
    viewer, operator = await made(api, admin, "viewer"), await made(api, admin, "operator")
    job = f"/v1/jobs/{buried}"
    for path in (
        job, f"{job}/timeline", "/v1/jobs?status=failed", "/v1/dlq",
        f"/v1/dlq/{buried}", "/v1/dlq/groups", "/v1/workflows", f"/v1/workflows/{flow}",
    ):  # fmt: skip
        seen = (await api("GET", path, **operator)).raw
        assert (b"ValueError" in seen, b"no good" in seen) == (True, True), path
        seen = (await api("GET", path, **viewer)).raw
        assert (b"ValueError" in seen, b"no good" in seen) == (True, False), path
    for text, found in (("no good", 0), ("ValueError", 2)):  # a filter must not leak it either
        assert len((await api.get(f"/v1/dlq?error={text}", **viewer))["items"]) == found


async def test_awaiting_a_result_without_payload_access_raises(api: Api) -> None:
    """Returning None would look like the task's return value."""
    admin = await opened(api)
    worker = await api.worker()
    for role, is_shown in (("operator", False), ("submitter", True)):
        key = (await made(api, admin, role))["Authorization"].split()[1]
        async with Client(api.url, key=key) as client:
            job = await client.submit("t")
            flow = await client.workflows.submit("w", [{"id": "a", "name": "t"}])
            for _ in range(2):
                (each,) = await worker.take()
                done = {"attempt": each.attempt, "output": 7}
                path = f"/v1/jobs/{each.job_id}/complete"
                assert (await api("PUT", path, done, **admin)).status == 204
            for result in (job.result(timeout=9), Run(client.workflows, flow.id).result(timeout=9)):
                if is_shown:
                    assert await result == 7
                    continue
                with pytest.raises(AccessDenied, match="may not see payloads"):
                    await result


async def test_fast_connections_check_keys_too(served: Served) -> None:
    lane = await served.connect()
    lane.send(post(JOB, "Authorization: Bearer qrt_0_0"))
    assert (await lane.answer())[0] == 201  # access control is still off
    lane.send(post(b"{}", path="/v1/access/init"))
    key = (await lane.answer())[2]["key"]
    right, wrong = f"Authorization: Bearer {key}", f"Authorization: Bearer {key[:-1]}z"
    before = served.acceptor.submitted_total
    for headers, status in (((right,), 201), ((), 401), ((wrong,), 401)):
        lane = await served.connect()
        lane.send(post(JOB, *headers))
        answer = await lane.answer()
        assert answer[0] == status, answer
    assert served.acceptor.submitted_total == before + 1
    assert msgspec.json.encode(answer[2]).count(b"qrt_") == 0


async def test_a_node_token_gives_access_to_history_but_not_to_jobs(api: Api) -> None:
    node = api.node.parts
    keyring = Keyring.of(node)
    assert keyring.node_token() is None
    await opened(api)
    token = keyring.node_token()
    assert token is not None
    piece = "/v1/cluster/history/piece?index=1&last_index=1"
    assert (await api("GET", piece)).status == 401
    assert (await api("GET", piece, **bearer(token))).status not in (401, 403)
    assert (await api("GET", "/v1/cluster/history", **bearer(token))).status == 200
    assert (await api("GET", "/v1/jobs", **bearer(token))).status == 403
    client = PeerHistoryClient(keyring.node_token)
    assert (await client.held(api.url)).cluster_id == "c1"
    await client.close()
    other = Keyring(node.raft, node.clock, "another secret")
    assert (await api("GET", piece, **bearer(other.node_token() or ""))).status == 401
