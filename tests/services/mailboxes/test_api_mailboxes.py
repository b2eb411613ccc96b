"""Mailboxes over HTTP: limits, tenants, encryption and repeated requests."""

import asyncio
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from api_fakes import serving
from tenants_rig import Tenants

from cluster.machine import invariants
from cluster.machine.reducers.mailboxes import retention
from cluster.machine.snapshot import dump
from cluster.machine.stored.mailboxes import tables as mailboxes_tables
from cluster.state_memory.spilling import RESIDENT_BYTES, Spiller

SECRET = "their-own-business"
JOB = {"name": "t", "queue": "mail", "unique_key": "ann"}


@pytest.fixture
async def tenants(tmp_path: Path) -> AsyncIterator[Tenants]:
    async with serving(tmp_path, encryption_key=f"red={'ab' * 32}") as api:
        found = Tenants(api)
        await found.open()
        yield found
        invariants.check_invariants(api.node.raft.state)


async def moves(tenants: Tenants, job_id: str, *said: dict[str, Any], first: int = 1) -> list[str]:
    """Sends moves for the job's first attempt, and returns their error codes."""
    who = {"job_id": job_id, "attempt": 1}
    numbered = [{**who, "number": n, **move} for n, move in enumerate(said, first)]
    answer = await tenants("red", "POST", "/v1/steps", {"moves": numbered})
    return [move.get("code", "") for move in answer.json["moves"]]


async def running(tenants: Tenants, payload: Any = None) -> tuple[str, str]:
    """The ids of a running job and of the message that it has received."""
    sent = (await tenants("red", "POST", "/v1/messages", {"job": JOB, "payload": payload})).json
    await (await tenants.api.worker(slots=1, queues=("red.mail",))).take()
    receive = {"kind": "receive", "name": "r", "wait": 1, "events": ["default"]}
    assert await moves(tenants, sent["job_id"], receive) == [""]
    return sent["job_id"], sent["id"]


async def test_contents_are_encrypted_and_stay_with_their_tenant(tenants: Tenants) -> None:
    await tenants("cluster", "PUT", "/v1/tenants/red/encryption", {})
    job_id, message_id = await running(tenants, SECRET)
    reply = {"kind": "reply", "wait": int(message_id), "value": SECRET}
    publish = {"kind": "publish", "events": ["s"], "value": SECRET}
    assert await moves(tenants, job_id, reply, publish, first=2) == ["", ""]
    assert SECRET.encode() not in b"".join(dump(tenants.api.node.raft.state))
    tenants.keys["viewer"] = await tenants.key("red", role="viewer")
    for part in ("mailbox", "messages", f"messages/{message_id}", "state/s"):
        path = f"/v1/jobs/{job_id}/{part}"
        assert SECRET in str(await tenants.get("red", path))
        assert SECRET not in str((await tenants("viewer", "GET", path)).json)
        assert (await tenants("blue", "GET", path)).code == "unknown_job"
    assert (await tenants("blue", "POST", f"/v1/jobs/{job_id}/messages", {})).code == "unknown_job"
    by_key = {"task": "t", "unique_key": "ann"}
    assert (await tenants("blue", "POST", "/v1/messages", by_key)).code == "unknown_job"
    assert (await tenants("blue", "POST", "/v1/messages", {"job": JOB})).json["is_new_job"]


async def test_messages_are_read_from_disk(tenants: Tenants, tmp_path: Path) -> None:
    text, state, spiller = "x" * 1_000, tenants.api.node.raft.state, Spiller(tmp_path)
    job_id, _ = await running(tenants, text)
    await tenants("red", "POST", f"/v1/jobs/{job_id}/messages", {"payload": text})
    spiller.spill_now(state, RESIDENT_BYTES)
    (unread,) = state.tables.mailboxes.by_job[int(job_id)].unread.values()
    assert not isinstance(unread.payload, bytes)
    listed = await tenants.get("red", f"/v1/jobs/{job_id}/messages")
    assert [each["payload"] for each in listed["items"]] == [text, text]
    receive = {"kind": "receive", "name": "s", "wait": 2, "events": ["default"]}
    assert await moves(tenants, job_id, receive, first=2) == [""]
    assert str(await tenants.get("red", f"/v1/jobs/{job_id}/steps")).count(text) == 2


async def test_a_send_waits_for_the_end_and_the_message_stays_visible(tenants: Tenants) -> None:
    job_id, _ = await running(tenants)
    sending = asyncio.create_task(tenants("red", "POST", f"/v1/jobs/{job_id}/messages?wait=60", {}))
    while not (await tenants.get("red", f"/v1/jobs/{job_id}/mailbox"))["unread"]:
        pass  # Each request paces the loop.
    await tenants("red", "POST", f"/v1/jobs/{job_id}/cancel", {})
    assert (await sending).json["status"] == "undelivered"
    assert len((await tenants.get("red", "/v1/messages/undelivered"))["items"]) == 1
    assert (await tenants.get("blue", "/v1/messages/undelivered"))["items"] == []


async def test_the_undo_of_a_retry_from_a_step_delivers_nothing_twice(tenants: Tenants) -> None:
    job_id, _ = await running(tenants)
    path, failure = f"/v1/jobs/{job_id}", {"attempt": 1, "error": "e", "retryable": False}
    await tenants("red", "PUT", f"{path}/fail", failure)
    undoable = {"X-Quorate-Undo": "0"}
    retried = await tenants("red", "POST", f"{path}/retry", {"from_step": "r"}, **undoable)
    assert (await tenants.get("red", f"{path}/mailbox"))["unread"] == 1
    await tenants("red", "POST", f"/v1/undo/{retried.headers['X-Quorate-Undo']}", {})
    assert (await tenants.get("red", path))["status"] == "failed"
    assert (await tenants.get("red", f"{path}/mailbox"))["unread"] == 0


async def test_a_function_that_cleans_up_takes_no_messages(tenants: Tenants) -> None:
    job_id, _ = await running(tenants)
    assert await moves(tenants, job_id, {"kind": "clean_up"}, first=2) == [""]
    assert (await tenants("red", "POST", f"/v1/jobs/{job_id}/cancel", {})).json[
        "status"
    ] == "running"
    assert (await tenants("red", "POST", "/v1/messages", {"job": JOB})).code == "mailbox_closed"
    assert not (await tenants.get("red", f"/v1/jobs/{job_id}/mailbox"))["is_open"]


async def test_a_message_is_given_back_only_with_its_record(tenants: Tenants) -> None:
    """If the worker is lost before the function restarts, the next attempt finds the record."""
    job_id, message_id = await running(tenants)
    path, give_back = f"/v1/jobs/{job_id}/mailbox", {"kind": "give_back", "wait": int(message_id)}
    assert await moves(tenants, job_id, give_back, first=2) == [""]
    assert (await tenants.get("red", path))["unread"] == 0
    assert await moves(tenants, job_id, {"kind": "again"}, first=3) == [""]
    assert (await tenants.get("red", path))["unread"] == 1


async def test_a_full_mailbox_refuses_senders_but_takes_replies(
    tenants: Tenants, monkeypatch: pytest.MonkeyPatch
) -> None:
    job_id, message_id = await running(tenants, "x" * 500)
    monkeypatch.setattr(mailboxes_tables, "MAILBOX_BYTES_MAX", 2_100)
    path = f"/v1/jobs/{job_id}/messages"
    assert (await tenants("red", "POST", path, {})).code == "mailbox_full"
    reply = {"kind": "reply", "wait": int(message_id), "value": "y" * 500}
    assert await moves(tenants, job_id, reply, {"kind": "again"}, first=2) == ["", ""]
    assert (await tenants("red", "POST", path, {})).json["status"] == "unread"
    monkeypatch.setattr(mailboxes_tables, "UNREAD_MAX", 1)
    assert (await tenants("red", "POST", path, {})).code == "mailbox_full"


async def test_a_refused_message_submits_no_job(
    tenants: Tenants, monkeypatch: pytest.MonkeyPatch
) -> None:
    for job in ({"name": "t"}, {**JOB, "on_conflict": "replace"}, {**JOB, "depends_on": ["1"]}):
        assert (await tenants("red", "POST", "/v1/messages", {"job": job})).code == "validation"
    wrong = {"job": JOB, "topic": "a b"}
    assert (await tenants("red", "POST", "/v1/messages", wrong)).code == "validation"
    monkeypatch.setattr(mailboxes_tables, "BYTES_MAX", 0)
    monkeypatch.setattr(mailboxes_tables, "BYTES_SHARE", 0)
    assert (await tenants("red", "POST", "/v1/messages", {"job": JOB})).code == "mailbox_full"
    assert not tenants.api.node.raft.state.tables.jobs


async def test_a_full_queue_takes_messages_for_the_jobs_that_it_has(tenants: Tenants) -> None:
    await tenants("red", "PATCH", "/v1/queues/mail", {"jobs_max": 1})
    sent = [await tenants("red", "POST", "/v1/messages", {"job": JOB}) for _ in range(2)]
    assert [each.json["is_new_job"] for each in sent] == [True, False]
    other = {"job": {**JOB, "unique_key": "bob"}}
    assert (await tenants("red", "POST", "/v1/messages", other)).code == "queue_full"


async def test_mailboxes_of_finished_jobs_are_evicted_within_their_tenant(
    tenants: Tenants, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retention, "ENDED_BYTES_MAX", 5_000)
    for who in ("blue", *["red"] * 5):
        job_id = (await tenants(who, "POST", "/v1/messages", {"job": JOB})).json["job_id"]
        await tenants(who, "POST", f"/v1/jobs/{job_id}/cancel", {})
    boxes = tenants.api.node.raft.state.tables.mailboxes.by_job.values()
    assert [box.tenant for box in boxes] == ["blue", "red", "red"]


# -- a job that ends with unread messages from submit-or-send --------------------------------------


async def send_late(tenants: Tenants, **job: Any) -> dict[str, Any]:
    body = {"job": JOB | job, "payload": SECRET}
    sent = await tenants("red", "POST", "/v1/messages", body)
    assert sent.json["is_new_job"] is False, sent
    return dict(sent.json)


async def complete(tenants: Tenants, job_id: str) -> None:
    assert (await tenants("red", "PUT", f"/v1/jobs/{job_id}/complete", {"attempt": 1})).status < 300


async def current(tenants: Tenants, sent: dict[str, Any]) -> Any:
    return await tenants.get("red", f"/v1/jobs/{sent['job_id']}/messages/{sent['id']}")


async def undelivered_notices(tenants: Tenants, who: str) -> list[str]:
    page = await tenants.get(who, "/v1/problems?consistency=linearizable")
    return [each["text"] for each in page["notices"] if each["kind"] == "messages_undelivered"]


async def test_the_senders_job_is_encrypted_and_may_be_on_disk(
    tenants: Tenants, tmp_path: Path
) -> None:
    await tenants("cluster", "PUT", "/v1/tenants/red/encryption", {})
    job_id, _ = await running(tenants)
    follow_up = {"name": "after", "payload": {"text": SECRET}}
    sent = await send_late(tenants, payload=SECRET * 100, on_success=follow_up)
    state = tenants.api.node.raft.state
    assert SECRET.encode() not in b"".join(dump(state))
    Spiller(tmp_path).spill_now(state, RESIDENT_BYTES)
    stored = state.tables.mailboxes.by_job[int(job_id)].senders_jobs()[-1]
    assert not isinstance(stored.payload, bytes)
    await complete(tenants, job_id)
    assert SECRET.encode() not in b"".join(dump(state))
    moved = await current(tenants, sent)
    assert (moved["status"], moved["payload"]) == ("unread", SECRET)
    assert (await tenants.get("red", f"/v1/jobs/{moved['job_id']}"))["payload"] == SECRET * 100
    assert (await tenants("blue", "GET", f"/v1/jobs/{moved['job_id']}")).code == "unknown_job"


async def test_the_next_job_has_its_senders_options_and_its_durations_start_anew(
    tenants: Tenants,
) -> None:
    job_id, _ = await running(tenants)
    sent = await send_late(
        tenants,
        priority=2,
        metadata={"user": "ann"},
        locks=["account"],
        delay_seconds=5,
        total_timeout_seconds=20,
    )
    tenants.api.node.wall.advance(21_000)
    await complete(tenants, job_id)
    next_id = (await current(tenants, sent))["job_id"]
    view = await tenants.get("red", f"/v1/jobs/{next_id}")
    assert (view["priority"], view["metadata"]) == (2, {"user": "ann"})
    assert view["unique_key"] == "ann"
    locked = tenants.api.node.raft.state.tables.lock_queues.get(int(next_id))
    assert locked is not None and locked.locks == ("red.account",)
    row = tenants.api.node.raft.state.tables.jobs[int(next_id)]
    assert row.run_at_ms - row.created_ms == 5_000
    assert row.extra is not None and row.extra.deadline_ms - row.created_ms == 20_000


async def test_a_full_queue_takes_the_next_job(tenants: Tenants) -> None:
    job_id, _ = await running(tenants)
    await tenants("red", "POST", "/v1/jobs", {"name": "other", "queue": "mail"})
    await tenants("red", "PATCH", "/v1/queues/mail", {"jobs_max": 1})
    sent = await send_late(tenants)
    await complete(tenants, job_id)
    assert (await current(tenants, sent))["status"] == "unread"
    assert (await send_late(tenants))["job_id"] == (await current(tenants, sent))["job_id"]


async def test_a_waiting_send_and_a_repeated_send_find_the_moved_message(tenants: Tenants) -> None:
    job_id, _ = await running(tenants)
    send = partial(
        tenants, "red", "POST", "/v1/messages?wait=60", {"job": JOB}, **{"Idempotency-Key": "k"}
    )
    sending = asyncio.create_task(send())
    while not (await tenants.get("red", f"/v1/jobs/{job_id}/mailbox"))["unread"]:
        pass  # Each request paces the loop.
    await complete(tenants, job_id)
    (next_id,) = map(str, tenants.api.node.raft.state.tables.jobs)
    (message,) = (await tenants.get("red", f"/v1/jobs/{next_id}/messages"))["items"]
    await (await tenants.api.worker(slots=1, queues=("red.mail",))).take()
    receive = {"kind": "receive", "name": "r", "wait": 1, "events": ["default"]}
    await moves(
        tenants, next_id, receive, {"kind": "reply", "wait": int(message["id"]), "value": 7}
    )
    for answer in (await sending, await send()):
        assert (answer.json["job_id"], answer.json["output"]) == (next_id, 7)


async def test_a_replacing_job_that_waits_gets_the_message(tenants: Tenants) -> None:
    job_id, _ = await running(tenants)
    waiting = await tenants("red", "POST", "/v1/jobs", JOB | {"on_conflict": "replace"})
    sent = await send_late(tenants)
    assert sent["job_id"] == job_id
    await complete(tenants, job_id)
    assert (await current(tenants, sent))["job_id"] == waiting.json["job_id"]
    assert len(tenants.api.node.raft.state.tables.jobs) == 1


@pytest.mark.parametrize("cause", ["cancelled", "failed", "key is kept", "nothing received"])
async def test_a_message_that_gets_no_reader_is_a_notice(tenants: Tenants, cause: str) -> None:
    job_id, _ = await running(tenants)
    path = f"/v1/jobs/{job_id}"
    sent = await send_late(
        tenants, **({"unique_ttl_seconds": 60} if cause == "key is kept" else {})
    )
    await tenants("red", "POST", f"{path}/messages", {})
    assert await undelivered_notices(tenants, "red") == []
    if cause == "cancelled":
        await tenants("red", "POST", f"{path}/cancel", {})
    elif cause == "failed":
        await tenants(
            "red", "PUT", f"{path}/fail", {"attempt": 1, "error": "e", "retryable": False}
        )
    else:
        await complete(tenants, job_id)
    if cause == "nothing received":
        job_id = (await current(tenants, sent))["job_id"]
        await (await tenants.api.worker(slots=1, queues=("red.mail",))).take()
        await complete(tenants, job_id)
    assert not tenants.api.node.raft.state.tables.jobs
    assert (await current(tenants, sent))["status"] == "undelivered"
    assert await undelivered_notices(tenants, "red") == [
        "jobs in queue mail have ended without reading 1 message from submit_or_send, "
        f"most recently job {job_id}"
    ]
    assert await undelivered_notices(tenants, "blue") == []
    if cause == "failed":
        await tenants("red", "POST", f"{path}/retry", {})
        assert await undelivered_notices(tenants, "red") == []


async def test_an_erasure_removes_the_senders_job(tenants: Tenants) -> None:
    job_id, _ = await running(tenants)
    await send_late(tenants, payload="the sender's arguments")
    await tenants(
        "red", "PUT", f"/v1/jobs/{job_id}/fail", {"attempt": 1, "error": "e", "retryable": False}
    )
    state = tenants.api.node.raft.state
    assert b"the sender's arguments" in b"".join(dump(state))
    erased = await tenants("red", "POST", "/v1/jobs/erase", {"ids": [job_id]})
    assert erased.status < 300, erased
    assert b"the sender's arguments" not in b"".join(dump(state))


async def test_a_date_stays_and_the_queue_timeout_starts_anew(tenants: Tenants) -> None:
    job_id, _ = await running(tenants)
    node = tenants.api.node
    run_at_ms = (node.wall.now_ms() // 1_000 + 5) * 1_000
    run_at = datetime.fromtimestamp(run_at_ms / 1_000, UTC).isoformat()
    sent = await send_late(tenants, run_at=run_at, queue_timeout_seconds=3)
    node.wall.advance(10_000)
    await complete(tenants, job_id)
    row = node.raft.state.tables.jobs[int((await current(tenants, sent))["job_id"])]
    assert row.run_at_ms == row.created_ms > run_at_ms
    assert row.extra is not None and row.extra.expires_at_ms - row.created_ms == 3_000
