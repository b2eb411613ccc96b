"""Tests that each tenant has its own namespace, in which other tenants' resources look missing."""

import asyncio
import base64
import re
from typing import Any

import pytest
from acceptor_rig import Served, post
from tenants_rig import Tenants

from cluster.api.http.route_table import TABLE

NEEDS = {f"{row.method} {row.path}": row.need for row in TABLE}
SECRET = "blue's secret"


async def test_the_same_names_mean_something_else_in_each_tenant(tenants: Tenants) -> None:
    schedule = {"name": "t", "every_seconds": 60, "queue": "mail"}
    ids = {}
    for who in ("cluster", "red", "blue"):
        job = await tenants(
            who, "POST", "/v1/jobs", {"name": "t", "queue": "mail", "unique_key": "u"}
        )
        assert (job.status, job.json["queue"], job.json["unique_key"]) == (201, "mail", "u")
        ids[who] = job.json["id"]
        keyed = await tenants(who, "POST", "/v1/jobs/batch", [{"name": "u", "keys": {"c": "1"}}])
        assert keyed.status == 201
        made = await tenants(who, "PUT", "/v1/schedules/nightly", schedule)
        assert (made.status, made.json["id"], made.json["queue"]) == (201, "nightly", "mail")
        assert made.headers["Location"] == "/v1/schedules/nightly"
        nameless = await tenants(who, "POST", "/v1/schedules", {**schedule, "id": None})
        assert nameless.headers["Location"] == f"/v1/schedules/{nameless.json['id']}"
        assert (await tenants.get(who, nameless.headers["Location"]))["queue"] == "mail"
    for who in ("red", "blue"):
        keyed, plain = (await tenants.get(who, "/v1/jobs"))["items"]
        assert (plain["id"], keyed["keys"]) == (ids[who], {"c": "1"})
        shown = (await tenants.get(who, "/v1/queues"))["items"]
        assert [queue["name"] for queue in shown] == ["default", "mail"]
        assert (await tenants.get(who, "/v1/queues/mail"))["ready"] == 1
        assert len((await tenants.get(who, "/v1/schedules"))["items"]) == 2
        assert len((await tenants.get(who, "/v1/jobs?queue=mail&status=pending"))["items"]) == 1
    await tenants("red", "POST", "/v1/queues/mail/pause")
    assert not (await tenants.get("blue", "/v1/queues/mail"))["paused"]
    shown = await tenants.get("cluster", "/v1/queues")
    assert [queue["name"] for queue in shown["items"]] == [
        "blue.default", "blue.mail", "default", "mail", "red.default", "red.mail",
    ]  # fmt: skip


async def test_workflows_and_locks_of_tenants_do_not_collide(tenants: Tenants) -> None:
    graph = {"name": "w", "key": "night", "steps": [{"id": "a", "name": "t", "queue": "mail"}]}
    ids = set()
    for who in ("cluster", "red", "blue"):
        made = await tenants(who, "POST", "/v1/workflows", graph)
        assert (made.status, made.json["key"], made.json["steps"][0]["queue"]) == (
            201, "night", "mail"
        )  # fmt: skip
        ids.add(made.json["id"])
        taken = await tenants(who, "POST", "/v1/locks/db", {"owner": who})
        assert (taken.status, taken.json["name"]) == (200, "db")
    assert len(ids) == 3
    for who in ("red", "blue"):
        assert len((await tenants.get(who, "/v1/workflows"))["items"]) == 1
        assert [row["owner"] for row in (await tenants.get(who, "/v1/locks"))["items"]] == [who]


async def test_workers_get_jobs_of_their_tenant_and_its_names(tenants: Tenants) -> None:
    for who in ("cluster", "red", "blue"):
        await tenants(who, "POST", "/v1/jobs", {"name": "t", "payload": who})
    offer = {"speaks": [], "queues": ["default"], "tasks": ["t"], "slots": 5}
    worker = (await tenants("red", "POST", "/v1/workers", offer)).json["worker_id"]
    taken = (await tenants("red", "POST", f"/v1/workers/{worker}/poll", {"max": 5})).json["jobs"]
    assert [(job["queue"], job["payload"]) for job in taken] == [("default", "red")]
    assert (await tenants.get("red", f"/v1/workers/{worker}"))["queues"] == ["default"]
    assert (await tenants("blue", "GET", f"/v1/workers/{worker}")).code == "unknown_worker"
    waits = (await tenants("blue", "POST", "/v1/jobs", {"name": "t"})).json["id"]
    why = await tenants("blue", "GET", f"/v1/jobs/{waits}/why")
    assert (why.status, b"red" in why.raw, worker.encode() in why.raw) == (200, False, False)
    everything = await tenants("red", "POST", "/v1/workers", {**offer, "queues": ["*"]})
    assert everything.code == "forbidden"


async def test_an_admin_of_a_tenant_makes_keys_for_it_and_sees_no_others(tenants: Tenants) -> None:
    made = await tenants(
        "red", "POST", "/v1/keys", {"name": "w", "role": "worker", "queues": ["a"]}
    )
    assert (made.json["tenant"], made.json["queues"]) == ("red", ["a"])
    foreign = {"name": "w", "role": "worker", "tenant": "blue"}
    assert (await tenants("red", "POST", "/v1/keys", foreign)).code == "validation"
    names = {key["tenant"] for key in (await tenants.get("red", "/v1/keys"))["items"]}
    assert names == {"red"}
    blue = (await tenants.get("blue", "/v1/access"))["key_id"]
    for method, path in (("DELETE", ""), ("POST", "/rotate")):
        assert (await tenants("red", method, f"/v1/keys/{blue}{path}")).code == "unknown_key"
    for path in ("/v1/cluster/backup", "/v1/cluster/upgrade"):
        assert (await tenants("red", "POST", path)).code == "forbidden"
    assert (await tenants("red", "GET", "/v1/cluster/log")).code == "forbidden"


async def trail(tenants: Tenants, who: str) -> list[dict[str, Any]]:
    """Reads the audit trail one entry per page, newest first."""
    found: list[dict[str, Any]] = []
    cursor: str | None = ""
    while cursor is not None:
        page = await tenants.get(who, f"/v1/audit?limit=1&cursor={cursor}")
        found += page["items"]
        cursor = page["next_cursor"]
    return found


async def test_an_admin_of_a_tenant_sees_who_changed_its_things_and_nothing_of_others(
    tenants: Tenants,
) -> None:
    schedule = {"name": "t", "every_seconds": 60, "queue": "mail"}
    rotated = await tenants.key("red", role="operator")
    for who in ("blue", "red"):
        await tenants(who, "PUT", "/v1/schedules/nightly", schedule)
        await tenants(who, "PATCH", "/v1/locks/db", {"size": 2})
        await tenants(who, "PATCH", "/v1/queues/mail", {"note": f"red.{who}", "paused": True})
        job = (await tenants(who, "POST", "/v1/jobs", {"name": "t", "delay_seconds": 60})).json
        await tenants(who, "POST", f"/v1/jobs/{job['id']}/cancel")
        for method, path, body in (
            ("PATCH", f"/v1/queues/{who}.web", {"paused": True}),
            ("PUT", f"/v1/limits/{who}.customer/c42", {"concurrency": 1}),
            ("PUT", f"/v1/tenants/{who}", {"jobs": 5}),
            ("PATCH", f"/v1/tasks/{who}.nightly", {"paused": True}),
            ("PATCH", "/v1/tasks/nightly", {"paused": True}),  # applies to all tenants
        ):
            assert (await tenants("cluster", method, path, body)).status == 200, path
    moved = (await tenants("blue", "POST", "/v1/jobs", {"name": "t", "delay_seconds": 60})).json
    for queue in ("red.web", "red.mail"):  # the entry of the first move names blue
        await tenants("cluster", "PATCH", f"/v1/jobs/{moved['id']}", {"queue": queue})
    lead = (await tenants.get("red", "/v1/access"))["key_id"]
    await tenants.api("POST", "/v1/queues/mail/resume", **rotated)
    last = (await trail(tenants, "red"))[0]["by"]
    await tenants("red", "DELETE", f"/v1/keys/{last[3:-1]}")

    found = await trail(tenants, "red")
    cluster = (await tenants.get("cluster", "/v1/access"))["key_id"]
    names = {f"k ({lead})": "lead", last: "operator", f"first admin ({cluster})": "cluster"}
    assert [(names[entry["by"]], entry["action"], entry["target"]) for entry in found[::-1]] == [
        ("cluster", "create", f"key {lead}"),
        ("lead", "create", f"key {last[3:-1]}"),
        ("lead", "store", "schedule nightly"),
        ("lead", "change", "lock db"),
        ("lead", "change", "queue mail"),
        ("lead", "cancel", f"jobs {job['id']}"),
        ("cluster", "change", "queue web"),
        ("cluster", "change", "limit of key customer c42"),
        ("cluster", "change", "tenant red"),
        ("cluster", "change", "task nightly"),
        ("cluster", "change", f"jobs {moved['id']}"),
        ("operator", "change", "queue mail"),
        ("lead", "revoke", f"key {last[3:-1]}"),
    ]
    assert "blue" not in str(found)
    assert {(entry["number"], entry["digest"]) for entry in found} == {(None, None)}
    stored, paused = found[-3]["after"], found[-5]["after"]
    assert (stored["queue"], paused["note"]) == ("mail", "red.red")
    whole = await trail(tenants, "cluster")
    assert [entry["number"] for entry in whole] == list(range(len(whole), 0, -1))
    assert f"k (red.{lead})" in {entry["by"] for entry in whole}


async def test_a_recreated_tenant_inherits_no_dead_letters_or_audit_entries(
    tenants: Tenants,
) -> None:
    await tenants("red", "POST", "/v1/queues/mail/pause")
    for who in ("red", "blue"):
        job = {"name": "t", "queue": "web", "queue_timeout_seconds": 1}
        assert (await tenants(who, "POST", "/v1/jobs/batch", [job] * 2)).status == 201
    tenants.api.node.wall.advance(2_000)
    await tenants("blue", "POST", "/v1/jobs", {"name": "t"})  # the next entry has the new time
    assert len((await tenants.get("red", "/v1/dlq"))["items"]) == 2
    assert (await tenants("cluster", "DELETE", "/v1/tenants/red")).status == 204
    newest = (await tenants.get("cluster", "/v1/audit?limit=1"))["items"][0]
    assert (newest["action"], newest["target"]) == ("delete", "tenant red")
    tenants.keys["red"] = await tenants.key("cluster", role="operator", tenant="red")
    for who, left in (("red", 0), ("blue", 2)):
        assert len((await tenants.get(who, "/v1/dlq"))["items"]) == left
    (entry,) = await trail(tenants, "red")
    assert (entry["action"], entry["after"]["role"]) == ("create", "operator")


async def test_a_tenant_with_a_workflow_that_waits_is_not_deleted(tenants: Tenants) -> None:
    graph = {"name": "w", "steps": [{"id": "a", "wait_for": {"event": "paid"}}]}
    flow = (await tenants("red", "POST", "/v1/workflows", graph)).json["id"]
    refused = await tenants("cluster", "DELETE", "/v1/tenants/red")
    assert "0 jobs that wait or run, 1 workflows and 0 schedules" in refused.json["detail"]
    assert (await tenants("cluster", "DELETE", "/v1/tenants/blue")).status == 204
    await tenants("red", "POST", f"/v1/workflows/{flow}/cancel")
    for queue in ("web", "mail"):
        await tenants("red", "POST", "/v1/jobs", {"name": "t", "queue": queue})
    every = {"name": "t", "every_seconds": 60}
    for who in ("cluster", "red"):
        assert (await tenants(who, "PUT", "/v1/schedules/s", every)).status == 201
    refused = await tenants("cluster", "DELETE", "/v1/tenants/red")
    where = "2 jobs that wait or run (red.mail, red.web), 0 workflows and 1 schedules (red.s):"
    assert where in refused.json["detail"]
    for queue in ("web", "mail"):
        await tenants("cluster", "POST", f"/v1/queues/red.{queue}/purge")
    assert (await tenants("cluster", "DELETE", "/v1/schedules/red.s")).status == 204
    assert (await tenants("cluster", "DELETE", "/v1/tenants/red")).status == 204


async def test_finished_jobs_of_a_deleted_tenant_leave_the_history(tenants: Tenants) -> None:
    history, ids = tenants.api.node.history, {}
    for who in ("red", "blue"):
        ids[who] = (await tenants(who, "POST", "/v1/jobs", {"name": "t"})).json["id"]
        await tenants(who, "POST", f"/v1/jobs/{ids[who]}/cancel")
        assert (await tenants.get(who, f"/v1/jobs/{ids[who]}"))["status"] == "cancelled"
    assert (await tenants("cluster", "DELETE", "/v1/tenants/red")).status == 204
    await asyncio.gather(*tenants.api.node.history_recorder._erase_tasks)
    while history._maintenance.step():  # normally done by the history's thread within a minute
        pass
    history._deleted_tenants.clear()  # The job is not merely hidden.
    assert (await tenants("cluster", "GET", f"/v1/jobs/{ids['red']}")).code == "unknown_job"
    assert (await tenants.get("cluster", f"/v1/jobs/{ids['blue']}"))["status"] == "cancelled"


async def test_a_name_that_is_no_tenant_is_not_deleted(api: Any) -> None:
    ids = {}
    for queue in ("red.mail", "mail"):
        ids[queue] = (await api("POST", "/v1/jobs", {"name": "t", "queue": queue})).json["id"]
        await api("POST", f"/v1/jobs/{ids[queue]}/cancel")
    refused = await api("DELETE", "/v1/tenants/red")
    assert (refused.status, refused.code) == (404, "unknown_tenant")
    assert (await api("GET", f"/v1/jobs/{ids['red.mail']}")).status == 200
    assert (await api("GET", f"/v1/jobs/{ids['mail']}")).status == 200


@pytest.mark.parametrize("is_written", [False, True])
async def test_a_new_tenant_never_sees_the_finished_jobs_of_its_predecessor(
    tenants: Tenants, is_written: bool
) -> None:
    node, every = tenants.api.node, {"name": "t", "every_seconds": 600}

    async def finished_run() -> str:
        await tenants("red", "PUT", "/v1/schedules/s", every)
        job_id = (await tenants("red", "POST", "/v1/schedules/s/trigger", {})).json["job_id"]
        await tenants("red", "POST", f"/v1/jobs/{job_id}/cancel")
        return str(job_id)

    old = await finished_run()
    await tenants("red", "DELETE", "/v1/schedules/s")
    if is_written:
        await node.history.flushed(node.raft.applied_index)
    assert (await tenants("cluster", "DELETE", "/v1/tenants/red")).status == 204
    tenants.keys["red"] = await tenants.key("cluster", role="admin", tenant="red")
    assert (await tenants("red", "GET", f"/v1/jobs/{old}")).code == "unknown_job"
    assert (await tenants("red", "POST", f"/v1/jobs/{old}/clone", {})).code == "unknown_job"
    assert (await tenants("red", "GET", "/v1/schedules/s/timeline")).code == "unknown_schedule"
    new = await finished_run()
    assert [job["id"] for job in (await tenants.get("red", "/v1/jobs"))["items"]] == [new]
    assert [row.job_id for row in await node.history.runs("red.s")] == [int(new)]


async def test_a_worker_key_without_a_tenant_is_told_how_to_store_rules_and_templates(
    tenants: Tenants,
) -> None:
    rule = {"event": "e", "job": {"name": "t", "queue": "mail"}}
    template = {"job": rule["job"]}
    tenants.keys["worker"] = await tenants.key("cluster", role="worker", queues=["blue.mail"])
    refused = await tenants("worker", "PUT", "/v1/rules/r", rule)
    assert "Write 'blue.mail', or use a key made with `--tenant blue`" in refused.json["detail"]
    refused = await tenants("worker", "PUT", "/v1/templates/t", template)
    assert "Use a key made with `--tenant` and without `--queues`" in refused.json["detail"]
    in_full = rule | {"job": {"name": "t", "queue": "blue.mail"}}
    assert (await tenants("worker", "PUT", "/v1/rules/r", in_full)).status == 200
    tenants.keys["worker"] = await tenants.key("cluster", role="worker", tenant="blue")
    assert (await tenants("worker", "PUT", "/v1/rules/r", rule)).status == 200
    assert (await tenants("worker", "PUT", "/v1/templates/t", template)).status in (200, 201)


async def test_nothing_of_another_tenant_is_found_by_any_route(tenants: Tenants) -> None:
    """Calls each tenant route with another tenant's ids and with unknown ids, and compares."""
    api = tenants.api
    job = (await tenants("blue", "POST", "/v1/jobs", {"name": "t", "payload": SECRET})).json["id"]
    schedule = {"name": "t", "every_seconds": 60, "payload": SECRET}
    await tenants("blue", "PUT", "/v1/schedules/mine", schedule)
    offer = {"speaks": [], "queues": ["default"], "tasks": ["none"]}
    worker = (await tenants("blue", "POST", "/v1/workers", offer)).json["worker_id"]
    key = (await tenants.get("blue", "/v1/access"))["key_id"]
    graph = {"name": "w", "steps": [{"id": "a", "name": "t", "each": []}]}
    flow = (await tenants("blue", "POST", "/v1/workflows", graph)).json["id"]
    theirs = {"job_id": job, "schedule_id": "mine", "worker_id": worker, "key_id": key}
    theirs["workflow_id"] = flow
    nobodys = {"job_id": "777", "schedule_id": "none", "worker_id": "w777", "key_id": "none"}
    nobodys["workflow_id"] = "777"
    bodies: dict[str, Any] = {
        "PUT /v1/jobs/{job_id}/complete": {"attempt": 1},
        "PUT /v1/jobs/{job_id}/checkpoint": {"attempt": 1, "checkpoint": "x"},
        "PUT /v1/jobs/{job_id}/fail": {"attempt": 1, "error": "e"},
        "PUT /v1/jobs/{job_id}/log": {"attempt": 1, "text": "x"},
        "PUT /v1/jobs/{job_id}/progress": {"attempt": 1},
        "PUT /v1/jobs/{job_id}/release": {"attempt": 1},
        "POST /v1/schedules/{schedule_id}/backfill": {
            "from": "2026-01-01T00:00:00Z", "to": "2026-01-01T01:00:00Z"
        },
    }  # fmt: skip
    tried = 0
    for name, need in NEEDS.items():
        method, path = name.split()
        places = set(re.findall(r"{(\w+)}", path))
        if not need.by_queue or not places or places - {*theirs, "backfill_id"}:
            continue
        if name in ("GET /v1/workers/stream", "PUT /v1/schedules/{schedule_id}"):
            continue
        told = []
        for ids in (theirs, nobodys):
            asked = path.format(**ids, backfill_id="98765")
            answer = await tenants(
                "red", method, asked, bodies.get(name, {} if method != "GET" else None)
            )
            text = answer.raw.decode()
            for value in ids.values():
                text = re.sub(rf"\b{value}\b", "ID", text)
            told.append((answer.status, text))
        assert told[0] == told[1], name
        assert told[0][0] in (404, 422), (name, told[0])  # 422: the body is invalid for any id
        assert SECRET not in told[0][1]
        tables = api.node.raft.state.tables
        assert (len(tables.jobs), len(tables.schedules), len(tables.workers)) == (1, 1, 1), name
        tried += told[0][0] == 404
    assert tried > 25


async def test_fast_connections_submit_to_the_queues_of_the_keys_tenant(served: Served) -> None:
    async def ask(body: bytes, path: str, key: str = "") -> Any:
        lane = await served.connect()
        lane.send(post(body, *([f"Authorization: Bearer {key}"] if key else []), path=path))
        return (await lane.answer())[2]

    admin = (await ask(b"{}", "/v1/access/init"))["key"]
    made = await ask(b'{"name":"r","role":"submitter","tenant":"red"}', "/v1/keys", admin)
    assert (await ask(b'{"name":"t"}', "/v1/jobs", made["key"]))["queue"] == "default"
    assert set(served.node.raft.state.tables.queues) == {"red.default"}


async def test_lists_have_full_pages_and_name_no_jobs_of_others(tenants: Tenants) -> None:
    ids: dict[str, list[str]] = {"red": [], "blue": []}
    for who in ("red", "red", "red", "blue", "blue", "red", "blue", "blue"):
        job = (await tenants(who, "POST", "/v1/jobs", {"name": "t", "delay_seconds": 60})).json
        ids[who].append(job["id"])
    for status in ("pending", "cancelled"):
        found, cursor = [], ""
        for _ in range(2):
            page = await tenants.get("red", f"/v1/jobs?limit=2&status={status}&cursor={cursor}")
            found += [job["id"] for job in page["items"]]
            cursor = page["next_cursor"] or ""
            place = base64.urlsafe_b64decode(cursor + "=" * (-len(cursor) % 4)).decode()
            assert place in ("", f"i{found[-1]}")
        assert (found, cursor) == (ids["red"][::-1], "")
        for who, own in ids.items():
            await tenants(who, "POST", "/v1/jobs/cancel", {"ids": own})


async def _starts(tenants: Tenants, *queues: str) -> list[str]:
    """Submits one job for each tenant, and returns the queues of the jobs that start."""
    for who in ("red", "blue"):
        await tenants(who, "POST", "/v1/jobs", {"name": "t"})
    worker = await tenants.api.worker(queues=("*",))
    found: list[str] = []
    while len(found) < len(queues):
        found += [job.queue for job in await worker.take()]
    await tenants.api.node.registry.leave(worker.id)
    return sorted(found)


async def test_pausing_a_task_affects_only_one_tenant(tenants: Tenants) -> None:
    paused = await tenants("red", "POST", "/v1/tasks/t/pause", {"note": "card reader"})
    assert (paused.json["name"], paused.json["paused"]) == ("t", True)
    assert [task["name"] for task in (await tenants.get("red", "/v1/tasks"))["items"]] == ["t"]
    assert (await tenants.get("blue", "/v1/tasks"))["items"] == []
    assert not (await tenants.get("blue", "/v1/tasks/t"))["paused"]
    assert (await tenants.get("red", "/v1/audit"))["items"][0]["target"] == "task t"
    (told,) = (await tenants.get("cluster", "/v1/tasks"))["items"]
    assert (told["name"], told["note"]) == ("red.t", "card reader")
    assert await _starts(tenants, "blue") == ["blue.default"]
    (job,) = (await tenants.get("red", "/v1/jobs?status=pending"))["items"]
    why = await tenants.get("red", f"/v1/jobs/{job['id']}/why")
    assert why["explanation"].startswith("task t is paused since")
    # A cluster admin controls one tenant's task with the tenant prefix, and all without it.
    await tenants("cluster", "POST", "/v1/tasks/red.t/resume")
    await tenants("cluster", "POST", "/v1/tasks/blue.t/pause")
    assert (await tenants.get("blue", "/v1/tasks/t"))["paused"]
    await tenants("cluster", "POST", "/v1/tasks/t/pause")
    await tenants("red", "POST", "/v1/tasks/t/resume")
    assert not await _waits_for_nothing(tenants, "red")
    await tenants("cluster", "POST", "/v1/tasks/t/resume")
    assert await _waits_for_nothing(tenants, "red")
    assert not await _waits_for_nothing(tenants, "blue")


async def _waits_for_nothing(tenants: Tenants, who: str) -> bool:
    job = (await tenants(who, "POST", "/v1/jobs", {"name": "t"})).json["id"]
    why = await tenants.get(who, f"/v1/jobs/{job}/why")
    return "task_paused" not in [each["gate"] for each in why["obstacles"]]


async def test_limits_and_breakers_of_a_task_affect_only_one_tenant(tenants: Tenants) -> None:
    limited = await tenants("red", "PATCH", "/v1/tasks/t", {"concurrency": 1, "breaker": 2})
    assert (limited.json["concurrency"], limited.json["breaker"]) == (1, 2)
    for who in ("red", "blue"):
        await tenants(who, "POST", "/v1/jobs/batch", [{"name": "t"}] * 3)
    worker = await tenants.api.worker(queues=("*",))
    found: list[str] = []
    while len(found) < 4:
        found += [job.queue for job in await worker.take()]
    assert sorted(found) == ["blue.default"] * 3 + ["red.default"]
    opened = await tenants("red", "POST", "/v1/tasks/t/breaker", {"open": True, "note": "bank"})
    assert opened.json["breaker_opened_at"]
    assert (await tenants.get("blue", "/v1/tasks/t"))["breaker_opened_at"] is None


async def test_an_exact_task_name_takes_precedence_over_a_tenant_prefix(tenants: Tenants) -> None:
    """Programs from before per-tenant task controls may have a task named `red.t`."""
    await tenants("blue", "POST", "/v1/jobs", {"name": "red.t", "delay_seconds": 60})
    await tenants("cluster", "POST", "/v1/tasks/red.t/pause")
    assert not (await tenants.get("red", "/v1/tasks/t"))["paused"]


async def test_a_deleted_schedule_can_be_recreated_from_the_audit_trail(tenants: Tenants) -> None:
    body = {
        "name": "t", "schedule": "0 3 * * *", "timezone": "Europe/Berlin", "queue": "mail",
        "payload": {"queue": "red.x"}, "max_retries": 7, "tags": ["a"],
        "on_failure": {"name": "tell", "queue": "ops"},
    }  # fmt: skip
    assert (await tenants("red", "PUT", "/v1/schedules/nightly", body)).status == 201
    await tenants("red", "PATCH", "/v1/schedules/nightly", {"max_retries": 8})
    before = await tenants.get("red", "/v1/schedules/nightly")
    await tenants("red", "DELETE", "/v1/schedules/nightly")
    deleted, changed, created = (await tenants.get("red", "/v1/audit"))["items"][:3]
    assert (deleted["definition"]["id"], created["definition"]) == ("nightly", None)
    assert changed["definition"]["max_retries"] == 7
    again = {name: value for name, value in deleted["definition"].items() if name != "id"}
    assert (await tenants("red", "PUT", "/v1/schedules/nightly", again)).status == 201
    after = await tenants.get("red", "/v1/schedules/nightly")
    assert {name for name in before if before[name] != after[name]} <= {
        "version", "etag", "created_at", "created_at_ms", "changed_at"
    }  # fmt: skip
    told = (await tenants.get("cluster", "/v1/audit"))["items"][1]
    assert (told["definition"]["id"], told["definition"]["queue"]) == ("red.nightly", "red.mail")
    viewer = await tenants.key("red", role="operator")
    seen = await tenants.api.get("/v1/audit", **viewer)
    assert seen["items"][2]["definition"]["payload"] is None


async def test_a_key_learns_its_routes_without_a_leader(tenants: Tenants) -> None:
    api = tenants.api
    tenants.keys["viewer"] = await tenants.key("red", role="viewer")
    api.node.follow(None, None)
    path = "/v1/access?routes=true&consistency=stale"
    viewer = (await tenants.get("viewer", path))["routes"]
    admin = (await tenants.get("red", path))["routes"]
    assert "GET /v1/jobs" in viewer
    assert "POST /v1/dlq/replay" in {*admin} - {*viewer}
    assert "PUT /v1/limits/{key}" not in admin
    assert "PUT /v1/limits/{key}" in (await tenants.get("cluster", path))["routes"]
    assert (await api.get(path))["routes"] == []


async def test_a_tenant_sees_the_limits_that_hold_for_all_tenants(tenants: Tenants) -> None:
    await tenants("red", "PATCH", "/v1/tasks/t", {"concurrency": 2})
    assert (await tenants.get("red", "/v1/tasks/t"))["for_all_tenants"] is None
    await tenants("cluster", "PATCH", "/v1/tasks/t", {"concurrency": 1, "paused": True})
    (row,) = (await tenants.get("red", "/v1/tasks?limited=true"))["items"]
    assert row["for_all_tenants"] == {"paused": True, "concurrency": 1, "rate": None}


async def test_a_limit_for_all_tenants_is_listed_for_those_with_such_jobs(tenants: Tenants) -> None:
    await tenants("cluster", "PATCH", "/v1/tasks/t", {"paused": True})
    await tenants("red", "POST", "/v1/jobs", {"name": "t"})
    (row,) = (await tenants.get("red", "/v1/tasks?limited=true"))["items"]
    assert (row["name"], row["for_all_tenants"]["paused"]) == ("t", True)
    assert not (await tenants.get("blue", "/v1/tasks?limited=true"))["items"]
