"""What the client does with a response: what it returns or raises, and what it requests next."""

import asyncio
import hashlib
import io
import json
import tarfile
from collections.abc import AsyncIterator
from contextlib import nullcontext
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from canned_node import (
    LOST,
    NO_CONTENT,
    NO_QUORUM,
    SILENCE,
    CannedNode,
    Reply,
    canned_node,
    problem,
)

from quorate import Client, Scheduler, errors
from quorate.clients import submission_batching, wait_for_many
from quorate.clients.job_request_builder import JobRequest
from quorate.clients.resources.job_output_stream import Gap, Restart
from quorate.clients.resources.job_progress_stream import RECONNECT_TIMEOUT_SECONDS
from quorate.clients.resources.mailbox_messages import ByKey
from quorate.clients.resources.workflows import Run
from quorate.wire.cluster import SPREAD_HEADER
from quorate.wire.shards import SHARD_KEY_HEADER

BATCH = "POST jobs/batch"
CONFLICT = problem(409, "conflict")
LOCKED = problem(409, "locked")
SPANS_CELLS = problem(400, "spans_cells")


@pytest.fixture
async def client(canned: CannedNode) -> AsyncIterator[Client]:
    async with Client(canned.url, retry_seconds=5, follow_members=False, key="key") as made:
        yield made


@pytest.fixture
async def other() -> AsyncIterator[CannedNode]:
    async with canned_node() as node:
        yield node


@pytest.fixture
async def both(canned: CannedNode, other: CannedNode) -> AsyncIterator[Client]:
    """A client of the nodes `canned` and `other`."""
    async with Client([canned.url, other.url], retry_seconds=5, follow_members=False) as made:
        yield made


def job(status: str, job_id: str = "7", **fields: Any) -> dict[str, Any]:
    return {"job_id": job_id, "id": job_id, "status": status, **fields}


def accepted(*ids: str | None, **fields: Any) -> dict[str, Any]:
    return {"ids": ids, "errors": [], **fields}


# -- retries -------------------------------------------------------------------------------------


async def test_a_non_idempotent_request_is_repeated_only_if_nothing_was_applied(
    canned: CannedNode, client: Client
) -> None:
    not_applied = (
        *("no_quorum", "not_leader", "handed_over", "overloaded", "not_ready"),
        *("history_unavailable", "memory_full", "disk_full", "connections_full", "backup_failed"),
    )
    for code in not_applied:
        canned.on("POST jobs/7/retry", problem(503, code), job("pending"))
        assert (await client.jobs.retry("7")).status == "pending"
    for reply, kind in (
        *((Reply(b"proxy", status), errors.OutcomeUnknown) for status in (500, 502, 503, 504, 520)),
        (Reply(b"proxy", 501), errors.QuorateError),
        (problem(500, "internal"), errors.QuorateError),
    ):
        canned.on("POST jobs/7/retry", reply, job("pending"))
        with pytest.raises(errors.QuorateError) as raised:
            await client.jobs.retry("7")
        assert (raised.type, raised.value.status) == (kind, reply.status)


async def test_a_submission_keeps_its_key_for_longer_than_it_retries(
    canned: CannedNode, client: Client
) -> None:
    canned.on(BATCH, LOST, problem(429, "queue_full"), accepted("1"))
    await client.submit("t")
    await client.submit("t")
    first, second, third, of_next_call = (
        each.headers["Idempotency-Key"] for each in canned.requests
    )
    assert first == second == third != of_next_call
    assert canned.requests[0].headers["X-Quorate-Key-TTL"] == "330"


async def test_a_deletion_of_something_unknown_succeeds_only_after_a_lost_response(
    canned: CannedNode, client: Client
) -> None:
    canned.on("DELETE schedules/s", LOST, problem(404, "unknown_schedule"))
    await client.schedules.delete("s")
    with pytest.raises(errors.NotFound):
        await client.schedules.delete("s")


async def test_an_unreadable_response_leaves_only_a_write_unknown(
    canned: CannedNode, client: Client
) -> None:
    canned.on("GET stats", b"<html>")
    canned.on("POST cluster/upgrade", b"<html>")
    for call, kind in (
        (client.stats, errors.QuorateError),
        (client.upgrade, errors.OutcomeUnknown),
    ):
        with pytest.raises(errors.QuorateError, match="not JSON") as raised:
            await call()
        assert raised.type is kind


@pytest.mark.parametrize(
    ("cut", "wait"), [(Reply(b"proxy", 504), 3), (LOST, 20)], ids=["proxy", "node"]
)
async def test_long_polls_stay_below_a_proxys_timeout_for_ten_minutes(
    canned: CannedNode, client: Client, cut: Reply, wait: int
) -> None:
    canned.on("GET jobs/7", cut._replace(seconds=6), job("running"))
    for pause in (590, 20, 0):
        await client.jobs.get("7", wait=20)
        await asyncio.sleep(pause)
    assert [round(float(each.query["wait"])) for each in canned.requests] == [20, wait, wait, 20]


async def test_small_submissions_take_the_detour_that_the_leader_offers(
    canned: CannedNode, other: CannedNode, both: Client
) -> None:
    offer = Reply(accepted("1"), headers={SPREAD_HEADER: other.url})
    canned.on(BATCH, offer)
    canned.on("POST workers/w1/drain", {})
    other.on(BATCH, offer, accepted("1"))
    for name, payload in (("a", 0), ("b", 0), ("large", "x" * 20_000), ("c", 0), ("d", 0)):
        await both.submit(name, payload)
        await both.workers.drain("w1")  # Only submissions take the detour.
    await asyncio.sleep(61)  # The last offer has expired.
    await both.submit("e")
    assert [body[0]["name"] for body in other.bodies(BATCH)] == ["b", "c"]


@pytest.mark.parametrize("cells", [[], ["home"], ["home", "east"]], ids=str)
async def test_a_sharded_application_takes_the_detour_too(
    canned: CannedNode, other: CannedNode, cells: list[str]
) -> None:
    views = [{"name": name, "number": number} for number, name in enumerate(cells)]
    canned.on("GET shards", {"key": "customer", "cells": views} if cells else {})
    canned.on("GET shards/placement", {})
    canned.on(BATCH, Reply(accepted("1"), headers={SPREAD_HEADER: other.url}))
    other.on(BATCH, accepted("2"))
    app = Scheduler([canned.url, other.url], name="shop", shard_by="customer")
    async with app.client as client:
        assert [(await client.submit("t")).id for _ in range(2)] == ["1", "2"]
    assert other.to(BATCH)[0].headers[SHARD_KEY_HEADER] == "customer"


# -- submissions ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "reply", [accepted(), accepted("1", "2"), accepted(None), {"ids": 1}], ids=str
)
async def test_a_submission_without_exactly_one_id_has_an_unknown_outcome(
    canned: CannedNode, client: Client, reply: Any
) -> None:
    canned.on(BATCH, reply)
    with pytest.raises(errors.OutcomeUnknown):
        await client.submit("t")
    with pytest.raises(errors.OutcomeUnknown):
        await submission_batching.submit_one(client.transport, JobRequest(name="t"))


async def test_concurrent_submissions_to_several_cells_are_sent_by_tenant(
    canned: CannedNode, client: Client
) -> None:
    canned.on(BATCH, SPANS_CELLS, accepted("1", "2", existing=[1]), accepted("9"))
    handles = await asyncio.gather(
        *(client.submit("t", queue=each) for each in ("a.x", "b.x", "a.y"))
    )
    assert [(each.id, each.is_new) for each in handles] == [("1", True), ("9", True), ("2", False)]


async def test_an_outage_of_one_cell_keeps_the_rest_of_a_batch_unsent(
    canned: CannedNode, client: Client
) -> None:
    full = {"index": 0, "code": "queue_full", "detail": "full"}
    canned.on(
        BATCH, SPANS_CELLS, problem(403, "forbidden"), accepted(None, "2", errors=[full]), LOST
    )
    queues = "a.x", "b.x", "c.x", "b.y", "d.x"
    with pytest.raises(errors.BatchRefused) as raised:
        await client.submit_many([JobRequest(name="t", queue=each) for each in queues])
    assert raised.value.ids == [None, None, None, "2", None]
    assert {index: type(error) for index, error in raised.value.errors.items()} == {
        0: errors.AccessDenied,
        1: errors.QueueFull,
        2: errors.OutcomeUnknown,
        4: errors.Unavailable,
    }
    assert canned.bodies(BATCH)[-1][0]["queue"] == "c.x"


async def test_queued_submissions_each_get_their_own_retry_time(
    canned: CannedNode, client: Client
) -> None:
    async def retry_seconds(delay: float) -> float:
        await asyncio.sleep(delay)
        with pytest.raises(errors.Unavailable):
            await client.submit("t")
        return canned.now - delay

    canned.on(BATCH, NO_QUORUM)
    for seconds in await asyncio.gather(*map(retry_seconds, (0, 0.2, 2, 3.5))):
        assert 3.9 < seconds < 5.2  # The last pause, of at most one second, is left out.


# -- jobs ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("is_repeated", "status"), [(True, "cancelled"), (True, "completed"), (False, "cancelled")]
)
async def test_a_cancellation_ignores_only_the_conflict_with_its_own_first_try(
    canned: CannedNode, client: Client, is_repeated: bool, status: str
) -> None:
    is_own = is_repeated and status == "cancelled"
    for kind in ("jobs", "workflows"):
        canned.on(f"POST {kind}/7/cancel", *[LOST] * is_repeated, CONFLICT)
        canned.on(f"GET {kind}/7", job(status))
        with nullcontext() if is_own else pytest.raises(errors.Conflict):
            assert (await getattr(client, kind).cancel("7")).status == "cancelled"
    canned.on("POST jobs/cancel", *[LOST] * is_repeated, {"items": [{"id": "7", "ok": False}]})
    canned.on("POST jobs/status", {"items": [{"id": "7", "status": status}]})
    assert [item.ok for item in await client.jobs.cancel_many(["7"])] == [is_own]


async def test_a_change_that_conflicts_after_a_lost_response_has_an_unknown_outcome(
    canned: CannedNode, client: Client
) -> None:
    canned.on("PATCH jobs/7", LOST, CONFLICT)
    for kind in (errors.OutcomeUnknown, errors.Conflict):
        with pytest.raises(kind):
            await client.jobs.change("7", priority=1)


async def test_wrong_arguments_send_nothing(canned: CannedNode, client: Client) -> None:
    for kind, call in (
        (ValueError, client.jobs.cancel_many()),
        (ValueError, client.jobs.cancel_many(queue=None)),
        (ValueError, client.jobs.cancel_many([], queue="q")),
        (ValueError, client.schedules.create("t")),
        (ValueError, client.schedules.create("t", "@daily", every=60)),
        (ValueError, client.alerts.set("a", "waiting", 5, escalate_to=["ops"])),
        (ValueError, client.alerts.set("a", "waiting", 5, escalate_after=60)),
        (ValueError, client.messages.request("7", timeout="soon")),
        (TypeError, client.messages.send(7)),
        (TypeError, client.calendars.put("c", "2030-01-01")),
    ):
        with pytest.raises(kind):
            await call
    assert canned.requests == []


async def test_hidden_results_are_an_error_and_not_none(canned: CannedNode, client: Client) -> None:
    canned.on("GET jobs/7/result", problem(403, "forbidden"))
    canned.on(
        "GET jobs/7",
        job("completed"),
        Reply(job("completed"), headers={"X-Quorate-Payloads": "hidden"}),
    )
    assert await client.handle("7").result() is None
    with pytest.raises(errors.AccessDenied):
        await client.handle("7").result()
    steps = [{"id": "a", "status": "completed", "job_id": "7"}]
    canned.on("GET workflows/8", {"id": "8", "status": "completed", "steps": steps})
    with pytest.raises(errors.AccessDenied):
        await Run(client.workflows, "8").result()


async def test_waiters_beyond_the_limit_share_a_poll_and_inherit_long_polls(
    canned: CannedNode, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wait_for_many, "LONG_POLLS_MAX", 1)
    for job_id in "12345":
        canned.on(f"GET jobs/{job_id}", Reply(job("completed", job_id), seconds=2))
    ended = [{"id": "2", "status": "failed"}, {"id": "3", "ok": False}]
    canned.on(
        "POST jobs/status",
        SPANS_CELLS,
        {"items": [{"id": "5", "status": "running"}]},
        {"items": ended},
        {"items": []},
    )
    await asyncio.gather(*(client.waiter.wait(job_id, 20) for job_id in "12345"))
    assert [body["ids"] for body in canned.bodies("POST jobs/status")[:4]] == [
        [*"2345"],
        [*"54"],
        [*"32"],
        [*"45"],
    ]
    # The first read of each job counts, because a slow read is hedged.
    reads = [each for each in reversed(canned.requests) if each.route.startswith("GET")]
    assert {
        each.route[-1]: (round(each.at), round(float(each.query.get("wait", 0)))) for each in reads
    } == {
        "1": (0, 20),
        "2": (0, 0),
        "3": (0, 0),
        "5": (2, 18),
        "4": (4, 16),
    }
    assert not client.waiter.is_crowded


async def test_a_refused_shared_poll_fails_its_waiters(
    canned: CannedNode, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wait_for_many, "LONG_POLLS_MAX", 0)
    canned.on("POST jobs/status", problem(403, "forbidden"))
    for _ in range(2):  # The second wait starts a new poll.
        with pytest.raises(errors.AccessDenied):
            await client.handle("7").wait(5)


def event_stream(*events: tuple[str, Any]) -> bytes:
    return "".join(
        f"id: {number}\nevent: {kind}\ndata: {json.dumps(data)}\n\n"
        for number, (kind, data) in enumerate(events, 1)
    ).encode()


async def test_a_stream_resumes_after_its_last_event_until_an_outage_lasts_too_long(
    canned: CannedNode, client: Client
) -> None:
    first = Reply(event_stream(("piece", {"value": 1}), ("piece", {"value": 2})), seconds=20)
    canned.on("GET jobs/7/events", first, NO_QUORUM._replace(seconds=5))
    values = aiter(client.handle("7").stream())
    assert [await anext(values), await anext(values)] == [1, 2]
    with pytest.raises(errors.Unavailable):
        await anext(values)
    assert RECONNECT_TIMEOUT_SECONDS < canned.now - 20 < RECONNECT_TIMEOUT_SECONDS + 6
    assert [each.headers.get("Last-Event-ID") for each in canned.requests[:3]] == [None, "2", "2"]


@pytest.mark.parametrize(
    ("step", "values"),
    [(None, [1, Gap(3), 2, Restart(("a", 1)), 3]), ("b", [Gap(3), 2])],
)
async def test_a_stream_restarts_only_steps_whose_values_it_has_yielded(
    canned: CannedNode, client: Client, step: str | None, values: list[Any]
) -> None:
    events = [
        ("restart", {"step": "b"}),
        ("piece", {"step": ["a", 1], "value": 1}),
        ("gap", {"pieces": 3}),
        ("piece", {"step": "b", "value": 2}),
        ("restart", {"step": ["a", 1]}),
        ("restart", {"step": ["a", 1]}),
        ("piece", {"value": 3}),
        ("end", job("completed", output=4)),
    ]
    canned.on("GET jobs/7/events", event_stream(*events))
    stream = client.handle("7").stream(step=step, only_new=step is not None)
    with pytest.raises(asyncio.InvalidStateError):
        _ = stream.result
    assert [value async for value in stream] == values
    assert ([value async for value in stream], stream.result) == ([], 4)
    assert [each.query.get("pieces") == "new" for each in canned.requests] == [step is not None]


# -- messages ------------------------------------------------------------------------------------


async def test_the_status_of_a_message_decides_the_reply(
    canned: CannedNode, client: Client
) -> None:
    async def reply_after(*statuses: str) -> Any:
        views = ({"id": "m", "status": status, "output": "text"} for status in statuses)
        canned.on("GET jobs/7/messages/m", *(Reply(view, seconds=1) for view in views))
        return await client.handle("7").request(timeout=2.5)

    canned.on("POST jobs/7/messages", {"id": "m", "job_id": "7"})
    assert await reply_after("unread", "received", "replied") == "text"
    with pytest.raises(errors.MessageRejected, match="text"):
        await reply_after("rejected")
    with pytest.raises(errors.ResultTimeout, match="is received"):
        await reply_after("unread", "unread", "received", "replied")
    for status in ("unanswered", "undelivered"):
        with pytest.raises(errors.NoReply) as raised:
            await reply_after(status)
        assert raised.value.was_received == (status == "unanswered")
    canned.on("GET jobs/7/messages/m", NO_QUORUM)
    with pytest.raises(errors.ReplyUnknown) as unknown:
        await client.handle("7").request()
    assert (unknown.value.job_id, unknown.value.message_id) == ("7", "m")


async def test_a_key_names_its_unfinished_job_or_else_its_latest(
    canned: CannedNode, client: Client
) -> None:
    async def state_among(*jobs: dict[str, Any]) -> Any:
        canned.on("GET jobs", {"items": jobs})
        return await client.messages.state(ByKey("t", "k"), "s")

    for number in (7, 8):
        view = {"name": "s", "payload": number, "published_at": "2030-01-01T00:00:00Z"}
        canned.on(f"GET jobs/{number}/state/s", view)
    assert await state_among(job("failed", "8", queue="other"), job("running")) == 7
    assert await state_among(job("failed", "8"), job("completed")) == 8
    with pytest.raises(errors.NotFound, match="has this unique key"):
        await state_among()
    for status in ("running", "completed"):
        with pytest.raises(errors.QuorateError, match="Name the queue"):
            await state_among(job(status, "8", queue="other"), job(status))


async def test_submit_or_send_waits_half_a_minute_for_a_closed_mailbox(
    canned: CannedNode, client: Client
) -> None:
    request, closed = JobRequest(name="t"), problem(409, "mailbox_closed")
    canned.on("POST messages", closed, {"id": "m", "job_id": "8", "is_new_job": True})
    handle = await client.messages.submit_or_send(request)
    assert (handle.id, handle.is_new) == ("8", True)
    for reply, seconds in ((problem(409, "job_ended"), 0), (closed, 30)):
        canned.on("POST messages", reply)
        with pytest.raises(errors.MailboxClosed):
            await client.messages.submit_or_send(request)
        assert seconds <= canned.now < seconds + 1.5


# -- locks ---------------------------------------------------------------------------------------


@pytest.fixture
async def locking(canned: CannedNode) -> AsyncIterator[Scheduler]:
    canned.on("POST locks/db", {"name": "db", "fence": 4})
    canned.on("DELETE locks/db", NO_CONTENT)
    app = Scheduler(canned.url, name="shop", retry_seconds=1)
    yield app
    await app.close()


async def test_a_lock_outlasts_a_failed_renewal_and_is_released_by_its_owner(
    canned: CannedNode, locking: Scheduler
) -> None:
    canned.on("PUT locks/db", problem(500, "internal"), {"name": "db"})
    async with locking.lock("db", ttl=9) as held:
        await asyncio.sleep(13)
    await asyncio.sleep(9)
    assert (held.fence, held.is_lost) == (4, False)
    assert [round(each.at) for each in canned.requests] == [0, 3, 6, 9, 12, 13]
    owner = canned.requests[0].json["owner"]
    assert canned.bodies("PUT locks/db") == [{"owner": owner, "ttl_seconds": 9}] * 4
    assert canned.requests[-1].query == {"owner": owner}


@pytest.mark.parametrize(
    ("reply", "lost_at"), [(SILENCE, 12), (CONFLICT, 8)], ids=["silence", "refusal"]
)
async def test_a_lease_counts_from_the_sending_of_its_last_renewal(
    canned: CannedNode, locking: Scheduler, reply: Reply, lost_at: int
) -> None:
    canned.on("PUT locks/db", Reply({"name": "db"}, seconds=2), reply)
    with pytest.raises(errors.LockLost):
        async with locking.lock("db", ttl=9):
            await asyncio.sleep(60)
    assert (round(canned.now), canned.to("DELETE locks/db")) == (lost_at, [])


async def test_a_wait_for_a_lock_is_divided_into_long_polls(
    canned: CannedNode, locking: Scheduler
) -> None:
    canned.on("POST locks/db", *(LOCKED._replace(seconds=each) for each in (20, 20, 10)))
    with pytest.raises(errors.Conflict):
        await locking.lock("db", wait=50).__aenter__()
    canned.on("POST locks/db", CONFLICT)  # Waiting does not help against other conflicts.
    with pytest.raises(errors.Conflict):
        await locking.lock("db", wait=5).__aenter__()
    assert [round(each.json["wait_seconds"]) for each in canned.requests] == [20, 20, 10, 5]


async def test_a_wait_for_a_lock_keeps_its_length_behind_a_proxy(
    canned: CannedNode, client: Client
) -> None:
    canned.on("POST locks/db", Reply(b"proxy", 504, seconds=8), LOCKED._replace(seconds=4))
    with pytest.raises(errors.Conflict):
        await client.locks.acquire("db", "me", wait=18)
    canned.on("POST locks/db", CONFLICT, LOCKED._replace(seconds=6))
    for _ in range(2):  # Neither another conflict nor a late refusal leads to a further poll.
        with pytest.raises(errors.Conflict):
            await client.locks.acquire("db", "me", wait=5)
    assert [round(each.json["wait_seconds"]) for each in canned.requests] == [18, 4, 4, 2, 4, 4]


async def test_a_lock_that_may_have_been_granted_is_released(
    canned: CannedNode, locking: Scheduler
) -> None:
    canned.on("POST locks/db", LOST)
    with pytest.raises(errors.OutcomeUnknown):
        await locking.lock("db").__aenter__()
    await asyncio.sleep(1)
    assert [each.query["owner"] for each in canned.to("DELETE locks/db")] == [
        canned.requests[0].json["owner"]
    ]


async def test_a_release_ignores_only_the_conflict_with_its_own_first_try(
    canned: CannedNode, client: Client
) -> None:
    canned.on("DELETE locks/db", LOST, CONFLICT)
    await client.locks.release("db", "me")
    with pytest.raises(errors.Conflict):
        await client.locks.release("db", "me")


# -- workflows, schedules and templates ----------------------------------------------------------


async def test_a_workflows_result_is_the_output_of_its_last_completed_steps(
    canned: CannedNode, client: Client
) -> None:
    def step(name: str, after: str = "", status: str = "completed", **fields: Any) -> Any:
        edges = [{"step": each} for each in after]
        return {"id": name, "status": status, "after": edges, "output": name, **fields}

    steps = [
        step("a"),
        step("b", "a"),
        step("c", "b", "skipped"),
        step("d", "b", teardown_of=["a"]),
    ]
    views = [
        {"id": "7", "status": "completed", "created_at": "2026-01-01T00:00:00Z", "steps": each}
        for each in (steps, [*steps, step("e", "a")])
    ]
    canned.on("GET workflows/7", *views, {"id": "7", "status": "cancelled"})
    run = Run(client.workflows, "7")
    assert await run.result() == "b"
    assert await run.result() == {"b": "b", "e": "e"}
    with pytest.raises(errors.JobCancelled, match="workflow 7 was cancelled"):
        await run.result()


async def test_a_wait_for_a_workflow_ends_at_its_timeout(
    canned: CannedNode, client: Client
) -> None:
    view = {
        "id": "7",
        "status": "running",
        "steps": [{"id": "a", "status": "running", "reason": "paused"}],
    }
    canned.on("GET workflows/7", *(Reply(view, seconds=each) for each in (1, 20, 4)))
    with pytest.raises(errors.ResultTimeout, match="step a waits: paused"):
        await Run(client.workflows, "7").wait(25)
    assert [round(float(each.query["wait"])) for each in canned.requests] == [1, 20, 4]


async def test_a_conditional_change_of_a_schedule_names_the_version(
    canned: CannedNode, client: Client
) -> None:
    canned.on("PUT schedules/s", problem(412, "version_mismatch"))
    for version in (0, None):
        with pytest.raises(errors.Conflict):
            await client.schedules.put("s", "t", "@daily", if_version=version)
    assert [each.headers.get("If-Match") for each in canned.requests] == ['"0"', None]


async def test_a_rollback_is_conditional_and_adds_up_its_parts(
    canned: CannedNode, client: Client
) -> None:
    def part(jobs: int, *, more: bool) -> dict[str, Any]:
        return {"name": "t", "version": 2, "jobs_changed": jobs, "more": more}

    versions = [{"version": 3}, {"version": 2}]
    canned.on("GET templates/t/history", {"versions": versions, "activations": versions}, {})
    canned.on("GET templates/t", {"name": "t", "active_version": 5})
    canned.on("POST templates/t/activate", part(10, more=True), part(4, more=False))
    assert (await client.templates.rollback("t", replay_failed=True)).jobs_changed == 14
    await client.templates.rollback("t", 1)
    with pytest.raises(errors.Conflict, match="cannot be rolled back"):
        await client.templates.rollback("t")
    assert canned.bodies("POST templates/t/activate") == [
        {"version": 2, "if_version": 3, "replay_failed": True},
        {"version": 2, "if_version": 2, "replay_failed": True},
        {"version": 1, "if_version": 5},
    ]


async def test_a_template_returns_what_it_has_created(canned: CannedNode, client: Client) -> None:
    scheduled_job = job("pending", schedule_id="s", attempt=0)
    canned.on(
        "POST templates/t/submit",
        Reply(scheduled_job, 201),
        scheduled_job,
        {"id": "8", "steps": []},
        {"schedule_id": "s"},
    )
    new, existing, run, schedule = [await client.templates.submit("t") for _ in range(4)]
    assert (new.id, new.is_new, existing.is_new) == ("7", True, False)
    assert (type(run), run.id, schedule.schedule_id) == (Run, "8", "s")


# -- administration ------------------------------------------------------------------------------


async def test_an_undo_continues_until_its_last_part(canned: CannedNode, client: Client) -> None:
    canned.on("POST undo/4", {"undone": 2, "more": True}, {"undone": 3})
    progress: list[int] = []
    assert ((await client.undo.run("4", tell=progress.append)).undone, progress) == (3, [2])


async def test_a_revocation_names_the_cells_that_still_accept_the_key(
    canned: CannedNode, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    canned.on(
        "DELETE keys/4", NO_CONTENT, Reply(status=204, headers={"X-Quorate-Cells-Behind": "east"})
    )
    for _ in range(2):
        await client.access.revoke("4")
    assert [each.args for each in caplog.records if each.name == "quorate"] == [("east",)]


async def test_a_removal_waits_as_long_as_the_copying_of_history_advances(
    canned: CannedNode, client: Client
) -> None:
    def at_risk(entries: int) -> Reply:
        refusal = problem(409, "history_at_risk", entries_at_risk=entries)
        return refusal._replace(headers={"Retry-After": "1"}, seconds=1)

    risks: list[errors.HistoryAtRisk] = []
    canned.on("DELETE cluster/members/a", *map(at_risk, (9, 9, 8, 9, 8, 8, 7)))
    with pytest.raises(errors.HistoryAtRisk):
        await client.members.remove("a", timeout=3, on_risk=risks.append)
    canned.on("DELETE cluster/members/a", at_risk(1)._replace(headers=None))
    with pytest.raises(errors.HistoryAtRisk):  # This risk does not pass by itself.
        await client.members.remove("a", on_risk=risks.append)
    assert [risk.entries for risk in risks] == [9, 9, 8, 9, 8]


async def test_a_switchover_waits_until_its_region_is_the_primary(
    canned: CannedNode, client: Client
) -> None:
    def regions(primary: str, moving_to: str | None) -> dict[str, Any]:
        return {"regions": {"primary": primary, "moving_to": moving_to}}

    canned.on("POST cluster/switchover", {})
    canned.on(
        "GET cluster", {}, regions("east", "west"), regions("west", "west"), regions("west", None)
    )
    assert await client.switch_over("west") == regions("west", None)
    assert canned.bodies("POST cluster/switchover") == [{"to": "west"}]
    assert canned.requests[-1].query == {"consistency": "leader"}
    for view, kind in (
        (regions("east", None), errors.Conflict),
        (regions("west", "east"), errors.Conflict),
        (regions("east", "west"), errors.NotCaughtUp),
        (NO_QUORUM, errors.NotCaughtUp),
    ):
        canned.on("GET cluster", view)
        with pytest.raises(kind):
            await client.switch_over("west", 0.2)


def set_views(nodes: list[CannedNode], regions: list[str], *details: dict[str, Any]) -> None:
    members = [
        {"id": node.url, "http": node.url, "region": region, "standing": "voter"}
        for node, region in zip(nodes, regions, strict=True)
    ]
    common = {"members": members, "is_leader": False, "generation": 1, "term": 1, "consensus": {}}
    for node, fields in zip(nodes, details, strict=True):
        node.on("GET cluster", {**common, "node_id": node.url, **fields})
        node.on("POST cluster/failover", {"by": node.url})


async def test_a_failover_asks_the_standby_with_the_newest_log_once(
    canned: CannedNode, other: CannedNode, client: Client
) -> None:
    for behind, ahead in (
        ({"consensus": {"last_index": 8}}, {"consensus": {"last_index": 9}}),
        ({"consensus": {"last_index": 9}}, {"consensus": {"last_index": 8, "members_epoch": 1}}),
        ({"consensus": {"last_index": 9, "members_epoch": 1}}, {"term": 2}),
    ):
        set_views([canned, other], ["west", "west"], behind, ahead)
        assert await client.fail_over("west", dry_run=True) == {"by": other.url}
    other.on("POST cluster/failover", LOST)
    with pytest.raises(errors.OutcomeUnknown):
        await client.fail_over("west", force=True)
    dry_run = {"to": "west", "force": False, "dry_run": True}
    assert other.bodies("POST cluster/failover") == [*[dry_run] * 3, {"to": "west", "force": True}]
    assert other.requests[-1].headers["Authorization"] == "Bearer key"


async def test_a_failover_is_refused_while_the_primary_could_go_on(
    canned: CannedNode, other: CannedNode, client: Client
) -> None:
    leads, lease = {"is_leader": True}, {"regions": {"lease_seconds": 5}}
    for primary, standby, force, is_refused in (
        (leads, {}, False, True),
        (leads, lease, False, True),
        (leads | lease, {}, False, True),
        (leads | lease, lease, False, False),
        (leads, {}, True, False),
        (leads, {"generation": 2}, False, False),
        ({}, leads, False, False),
    ):
        set_views([canned, other], ["east", "west"], primary, standby)
        with pytest.raises(errors.Conflict) if is_refused else nullcontext():
            assert await client.fail_over("west", force=force) == {"by": other.url}


def backup(state: bytes | None = b"state", **fields: Any) -> bytes:
    parts = {"state": {"sha256": hashlib.sha256(b"state").hexdigest()}}
    manifest = json.dumps({"index": 9, "parts": parts, **fields}).encode()
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, content in (("manifest.json", manifest), ("state", state)):
            if content is not None:
                info = tarfile.TarInfo(name)
                info.size = len(content)
                tar.addfile(info, io.BytesIO(content))
    return archive.getvalue()


async def test_only_an_intact_backup_replaces_the_file(
    canned: CannedNode, other: CannedNode, both: Client, tmp_path: Path
) -> None:
    path, intact = tmp_path / "backup.tar", backup()
    canned.on("POST cluster/backup", NO_QUORUM)
    other.on(
        "POST cluster/backup",
        intact,
        backup(b"other"),
        backup(None),
        b"cut",
        problem(403, "forbidden"),
    )
    assert (await both.backups.save(path, history=False, consistency="stale"))["index"] == 9
    for reason in ("damaged", "incomplete", "incomplete", "forbidden"):
        with pytest.raises(errors.QuorateError, match=reason):
            await both.backups.save(path)
    assert [each.read_bytes() for each in tmp_path.iterdir()] == [intact]
    assert [each.query for each in other.requests[:2]] == [
        {"history": "false", "consistency": "stale"},
        {"history": "true"},
    ]


@pytest.mark.parametrize("history", [True, False])
@pytest.mark.parametrize("sent", [0, 100])
async def test_a_backup_that_the_node_breaks_off_says_what_to_do(
    canned: CannedNode, client: Client, tmp_path: Path, history: bool, sent: int
) -> None:
    async def break_off(request: web.BaseRequest) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Length": "1000"})
        await response.prepare(request)
        await response.write(b"x" * sent)
        await asyncio.sleep(0.01)
        assert request.transport is not None
        request.transport.close()
        return response

    path = tmp_path / "backup.tar"
    path.write_bytes(b"earlier")
    canned.on("POST cluster/backup", break_off)
    with pytest.raises(errors.Unavailable, match=f"{canned.url} broke off the download") as raised:
        await client.backups.save(path, history=history)
    assert ("take the backup with --no-history" in str(raised.value)) == history
    assert [each.read_bytes() for each in tmp_path.iterdir()] == [b"earlier"]


async def test_a_backup_is_uploaded_without_the_clusters_key(
    canned: CannedNode, other: CannedNode, client: Client
) -> None:
    archive, address = backup(history_lacks=[1]), f"{other.url}/bucket?signature=secret"
    canned.on("POST cluster/backup", archive)
    other.on("PUT /bucket", b"", Reply(b"expired", 400))
    assert await client.backups.put(address) == {
        "index": 9,
        "history_complete": False,
    }
    assert (other.requests[0].body, other.requests[0].headers.get("Authorization")) == (
        archive,
        None,
    )
    with pytest.raises(errors.QuorateError, match="/bucket refused the file: 400 expired"):
        await client.backups.put(address, consistency="stale")
    assert canned.requests[-1].query["consistency"] == "stale"


async def test_the_log_comes_from_the_node_that_reaches_back_furthest(
    canned: CannedNode, other: CannedNode, both: Client, tmp_path: Path
) -> None:
    since, path = datetime.fromtimestamp(5, UTC), tmp_path / "log"
    other.on("GET cluster/log", Reply(b"second", headers={"X-Quorate-Log-From": "4000"}))
    for start_ms, log in (("5000", b"first"), ("5001", b"second")):
        canned.on("GET cluster/log", Reply(b"first", headers={"X-Quorate-Log-From": start_ms}))
        await both.backups.save_log(path, since=since)
        assert (path.read_bytes(), await both.backups.log_bytes(since)) == (log, len(log))
    assert {each.query["since"] for each in other.requests} == {since.isoformat()}


async def test_a_purge_in_parts_has_one_undo(canned: CannedNode, client: Client) -> None:
    route = "POST queues/mail/purge"
    canned.on(route, {"cancelled": 2, "more": True, "undo": "7"}, {"cancelled": 1, "undo": "7"})
    purged = await client.queues.purged("mail")
    assert (purged.cancelled, purged.undo) == (3, "7")
    assert [body.get("undo") for body in canned.bodies(route)] == [None, "7"]
