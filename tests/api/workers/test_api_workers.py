"""Tests workers that poll over plain HTTP, and the routes that manage workers of any kind."""

import asyncio

import pytest
from api_fakes import until

from quorate.wire.parsing.size_limits import CHECKPOINT_BYTES_MAX

OFFER = {
    "name": "sh",
    "slots": 3,
    "queues": ["default"],
    "tasks": ["t"],
    "labels": {"os": "linux"},
    "speaks": [],
}


async def enlist(api, **changes):
    answer = await api("POST", "/v1/workers", {**OFFER, **changes})
    assert answer.status == 201, answer
    assert answer.json["ttl_seconds"] == 10.0
    worker_id = answer.json["worker_id"]
    assert answer.headers["Location"] == f"/v1/workers/{worker_id}"
    return worker_id


async def poll(api, worker_id, **body):
    answer = await api("POST", f"/v1/workers/{worker_id}/poll", body)
    assert answer.status == 200, answer
    return answer.json["jobs"]


async def test_a_polling_worker_takes_and_completes_jobs(api):
    worker_id = await enlist(api)
    job_id = await api.submit(payload={"a": 1}, timeout_seconds=7, total_timeout_seconds=60)
    jobs = await poll(api, worker_id, max=5, wait=5)
    assert jobs == [
        {
            **await api.get(f"/v1/jobs/{job_id}/public-id"),
            "attempt": 1,
            "name": "t",
            "queue": "default",
            "payload": {"a": 1},
            "timeout_seconds": 7.0,
            "deadline": "2026-11-18T11:07:40.000Z",
            "failures": 0,
            "max_retries": 3,
            "has_payload": True,
        }
    ]
    shown = await api.get(f"/v1/workers/{worker_id}")
    assert (shown["protocol"], shown["running"], shown["running_jobs"]) == ("poll", 1, [job_id])
    assert (shown["name"], shown["labels"], shown["slots"]) == ("sh", {"os": "linux"}, 3)
    body = {"attempt": 1, "output": [1, 2], "worker_id": worker_id}
    assert (await api("PUT", f"/v1/jobs/{job_id}/complete", body)).status == 204
    job = await api.get(f"/v1/jobs/{job_id}")
    assert (job["status"], job["output"], job["worker_id"]) == ("completed", [1, 2], worker_id)
    late = await api("PUT", f"/v1/jobs/{job_id}/complete", body)
    assert (late.status, late.code) == (409, "stale_attempt")


async def test_a_failure_keeps_its_log_and_as_much_of_its_text_as_fits(api):
    worker_id = await enlist(api)
    job_id = await api.submit(max_retries=0)
    await poll(api, worker_id, max=1, wait=5)
    line = {"attempt": 1, "text": "begun"}
    assert (await api("PUT", f"/v1/jobs/{job_id}/log", line)).status == 204
    assert (await api("PUT", f"/v1/jobs/{job_id}/log", {**line, "text": "half"})).status == 204
    logs = await api.get(f"/v1/jobs/{job_id}/logs")
    assert logs["items"] == [{"attempt": 1, "text": "begun\nhalf"}]
    failure = {"attempt": 1, "error": "x" * 12_000, "error_type": "T" * 200, "log": "begun\nfailed"}
    assert (await api("PUT", f"/v1/jobs/{job_id}/fail", failure)).status == 204
    job = await api.get(f"/v1/jobs/{job_id}")
    assert (len(job["error_message"]), len(job["error_type"])) == (10_000, 128)
    assert (await api.get(f"/v1/jobs/{job_id}/logs"))["items"][0]["text"] == "begun\nfailed"
    late = await api("PUT", f"/v1/jobs/{job_id}/log", line)
    assert (late.status, late.code) == (409, "stale_attempt")


@pytest.mark.parametrize("says_who", [True, False])
async def test_a_worker_may_say_what_attempts_have_used(api, says_who):
    worker_id = await enlist(api)
    who = {"worker_id": worker_id} if says_who else {}
    for verb, said in (
        ("fail", {"error": "no", "cpu_seconds": 0.25}),
        ("complete", {"cpu_seconds": 1.5, "memory_bytes": 7_000_000}),
    ):
        job_id = await api.submit(max_retries=0)
        await poll(api, worker_id, max=1, wait=5)
        body = {"attempt": 1, **said, **who}
        assert (await api("PUT", f"/v1/jobs/{job_id}/{verb}", body)).status == 204
        expected = {"attempt": 1, "cpu_seconds": said["cpu_seconds"]}
        expected["memory_bytes"] = said.get("memory_bytes")
        assert (await api.get(f"/v1/jobs/{job_id}"))["cost"]["used"] == [expected]


async def test_heartbeats_report_blocked_workers_and_overrunning_jobs(api, node):
    worker_id = await enlist(api)
    beat = f"/v1/workers/{worker_id}/heartbeat"
    answer = await api("POST", beat, {"blocked_seconds": 12.5})
    assert (answer.status, answer.json["drain"]) == (200, False)
    assert (await api.get(f"/v1/workers/{worker_id}"))["blocked_seconds"] == 12.5
    node.wall.advance(1)
    job_id = await api.submit()
    await poll(api, worker_id, max=1, wait=5)
    held = [{"job_id": job_id, "attempt": 1}]
    assert (await api("POST", beat, {"running": held, "over": held})).status == 200
    shown = await api.get(f"/v1/workers/{worker_id}")
    assert (shown["blocked_seconds"], shown["overrunning_jobs"]) == (None, [job_id])
    session = node.registry.sessions[int(worker_id[1:])]
    node.registry.disconnected(session.worker_id, session.sink)  # a new leader never had it
    assert (await api.get(f"/v1/workers/{worker_id}"))["status"] == "lost"
    await api("POST", beat, {"blocked_seconds": 13.5})
    assert (await api.get(f"/v1/workers/{worker_id}"))["status"] == "active"
    gone = await api("POST", "/v1/workers/w99/heartbeat", {"blocked_seconds": 1})
    assert (gone.status, gone.code) == (404, "unknown_worker")


async def test_an_abandoned_poll_gets_no_job(api):
    """The job goes to a connected worker, and loses no attempt."""
    gone, here = await enlist(api), await enlist(api)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.05):
            await poll(api, gone, max=1, wait=20)
    server = api.client.server.runner.server
    await until(lambda: not server.connections)  # the node has seen that it is closed
    job_id = await api.submit()
    [job] = await poll(api, here, max=1, wait=20)
    assert job["job_id"] == job_id
    assert (await api.get(f"/v1/jobs/{job_id}"))["failures"] == 0


async def test_a_fetched_job_that_never_arrived_is_taken_back_after_one_ttl(api, node):
    offer = {"name": "p", "slots": 2, "tasks": ["t"], "speaks": ["all_reports"]}
    registered = (await api("POST", "/v1/workers", offer)).json
    beat = f"/v1/workers/{registered['worker_id']}/heartbeat"
    job_id = await api.submit()
    [job] = await poll(api, registered["worker_id"], max=1, wait=5)
    node.wall.advance(9_000)
    await api("POST", beat, {"running": []})
    assert (await api.get(f"/v1/jobs/{job_id}"))["status"] == "running"
    node.wall.advance(2_000)
    held = {"job_id": job_id, "attempt": job["attempt"]}
    await api("POST", beat, {"running": [held]})
    assert (await api.get(f"/v1/jobs/{job_id}"))["status"] == "running"
    await api("POST", beat, {"running": [{**held, "attempt": 7}]})
    view = await api.get(f"/v1/jobs/{job_id}")
    assert (view["status"], view["reason"], view["failures"]) == ("pending", "ready", 0)


async def test_polling_waits_for_the_first_job(api):
    worker_id = await enlist(api)
    assert await poll(api, worker_id) == []
    waiting = asyncio.create_task(poll(api, worker_id, max=2, wait=20))
    await asyncio.sleep(0.02)
    job_id = await api.submit()
    assert [job["job_id"] for job in await waiting] == [job_id]


async def test_a_heartbeat_lists_at_most_20000_running_jobs(api):
    worker_id = await enlist(api)
    held = [{"job_id": "1", "attempt": 1}]
    for count, status in ((20_000, 200), (20_001, 422)):
        path = f"/v1/workers/{worker_id}/heartbeat"
        assert (await api("POST", path, {"running": held * count})).status == status


async def test_a_heartbeat_names_what_to_stop(api):
    worker_id = await enlist(api)
    ids = [await api.submit() for _ in range(2)]
    taken = []
    while len(taken) < 2:
        taken += await poll(api, worker_id, max=2, wait=5)
    await api("POST", f"/v1/jobs/{ids[0]}/cancel")
    running = [{"job_id": job_id, "attempt": 1} for job_id in ids]
    beat = await api("POST", f"/v1/workers/{worker_id}/heartbeat", {"running": running})
    cancelled = [{"job_id": ids[0], "attempt": 1}]
    assert beat.json == {"cancel": cancelled, "stop": [], "drain": False}
    assert api.node.raft.state.tables.stopping  # the job holds its resources until it has ended
    await api("POST", f"/v1/workers/{worker_id}/drain")
    beat = await api("POST", f"/v1/workers/{worker_id}/heartbeat", {"running": running[1:]})
    assert beat.json == {"cancel": [], "stop": [], "drain": True}
    assert not api.node.raft.state.tables.stopping


async def test_a_new_leader_asks_workers_to_report_again(api):
    worker_id = await enlist(api)
    job_id = await api.submit()
    await poll(api, worker_id, wait=5)
    beat = f"/v1/workers/{worker_id}/heartbeat", {"running": [{"job_id": job_id, "attempt": 1}]}
    assert "tell_again" not in (await api("POST", *beat)).json
    api.node.registry.sessions.clear()  # as a leader that has just begun
    assert (await api("POST", *beat)).json["tell_again"]
    assert "tell_again" not in (await api("POST", *beat)).json
    for line in ({"text": "late"}, {"text": "begun\nlate", "is_all": True}):
        assert (await api("PUT", f"/v1/jobs/{job_id}/log", line)).status == 204
    assert (await api.get(f"/v1/jobs/{job_id}/logs"))["items"][0]["text"] == "begun\nlate"


async def test_leaving_hands_jobs_back(api):
    worker_id = await enlist(api)
    job_id = await api.submit()
    await poll(api, worker_id, wait=5)
    assert (await api("DELETE", f"/v1/workers/{worker_id}")).status == 204
    job = await api.get(f"/v1/jobs/{job_id}")
    assert (job["status"], job["failures"]) == ("pending", 0)
    gone = await api("DELETE", f"/v1/workers/{worker_id}")
    assert (gone.status, gone.code) == (404, "unknown_worker")


async def running_job(api, **fields):
    """Submits a job, starts it on a fake worker, and returns its id."""
    job_id = await api.submit(**fields)
    worker = await api.worker()
    await worker.take()
    return job_id


async def test_a_reported_failure_is_retried_while_it_may_be(api):
    job_id = await running_job(api, max_retries=1)
    body = {"attempt": 1, "error": "no disk", "error_type": "OSError"}
    assert (await api("PUT", f"/v1/jobs/{job_id}/fail", body)).status == 204
    job = await api.get(f"/v1/jobs/{job_id}")
    assert (job["status"], job["reason"], job["failures"]) == ("pending", "retrying", 1)
    assert (job["error_message"], job["error_type"]) == ("no disk", "OSError")


async def test_a_failure_that_is_final_is_not_retried(api):
    job_id = await running_job(api)
    body = {"attempt": 1, "error": "never", "retryable": False}
    assert (await api("PUT", f"/v1/jobs/{job_id}/fail", body)).status == 204
    assert (await api.get(f"/v1/jobs/{job_id}"))["status"] == "failed"


async def test_an_attempt_can_be_handed_back(api):
    job_id = await running_job(api)
    assert (await api("PUT", f"/v1/jobs/{job_id}/release", {"attempt": 1})).status == 204
    job = await api.get(f"/v1/jobs/{job_id}")
    assert job["failures"] == 0
    events = (await api.get(f"/v1/jobs/{job_id}/timeline"))["events"]
    assert "released" in [event["event"] for event in events]


@pytest.mark.parametrize(
    ("action", "body"),
    [
        ("complete", {"output": None}),
        ("fail", {"error": "x"}),
        ("progress", {"fraction": 1}),
        ("log", {"text": "x"}),
        ("release", {}),
    ],
)
async def test_only_the_current_attempt_counts(api, action, body):
    job_id = await running_job(api)
    stale = await api("PUT", f"/v1/jobs/{job_id}/{action}", {**body, "attempt": 2})
    assert (stale.status, stale.code) == (409, "stale_attempt")
    unknown = await api("PUT", f"/v1/jobs/999/{action}", {**body, "attempt": 1})
    assert (unknown.status, unknown.code) == (404, "unknown_job")
    malformed = await api("PUT", f"/v1/jobs/{job_id}/{action}", {**body, "attempt": 0})
    assert (malformed.status, malformed.pointer) == (422, "/attempt")
    foreign = await api("PUT", f"/v1/jobs/{job_id}/{action}", {**body, "worker_id": "w99"})
    assert (foreign.status, foreign.code) == (409, "stale_attempt")
    assert (await api.get(f"/v1/jobs/{job_id}"))["status"] == "running"


async def test_the_attempt_may_be_omitted_while_it_is_unambiguous(api, node):
    worker_id = await enlist(api)
    job_id = await api.submit(retry={"strategy": "fixed", "base_seconds": 0.1, "jitter": False})
    path = f"/v1/jobs/{job_id}"
    early = await api("PUT", f"{path}/complete", {"status": "success"})
    assert (early.status, early.code) == (409, "stale_attempt")  # nobody holds it
    assert await poll(api, worker_id, wait=5)
    assert (await api("PUT", f"{path}/fail", {"error": "Worker crashed"})).status == 204
    assert (await api.get(path))["error_message"] == "Worker crashed"
    node.wall.advance(1_000)
    await api.submit(queue="other")  # time moves with the log
    assert [job["attempt"] for job in await poll(api, worker_id, wait=5)] == [2]
    foreign = await api("PUT", f"{path}/complete", {"status": "success", "worker_id": "w99"})
    assert (foreign.status, foreign.code) == (409, "stale_attempt")
    assert (await api("PUT", f"{path}/progress", {"fraction": 0.5})).status == 204
    assert (await api("PUT", f"{path}/log", {"text": "half"})).status == 204
    assert (await api.get(path))["progress"]["fraction"] == 0.5
    body = {"status": "success", "output": "Report generated"}
    assert (await api("PUT", f"{path}/complete", body)).status == 204
    job = await api.get(path)
    assert (job["status"], job["output"], job["attempt"]) == ("completed", "Report generated", 2)
    again = await api("PUT", f"{path}/complete", body)
    assert (again.status, again.code) == (409, "stale_attempt")
    unknown = await api("PUT", "/v1/jobs/999/fail", {"error": "x"})
    assert (unknown.status, unknown.code) == (404, "unknown_job")


async def test_a_job_can_be_released_without_naming_its_attempt(api):
    job_id = await running_job(api)
    assert (await api("PUT", f"/v1/jobs/{job_id}/release", {})).status == 204
    events = (await api.get(f"/v1/jobs/{job_id}/timeline"))["events"]
    assert "released" in [event["event"] for event in events]


async def test_after_a_lost_worker_the_caller_has_to_say_who_it_is(api, node):
    """The lost worker may be alive, and may report on a job that another worker now runs."""
    first = await enlist(api)
    job_id = await api.submit(retry={"strategy": "fixed", "base_seconds": 0.1, "jitter": False})
    assert await poll(api, first, wait=5)
    await node.registry.remove_lost(int(first[1:]), "silent")
    second = await enlist(api)
    assert [job["attempt"] for job in await poll(api, second, wait=5)] == [2]
    body = {"status": "success"}
    acts = {
        "complete": body,
        "fail": {"error": ""},
        "progress": {},
        "log": {"text": ""},
        "release": {},
    }
    for act, said in acts.items():
        nameless = await api("PUT", f"/v1/jobs/{job_id}/{act}", said)
        assert (nameless.status, nameless.pointer, act) == (422, "/attempt", act)
    lost = await api("PUT", f"/v1/jobs/{job_id}/complete", {**body, "worker_id": first})
    assert (lost.status, lost.code) == (409, "stale_attempt")
    answer = await api("PUT", f"/v1/jobs/{job_id}/complete", {**body, "worker_id": second})
    assert answer.status == 204


async def test_another_worker_cannot_complete_the_job(api):
    job_id = await running_job(api)
    body = {"attempt": 1, "worker_id": "w99"}
    assert (await api("PUT", f"/v1/jobs/{job_id}/complete", body)).code == "stale_attempt"


async def test_an_output_beyond_the_limit_is_refused(api, node):
    job_id = await running_job(api)
    large = "x" * node.settings.output_max_bytes
    answer = await api("PUT", f"/v1/jobs/{job_id}/complete", {"attempt": 1, "output": large})
    assert (answer.status, answer.code, answer.pointer) == (413, "payload_too_large", "/output")
    nested = b'{"attempt": 1, "output": ' + b"[" * 700 + b"]" * 700 + b"}"
    answer = await api("PUT", f"/v1/jobs/{job_id}/complete", nested)
    assert (answer.status, answer.code, answer.pointer) == (422, "validation", "/output")
    assert "500 levels" in answer.json["detail"]
    assert (await api.get(f"/v1/jobs/{job_id}"))["status"] == "running"


@pytest.mark.parametrize(
    ("method", "action"),
    [("GET", ""), ("DELETE", ""), ("POST", "/drain"), ("POST", "/poll"), ("POST", "/heartbeat")],
)
async def test_an_unknown_worker_id_gives_404(api, method, action):
    for worker_id in ("w99", "7", "wx", "w", "w٣", "w" + "9" * 30):
        answer = await api(method, f"/v1/workers/{worker_id}{action}")
        assert (answer.status, answer.code, worker_id) == (404, "unknown_worker", worker_id)


@pytest.mark.parametrize(
    ("change", "pointer"),
    [({"slots": 0}, "/slots"), ({"queues": []}, "/queues"), ({"tasks": [""]}, "/tasks/0"),
     ({"tasks": []}, "/tasks"), ({"labels": {"a": 1}}, "/labels/..."), ({"slot": 1}, "/slot")],
)  # fmt: skip
async def test_wrong_offers_are_pointed_at(api, change, pointer):
    answer = await api("POST", "/v1/workers", {**OFFER, **change})
    assert (answer.status, answer.code, answer.pointer) == (422, "validation", pointer)


async def test_workers_are_listed_page_by_page(api):
    ids = [await enlist(api, name=f"p{n}") for n in range(5)]
    found, cursor, pages = [], "", 0
    while cursor is not None:
        page = await api.get(f"/v1/workers?limit=2&cursor={cursor}")
        found += [item["worker_id"] for item in page["items"]]
        cursor = page["next_cursor"]
        pages += 1
    assert (found, pages) == (ids, 3)
    assert (await api("GET", "/v1/workers?limit=0")).status == 422
    assert (await api("GET", "/v1/workers?cursor=nonsense")).status == 422


async def test_a_failure_without_a_type_keeps_its_message(api):
    worker_id = await enlist(api)
    job_id = await api.submit()
    await poll(api, worker_id, max=1, wait=5)
    body = {"attempt": 1, "error": "the printer is on fire", "error_type": ""}
    assert (await api("PUT", f"/v1/jobs/{job_id}/fail", body)).status == 204
    job = await api.get(f"/v1/jobs/{job_id}")
    assert (job["reason"], job["error_message"]) == ("retrying", "the printer is on fire")
    events = (await api.get(f"/v1/jobs/{job_id}/timeline"))["events"]
    assert [event["detail"] for event in events if event["detail"]] == ["the printer is on fire"]


async def test_a_job_cancelled_before_it_was_fetched_is_released(api):
    worker_id = await enlist(api)
    job_id = await api.submit()
    api.node.parts.registry.grant(int(worker_id[1:]), 1)  # as by a poll that has just ended
    tables = api.node.raft.state.tables
    await until(lambda: api.node.parts.registry.sessions[int(worker_id[1:])].sink.jobs)
    assert (await api("POST", f"/v1/jobs/{job_id}/cancel", {})).status == 200
    assert await poll(api, worker_id, wait=0) == []
    assert not tables.stopping.by_job


async def test_a_watchdog_reports_that_a_worker_has_exited(api, node):
    worker_id = await enlist(api)
    answer = await api("POST", f"/v1/workers/{worker_id}/heartbeat", {"has_exited": True})
    assert answer.status == 200
    assert node.registry.sessions[1].has_exited


async def test_the_next_attempt_gets_the_last_checkpoint_that_was_valid(api):
    worker_id = await enlist(api)
    job_id = await api.submit()
    await poll(api, worker_id, max=1, wait=5)
    largest = "x" * (CHECKPOINT_BYTES_MAX - 2)  # JSON adds the quotes.
    for attempt, checkpoint, status in [(1, largest, 204), (1, largest + "x", 413), (2, "", 409)]:
        body = {"attempt": attempt, "checkpoint": checkpoint}
        assert (await api("PUT", f"/v1/jobs/{job_id}/checkpoint", body)).status == status
    await api("PUT", f"/v1/jobs/{job_id}/release", {"attempt": 1})
    (job,) = await poll(api, worker_id, max=1, wait=5)
    assert (job["attempt"], job["checkpoint"]) == (2, largest)
