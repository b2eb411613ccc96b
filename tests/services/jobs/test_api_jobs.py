"""Tests the routes for a single job: submit, read, wait, cancel, retry, clone and follow."""

import asyncio
from datetime import datetime

import msgspec
import pytest
from api_fakes import continuing, until

from cluster.actors.workers.connection_types import AttemptError
from cluster.api.http import idempotency
from cluster.machine.commands import RemoveWorker


async def test_a_submitted_job_is_shown_with_what_it_was_given(api):
    answer = await api("POST", "/v1/jobs", {"name": "mail.send", "payload": {"to": "a"}})
    assert answer.status == 201
    assert answer.headers["Location"] == "/v1/jobs/1"
    job = answer.json
    assert (job["job_id"], job["id"], job["status"], job["reason"]) == (
        "1",
        "1",
        "pending",
        "no_worker",
    )
    assert job["payload"] == {"to": "a"}
    assert job["created_at"] == "2026-11-18T11:06:40.000Z"
    assert job["retry"] == {
        "strategy": "exponential",
        "base_seconds": 1.0,
        "max_seconds": 300.0,
        "jitter": True,
    }
    assert (job["queue"], job["priority"], job["max_retries"]) == ("default", 5, 3)
    assert (job["timeout_seconds"], job["output"], job["worker_id"]) == (3600.0, None, None)
    public_id = job.pop("public_id")
    assert await api.get("/v1/jobs/1") == await api.get(f"/v1/jobs/{public_id}") == job


async def test_every_field_of_a_request_comes_back(api):
    job_id = await api.submit(
        queue="mail",
        priority="high",
        delay_seconds=60,
        max_retries=7,
        retry={"strategy": "fixed", "base_seconds": 2.5, "max_seconds": 2.5, "jitter": False},
        timeout_seconds=12.5,
        queue_timeout_seconds=30,
        total_timeout_seconds=600,
        unique_key="order-1",
        tags=["a", "b"],
    )
    job = await api.get(f"/v1/jobs/{job_id}")
    assert (job["queue"], job["priority"], job["max_retries"]) == ("mail", 3, 7)
    assert (job["status"], job["reason"]) == ("pending", "scheduled")
    assert job["next_run"] == job["scheduled_at"] == "2026-11-18T11:07:40.000Z"
    assert job["retry"]["strategy"] == "fixed" and job["retry"]["jitter"] is False
    assert (job["timeout_seconds"], job["total_timeout_seconds"]) == (12.5, 600.0)
    assert job["expires_at"] == "2026-11-18T11:08:10.000Z"
    assert (job["unique_key"], job["tags"]) == ("order-1", ["a", "b"])


async def test_run_at_takes_any_zone_and_the_past_second_means_now(api):
    later = await api.submit(run_at="2026-11-18T13:06:40+01:00")
    assert (await api.get(f"/v1/jobs/{later}"))["scheduled_at"] == "2026-11-18T12:06:40.000Z"
    just = await api.submit(run_at="2026-11-18T11:06:39.5Z")
    assert (await api.get(f"/v1/jobs/{just}"))["reason"] == "no_worker"


@pytest.mark.parametrize("command", ["echo hi", ["echo", "hi"]])
async def test_the_command_shorthand_is_a_job_of_task_command(api, command):
    answer = await api("POST", "/v1/jobs", {"command": command})
    assert answer.status == 201
    assert (answer.json["name"], answer.json["payload"]) == ("command", {"command": command})


async def test_a_name_beside_a_command_is_kept_as_a_tag(api):
    body = {"name": "daily-report", "command": "python generate_report.py"}
    job = (await api("POST", "/v1/jobs", {**body, "tags": ["a"]})).json
    assert (job["name"], job["tags"]) == ("command", ["a", "daily-report"])
    del job["public_id"]
    assert (await api.get("/v1/jobs?tag=daily-report"))["items"] == [job]
    answer = await api("POST", "/v1/jobs", {**body, "schedule": "0 0 * * *"})
    assert answer.status == 201
    assert (answer.json["next_run"], answer.json["tags"]) == (
        "2026-11-19T00:00:00.000Z",
        ["daily-report"],
    )
    again = (await api("POST", "/v1/jobs", {"name": "command", "command": "date"})).json
    assert again["tags"] == []


async def test_a_messagepack_payload_becomes_json(api):
    body = msgspec.msgpack.encode({"name": "t", "payload": {"n": [1, 2.5, None], 7: b"\x00\x01"}})
    answer = await api("POST", "/v1/jobs", body, type="application/msgpack")
    assert answer.status == 201
    assert answer.json["payload"] == {"n": [1, 2.5, None], "7": "AAE="}


async def test_a_payload_is_not_touched_on_its_way(api, node):
    text = b'{"a" : 1.50, "b":"\\u00e9", "big": 123456789012345678901234567890}'
    await api("POST", "/v1/jobs", b'{"name":"t","payload":' + text + b"}")
    assert node.raft.state.tables.jobs[1].payload == text
    answer = await api("GET", "/v1/jobs/1")
    assert text in answer.raw


async def test_a_unique_key_returns_rejects_or_replaces(api):
    first = await api.submit(unique_key="k")
    again = await api("POST", "/v1/jobs", {"name": "t", "unique_key": "k"})
    assert (again.status, again.json["job_id"]) == (200, first)
    rejected = await api(
        "POST", "/v1/jobs", {"name": "t", "unique_key": "k", "on_conflict": "reject"}
    )
    assert (rejected.status, rejected.code, rejected.pointer) == (409, "conflict", "/unique_key")
    replaced = await api(
        "POST", "/v1/jobs", {"name": "t", "unique_key": "k", "on_conflict": "replace"}
    )
    assert replaced.status == 201
    assert (await api.get(f"/v1/jobs/{first}"))["status"] == "cancelled"


async def test_a_unique_key_belongs_to_its_task(api):
    first = await api.submit(unique_key="k")
    other = await api("POST", "/v1/jobs", {"name": "other", "unique_key": "k"})
    assert (other.status, other.json["unique_key"]) == (201, "k")
    jobs = [{"name": name, "unique_key": "k"} for name in ("t", "other", "new", "new")]
    batch = (await api("POST", "/v1/jobs/batch", jobs)).json
    assert batch["ids"][:2] == [first, other.json["job_id"]]
    assert batch["ids"][2] == batch["ids"][3]
    assert batch["existing"] == [0, 1, 3]


async def test_a_job_is_found_by_its_unique_key(api):
    first = await api.submit(unique_key="k", queue="mail")
    await api("POST", "/v1/jobs", {"name": "other", "unique_key": "k"})

    async def found(query: str) -> list[str]:
        return [job["id"] for job in (await api.get(f"/v1/jobs?{query}"))["items"]]

    assert await found("unique_key=k&name=t") == [first]
    assert await found("unique_key=k&name=t&queue=default") == []
    assert await found("unique_key=k&name=t&status=completed") == []
    assert await found("unique_key=l&name=t") == []
    assert len(await found("unique_key=k")) == 2
    await api("POST", f"/v1/jobs/{first}/cancel")
    assert await found("unique_key=k&name=t&status=cancelled") == [first]


@pytest.mark.parametrize("key", ["live", "over"])
async def test_a_key_of_an_older_release_answers_for_its_task(tmp_path, key):
    """Release 0.7.0 wrote the log at feature level 5, with `stored_logs/make.py`."""
    async with continuing(tmp_path, "unique_keys") as (api, ids):
        again = await api("POST", "/v1/jobs", {"name": "t", "unique_key": key})
        assert (again.status, again.json["job_id"]) == (200, ids[key])
        assert (await api("POST", "/v1/jobs", {"name": "other", "unique_key": key})).status == 201


async def test_a_replacing_job_waits_for_the_running_job(api):
    worker = await api.worker()
    first = await api.submit(unique_key="k", payload="old")
    await worker.take()
    body = {"name": "t", "unique_key": "k", "on_conflict": "replace", "payload": "new"}
    answer = await api("POST", "/v1/jobs", body)
    assert (answer.status, answer.json["reason"]) == (201, "dependencies")
    await api.node.registry.complete(worker.id, [int(first)], [1], None, None)
    assert [bytes(job.payload) for job in await worker.take()] == [b'"new"']


async def keep_key(api, key):
    """Returns a dead letter that keeps this key, because its only attempt was lost."""
    worker = await api.worker()
    job_id = await api.submit(unique_key=key, max_retries=0)
    await worker.take()
    await api.node.proposer.propose(RemoveWorker(worker.id, True, "gone"))
    return job_id


@pytest.mark.parametrize(
    "headers", [{}, {"Idempotency_Key": "relay.1", "X_Quorate_Key_Number": "1"}]
)
async def test_a_kept_key_refuses_only_its_own_job_of_a_batch(api, headers):
    dead = await keep_key(api, "k")
    jobs = [{"name": "t", "unique_key": key, "metadata": {"key": key}} for key in "akb"]
    for _ in range(2 if headers else 1):  # The outbox relay may repeat a batch.
        answer = await api("POST", "/v1/jobs/batch", jobs, **headers)
        (error,) = answer.json["errors"]
        assert (answer.status, error["index"], error["code"]) == (207, 1, "conflict")
        assert f"quorate jobs retry {dead}" in error["detail"]
        assert [bool(each) for each in answer.json["ids"]] == [True, False, True]
    assert (await api.get(f"/v1/jobs/{answer.json['ids'][2]}"))["metadata"] == {"key": "b"}


async def test_a_duplicate_in_a_batch_leaves_the_first_jobs_metadata(api):
    jobs = [{"name": "t", "unique_key": "k", "metadata": {"user": who}} for who in ("ann", "bob")]
    job_id, _ = (await api("POST", "/v1/jobs/batch", jobs)).json["ids"]
    assert (await api.get(f"/v1/jobs/{job_id}"))["metadata"] == {"user": "ann"}


async def test_a_rule_is_not_refused_by_a_kept_key(api):
    dead = await keep_key(api, "k")
    rule = {"event": "paid", "job": {"name": "t", "key": "/id", "on_conflict": "return"}}
    assert (await api("PUT", "/v1/rules/book", rule)).status == 200
    api.node.wall.advance(1)
    answer = await api("POST", "/v1/events/paid", {"payload": {"id": "k"}})
    assert (answer.status, answer.json["job_ids"]) == (200, [dead])


async def test_the_undo_of_a_purge_lets_a_dead_letter_keep_its_key_again(api):
    dead = await keep_key(api, "k")
    purged = await api("POST", "/v1/dlq/purge", {"ids": [dead]})
    undo_id = purged.json["undo"]
    assert (await api("POST", f"/v1/undo/{undo_id}", {})).status == 200
    assert (await api("POST", "/v1/jobs", {"name": "t", "unique_key": "k"})).status == 409


async def test_a_ready_job_that_no_worker_offers_says_so(api):
    job_id = await api.submit()
    assert (await api.get(f"/v1/jobs/{job_id}"))["reason"] == "no_worker"
    await api.worker()
    other = await api.submit(name="unheard-of")
    assert (await api.get(f"/v1/jobs/{other}"))["reason"] == "no_worker"
    (listed,) = (await api.get("/v1/jobs?name=unheard-of"))["items"]
    assert listed["reason"] == "no_worker"


async def finish(api, node, job_id):
    worker = await api.worker()
    await worker.take()
    await node.registry.complete(worker.id, [int(job_id)], [1], None, None)
    assert (await api.get(f"/v1/jobs/{job_id}"))["status"] == "completed"


async def test_a_unique_key_outlives_its_job_for_a_day(api, node):
    first = await api.submit(unique_key="k")
    await finish(api, node, first)
    again = await api("POST", "/v1/jobs", {"name": "t", "unique_key": "k"})
    assert (again.status, again.json["job_id"], again.json["status"]) == (200, first, "completed")
    node.wall.advance(86_400_000 + 1_000)
    later = await api("POST", "/v1/jobs", {"name": "t", "unique_key": "k"})
    assert later.status == 201
    assert later.json["job_id"] != first


async def test_a_unique_key_can_be_freed_with_its_job(api, node):
    first = await api.submit(unique_key="k", unique_ttl_seconds=0)
    await finish(api, node, first)
    assert (await api("POST", "/v1/jobs", {"name": "t", "unique_key": "k"})).status == 201
    lonely = await api("POST", "/v1/jobs", {"name": "t", "unique_ttl_seconds": 5})
    assert (lonely.status, lonely.pointer) == (422, "/unique_ttl_seconds")


async def test_a_job_lives_and_ends_in_the_history(api, node):
    job_id = await api.submit(payload=[1])
    worker = await api.worker()
    await worker.take()
    running = await api.get(f"/v1/jobs/{job_id}")
    assert (running["status"], running["attempt"], running["worker_id"]) == ("running", 1, "w1")
    assert running["started_at"] is not None
    await node.registry.complete(worker.id, [int(job_id)], [1], [b'{"ok":true}'], ["line"])
    done = await api.get(f"/v1/jobs/{job_id}")
    assert (done["status"], done["output"]) == ("completed", {"ok": True})
    assert done["finished_at"] is not None and done["payload"] == [1]
    result = await api.get(f"/v1/jobs/{job_id}/result")
    assert (result["finished"], result["output"]) == (True, {"ok": True})
    await node.history.flushed(node.raft.applied_index)
    assert await api.get(f"/v1/jobs/{job_id}") == done


async def test_output_that_is_no_json_is_shown_as_text(api, node):
    job_id = await api.submit()
    worker = await api.worker()
    await worker.take()
    await node.registry.complete(worker.id, [int(job_id)], [1], [b'{"broken'], None)
    assert (await api.get(f"/v1/jobs/{job_id}"))["output"] == '{"broken'


async def test_wait_answers_when_the_job_is_finished(api, node):
    job_id = await api.submit()
    worker = await api.worker()
    await worker.take()
    waiting = asyncio.create_task(api.get(f"/v1/jobs/{job_id}?wait=30"))
    await until(lambda: node.waiters._watchers)
    await node.registry.complete(worker.id, [int(job_id)], [1], None, None)
    assert (await waiting)["status"] == "completed"


async def test_wait_returns_the_pending_job_after_its_timeout(api):
    job_id = await api.submit()
    assert (await api.get(f"/v1/jobs/{job_id}?wait=0.01"))["status"] == "pending"


async def test_progress_of_a_running_job_is_shown(api, node):
    job_id = await api.submit()
    worker = await api.worker()
    await worker.take()
    body = {"attempt": 1, "fraction": 0.5, "message": "half"}
    assert (await api("PUT", f"/v1/jobs/{job_id}/progress", body)).status == 204
    progress = (await api.get(f"/v1/jobs/{job_id}"))["progress"]
    assert progress == {"fraction": 0.5, "message": "half", "estimated_end": None}


async def test_cancel_ends_a_job_once(api):
    job_id = await api.submit()
    cancelled = await api("POST", f"/v1/jobs/{job_id}/cancel")
    assert (cancelled.status, cancelled.json["status"]) == (200, "cancelled")
    again = await api("POST", f"/v1/jobs/{job_id}/cancel")
    assert (again.status, again.code) == (409, "not_cancellable")


async def test_cancel_stops_a_running_job(api):
    job_id = await api.submit()
    worker = await api.worker()
    await worker.take()
    await api("POST", f"/v1/jobs/{job_id}/cancel")
    assert worker.cancelled == [(int(job_id), 1)]


async def test_a_failed_job_can_be_retried_with_changes(api):
    job_id = await api.bury(payload={"a": 1})
    failed = await api.get(f"/v1/jobs/{job_id}")
    assert (failed["status"], failed["error_type"]) == ("failed", "ValueError")
    body = {"payload": {"a": 2}, "queue": "slow", "priority": "low", "delay_seconds": 10}
    retried = await api("POST", f"/v1/jobs/{job_id}/retry", body)
    assert retried.status == 200
    job = retried.json
    assert (job["job_id"], job["status"], job["reason"]) == (job_id, "pending", "scheduled")
    assert (job["payload"], job["queue"], job["priority"]) == ({"a": 2}, "slow", 8)
    refused = await api("POST", f"/v1/jobs/{job_id}/retry")
    assert (refused.status, refused.code) == (409, "not_retryable")


async def test_live_and_finished_jobs_can_be_cloned(api):
    job_id = await api.submit(payload={"a": 1}, tags=["x"], max_retries=9)
    clone = await api("POST", f"/v1/jobs/{job_id}/clone")
    assert (clone.status, clone.json["job_id"]) == (201, "2")
    assert clone.headers["Location"] == "/v1/jobs/2"
    await api("POST", f"/v1/jobs/{job_id}/cancel")
    again = await api("POST", f"/v1/jobs/{job_id}/clone", {"payload": [], "max_retries": 0})
    assert (again.json["payload"], again.json["max_retries"]) == ([], 0)
    assert again.json["tags"] == ["x"]


async def test_the_timeline_lists_every_attempt_of_a_job(api, node):
    job_id = await api.submit(retry={"base_seconds": 0.001, "max_seconds": 0.001})
    worker = await api.worker()
    await worker.take()
    await node.registry.fail(worker.id, [AttemptError(int(job_id), 1, "OSError", "gone", log="l1")])
    node.wall.advance(100)
    node.proposer.tick()
    await worker.take()
    await node.registry.complete(worker.id, [int(job_id)], [2], None, ["l2"])
    events = (await api.get(f"/v1/jobs/{job_id}/timeline"))["events"]
    told = [(e["event"], e["attempt"], e["worker_id"], e["detail"]) for e in events]
    assert told == [
        ("created", None, None, None),
        ("started", 1, "w1", None),
        ("failed", 1, "w1", "OSError: gone"),
        ("started", 2, "w1", None),
        ("completed", 2, None, None),
    ]
    logs = await api.get(f"/v1/jobs/{job_id}/logs")
    assert logs == {"items": [{"attempt": 1, "text": "l1"}, {"attempt": 2, "text": "l2"}]}


async def test_the_timeline_of_a_dead_letter_ends_there(api):
    job_id = await api.bury()
    events = (await api.get(f"/v1/jobs/{job_id}/timeline"))["events"]
    assert [e["event"] for e in events] == ["created", "started", "failed", "dead_letter"]


async def test_the_preview_parameter_truncates_long_payloads_in_lists(api, node):
    long, short = {"text": "é" * 100_000}, {"to": "ann"}
    await api.submit(payload=short)
    await api.bury(payload=long)
    for path in ("/v1/jobs", "/v1/dlq"):
        answer = await api("GET", f"{path}?preview=101")
        assert len(answer.raw) < 3_000
        assert answer.json["items"][0]["payload"] == '{"text":"' + "é" * 46 + " ..."
        assert (await api.get(path))["items"][0]["payload"] == long
    assert (await api.get("/v1/jobs?preview=101"))["items"][1]["payload"] == short


async def test_every_answer_names_leader_and_index(api, node):
    job_id = await api.submit()
    for path in (f"/v1/jobs/{job_id}", "/v1/jobs/999", "/nowhere", "/livez", "/docs"):
        answer = await api("GET", path)
        assert answer.headers["X-Quorate-Leader"] == node.raft.leader_http
        assert answer.headers["X-Quorate-Index"] == str(node.raft.applied_index)


async def test_head_is_get_without_a_body(api):
    answer = await api("HEAD", "/livez")
    assert (answer.status, answer.raw) == (200, b"")


@pytest.mark.parametrize("body", [b'[{"name":"t"}]', b'{"name":"t"}\n{"name":"t"}\n'])
async def test_many_jobs_sent_to_the_single_job_route_get_a_hint(api, body):
    answer = await api("POST", "/v1/jobs", body)
    assert answer.status in (400, 422)
    assert "POST /v1/jobs/batch takes many jobs" in answer.json["detail"]
    assert not (await api.get("/v1/jobs"))["items"]


async def test_a_lost_attempt_keeps_its_last_lines_and_says_why_it_ended(api, node):
    job_id = await api.submit()
    worker = await api.worker()
    await worker.take()
    node.parts.live.add_log(int(job_id), 1, "half done")
    await node.registry.remove_lost(worker.id, "no heartbeat")
    (log,) = (await api.get(f"/v1/jobs/{job_id}/logs"))["items"]
    assert log == {"attempt": 1, "text": "half done\n[worker w1 was lost: no heartbeat]"}


async def test_progress_reports_give_an_estimated_end(api, node):
    """The first report gives no estimate, because it may include an earlier attempt's work."""
    job_id, worker = await api.submit(), await api.worker()
    await worker.take()
    ends = []
    for fraction in (0.4, 0.5, 0.6, None):
        node.registry.progress(worker.id, [(int(job_id), 1, fraction, "at work")])
        ends.append((await api.get(f"/v1/jobs/{job_id}"))["progress"]["estimated_end"])
        node.wall.advance(10_000)
    begun = datetime.fromisoformat((await api.get(f"/v1/jobs/{job_id}"))["started_at"])
    assert ends[0] is None
    assert [(datetime.fromisoformat(end) - begun).seconds for end in ends[1:]] == [60, 60, 60]


async def test_a_job_can_be_followed_to_its_end(api, node):
    job_id = await api.submit()
    worker = await api.worker()
    await worker.take()
    node.parts.live.add_log(int(job_id), 1, "half done")
    node.parts.live.set_progress(int(job_id), 0.5, None)
    async with api.client.get(f"/v1/jobs/{job_id}/events") as answer:
        assert answer.headers["Content-Type"].startswith("text/event-stream")
        kinds = [(await answer.content.readuntil(b"\n\n")).split(b"\n")[0] for _ in range(3)]
        assert kinds == [b"event: state", b"event: progress", b"event: log"]
        await node.registry.complete(worker.id, [int(job_id)], [1], None, ["half done\nall done"])
        rest = (await answer.read()).decode()
    assert 'data: {"attempt":1,"text":"all done"}' in rest
    assert rest.strip().split("\n\n")[-1].startswith("event: end\n")


async def test_an_event_stream_resumes_from_last_event_id(api, node):
    job_id, worker = await api.submit(), await api.worker()
    await worker.take()
    path, live = f"/v1/jobs/{job_id}/events", node.parts.live
    live.add_log(int(job_id), 1, "one\ntwo")
    async with api.client.get(path) as answer:
        told = [(await answer.content.readuntil(b"\n\n")).decode() for _ in range(2)]
    last_id = next(line for line in told[1].split("\n") if line.startswith("id: "))[4:]
    live.add_log(int(job_id), 1, "three")
    async with api.client.get(path, headers={"Last-Event-ID": last_id}) as answer:
        told = [(await answer.content.readuntil(b"\n\n")).decode() for _ in range(2)]
    assert 'data: {"attempt":1,"text":"three"}' in told[1]
    await node.registry.complete(worker.id, [int(job_id)], [1], None, ["one\ntwo\nthree\nfour"])
    again = await api("GET", path, **{"Last-Event-ID": last_id})
    assert b'"text":"three\\nfour"' in again.raw
    assert b"id: end\n" in again.raw
    assert (await api("GET", path, **{"Last-Event-ID": "end"})).status == 204
    for odd in ("0", "x", "1.5", "1.z.z", "9" * 5_000, "²"):
        whole = await api("GET", path, **{"Last-Event-ID": odd})
        assert b'"text":"one\\ntwo\\nthree\\nfour"' in whole.raw, odd


async def test_a_retry_whose_response_is_forgotten_is_still_not_repeated(api, monkeypatch):
    monkeypatch.setattr(idempotency, "CACHE_BYTES_MAX", 0)
    path = f"/v1/jobs/{await api.bury()}/retry"
    assert (await api("POST", path, {"accept_changes": True})).code == "not_retryable"
    assert (await api("POST", path, {}, Idempotency_Key="k")).status == 200
    assert (await api("POST", path, {}, Idempotency_Key="k")).code == "already_applied"
    other = await api("POST", path, {"priority": 1}, Idempotency_Key="k")
    assert other.code == "idempotency_mismatch"


async def test_a_filter_retries_only_the_dead_letters_that_match_it(api, node):
    old = await api.bury()
    node.wall.advance(10_000)
    await api.bury()
    for job_filter, expected in [
        ({"status": "pending"}, []),
        ({"older_than_seconds": 5}, [old]),
    ]:
        answer = await api("POST", "/v1/jobs/retry", {"filter": job_filter})
        assert [item["id"] for item in answer.json["items"]] == expected


async def test_a_purged_dead_letter_leaves_nothing_in_the_state(api, node):
    job_id = await api.bury(keys={"customer": "c"}, locks=["door"], description="about it")
    await api("POST", "/v1/dlq/purge", {"ids": [job_id]})
    tables = node.raft.state.tables
    assert not tables.dead
    assert not tables.job_keys.jobs
    assert not tables.job_notes.by_job
    assert not tables.lock_queues.by_job


async def test_a_retried_dead_letter_shows_no_worker_and_no_start(api):
    retried = (await api("POST", f"/v1/jobs/{await api.bury()}/retry", {})).json
    assert (retried["worker_id"], retried["started_at"], retried["failures"]) == (None, None, 0)
