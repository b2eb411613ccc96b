"""The requests of a worker, and what it does when a node refuses them or gives instructions."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext, suppress
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import web
from canned_node import (
    INVALID,
    LOST,
    NO_CONTENT,
    NO_QUORUM,
    SILENCE,
    CannedNode,
    Reply,
    canned_node,
    problem,
)
from msgspec import Raw, msgpack

from quorate import Client, Context, Scheduler, Worker, errors
from quorate.clients.connection.credentials import Credentials
from quorate.clients.job_request_builder import JobRequest
from quorate.executors import Tools, executors_for
from quorate.wire import frames
from quorate.wire.applications import VERSION_LABEL
from quorate.wire.frames.from_node import Assignment
from quorate.wire.moves import AnyMove, CompletedMove
from quorate.worker import FdLeakDetector, large_output_store, task_declarations
from quorate.worker.actual_cost_reporting import CostReporter
from quorate.worker.link_interface import Link, LinkParts, WorkerIdentity
from quorate.worker.long_poll_link import PollLink
from quorate.worker.report_queue import ReportQueue
from quorate.worker.runner import Runner
from quorate.worker.secrets import SecretMissing, SecretReader
from quorate.worker.step_store import StepLink
from quorate.worker.version_announcement import VersionAnnouncer
from quorate.worker.websocket_link import RELAY, WebSocketLink

REGISTER, POLL, HEARTBEAT = "POST workers", "POST workers/w1/poll", "POST workers/w1/heartbeat"
COMPLETE, FAIL, STREAM = "PUT jobs/7/complete", "PUT jobs/7/fail", "GET workers/stream"
ANNOUNCE, ANNOUNCED = "POST apps/shop/versions", {"version": "a1", "label": "shop@a1"}
KEY, ATTEMPT = (7, 2), {"job_id": "7", "attempt": 2}
ASSIGNMENT = {**ATTEMPT, "name": "work", "queue": "q", "payload": None}
NO_NEWS = {"cancel": [], "stop": [], "drain": False}
DENIED = problem(401, "unauthorized")._replace(headers={"WWW-Authenticate": "Bearer"})
FULL = problem(429, "queue_full")
UNKNOWN_WORKER = problem(404, "unknown_worker")


class Parts(LinkParts):
    """A worker with three slots, whose task `work` runs until it is stopped."""

    def __init__(self, node: CannedNode) -> None:
        app, reports = Scheduler(node.url, name="shop"), ReportQueue()
        self.contexts: list[Context] = []
        self.task: asyncio.Task[None] | None = None

        @app.task()
        async def work(ctx: Context) -> None:
            self.contexts.append(ctx)
            await asyncio.Event().wait()

        runner = Runner(executors_for(app.tasks.values(), Tools(3)), reports, 3)
        identity = WorkerIdentity("me", 3, ["q"], ["work"], {"zone": "a"})
        super().__init__(
            [node.url], identity, runner, reports, Mock(), Mock(), Mock(), Credentials("key")
        )

    async def run(self, link: Link, seconds: float) -> None:
        """Starts `link`, and waits for `seconds`. Raises the error that ends the link."""
        self.task = asyncio.create_task(link.run())
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.shield(self.task), seconds)

    def start_job(self) -> None:
        self.runner.start([Assignment(*KEY, "work", max_retries=3)])


@pytest.fixture(autouse=True)
def without_polls_for_news(monkeypatch: pytest.MonkeyPatch) -> None:
    """The canned node would give that poll the replies that are meant for the polls for jobs."""
    monkeypatch.setattr(PollLink, "_poll_for_news", lambda _: asyncio.Event().wait())


@pytest.fixture
async def parts(canned: CannedNode) -> AsyncIterator[Parts]:
    canned.on(REGISTER, *({"worker_id": name, "ttl_seconds": 9} for name in ("w1", "w2")))
    for name in ("w1", "w2"):
        canned.on(f"POST workers/{name}/poll", SILENCE)
        canned.on(f"POST workers/{name}/heartbeat", NO_NEWS)
    canned.on("GET cluster", {"leader": canned.url})
    made = Parts(canned)
    yield made
    if made.task is not None:
        made.task.cancel()
    await asyncio.gather(*filter(None, [made.task, *made.runner.abort()]), return_exceptions=True)


# -- long polls ----------------------------------------------------------------------------------


async def test_a_poll_asks_for_the_free_slots_and_starts_what_it_gets(
    canned: CannedNode, parts: Parts
) -> None:
    first = ASSIGNMENT | {"checkpoint": [5], "public_id": "public", "timeout_seconds": 1.5}
    others = [ASSIGNMENT | {"job_id": job_id, "checkpoint": None} for job_id in "89"]
    canned.on(POLL, {"jobs": [first]}, {"jobs": others}, SILENCE)
    await parts.run(PollLink(parts), 2)
    assert [(each.json.get("max", 1), int(each.at)) for each in canned.to(POLL)] == [
        (3, 0),
        (2, 0),
        (1, 1),
    ]
    assert [(ctx.last_checkpoint, ctx.stop_reason) for ctx in parts.contexts] == [
        ([5], "timeout"),
        (None, None),
        (None, None),
    ]
    assert parts.contexts[0].public_id == "public"
    parts.watchdog.registered.assert_called_once_with("w1", [canned.url], 9, "key")


async def test_a_heartbeat_lists_all_held_attempts_and_brings_instructions(
    canned: CannedNode, parts: Parts
) -> None:
    canned.on("PUT jobs/8/complete", SILENCE)
    canned.on(HEARTBEAT, NO_NEWS, NO_NEWS | {"tell_again": True}, NO_NEWS | {"drain": True})
    parts.start_job()
    await parts.run(PollLink(parts), 1)
    parts.reports.add_success((8, 1), None, None)
    parts.contexts[0].progress(0.5, "half")
    parts.contexts[0].log("line")
    await asyncio.sleep(9)
    assert [round(each.at) for each in canned.to(HEARTBEAT)] == [3, 6, 9]
    assert canned.bodies(HEARTBEAT)[0] == {"running": [ATTEMPT, {"job_id": "8", "attempt": 1}]}
    assert (
        canned.bodies("PUT jobs/7/progress")
        == [{"attempt": 2, "fraction": 0.5, "message": "half"}] * 2
    )
    assert [body.get("is_all") for body in canned.bodies("PUT jobs/7/log")] == [None, True]
    parts.on_drain.assert_called_once_with()


async def test_a_heartbeat_reports_usage_and_overruns(canned: CannedNode, parts: Parts) -> None:
    canned.on(HEARTBEAT, NO_NEWS)
    parts.usage = Mock(read=lambda: (0.5, 1_000))
    parts.reports.overrunning.update({KEY: None})
    await parts.run(PollLink(parts), 7)
    assert canned.bodies(HEARTBEAT)[0] == {
        "over": [ATTEMPT],
        "cpu_cores": 0.5,
        "memory_bytes": 1_000,
    }


async def test_a_failure_says_whether_it_is_an_outage(canned: CannedNode, parts: Parts) -> None:
    canned.on(FAIL, NO_CONTENT)
    parts.reports.add_failure(KEY, "HTTPError", "503", True, "its log", 2_000, is_outage=True)
    await parts.run(PollLink(parts), 1)
    assert [body["is_outage"] for body in canned.bodies(FAIL)] == [True]


async def test_a_lost_worker_offers_its_attempts_until_a_node_accepts_it(
    canned: CannedNode, parts: Parts
) -> None:
    canned.on(
        REGISTER,
        {"worker_id": "w1"},
        DENIED,
        problem(500, "internal"),
        {"worker_id": "w2"},
    )
    canned.on(HEARTBEAT, UNKNOWN_WORKER)
    parts.start_job()
    await parts.run(PollLink(parts), 7)
    offers = [
        (body.get("lost_as"), body.get("running"), "speaks" in body)
        for body in canned.bodies(REGISTER)
    ]
    assert offers == [
        (None, None, True),
        *[("w1", [ATTEMPT], True)] * 3,
    ]
    assert [round(each.at) for each in canned.to(REGISTER)] == [0, 3, 5, 6]
    assert parts.runner.worker_id == "w2"
    assert not parts.reports.steps.hold.is_connected  # Only a heartbeat confirms the attempts.
    await asyncio.sleep(3)
    assert parts.reports.steps.hold.is_connected


@pytest.mark.parametrize("refusal", [DENIED, INVALID], ids=["key", "offer"])
async def test_a_refused_first_registration_ends_the_link(
    canned: CannedNode, parts: Parts, refusal: Reply
) -> None:
    canned.on(REGISTER, refusal)
    with pytest.raises(errors.WorkerRefused):
        await parts.run(PollLink(parts), 5)


@pytest.mark.parametrize(
    ("refusal", "senders"),
    [
        (DENIED, ["w1", "w1"]),
        (FULL, ["w1", "w1"]),
        (Reply({}), ["w1", "w1"]),  # A node answers with 204, so this comes from a proxy.
        (problem(404, "unknown_job"), ["w1"]),
        (problem(409, "stale_attempt"), ["w1"]),
    ],
    ids=["key", "limit", "proxy", "unknown", "stale"],
)
async def test_a_result_is_sent_again_while_the_cluster_may_want_it(
    canned: CannedNode, parts: Parts, refusal: Reply, senders: list[str]
) -> None:
    canned.on(COMPLETE, refusal, NO_CONTENT)
    canned.on("GET workers/w1", {})
    parts.reports.add_success(KEY, b"1", None)
    await parts.run(PollLink(parts), 3)
    assert [body["worker_id"] for body in canned.bodies(COMPLETE)] == senders
    assert (canned.to(FAIL), parts.reports.held) == ([], set())


async def test_a_result_of_a_lost_worker_is_sent_again_under_its_new_id(
    canned: CannedNode, parts: Parts
) -> None:
    canned.on(COMPLETE, problem(409, "stale_attempt"), NO_CONTENT)
    canned.on("GET workers/w1", UNKNOWN_WORKER)
    parts.reports.add_success(KEY, b"1", None)
    await parts.run(PollLink(parts), 1)
    assert [body["worker_id"] for body in canned.bodies(COMPLETE)] == ["w1", "w2"]
    assert canned.bodies(REGISTER)[1]["running"] == [ATTEMPT]


async def test_a_result_is_given_up_once_its_job_is_cancelled(
    canned: CannedNode, parts: Parts
) -> None:
    canned.on(COMPLETE, FULL)
    canned.on(HEARTBEAT, NO_NEWS | {"cancel": [ATTEMPT]})
    parts.reports.add_success(KEY, b"1", None)
    await parts.run(PollLink(parts), 2)
    assert parts.reports.held == {KEY}
    await asyncio.sleep(2)
    assert parts.reports.held == set()


async def test_a_refused_result_becomes_a_failure(canned: CannedNode, parts: Parts) -> None:
    canned.on(COMPLETE, INVALID)
    canned.on(FAIL, INVALID)
    await parts.run(PollLink(parts), 1)
    parts.reports.measures.put(KEY, 2_000_000, 300)
    parts.reports.measures.put_slotless(KEY, 4, 5)
    parts.reports.add_success(KEY, b"1", "line")
    await asyncio.sleep(1)
    sender = {"attempt": 2, "worker_id": "w1"}
    usage = {"cpu_seconds": 2, "memory_bytes": 300, "slotless_seconds": 4, "took_seconds": 5}
    assert canned.bodies(COMPLETE) == [
        sender | {"output": 1, "log": "line"} | usage,
    ]
    failure = sender | {"error": "validation", "error_type": "validation", "retryable": False}
    assert canned.bodies(FAIL) == [failure | {"log": "line"}]
    assert parts.reports.held == set()


@pytest.mark.parametrize(
    ("refusal", "tries"), [(FULL, 2), (DENIED, 2), (INVALID, 1)], ids=["limit", "key", "invalid"]
)
async def test_a_checkpoint_is_saved_before_its_job_is_handed_back(
    canned: CannedNode, parts: Parts, refusal: Reply, tries: int
) -> None:
    canned.on("PUT jobs/7/checkpoint", refusal, NO_CONTENT._replace(seconds=2.5))
    canned.on("PUT jobs/7/release", NO_CONTENT)
    parts.start_job()
    parts.reports.checkpoint(KEY, b"[5]")
    await parts.run(PollLink(parts), 1)
    parts.runner.release_all()
    await asyncio.sleep(3)
    assert canned.bodies("PUT jobs/7/checkpoint") == [{"attempt": 2, "checkpoint": [5]}] * tries
    assert [round(each.at) for each in canned.to("PUT jobs/7/release")] == [3 if tries > 1 else 1]


async def test_a_checkpoint_does_not_hold_up_the_failure_of_its_job(
    canned: CannedNode, parts: Parts
) -> None:
    canned.on("PUT jobs/7/checkpoint", FULL)
    canned.on(FAIL, DENIED, NO_CONTENT)
    parts.start_job()
    parts.reports.checkpoint(KEY, b"[5]")
    await parts.run(PollLink(parts), 0.1)
    parts.runner.cancel([KEY])
    parts.reports.add_failure(KEY, "retry_later", "busy", True, None, 7_000, postpones=True)
    await asyncio.sleep(4)
    assert [
        (int(each.at), each.json.get("retry_after_seconds"), each.json.get("postpones"))
        for each in canned.to(FAIL)
    ] == [(0, 7, True), (2, 7, True)]


async def test_a_worker_with_an_undelivered_result_does_not_deregister(
    canned: CannedNode, parts: Parts
) -> None:
    canned.on(COMPLETE, SILENCE)
    parts.reports.add_success(KEY, None, None)
    await parts.run(link := PollLink(parts), 1)
    await link.leave()
    await asyncio.wait_for(parts.task, 1)
    assert "DELETE workers/w1" not in canned.routes


async def test_chunks_are_posted_from_where_the_node_is_and_before_the_result(
    canned: CannedNode, parts: Parts
) -> None:
    pieces = "PUT jobs/7/pieces"
    canned.on(pieces, {"next": 2}, {"next": 1}, {"next": 3}, Reply({"next": 3}, seconds=1))
    canned.on(COMPLETE, NO_CONTENT)
    key = 7, 1
    parts.runner.start([Assignment(*key, "work")])
    await parts.run(PollLink(parts), 0.5)
    for value in "ab":
        await parts.contexts[0].send(value)
        await asyncio.sleep(0.1)
    parts.runner.cancel([key])
    await parts.runner.wait_idle()
    parts.reports.add_success(key, None, None)
    await asyncio.sleep(2)
    posts = [
        (body.get("number", 1), body.get("pieces"), body.get("is_last"))
        for body in canned.bodies(pieces)
    ]
    assert posts == [(1, ["a"], None), (2, ["b"], None), (1, ["a", "b"], None), (3, None, True)]
    assert canned.to(COMPLETE)[0].at >= canned.to(pieces)[-1].at + 1


# -- the stream ----------------------------------------------------------------------------------


def stream(received: list[Any], *replies: Any) -> Any:
    """Returns a handler that answers the first frame with `replies`, and records all frames."""

    async def serve(request: web.BaseRequest) -> web.WebSocketResponse:
        socket = web.WebSocketResponse(protocols=(frames.SUBPROTOCOL,))
        await socket.prepare(request)
        async for message in socket:
            received.append(frame := msgpack.decode(message.data))
            for reply in replies if frame[0] == "register" else [["heartbeat"]]:
                await socket.send_bytes(msgpack.encode(reply))
        return socket

    return serve


def offered_ids(received: list[Any]) -> list[str | None]:
    return [frame[1].get("worker_id") for frame in received if frame[0] == "register"]


REGISTERED = ["registered", "w1", 8]


async def test_a_worker_gives_up_its_id_only_if_a_registration_with_it_is_refused(
    canned: CannedNode, parts: Parts
) -> None:
    received: list[Any] = []
    canned.on(
        STREAM,
        stream(received, REGISTERED, ["error", "invalid"]),
        stream(received, REGISTERED, ["jobs", "unreadable"]),
        DENIED,
        stream(received, ["error", "try_again"]),
        stream(received, ["heartbeat"]),
        stream(received, ["error", "invalid"]),
    )
    with pytest.raises(errors.WorkerRefused, match="invalid"):
        await parts.run(WebSocketLink(parts), 30)
    assert offered_ids(received) == [None, "w1", "w1", "w1", "w1", None]


@pytest.mark.parametrize("route", ["GET cluster", STREAM])
async def test_a_key_that_is_refused_at_the_start_ends_the_stream(
    canned: CannedNode, parts: Parts, route: str
) -> None:
    canned.on(route, DENIED)
    with pytest.raises(errors.WorkerRefused, match="does not take this worker's key"):
        await parts.run(WebSocketLink(parts), 5)


@pytest.mark.parametrize("hint", ["header", "frame"])
async def test_a_worker_follows_the_hint_of_a_former_leader(
    canned: CannedNode, parts: Parts, hint: str
) -> None:
    async with canned_node() as leader:
        leader.on(STREAM, stream([], REGISTERED))
        refusal = NO_QUORUM._replace(headers={"X-Quorate-Leader": leader.url})
        canned.on(STREAM, refusal if hint == "header" else stream([], ["moved", leader.url]))
        await parts.run(WebSocketLink(parts), 1)
        assert (canned.routes, leader.routes) == (["GET cluster", STREAM], [STREAM])
        assert parts.watchdog.registered.call_args.args == (
            "w1",
            [leader.url, canned.url],
            8,
            "key",
        )


async def test_a_stream_is_relayed_until_the_leader_can_be_reached(
    canned: CannedNode, parts: Parts
) -> None:
    async with canned_node() as leader:
        canned.on("GET cluster", {"leader": leader.url})
        canned.on(STREAM, stream([], REGISTERED))
        leader.on("GET cluster", b"proxy", {})
        leader.on(STREAM, Reply(b"proxy", 502), stream([], REGISTERED))
        await parts.run(WebSocketLink(parts), 70)
        assert [each.headers.get(RELAY) for each in canned.to(STREAM)] == ["1"]
        assert [(each.route, each.at // 30, RELAY in each.headers) for each in leader.requests] == [
            (STREAM, 0, False),
            ("GET cluster", 1, False),
            ("GET cluster", 2, False),
            (STREAM, 2, False),
        ]


async def test_a_worker_presents_a_new_key_and_reports_usage(
    canned: CannedNode, parts: Parts, monkeypatch: pytest.MonkeyPatch
) -> None:
    received: list[Any] = []
    canned.on(STREAM, stream([], REGISTERED), stream(received, REGISTERED))
    parts.usage = Mock(read=lambda: (0.5, 1_000))
    await parts.run(WebSocketLink(parts), 3)
    monkeypatch.setattr(Credentials, "key", lambda _: "renewed")
    await asyncio.sleep(4)
    assert [each.headers["Authorization"] for each in canned.to(STREAM)] == [
        "Bearer key",
        "Bearer renewed",
    ]
    assert [frame for frame in received if frame[0] == "usage"] == [["usage", 0.5, 1_000]]


# -- requests for a job --------------------------------------------------------------------------


@asynccontextmanager
async def closing(part: Any) -> AsyncIterator[Any]:
    try:
        yield part
    finally:
        await part.close()


async def test_a_job_ends_only_after_its_cost_is_reported(canned: CannedNode) -> None:
    app, reports = Scheduler(canned.url, name="shop"), ReportQueue()

    @app.task()
    async def work(ctx: Context) -> None:
        ctx.used("tokens", 30)

    canned.on("PUT jobs/7/used", LOST, NO_CONTENT._replace(seconds=3))
    runner = Runner(executors_for(app.tasks.values(), Tools(1)), reports, 1)
    async with closing(CostReporter([canned.url], Credentials(), reports.costs)) as runner.costs:
        runner.start([Assignment(*KEY, "work")])
        await runner.wait_idle()
    assert canned.bodies("PUT jobs/7/used") == [{"used": {"tokens": 30}, "attempt": 2}] * 2
    assert (int(canned.now), runner.costs.in_flight) == (3, {})


@pytest.mark.parametrize(("verb", "cancelled"), [("cancel", [["1", "4"]]), ("release_all", [])])
async def test_a_cancelled_job_cancels_only_its_own_children(
    canned: CannedNode, verb: str, cancelled: list[list[str]]
) -> None:
    app = Scheduler(canned.url, name="shop")

    @app.task()
    async def work() -> None:
        keys = "7 part", "70", None, None, None
        handles = await app.client.submit_many(
            [JobRequest(name="t", unique_key=key) for key in keys]
        )
        await handles[4].wait()
        await handles[3].wait()

    canned.on("POST jobs/batch", {"ids": [*"12345"], "errors": []})
    canned.on("GET jobs/5", {"job_id": "5", "status": "completed"})
    canned.on("GET jobs/4", SILENCE)
    runner = Runner(executors_for(app.tasks.values(), Tools(1)), ReportQueue(), 1)
    runner.start([Assignment(7, 1, "work")])
    await asyncio.sleep(0.5)
    runner.cancel([(7, 1)]) if verb == "cancel" else runner.release_all()
    await asyncio.sleep(0.5)
    await app.close()
    assert [body["ids"] for body in canned.bodies("POST jobs/cancel")] == cancelled


@pytest.mark.parametrize(
    ("attempt", "ids"), [(1, ["1", "2", "3", "w"]), (2, ["9", "2", "3", "new"])]
)
async def test_a_retry_starts_failed_children_again(
    canned: CannedNode, attempt: int, ids: list[str]
) -> None:
    app, started = Scheduler(canned.url, name="shop"), list[str]()

    @app.task()
    async def work() -> None:
        jobs = [JobRequest(name="t", unique_key=key) for key in "abc"]
        started.extend(handle.id for handle in await app.client.submit_many(jobs))
        started.append((await app.client.workflows.submit("flow", [], key="k")).id)

    canned.on(
        "POST jobs/batch",
        {"ids": [*"123"], "errors": [], "existing": [0, 1]},
        {"ids": ["9"], "errors": []},
    )
    canned.on(
        "POST jobs/status",
        {"items": [{"id": "1", "status": "failed"}, {"id": "2", "status": "completed"}]},
    )
    canned.on("POST workflows", {"id": "w", "status": "failed"}, {"id": "new"})
    runner = Runner(executors_for(app.tasks.values(), Tools(1)), ReportQueue(), 1)
    runner.start([Assignment(7, attempt, "work")])
    await runner.wait_idle()
    await app.close()
    assert started == ids
    if attempt > 1:
        assert canned.bodies("POST jobs/status") == [{"ids": ["1", "2"]}]
        assert canned.bodies("POST jobs/batch")[1] == [
            {"name": "t", "unique_key": "a", "on_conflict": "replace"}
        ]
        assert canned.to("POST workflows/w/retry")  # The cluster has forgotten that workflow.
        assert [body["key"] for body in canned.bodies("POST workflows")] == ["k", "k 2"]


@pytest.fixture
async def secrets(canned: CannedNode) -> AsyncIterator[SecretReader]:
    async with closing(SecretReader([canned.url], Credentials(), Mock())) as reader:
        yield reader


async def test_a_secret_that_cannot_be_read_fails_or_postpones_its_job(
    canned: CannedNode, secrets: SecretReader
) -> None:
    payload, route = b'["secret://a"]', "POST jobs/7/secrets"
    canned.on(route, {"values": {"a": 'say "a"'}})
    assert json.loads(await secrets.fill(KEY, payload)) == ['say "a"']
    assert canned.bodies(route) == [{"attempt": 2}]
    for refusal, kind in (
        (problem(404, "unknown_secret"), SecretMissing),
        (problem(404, "unknown_job"), errors.NotFound),
        (problem(409, "encryption_unavailable"), errors.RetryLater),
        (problem(409, "stale_attempt"), errors.StaleAttempt),
        (NO_QUORUM._replace(seconds=5), errors.RetryLater),
    ):
        canned.on(route, refusal)
        with pytest.raises(kind):
            await secrets.fill(KEY, payload)


async def test_only_an_output_above_the_jobs_limit_is_stored(
    canned: CannedNode, secrets: SecretReader
) -> None:
    files = Mock(put=lambda *arguments, encrypt: arguments)
    store = large_output_store.OutputStore(files, secrets)
    canned.on("GET jobs/7/output-limit", {"bytes": 4, "mark": "m"})
    assert await store.keep(KEY, b"four") == b"four"
    assert await store.keep(KEY, b"large") == (7, 2, b"large", "m")
    canned.on("GET jobs/7/output-limit", NO_QUORUM._replace(seconds=5))
    with pytest.raises(large_output_store.OutputNotStored):
        await store.keep(KEY, b"large")
    assert 60 <= canned.now < 90


async def test_an_outage_of_the_store_postpones_reads_and_holds_writes_for_a_minute() -> None:
    breaker, loop = large_output_store.StoreCircuitBreaker(), asyncio.get_running_loop()
    down, began_at = errors.Unavailable("down"), loop.time()
    with pytest.raises(errors.RetryLater, match="down"):
        await breaker.read(Mock(side_effect=down))
    writes = asyncio.gather(
        breaker.write(Mock(side_effect=[down, down, 1])), breaker.write(lambda: 2)
    )
    await asyncio.sleep(0.5)
    with pytest.raises(errors.RetryLater, match="no answer"):  # Only one job probes the store.
        await breaker.read(lambda: 3)
    assert (await writes, breaker.is_on, round(loop.time() - began_at)) == ([1, 2], False, 3)
    with pytest.raises(large_output_store.OutputNotStored, match="down"):
        await breaker.write(Mock(side_effect=down))
    assert round(loop.time() - began_at) == 63


@pytest.fixture
async def steps(canned: CannedNode) -> AsyncIterator[StepLink]:
    async with closing(StepLink([canned.url], Credentials())) as link:
        yield link


def step(name: str) -> AnyMove:
    return CompletedMove(json.dumps(name).encode(), Raw(b"1"))


def numbered(*numbers: int | str) -> dict[str, Any]:
    """Returns the answers to moves. A text is the code of a refusal."""
    return {"moves": [{"code" if isinstance(each, str) else "number": each} for each in numbers]}


async def test_steps_survive_transient_errors_and_keep_their_order(
    canned: CannedNode, steps: StepLink
) -> None:
    canned.on(
        "POST steps",
        DENIED,
        FULL,
        problem(500, "internal"),
        numbered("full", "again", "again"),
        numbered(1, 2),
    )
    store = steps.store_of(KEY)
    answers = await asyncio.gather(*(store.send_move(step(name)) for name in "abc"))
    assert [(each.code, each.number) for each in answers] == [("full", 0), ("", 1), ("", 2)]
    sent = [
        [(move["name"], move["number"]) for move in body["moves"]]
        for body in canned.bodies("POST steps")
    ]
    assert sent == [*[[("a", 1), ("b", 2), ("c", 3)]] * 4, [("b", 4), ("c", 5)]]


async def test_an_invalid_step_fails_only_its_own_job(canned: CannedNode, steps: StepLink) -> None:
    canned.on("POST steps", INVALID, INVALID, numbered(1))
    answers = await asyncio.gather(
        *(steps.store_of((job, 1)).send_move(step("a")) for job in (7, 8))
    )
    assert [(each.code, each.number) for each in answers] == [("validation", 0), ("", 1)]


async def test_a_stale_attempt_is_believed_only_while_the_worker_is_connected(
    canned: CannedNode, steps: StepLink
) -> None:
    canned.on("POST steps", numbered("stale_attempt"))
    steps.outbox.hold.lost()
    answer = steps.store_of(KEY).send_move(step("a"))
    await asyncio.sleep(11.2)
    assert not answer.done()
    steps.outbox.hold.confirmed(asyncio.get_running_loop().time(), 10)
    assert (await asyncio.wait_for(answer, 2)).code == "stale_attempt"


async def test_a_read_of_steps_is_repeated_only_after_a_transient_error(
    canned: CannedNode, steps: StepLink
) -> None:
    store = steps.store_of((7, 1))
    canned.on("GET jobs/7/steps", FULL, {"items": [], "restarts": 3}, INVALID)
    assert (await store.read(4, news=True)).restarts == 3
    assert canned.requests[-1].query == {"after": "4", "news": "true"}
    with pytest.raises(errors.ValidationError):
        await store.read(4)


# -- the whole worker ----------------------------------------------------------------------------


async def test_options_are_declared_again_after_a_new_registration_without_replacing(
    canned: CannedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_declarations, "TASKS_AT_ONCE", 2)
    app = Scheduler(canned.url, name="shop")
    for name in "abc":
        app.task(name=name, max_retries=9)(lambda: None)
    canned.on("POST tasks", NO_QUORUM, {})
    declarer = task_declarations.TaskDeclarer(
        app.tasks, ["q"], "4f2c", lambda: Client(canned.url, retry_seconds=0, follow_members=False)
    )
    running = asyncio.create_task(declarer.run())
    for worker_id in ("w1", "w1", "w2"):
        declarer.registered(worker_id)
        await asyncio.sleep(40)
    running.cancel()
    declared = [
        (round(each.at), "".join(each.json["tasks"]), each.json.get("replace", True))
        for each in canned.requests
    ]
    assert declared == [
        (0, "ab", True),
        (1, "ab", True),
        (1, "c", True),
        (80, "ab", False),
        (80, "c", False),
    ]
    assert {(each.json["release"], *each.json["queues"]) for each in canned.requests} == {
        ("4f2c", "q")
    }


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.usefixtures("parts")
async def test_a_hanging_job_restarts_a_worker_that_can_restart(
    canned: CannedNode, restarts: bool
) -> None:
    app, gate = Scheduler(canned.url, name="shop"), asyncio.Event()

    @app.task()
    async def work() -> None:
        while not gate.is_set():
            with suppress(asyncio.CancelledError):
                await gate.wait()

    canned.on(ANNOUNCE, ANNOUNCED)
    canned.on(POLL, {"jobs": [ASSIGNMENT | {"timeout_seconds": 1}]}, SILENCE)
    canned.on(FAIL, NO_CONTENT)
    worker, watchdog = Worker(app, protocol="poll", slots=1), Mock(mark="", close=AsyncMock())
    worker.restarts, worker.make_watchdog = restarts, lambda: watchdog
    async with worker:
        await asyncio.sleep(40)
        assert (worker.needs_restart, worker.has_left) == (restarts, restarts)
        gate.set()
    assert [body["error_type"] for body in canned.bodies(FAIL)] == ["timeout"]
    assert watchdog.extend_deadline.called == restarts
    assert isinstance(watchdog.last_stop_at(), float) == restarts
    watchdog.close.assert_awaited_once_with()


@pytest.mark.parametrize("end", ["stop", "drain", "abort"])
@pytest.mark.usefixtures("parts")
async def test_a_companion_has_the_key_of_its_worker_and_ends_with_it(
    canned: CannedNode, end: str
) -> None:
    worker = Worker(
        nodes=canned.url,
        protocol="poll",
        name="me",
        key="key",
        labels={"zone": "a"},
        resources={"gpu": 1},
        built_in_queues={"http": ["hooks"]},
    )
    running = asyncio.create_task(worker.run())
    await asyncio.sleep(1)
    canned.on(f"POST workers/{worker.worker_id}/heartbeat", NO_NEWS | {"drain": True})
    getattr(worker, end, lambda: None)()
    with pytest.raises(errors.QuorateError, match="aborted") if end == "abort" else nullcontext():
        await asyncio.wait_for(running, 4)
    offers = {body["name"]: body for body in canned.bodies(REGISTER)}
    own, companion = offers["me"], offers["me-http"]
    assert (companion["queues"], companion["tasks"], "http" in own["tasks"]) == (
        ["hooks"],
        ["http"],
        False,
    )
    assert companion["labels"]["zone"] == "a"
    assert len(own["labels"]) == len(companion["labels"]) + 1  # The GPU is offered only once.
    assert {each.headers["Authorization"] for each in canned.requests} == {"Bearer key"}
    deregistered = {route for route in canned.routes if route.startswith("DELETE")}
    assert len(deregistered) == (0 if end == "abort" else 2)


def test_wrong_options_of_a_worker_are_refused() -> None:
    for options, reason in (
        ({"slots": 0}, "one slot"),
        ({"slots": 1, "processes": 0}, "one slot"),
        ({"protocol": "push"}, "unknown protocol"),
        ({"process_jobs_max": -1}, "never"),
        ({"process_memory_max": -1}, "never"),
    ):
        with pytest.raises(ValueError, match=reason):
            Worker(nodes="127.0.0.1:1", **options)
    assert Worker(nodes="127.0.0.1:1", processes=1, process_jobs_max=0).slots == 1


def test_descriptors_are_lost_once_the_jobs_that_may_hold_them_have_ended(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    detector = FdLeakDetector()
    for are_free, running, are_lost in (
        (False, [(1, 1)], False),
        (True, [], False),
        (False, [(2, 1), (3, 1)], False),
        (False, [(3, 1), (4, 1)], False),
        (False, [(4, 1)], True),
    ):
        monkeypatch.setattr("quorate.worker._has_free_descriptors", Mock(return_value=are_free))
        assert detector.are_lost(Mock(return_value=running)) == are_lost


async def test_a_version_is_announced_until_the_cluster_answers_and_after_a_new_registration(
    canned: CannedNode,
) -> None:
    route, answer = "POST apps/shop/versions", {"version": "v", "label": "shop@v"}
    canned.on(route, LOST, problem(500, "internal"), answer, INVALID)
    announcer = VersionAnnouncer(
        Scheduler(canned.url, name="shop"),
        ["q"],
        None,
        lambda: Client(canned.url, retry_seconds=0, follow_members=False),
        on_tried=lambda: None,
    )
    await announcer.announce_first()
    assert announcer.labels[VERSION_LABEL] == "shop@v"
    repeating = asyncio.create_task(announcer.repeat())
    for worker_id in ("w1", "w1", "w2", "w3"):
        announcer.registered(worker_id)
        await asyncio.sleep(10)
    repeating.cancel()
    starts = [(round(each.at), each.json.get("starts_worker", False)) for each in canned.requests]
    assert starts == [(0, True), (1, True), (2, True), (22, False), (32, False)]
    with pytest.raises(errors.WorkerRefused, match="refused this version of shop"):
        await announcer.announce_first()


@pytest.mark.parametrize(("end", "hooks"), [("stop", ["stopped"]), ("abort", [])])
@pytest.mark.usefixtures("parts")
async def test_stop_hooks_run_only_after_a_graceful_end(
    canned: CannedNode, end: str, hooks: list[str]
) -> None:
    app, called = Scheduler(canned.url, name="shop"), list[str]()

    @app.hooks.worker_stop
    async def close_database() -> None:
        called.append("stopped")

    canned.on(ANNOUNCE, ANNOUNCED)
    worker = Worker(app, protocol="poll")
    running = asyncio.create_task(worker.run())
    await worker.registered.wait()
    getattr(worker, end)()
    await asyncio.gather(running, return_exceptions=True)
    assert called == hooks
