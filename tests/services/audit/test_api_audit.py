"""Tests that the audit trail records changes with their author, and that it can be verified."""

from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest
from api_fakes import Api

from cluster.consensus import MembershipError
from quorate.clients.resources.access import AuditEntry
from quorate.clients.resources.audit_verification import find_audit_problems


async def opened(api: Api) -> dict[str, str]:
    answer = await api("POST", "/v1/access/init", {"name": "ann"})
    return {"Authorization": f"Bearer {answer.json['key']}"}


async def trail(api: Api, admin: dict[str, str]) -> list[AuditEntry]:
    """Reads all pages of the audit trail and returns the entries, oldest first."""
    found: list[AuditEntry] = []
    cursor: str | None = ""
    while cursor is not None:
        answer = await api("GET", f"/v1/audit?limit=2&cursor={cursor}", **admin)
        page = msgspec.json.decode(answer.raw)
        items = msgspec.json.decode(answer.raw, type=dict[str, msgspec.Raw])["items"]
        found += msgspec.json.decode(items, type=list[AuditEntry])
        cursor = page["next_cursor"]
    return found[::-1]


async def test_changes_are_recorded_with_their_author(api: Api) -> None:
    await api("POST", "/v1/queues/mail/pause")  # not recorded: access control is still off
    admin = await opened(api)
    job = (await api("POST", "/v1/jobs", {"name": "t", "delay_seconds": 60}, **admin)).json
    asked: list[tuple[str, str, Any]] = [
        ("POST", "/v1/queues/mail/resume", None),
        ("PUT", "/v1/schedules/s", {"name": "t", "every_seconds": 60, "payload": "secret"}),
        ("PUT", "/v1/schedules/s", {"name": "t", "every_seconds": 60, "payload": "secret"}),
        ("DELETE", "/v1/schedules/nobody", None),
        ("PATCH", f"/v1/jobs/{job['id']}", {"priority": 1}),
        ("POST", f"/v1/jobs/{job['id']}/cancel", None),
        ("POST", "/v1/cluster/transfer", {"to": "nobody"}),
    ]
    for method, path, body in asked:
        await api(method, path, body, **admin)
    found = await trail(api, admin)
    who = found[0].by
    assert who.startswith("ann (")
    assert [(e.by, e.action, e.target) for e in found] == [
        (who, "ask for keys", f"key {who[5:-1]}"),
        (who, "change", "queue mail"),
        (who, "store", "schedule s"),
        (who, "change", f"jobs {job['id']}"),
        (who, "cancel", f"jobs {job['id']}"),
        (who, "hand over leadership", '{"to":"nobody"}'),
        (who, "hand over leadership (refused)", '{"to":"nobody"}'),
    ]
    assert b"paused_ms" in bytes(found[1].before) and bytes(found[1].after) == b"null"
    assert b"secret" not in bytes(found[2].after)
    assert find_audit_problems(found) == []


async def test_an_operation_outside_the_state_machine_is_recorded_with_its_outcome(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    admin = await opened(api)

    async def actions(path: str, body: Any, status: int) -> list[str]:
        known = len(await trail(api, admin))
        assert (await api("POST", f"/v1/cluster/{path}", body, **admin)).status == status
        return [entry.action for entry in (await trail(api, admin))[known:]]

    assert await actions("clock/accept", None, 200) == ["accept clock (requested)", "accept clock"]
    for path, body, action in (
        ("switchover", {"to": "us"}, "switch over"),
        ("lease", {"seconds": 77}, "set standby lease"),
    ):
        assert await actions(path, body, 409) == [f"{action} (requested)", f"{action} (refused)"]
    assert await actions("members", {"unknown": 1}, 422) == []
    lost = MembershipError("unknown", "the change was not committed in time")
    monkeypatch.setattr(api.node.raft, "add_member", AsyncMock(side_effect=lost))
    assert await actions("members", {"id": "127.0.0.1:1"}, 504) == ["add member (requested)"]


async def test_worker_activity_and_denied_requests_are_not_recorded(api: Api) -> None:
    admin = await opened(api)
    body = {"name": "w", "role": "worker"}
    key = (await api("POST", "/v1/keys", body, **admin)).json["key"]
    mine = {"Authorization": f"Bearer {key}"}
    worker = (await api("POST", "/v1/workers", {"speaks": [], "tasks": ["t"]}, **mine)).json[
        "worker_id"
    ]
    await api("POST", "/v1/jobs", {"name": "t"}, **mine)
    (job,) = (await api("POST", f"/v1/workers/{worker}/poll", **mine)).json["jobs"]
    await api("PUT", f"/v1/jobs/{job['job_id']}/complete", {"attempt": 1}, **mine)
    await api("DELETE", f"/v1/workers/{worker}", **mine)
    await api("POST", "/v1/queues/mail/pause", **mine)
    await api("POST", "/v1/queues/mail/pause", Authorization="Bearer qrt_no_key")
    assert [entry.action for entry in await trail(api, admin)] == ["ask for keys", "create"]


async def test_a_request_about_many_jobs_is_one_entry(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.services.jobs.submission.PART_JOBS", 2)
    dead = [await api.bury(payload={"n": n}) for n in range(5)]
    admin = await opened(api)
    asked = {"ids": ["999", *dead], "payload_merge": {"fixed": True}}
    replayed = await api("POST", "/v1/dlq/replay", asked, **admin)
    assert replayed.json["count"] == 5
    cancelled = await api("POST", "/v1/jobs/cancel", {"ids": dead}, **admin)
    assert all(item["ok"] for item in cancelled.json["items"])
    found = (await trail(api, admin))[1:]
    assert [(entry.action, msgspec.json.decode(entry.after)) for entry in found] == [
        ("retry", {"jobs": 1, "asked": 6}),
        ("cancel", {"jobs": 2, "asked": 5}),
    ]


async def test_an_entry_counts_all_requested_jobs_even_with_equal_payloads(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.services.jobs.replay_payload_patch.PART_JOBS", 2)
    dead = [await api.bury(payload={"n": 1}) for _ in range(5)]
    admin = await opened(api)
    await api("POST", "/v1/dlq/replay", {"ids": dead, "payload_merge": {"n": 2}}, **admin)
    (_, entry) = await trail(api, admin)
    assert msgspec.json.decode(entry.after) == {"jobs": 2, "asked": 5}


async def test_tampering_with_the_trail_is_detected(api: Api) -> None:
    admin = await opened(api)
    for name in ("a", "b", "c"):
        await api("POST", f"/v1/queues/{name}/pause", **admin)
    found = await trail(api, admin)
    assert (
        find_audit_problems(found)
        == find_audit_problems(found[1:])
        == find_audit_problems([])
        == []
    )
    assert find_audit_problems([*found[:1], *found[2:]]) == ["entries 2 to 2 are missing"]
    other = msgspec.structs.replace(found[1], by="bob")
    assert find_audit_problems([found[0], other, *found[2:]]) == [
        "entry 2 or the one before it was changed"
    ]
    assert find_audit_problems([*found[:2], other, *found[2:]]) == [
        "entry 2 is there twice, with different content"
    ]


async def test_jobs_and_schedules_say_who_made_them(api: Api) -> None:
    before = await api.submit(tags=["x"])
    admin = await opened(api)
    assert (await api.get(f"/v1/jobs/{before}", **admin))["created_by"] is None
    body = {"name": "bob", "role": "submitter"}
    made = (await api("POST", "/v1/keys", body, **admin)).json
    bob = {"Authorization": f"Bearer {made['key']}"}
    label = f"bob ({made['id']})"
    job = (await api("POST", "/v1/jobs", {"name": "t", "tags": ["x"]}, **bob)).json
    assert (job["created_by"], job["tags"]) == (label, ["x"])
    assert len((await api.get("/v1/jobs?tag=x", **admin))["items"]) == 2
    clone = (await api("POST", f"/v1/jobs/{job['id']}/clone", **admin)).json
    assert (clone["created_by"][:5], clone["tags"]) == ("ann (", ["x"])
    steps = [{"id": "a", "name": "step", "tags": ["x"]}]
    await api("POST", "/v1/workflows", {"name": "w", "steps": steps}, **bob)
    (step,) = (await api.get("/v1/jobs?name=step", **admin))["items"]
    assert (step["created_by"], step["tags"][0]) == (label, "x")
    assert all(tag.isprintable() for tag in step["tags"])
    schedule = {"name": "t", "every_seconds": 60, "tags": ["x"]}
    first = (await api("PUT", "/v1/schedules/s", schedule, **bob)).json
    assert (first["created_by"], first["tags"]) == (label, ["x"])
    again = (await api("PUT", "/v1/schedules/s", schedule, **admin)).json  # a different user
    assert (again["created_by"], again["version"]) == (label, first["version"])
    changed = (await api("PATCH", "/v1/schedules/s", {"tags": ["y"]}, **admin)).json
    assert (changed["created_by"], changed["tags"]) == (label, ["y"])
    assert (await api("POST", "/v1/schedules/s/trigger", **admin)).status < 300
