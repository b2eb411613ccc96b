"""Tests the client: request coalescing, idempotent retries and exception classes."""

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterable
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from aiohttp import web
from observed_nodes import ObservedCluster, ObservedNode, simulation

from quorate import (
    BatchRefused,
    Client,
    ClientClosed,
    Conflict,
    JobCancelled,
    JobFailed,
    JobRequest,
    NotFound,
    OutcomeUnknown,
    QueueFull,
    QuorateError,
    ResultTimeout,
    Scheduler,
    SyncClient,
    Unavailable,
    ValidationError,
)
from quorate.clients.job_request_builder import job_request
from quorate.clients.resources.jobs import Jobs
from quorate.clients.response_types import JobView, Page, read
from quorate.clients.transport import Response
from quorate.errors import error_from_problem

TOO_LATE = "100000d"  # The client accepts this delay, and the node refuses it.


@pytest.fixture
def app(cluster: ObservedCluster) -> Scheduler:
    return cluster.app


def sent_jobs(cluster: ObservedCluster) -> list[dict[str, Any]]:
    return [job for request in cluster.to("/batch") for job in request.json]


def payloads_of(cluster: ObservedCluster, handles: Iterable[Any]) -> list[Any]:
    jobs = cluster.leader.raft.state.tables.jobs
    return [json.loads(jobs[int(handle.id)].payload) for handle in handles]


def batch_sizes(cluster: ObservedCluster) -> list[int]:
    return [len(request.json) for request in cluster.to("/batch")]


@simulation()
async def test_concurrent_submissions_share_requests(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    handles = await asyncio.gather(*(app.submit("simulate", {"n": n}) for n in range(2500)))
    assert batch_sizes(cluster) == [1000, 1000, 500]
    assert payloads_of(cluster, handles) == [{"n": n} for n in range(2500)]


@simulation()
async def test_a_single_submission_is_sent_at_once_and_later_ones_are_batched(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    first = asyncio.ensure_future(app.submit("simulate"))
    await asyncio.sleep(0)
    await asyncio.sleep(0)  # the first request is under way
    others = [asyncio.ensure_future(app.submit("simulate")) for _ in range(5)]
    await asyncio.gather(first, *others)
    assert batch_sizes(cluster) == [1, 5]


@simulation()
async def test_one_refused_job_of_a_shared_request_does_not_hurt_the_others(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    results = await asyncio.gather(
        app.submit("simulate"),
        app.submit("simulate", delay=TOO_LATE),
        app.submit("simulate"),
        return_exceptions=True,
    )
    assert isinstance(results[1], ValidationError)
    assert results[1].pointer == "/delay_seconds"
    assert cluster.submitted == 2


@simulation()
async def test_submit_many_is_one_round_trip(cluster: ObservedCluster, app: Scheduler) -> None:
    @app.task(queue="mail", tags=["a"])
    async def send(text: str) -> None: ...

    handles = await app.submit_many(
        [send.job("x", delay="1m"), ("send", "y"), {"name": "other", "payload": 3, "key": "k"}]
    )
    assert batch_sizes(cluster) == [3]
    jobs = sent_jobs(cluster)
    assert [(await handle.job()).queue for handle in handles] == ["mail", "mail", "default"]
    assert [job.get("delay_seconds") for job in jobs] == [60, None, None]
    assert jobs[2]["unique_key"] == "k"
    with pytest.raises(BatchRefused) as caught:
        await app.submit_many([send.job("x"), send.job("y", delay=TOO_LATE)])
    assert caught.value.ids == ["4", None]
    assert list(caught.value.errors) == [1]


@simulation()
async def test_a_retry_after_a_lost_response_submits_once(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    cluster.lose_answers = 1
    handle = await app.submit("simulate")
    assert (handle.id, cluster.submitted) == ("1", 1)
    assert batch_sizes(cluster) == [1, 1]


@simulation()
async def test_a_shared_request_whose_answer_is_lost_submits_each_job_once(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    cluster.lose_answers = 1
    delays = [None, None, TOO_LATE, None]
    results = await asyncio.gather(
        *(app.submit("simulate", {"n": n}, delay=delay) for n, delay in enumerate(delays)),
        return_exceptions=True,
    )
    assert batch_sizes(cluster) == [4, 4]
    assert cluster.submitted == 3
    assert isinstance(results.pop(2), ValidationError)
    assert payloads_of(cluster, results) == [{"n": 0}, {"n": 1}, {"n": 3}]


@simulation()
async def test_a_cancelled_caller_withdraws_only_its_own_job(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    first = asyncio.ensure_future(app.submit("simulate"))
    await asyncio.sleep(0)
    await asyncio.sleep(0)  # the first request is under way
    others = [asyncio.ensure_future(app.submit("simulate", {"n": n})) for n in range(3)]
    await asyncio.sleep(0)
    others[1].cancel()
    results = await asyncio.gather(first, *others, return_exceptions=True)
    assert isinstance(results[2], asyncio.CancelledError)
    assert batch_sizes(cluster) == [1, 2]
    assert payloads_of(cluster, [results[1], results[3]]) == [{"n": 0}, {"n": 2}]
    assert cluster.submitted == 3


@pytest.mark.parametrize("code", ["no_quorum", "outcome_unknown", "not_leader", "overloaded"])
@simulation()
async def test_a_cluster_without_a_leader_is_waited_for(
    code: str, cluster: ObservedCluster, app: Scheduler
) -> None:
    cluster.refuse = [code] * 4
    await app.submit("simulate")
    assert cluster.submitted == 1


@simulation(nodes=3)
async def test_the_client_moves_on_when_a_node_is_down(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    await app.submit("simulate")
    cluster.kill(0)
    await app.submit("simulate")
    cluster.restart(0)
    await cluster.move_leader(1)
    await app.submit("simulate")
    cluster.kill(1)
    await app.submit("simulate")
    assert cluster.submitted == 4


@simulation(nodes=3)
async def test_the_client_asks_the_leader_itself(cluster: ObservedCluster, app: Scheduler) -> None:
    """A follower would only forward the request."""
    await cluster.move_leader(2)
    for _ in range(2):
        await app.submit("simulate")
    await cluster.move_leader(1)
    for _ in range(2):
        await app.submit("simulate")
    assert cluster.asked == [0, 2, 2, 1]


@simulation(nodes=3)
async def test_a_leader_out_of_reach_is_not_asked_again_and_again(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    """A node can be the leader and still be unreachable for this client."""
    await app.submit("simulate")
    cluster.hide(0)
    for _ in range(3):
        await app.submit("simulate")
    assert (cluster.asked, cluster.leader.raft.own_url) == ([0, 1, 1, 1], cluster.urls[0])


@simulation(nodes=3)
async def test_a_silent_leader_is_avoided_for_longer_each_time(
    cluster: ObservedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each new attempt costs all callers a timeout."""
    now_s = 1_000.0
    monkeypatch.setattr("quorate.clients.transport.time", SimpleNamespace(monotonic=lambda: now_s))
    async with Client(cluster.urls) as client:
        cluster.hide(0)
        failed_at = []
        for _ in range(80):
            await client.submit("simulate")
            if client.transport._node == cluster.urls[0]:
                failed_at.append(now_s - 1_000.0)
            now_s += 1.0
    assert failed_at == [10.0, 31.0, 72.0]


@simulation(nodes=3)
async def test_an_unknown_address_of_the_leader_is_not_used(cluster: ObservedCluster) -> None:
    """The nodes may know each other by addresses that the client cannot reach."""
    await cluster.move_leader(2)
    async with Client(cluster.urls[:2]) as client:
        for _ in range(3):
            await client.submit("simulate")
    assert cluster.asked == [0, 0, 0]


@simulation()
async def test_retries_end_after_retry_seconds(cluster: ObservedCluster) -> None:
    cluster.refuse = ["no_quorum"] * 100
    async with Client(cluster.urls, retry_seconds=0.2) as client:
        with pytest.raises(Unavailable):
            await client.submit("simulate")
    async with Client(cluster.urls, retry_seconds=0.1) as client:
        cluster.kill(0)
        with pytest.raises(Unavailable, match=r"127\.0\.1\.1:8001"):
            await client.stats()


@simulation()
async def test_an_unknown_outcome_is_reported_despite_later_refusals(
    cluster: ObservedCluster,
) -> None:
    """The job may exist, so the error must not say "nothing was applied" and invite a duplicate."""
    async with Client(cluster.urls, retry_seconds=0.2) as client:
        cluster.refuse = ["outcome_unknown"] + ["no_quorum"] * 100
        with pytest.raises(OutcomeUnknown):
            await client.submit("simulate")


@simulation()
async def test_a_non_idempotent_request_is_not_retried(cluster: ObservedCluster) -> None:
    async with Client(cluster.urls, retry_seconds=5) as client:
        cluster.refuse = ["outcome_unknown"]
        with pytest.raises(Unavailable) as caught:
            await client.transport.json("POST", "/v1/jobs/1/clone", replayable=False)
    assert caught.value.code == "outcome_unknown"
    assert len(cluster.requests) == 1


def test_a_number_that_overflows_does_not_break_a_page() -> None:
    page = read(b'{"items":[{"job_id":"1","payload":1e999},{"job_id":"2"}]}', Page[JobView])
    assert [item.job_id for item in page.items] == ["1", "2"]
    assert page.items[0].payload == float("inf")
    assert Response(200, {}, b"[1e999]").json() == [float("inf")]
    with pytest.raises(QuorateError, match="cannot read"):
        read(b'{"items":[{"job_id":1.5}]}', Page[JobView])


def test_a_refusal_names_the_field() -> None:
    problem = {"code": "validation", "detail": "too large", "pointer": "/3/priority"}
    assert str(error_from_problem(422, problem)) == "priority: too large"
    of_some_name = {"code": "validation", "detail": "too small", "pointer": "/resources/..."}
    assert str(error_from_problem(422, of_some_name)) == "/resources/...: too small"
    problem["detail"] = "`priority` is too large"
    assert str(error_from_problem(422, problem)) == "`priority` is too large"


@pytest.mark.parametrize(("status", "code"), [(404, "not_found"), (405, "method_not_allowed")])
def test_a_node_that_does_not_know_the_request_is_to_be_upgraded(status: int, code: str) -> None:
    error = error_from_problem(status, {"code": code, "detail": "no resource has this path"})
    assert "lacks this feature: upgrade it (no resource has this path)" in str(error)
    assert error.code == code
    problem = {"code": code, "instance": "/v1/v1/stats"}
    assert "the path /v1: leave that out" in str(error_from_problem(status, problem))


def test_a_string_is_refused_as_tags() -> None:
    with pytest.raises(TypeError, match=r"write \['abc'\]"):
        job_request("t", None, {"tags": "abc"})


@simulation()
async def test_refusals_raise_specific_errors(cluster: ObservedCluster, app: Scheduler) -> None:
    cluster.refuse = ["queue_full"]
    with pytest.raises(QueueFull) as caught:
        await app.submit("simulate")
    assert caught.value.retry_after == 1
    with pytest.raises(NotFound, match="77"):
        await app.handle("77").status()
    handle = await app.submit("simulate")
    await handle.cancel()
    with pytest.raises(Conflict, match="finished"):
        await handle.cancel()
    with pytest.raises(JobCancelled):
        await handle.result()


@simulation()
async def test_handles_wait_and_raise_what_happened(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    waiting = await app.submit("simulate", queue="nobody")
    with pytest.raises(ResultTimeout):
        await waiting.result(timeout=0.05)
    await cluster.start_worker()
    bad = await app.submit("simulate", {"fail_rate": 1}, max_retries=0)
    with pytest.raises(JobFailed, match="simulated failure") as caught:
        await bad.result(timeout=5)
    assert caught.value.error_type == "SimulatedFailure"
    good = await app.submit("simulate", {"execution_time_ms": 1})
    assert await good.result(timeout=5) == {"execution_time_ms": 1}


@simulation()
async def test_a_crowd_of_waiters_shares_requests(cluster: ObservedCluster, app: Scheduler) -> None:
    handles = await app.submit_many([("simulate", {"execution_time_ms": 1})] * 400)
    waits = [asyncio.ensure_future(handle.wait(20)) for handle in handles]
    await cluster.until(lambda: cluster.to("/status"))
    assert len(cluster.requests) - len(cluster.writes) <= 64
    await cluster.start_worker(slots=50)
    views = await asyncio.gather(*waits)
    assert [view.job_id for view in views] == [handle.id for handle in handles]
    assert {view.status for view in views} == {"completed"}


@simulation()
async def test_one_of_many_waiters_can_give_up(cluster: ObservedCluster, app: Scheduler) -> None:
    handles = await app.submit_many([("simulate", None)] * 80)
    ends = await asyncio.gather(*(handle.wait(0.1) for handle in handles), return_exceptions=True)
    assert {type(end) for end in ends} == {ResultTimeout}
    assert not app.client.waiter._waiters  # else the cluster would be asked until the jobs end


@simulation()
async def test_options_reach_the_wire(cluster: ObservedCluster, app: Scheduler) -> None:
    await app.submit(
        "simulate",
        queue="q",
        priority="high",
        run_at=datetime(2030, 1, 1, tzinfo=UTC),
        timeout=timedelta(minutes=2),
        retry="fixed",
        max_retries=0,
        tags=("a", "b"),
        on_conflict="reject",
    )
    (job,) = sent_jobs(cluster)
    assert job["run_at"] == "2030-01-01T00:00:00.000Z"
    assert (job["timeout_seconds"], job["retry"]) == (120, {"strategy": "fixed"})
    assert (job["max_retries"], job["tags"], job["priority"]) == (0, ["a", "b"], "high")
    with pytest.raises(ValueError, match="zone"):
        await app.submit("simulate", run_at=datetime(2030, 1, 1))
    with pytest.raises(TypeError, match="unknown job option 'dely'"):
        await app.submit("simulate", dely=3)  # type: ignore[call-arg]


@simulation()
async def test_lists_are_paged(cluster: ObservedCluster, app: Scheduler) -> None:
    await app.submit_many([("simulate", None)] * 5)
    page = await app.client.jobs.list(limit=2)
    assert [job.job_id for job in page.items] == ["5", "4"] and page.next_cursor
    everything = [job.job_id async for job in app.client.jobs.iterate(limit=2)]
    assert everything == ["5", "4", "3", "2", "1"]


@simulation()
async def test_every_read_takes_a_consistency(cluster: ObservedCluster, app: Scheduler) -> None:
    client = app.client
    handle = await client.submit("simulate")
    cluster.requests.clear()
    await client.jobs.get("1", consistency="stale")
    await client.jobs.list(consistency="leader")
    await client.jobs.logs("1", consistency="linearizable")
    await client.jobs.status_many(["1"], consistency="stale")
    await client.workers.list(consistency="stale")
    await client.schedules.list(consistency="leader")
    await client.stats(consistency="linearizable")
    await client.cluster(consistency="leader")
    await handle.job(consistency="linearizable")
    await handle.status()
    assert [request.consistency for request in cluster.requests] == [
        "stale", "leader", "linearizable", "stale", "stale", "leader", "linearizable", "leader",
        "linearizable", None,
    ]  # fmt: skip


@pytest.mark.real
async def test_a_client_has_a_default_consistency_level(observed: ObservedNode) -> None:
    def work() -> None:
        with SyncClient(observed.urls, retry_seconds=5, consistency="linearizable") as client:
            handle = client.submit("simulate")
            handle.status()
            client.jobs.get("1", consistency="stale")
            client.jobs.status_many(["1"])

    await asyncio.to_thread(work)
    assert [(request.path, request.consistency) for request in observed.requests] == [
        ("/v1/jobs/batch", None),
        ("/v1/jobs/1", "linearizable"),
        ("/v1/jobs/1", "stale"),
        ("/v1/jobs/status", "linearizable"),
    ]


@simulation()
async def test_a_closed_client_says_so(cluster: ObservedCluster) -> None:
    async with Client(cluster.urls) as client:
        handle = await client.submit("simulate")
    late: list[Callable[[], Awaitable[object]]] = [
        lambda: client.submit("simulate"),
        lambda: client.submit_many([JobRequest(name="simulate")]),
        client.stats,
        client.schedules.list,
        handle.wait,
        lambda: client.backups.save("never-written.tar"),
    ]
    for call in late:
        with pytest.raises(ClientClosed, match="the client is closed"):
            await call()
    await client.close()
    assert cluster.submitted == 1


@pytest.mark.real
async def test_a_closed_sync_client_says_so(observed: ObservedNode) -> None:
    def use() -> None:
        with SyncClient(observed.urls) as client:
            handle = client.submit("simulate")
        for call in (client.stats, client.jobs.list, handle.status, handle.cancel):
            with pytest.raises(ClientClosed):
                call()
        client.close()

    await asyncio.to_thread(use)


@simulation()
async def test_a_closed_application_may_start_again(cluster: ObservedCluster) -> None:
    app = Scheduler(cluster.urls, name="shop")
    for count in (1, 2):
        await app.submit("simulate")
        await app.close()
        assert cluster.submitted == count


@simulation()
async def test_a_read_overrides_the_consistency_of_its_client(cluster: ObservedCluster) -> None:
    async with Client(cluster.urls, consistency="stale") as client:
        await client.jobs.list()
        await client.jobs.list(consistency="linearizable")
    assert [each.consistency for each in cluster.to("/v1/jobs")] == ["stale", "linearizable"]


@simulation()
async def test_a_wait_ends_at_its_timeout_after_several_polls(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    handle, loop = await app.client.submit("nobody_runs_this"), asyncio.get_running_loop()
    began_s = loop.time()
    with pytest.raises(ResultTimeout):
        await handle.result(timeout=45)
    assert loop.time() - began_s == pytest.approx(45, abs=0.5)  # in virtual time


@simulation()
async def test_a_purge_in_parts_counts_all_its_jobs(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    parts = [{"cancelled": 5, "more": True}, {"cancelled": 2, "more": False}]

    async def purge_part(request: web.Request) -> web.Response:
        return web.json_response(parts.pop(0))

    cluster.scripted["/v1/queues/mail/purge"] = purge_part
    assert await app.client.queues.purge("mail") == 7


@pytest.mark.parametrize(("limit", "page_limits"), [(None, [None, 500, 500]), (300, [300] * 2)])
@simulation()
async def test_a_long_iteration_reads_large_pages_unless_it_has_a_limit(
    cluster: ObservedCluster, app: Scheduler, limit: int | None, page_limits: list[int | None]
) -> None:
    jobs = await app.submit_many([JobRequest(name="unserved")] * 599)
    with mock.patch.object(Jobs, "list", autospec=True, side_effect=Jobs.list) as read:
        found = [job.id async for job in app.client.jobs.iterate(name="unserved", limit=limit)]
    assert found == [job.id for job in reversed(jobs)]
    assert [call.kwargs["limit"] for call in read.call_args_list] == page_limits
