"""Tests that pending and failed jobs follow a template's rollback, and sharing between tenants."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from api_fakes import Api, serving
from tenants_rig import Tenants

from cluster.actors.workers.connection_types import AttemptError
from cluster.services.templates import job_migration, management

ACTIVATE = "/v1/templates/report/activate"
PARAMETERS = {"day": {"type": "date"}, "pages": {"type": "integer", "default": 3}}
GOOD: dict[str, Any] = {
    "job": {
        "name": "report",
        "payload": {"day": {"$param": "day"}, "n": [{"$param": "pages"}]},
        "keys": {"customer": "c1"},
        "metadata": {"day": {"$param": "day"}},
    },
    "parameters": PARAMETERS,
}
BAD: dict[str, Any] = {
    "job": {"name": "reprot", "payload": {"date": {"$param": "day"}, "n": {"$param": "pages"}}},
    "parameters": PARAMETERS,
}


async def submit(api: Api, day: str, **more: Any) -> Any:
    body = {"parameters": {"day": day}, **more}
    answer = await api("POST", "/v1/templates/report/submit", body)
    assert answer.status == 201, answer
    return answer.json


async def test_what_waits_and_what_has_failed_follow_a_rollback(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(job_migration, "PART_JOBS", 2)
    await api("PUT", "/v1/templates/report", {**GOOD, "job": {**GOOD["job"], "max_retries": 0}})
    worker = await api.worker(tasks=("report", "reprot"))
    old = await submit(api, "2026-12-01")
    api.node.wall.advance(1_000)
    bad = {**BAD, "job": {**BAD["job"], "max_retries": 0}}
    assert (await api("PUT", "/v1/templates/report", bad)).json["version"] == 2
    failed, runs = await submit(api, "2026-12-02"), await submit(api, "2026-12-03")
    for job in [job for _ in range(3) for job in await worker.take()]:
        if str(job.job_id) != runs["id"]:
            body = {"attempt": 1, "error": "no good"}
            assert (await api("PUT", f"/v1/jobs/{job.job_id}/fail", body)).status == 204
    days = [f"2026-12-{day}" for day in range(10, 15)]
    waiting = [await submit(api, day, delay_seconds=60, key=f"k{day}") for day in days]
    body = {"version": 1, "pending": True, "replay_failed": True, "if_version": 2}
    done = (await api("POST", ACTIVATE, body)).json
    assert (done["jobs_changed"], done["jobs_replayed"], done["left"]) == (5, 1, [])
    for day, before in zip(days, waiting, strict=True):
        job = await api.get(f"/v1/jobs/{before['id']}")
        assert (job["name"], job["payload"]) == ("report", {"day": day, "n": [3]})
        assert (job["tags"], job["keys"]) == (["template:report@1"], {"customer": "c1"})
        assert job["metadata"] == {"day": day}
        assert (job["scheduled_at"], job["unique_key"]) == (before["scheduled_at"], f"k{day}")
        again = {"parameters": {"day": day}, "key": f"k{day}"}  # the key moved to the new task
        answer = await api("POST", "/v1/templates/report/submit", again)
        assert (answer.status, answer.json["id"]) == (200, before["id"])
    assert [(job.job_id, job.name) for job in await worker.take()] == [
        (int(failed["id"]), "report")
    ]
    assert (await api.get(f"/v1/jobs/{old['id']}"))["status"] == "failed"  # before the bad release
    assert (await api.get(f"/v1/jobs/{runs['id']}"))["name"] == "reprot"
    again = (await api("POST", ACTIVATE, body)).json  # a retry after a lost response
    assert (again["jobs_changed"], again["jobs_replayed"], again["left_count"]) == (0, 0, 0)


async def test_the_old_version_starts_no_more_while_thousands_follow(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(job_migration, "PART_JOBS", 2)
    await api("PUT", "/v1/templates/report", GOOD)
    await api("PUT", "/v1/templates/report", BAD)
    jobs = [await submit(api, f"2026-12-{day}") for day in range(10, 15)]
    changed = jobs[3]["id"]
    await api("PATCH", f"/v1/jobs/{changed}", {"payload": "by hand"})
    done = (await api("POST", ACTIVATE, {"version": 1, "pending": True})).json
    assert (done["jobs_changed"], [each["id"] for each in done["left"]]) == (4, [changed])
    api.node.wall.advance(300)  # changed jobs become ready after a short delay
    worker, given = await api.worker(tasks=("report", "reprot")), dict[str, str]()
    while len(given) < len(jobs):
        given |= {str(job.job_id): job.name for job in await worker.take()}
    assert given == {job["id"]: "reprot" if job["id"] == changed else "report" for job in jobs}


@pytest.mark.parametrize(
    ("bad", "reason"),
    [
        (
            {"job": {"name": "t", "payload": 1}, "parameters": PARAMETERS},
            "day: template:report@2 did not put this parameter into the job, so its value is "
            "not known",
        ),
        ({"job": {"name": "t"}}, "this parameter is required"),
        (
            {**BAD, "job": {**BAD["job"], "locks": ["a"]}},
            "the versions differ in locks, which cannot be changed for a waiting job",
        ),
        ({"schedule": {"name": "t", "schedule": "@daily"}}, None),
    ],
)
async def test_a_job_that_cannot_follow_is_named_and_stays(
    api: Api, bad: dict[str, Any], reason: str | None
) -> None:
    await api("PUT", "/v1/templates/report", GOOD)
    await api("PUT", "/v1/templates/report", bad)
    given = {"day": "2026-12-24"} if "day" in bad.get("parameters", {}) else {}
    made = await api("POST", "/v1/templates/report/submit", {"parameters": given})
    before = None if reason is None else await api.get(f"/v1/jobs/{made.json['id']}")
    done = (await api("POST", ACTIVATE, {"version": 1, "pending": True})).json
    if reason is not None:
        (left,) = done["left"]
        assert reason in left.pop("reason")
        assert left == {"kind": "job", "id": made.json["id"]}
        assert await api.get(f"/v1/jobs/{made.json['id']}") == before
    assert (done["active_version"], done["jobs_changed"], done["more"]) == (1, 0, False)


async def test_jobs_that_run_are_counted_and_follow_once_they_have_failed(api: Api) -> None:
    for priority in (1, 2):
        job = {"name": "t", "priority": priority, "max_retries": 0}
        await api("PUT", "/v1/templates/report", {"job": job})
    made = await api("POST", "/v1/templates/report/submit", {})
    worker = await api.worker()
    (job,) = await worker.take()
    asked = {"version": 1, "pending": True, "replay_failed": True}
    done = (await api("POST", ACTIVATE, asked)).json
    assert (done["jobs_running"], done["jobs_changed"], done["jobs_replayed"]) == (1, 0, 0)
    error = AttemptError(job.job_id, job.attempt, "E", "")
    await api.node.registry.fail(worker.id, [error])
    done = (await api("POST", ACTIVATE, asked)).json
    assert (done["jobs_running"], done["jobs_replayed"]) == (0, 1)
    assert (await api.get(f"/v1/jobs/{made.json['id']}"))["priority"] == 1


async def test_schedules_follow_with_their_times_and_workflows_go_on(api: Api) -> None:
    cron = {"name": "t", "schedule": {"$param": "when"}, "payload": [{"$param": "who"}]}
    good = {"schedule": cron, "parameters": {"when": {"example": "@daily"}, "who": {}}}
    await api("PUT", "/v1/templates/report", good)
    bad = {**good, "schedule": {**cron, "name": "oops", "payload": {"$param": "who"}}}
    await api("PUT", "/v1/templates/report", bad)
    body = {"parameters": {"when": "0 3 * * *", "who": "ann"}, "key": "nightly"}
    made = await api("POST", "/v1/templates/report/submit", body)
    run = await api("POST", "/v1/schedules/nightly/trigger", {})
    done = (await api("POST", ACTIVATE, {"version": 1, "pending": True})).json
    assert (done["schedules_changed"], done["jobs_changed"], done["left"]) == (1, 1, [])
    now = await api.get("/v1/schedules/nightly")
    assert (now["name"], now["schedule"], now["payload"]) == ("t", "0 3 * * *", ["ann"])
    assert now["next_run"] == made.json["next_run"]
    assert (await api.get(f"/v1/jobs/{run.json['job_id']}"))["payload"] == ["ann"]
    flow = {"workflow": {"name": "w", "steps": [{"id": "a", "name": "t"}]}}
    await api("PUT", "/v1/templates/flow", flow)
    refused = await api(
        "POST", "/v1/templates/flow/activate", {"version": 1, "replay_failed": True}
    )
    assert (refused.status, refused.pointer) == (422, "/replay_failed")


@pytest.fixture
async def encrypted(tmp_path: Path) -> AsyncIterator[Tenants]:
    keys = f"red={'ab' * 32}\nblue={'ef' * 32}\ndefault={'cd' * 32}"
    async with serving(tmp_path, encryption_key=keys) as served:
        tenants = Tenants(served)
        await tenants.open()
        for tenant in ("red", "blue"):
            on = await tenants("cluster", "PUT", f"/v1/tenants/{tenant}/encryption", {})
            assert on.json["enabled"]
        yield tenants


async def test_tenants_share_what_is_encrypted(encrypted: Tenants) -> None:
    tenants, own, theirs = encrypted, "/v1/templates/report", "/v1/templates/red.report"
    await tenants("red", "PUT", own, BAD)
    assert (await tenants("blue", "GET", theirs)).status == 404
    await tenants("red", "PUT", f"{own}/sharing", {"tenants": ["blue"]})
    (listed,) = (await tenants.get("blue", "/v1/templates"))["items"]
    assert (listed["name"], listed["shared_by"], listed["shared_with"]) == ("red.report", "red", [])
    assert listed == await tenants.get("blue", theirs)
    day = {"parameters": {"day": "2026-12-24"}}
    made = (await tenants("blue", "POST", f"{theirs}/submit", day)).json
    assert made["payload"] == {"date": "2026-12-24", "n": 3}
    assert (await tenants("red", "GET", f"/v1/jobs/{made['id']}")).status == 404
    unfit = await tenants("blue", "POST", f"{theirs}/submit", {"parameters": {"day": 1}})
    assert "of template red.report@1: this must be a date" in unfit.json["detail"]
    for method, path, body in (
        ("GET", "/history", None), ("PUT", "", GOOD), ("PUT", "/tags/x", {"version": 1}),
        ("POST", "/activate", {"version": 1}), ("GET", "?version=7", None), ("DELETE", "", None),
    ):  # fmt: skip
        assert (await tenants("blue", method, theirs + path, body)).status == 403, (method, path)
    # The owner's activation applies to new jobs at once. Only their own tenant moves pending jobs.
    await tenants("red", "PUT", own, GOOD)
    await tenants("red", "POST", f"{own}/activate", {"version": 2, "pending": True})
    assert (await tenants.get("blue", f"/v1/jobs/{made['id']}"))["name"] == "reprot"
    body = {"version": 2, "pending": True}
    done = (await tenants("blue", "POST", f"{theirs}/activate", body)).json
    assert (done["jobs_changed"], done["left"]) == (1, [])
    now = await tenants.get("blue", f"/v1/jobs/{made['id']}")
    assert (now["payload"], now["queue"]) == ({"day": "2026-12-24", "n": [3]}, "default")
    gone = await tenants("cluster", "DELETE", "/v1/tenants/red")
    assert gone.status < 300, gone
    assert (await tenants("blue", "GET", theirs)).status == 404


async def test_operators_share_with_all(tenants: Tenants) -> None:
    await tenants("cluster", "PUT", "/v1/templates/report", GOOD)
    await tenants("cluster", "PUT", "/v1/templates/report/sharing", {"tenants": ["*"]})
    (listed,) = (await tenants.get("blue", "/v1/templates"))["items"]
    assert (listed["name"], listed["shared_by"]) == ("report", "default")
    own = await tenants("blue", "PUT", "/v1/templates/report", BAD)  # shadows the shared template
    assert (own.json["version"], own.json["shared_by"]) == (1, "")
    (listed,) = (await tenants.get("blue", "/v1/templates"))["items"]
    assert listed == own.json
    await tenants("cluster", "PUT", "/v1/templates/report/sharing", {"tenants": ["blue", "red"]})
    await tenants("cluster", "DELETE", "/v1/tenants/blue")  # the name may be reused later
    row = await tenants.get("cluster", "/v1/templates/report")
    assert row["shared_with"] == ["red"]


async def test_a_tenants_templates_have_a_size_limit(
    encrypted: Tenants, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert (await encrypted("red", "PUT", "/v1/templates/report", BAD)).status == 200
    monkeypatch.setattr(management, "TENANT_BYTES_MAX", 1_200)
    full = await encrypted("red", "PUT", "/v1/templates/other", BAD)
    assert (full.status, full.json["code"]) == (429, "quota_exceeded"), full.json
    monkeypatch.undo()
    assert (await encrypted("red", "PUT", "/v1/templates/other", BAD)).status == 200
