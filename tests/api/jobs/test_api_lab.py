"""The unversioned routes behave as the lab's exercises expect."""

import aiohttp
import pytest
from api_fakes import serving

from cluster.history import HistoryError

LARGE = {"name": "large", "payload": "x" * 2_000}
JOB = {"job_type": "email", "execution_time_ms": 20, "fail_rate": 0.5, "priority": "high"}


async def test_any_job_type_runs_as_simulate(api, node):
    answer = await api("POST", "/jobs", JOB)
    assert (answer.status, answer.headers["Location"]) == (201, "/jobs/1")
    job = answer.json
    assert (job["job_id"], job["job_type"], job["status"]) == ("1", "email", "pending")
    assert (job["execution_time_ms"], job["fail_rate"], job["priority"]) == (20, 0.5, 3)
    row = node.raft.state.tables.jobs[1]
    assert row.spec_row.spec.name == "simulate"
    assert row.payload == b'{"job_type":"email","execution_time_ms":20,"fail_rate":0.5}'
    assert await api.get("/jobs/1") == job


async def test_the_life_of_a_lab_job(api, node):
    await api("POST", "/jobs", JOB)
    worker = await api.worker(tasks=("simulate",))
    await worker.take()
    running = await api.get("/jobs/1")
    assert (running["status"], running["worker_id"], running["attempt"]) == ("running", "w1", 1)
    await node.registry.complete(worker.id, [1], [1], None, None)
    done = await api.get("/jobs/1")
    assert (done["status"], done["error_message"]) == ("completed", None)
    assert done["started_at"] and done["finished_at"]


async def test_a_delayed_lab_job_shows_its_next_run(api):
    job = (await api("POST", "/jobs", {**JOB, "delay_seconds": 60, "payload": {"x": 1}})).json
    assert job["next_run"] == job["scheduled_at"] == "2026-11-18T11:07:40.000Z"
    assert (await api.get("/v1/jobs/1"))["payload"]["payload"] == {"x": 1}


async def test_a_cron_lab_job_is_a_schedule(api):
    answer = await api("POST", "/jobs", {**JOB, "cron_expression": "*/10 * * * *"})
    assert answer.status == 201
    job_id = answer.json["job_id"]
    shown = await api.get(f"/jobs/{job_id}")
    assert (shown["job_type"], shown["cron_expression"]) == ("email", "*/10 * * * *")
    assert shown["next_run"] == "2026-11-18T11:10:00.000Z"
    assert (shown["run_count"], shown["last_job_id"]) == (0, None)
    await api("POST", f"/v1/schedules/{job_id}/trigger")
    shown = await api.get(f"/jobs/{job_id}")
    assert (shown["run_count"], shown["last_job_id"]) == (1, "1")


async def test_lists_are_plain(api):
    await api("POST", "/jobs", JOB)
    await api.submit()
    await api("POST", "/v1/jobs/2/cancel")
    assert [job["job_id"] for job in await api.get("/jobs")] == ["2", "1"]
    pending = await api.get("/jobs?status=pending")
    assert [job["job_type"] for job in pending] == ["email"]
    await api.worker(slots=3)
    workers = await api.get("/workers")
    assert [(w["worker_id"], w["slots"], w["status"]) for w in workers] == [("w1", 3, "active")]
    assert (await api.get("/stats"))["jobs_by_status"]["pending"] == 1


@pytest.fixture
def small_pages(monkeypatch):
    monkeypatch.setattr("cluster.services.jobs.lookup_and_listing.PAGE_BYTES_MAX", 3_000)
    monkeypatch.setattr("cluster.services.base.pagination.PAGE_BYTES_MAX", 3_000)


async def submit_large_jobs(api):
    return [(await api("POST", "/jobs", LARGE)).json for _ in range(6)][::-1]


async def test_a_node_with_little_memory_lists_all_large_jobs(api, node, small_pages):
    jobs = await submit_large_jobs(api)
    node.parts.vitals.memory.limit = 32 * 5_000
    assert (await api("HEAD", "/jobs")).status == 200
    assert await api.get("/jobs") == jobs
    assert await api.get("/jobs?limit=4") == jobs[:4]
    assert await api.get("/jobs?limit=5") == jobs[:5]


async def test_a_list_that_fails_midway_breaks_the_connection(api, node, small_pages, monkeypatch):
    async def fail_later(*, before_id, **filters):
        if before_id:
            raise HistoryError("the file cannot be read")
        return []

    await submit_large_jobs(api)
    monkeypatch.setattr(node.parts.history, "list", fail_later)
    with pytest.raises(aiohttp.ClientError):
        await api("GET", "/jobs")


async def test_a_list_of_large_jobs_is_decrypted(tmp_path, small_pages):
    async with serving(tmp_path, encryption_key=f"default={'cd' * 32}") as api:
        assert (await api("PUT", "/v1/tenants/default/encryption", {})).json["enabled"]
        await submit_large_jobs(api)
        await (await api.worker(tasks=("simulate",))).take()
        await api("PUT", "/v1/jobs/1/fail", {"attempt": 1, "error": "no good", "retryable": False})
        oldest = (await api.get("/jobs"))[-1]
        assert (oldest["payload"], oldest["error_message"]) == (LARGE["payload"], "no good")


NAMED = {"name": "my-first-job", "job_type": "immediate"}


async def test_a_named_job_answers_what_it_was_given(api, node):
    body = {**NAMED, "payload": {"action": "compute", "value": 42}, "execution_time_ms": 2000}
    answer = await api("POST", "/jobs", body)
    job = answer.json
    assert (answer.status, job["status"]) == (201, "pending")
    assert {name: job[name] for name in body} == body
    assert job["id"] == job["job_id"] == "1"
    assert await api.get("/jobs/1") == job
    assert (await api.get("/v1/jobs/1"))["retry"]["base_seconds"] == 2


async def test_a_job_that_a_free_worker_has_at_once_is_answered_as_it_was_created(api):
    worker = await api.worker(tasks=("simulate",))
    job = (await api("POST", "/jobs", NAMED)).json
    assert (job["status"], job["attempt"], job["worker_id"], job["started_at"]) == (
        "pending",
        0,
        None,
        None,
    )
    await worker.take()
    assert (await api.get("/jobs/1"))["status"] == "running"


async def test_old_names_and_other_jobs_are_shown_by_the_new_ones(api):
    old = (await api("POST", "/jobs", JOB)).json
    assert (old["id"], old["name"], old["payload"]) == ("1", "email", None)
    other = await api.submit(payload=[1, 2])
    shown = await api.get(f"/jobs/{other}")
    assert (shown["name"], shown["job_type"], shown["payload"]) == ("t", "t", [1, 2])


async def test_a_recurring_job_keeps_its_name(api):
    body = {"name": "cron", "job_type": "recurring", "cron_expression": "* * * * *"}
    job = (await api("POST", "/jobs", body)).json
    assert (job["name"], job["job_type"], job["next_run"]) == (
        "cron",
        "recurring",
        "2026-11-18T11:07:00.000Z",
    )
    await api("POST", f"/v1/schedules/{job['id']}/trigger")
    assert (await api.get("/jobs/1"))["name"] == "cron"


@pytest.mark.parametrize(
    ("given", "job_type"),
    [
        ({}, "immediate"),
        ({"delay_seconds": 3}, "delayed"),
        ({"cron_expression": "* * * * *"}, "recurring"),
    ],
)
async def test_the_type_of_a_named_job_may_be_left_out(api, given, job_type):
    assert (await api("POST", "/jobs", {"name": "n", **given})).json["job_type"] == job_type


@pytest.mark.parametrize(
    ("body", "pointer", "word"),
    [
        ({**NAMED, "job_type": "sometimes"}, "/job_type", "immediate, delayed, recurring"),
        ({**NAMED, "job_type": "delayed"}, "/delay_seconds", "needs"),
        ({"job_type": "delayed"}, "/delay_seconds", "needs"),
        ({**NAMED, "job_type": "recurring"}, "/cron_expression", "needs"),
        ({**NAMED, "delay_seconds": 1}, "/delay_seconds", "immediate"),
        ({**NAMED, "cron_expression": "* * * * *"}, "/cron_expression", "immediate"),
        ({**NAMED, "name": ""}, "/name", "length"),
        ({}, "/job_type", "required"),
    ],
)
async def test_a_job_type_that_contradicts_other_fields_is_refused(api, body, pointer, word):
    answer = await api("POST", "/jobs", body)
    assert (answer.status, answer.code, answer.pointer) == (422, "validation", pointer)
    assert word in answer.json["errors"][0]["detail"]


@pytest.mark.parametrize(
    ("change", "pointer"),
    [
        ({"job_type": ""}, "/job_type"),
        ({"fail_rate": 1.5}, "/fail_rate"),
        ({"execution_time_ms": -1}, "/execution_time_ms"),
        ({"execution_time": 1}, "/execution_time"),
        ({"cron_expression": "61 * * * *"}, "/cron_expression"),
        ({"cron_expression": "* * * * *", "delay_seconds": 1}, "/delay_seconds"),
        ({"delay_seconds": 1e300}, "/delay_seconds"),
    ],
)
async def test_wrong_lab_jobs_are_pointed_at(api, change, pointer):
    answer = await api("POST", "/jobs", {**JOB, **change})
    assert (answer.status, answer.code, answer.pointer) == (422, "validation", pointer)


@pytest.mark.parametrize("job_id", ["9", "nope"])
async def test_a_missing_lab_job_gets_404(api, job_id):
    answer = await api("GET", f"/jobs/{job_id}")
    assert (answer.status, answer.code) == (404, "unknown_job")
