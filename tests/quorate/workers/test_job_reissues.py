"""Tests when the cluster takes an attempt back, and whether that uses a retry."""

import asyncio
import json
from typing import Any

import aiohttp
import pytest
from msgspec import msgpack
from observed_nodes import ObservedCluster, simulation

from cluster.actors.workers.release_limit import RELEASES_MAX
from quorate import Secret

STORED = {"$stored": f"s3://bucket/17-1-{'a' * 32}.json", "bytes": 300_000}


async def ask(cluster: ObservedCluster, method: str, path: str, **body: Any) -> Any:
    encoded = json.dumps(body).encode() if body else None
    answer = await cluster.app.client.transport.request(method, path, encoded)
    return json.loads(answer.body or b"null")


async def register(cluster: ObservedCluster, **fields: Any) -> str:
    """Registers a polling worker that the test plays, and returns its path."""
    offer = {"tasks": ["work"], "slots": 99, "speaks": [], **fields}
    answer = await ask(cluster, "POST", "/v1/workers", **offer)
    return f"/v1/workers/{answer['worker_id']}"


async def poll(cluster: ObservedCluster, worker: str) -> list[Any]:
    await ask(cluster, "POST", f"{worker}/heartbeat", running=[])
    return list((await ask(cluster, "POST", f"{worker}/poll", max=99, wait=2))["jobs"])


@pytest.mark.parametrize("protocol", ["stream", "poll"])
@pytest.mark.parametrize("stall_seconds", [8, 15, 25])
@simulation()
async def test_a_timeout_counts_from_the_delivery(
    cluster: ObservedCluster, protocol: str, stall_seconds: int
) -> None:
    starts = []

    @cluster.app.task(name="work", timeout=5, max_retries=0)
    async def work(number: int) -> None:
        starts.append(number)
        await asyncio.sleep(4)

    await cluster.start_worker(protocol=protocol)
    await work.submit(1)
    await asyncio.sleep(1)
    cluster.stall_commits(stall_seconds)
    await asyncio.gather(work.submit(2), asyncio.sleep(stall_seconds + 1), return_exceptions=True)
    assert [(await cluster.finished(job_id))["status"] for job_id in (1, 2)] == ["completed"] * 2
    assert starts == [1, 2]


@simulation()
async def test_a_dropped_attempt_uses_a_retry(cluster: ObservedCluster) -> None:
    worker, runs = await register(cluster), 0
    handle = await cluster.app.submit("work", max_retries=3)
    while cluster.status(handle.id) != "failed":
        runs += len(await poll(cluster, worker))
    assert (runs, cluster.job(handle.id)["error_type"]) == (4, "dropped")


@simulation()
async def test_a_lost_poll_response_uses_no_retry(cluster: ObservedCluster) -> None:
    worker = await register(cluster, speaks=["all_reports"])
    handle = await cluster.app.submit("work", max_retries=0, timeout=1)
    assert await poll(cluster, worker)
    while not (jobs := await poll(cluster, worker)):
        assert cluster.status(handle.id) != "failed"
    assert (jobs[0]["attempt"], jobs[0]["failures"]) == (2, 0)


async def heartbeat(cluster: ObservedCluster, worker: str, job: Any) -> Any:
    """Sends a heartbeat that lists the job as running."""
    running = [{"job_id": job["job_id"], "attempt": job["attempt"]}]
    return await ask(cluster, "POST", f"{worker}/heartbeat", running=running)


async def runs_until_the_end(cluster: ObservedCluster, worker: str, job_id: str) -> int:
    """Lists each attempt in one heartbeat and then drops it. Returns the number of attempts."""
    runs = 0
    while cluster.status(job_id) != "failed" and runs < 5:
        for job in await poll(cluster, worker):
            await heartbeat(cluster, worker, job)
            runs += 1
    return runs


@pytest.mark.parametrize("max_retries", [0, 2])
@simulation()
async def test_an_attempt_that_a_worker_lists_and_then_drops_uses_a_retry(
    cluster: ObservedCluster, max_retries: int
) -> None:
    worker = await register(cluster)
    handle = await cluster.app.submit("work", max_retries=max_retries)
    assert await runs_until_the_end(cluster, worker, handle.id) == max_retries + 1
    assert cluster.job(handle.id)["error_type"] == "dropped"


@pytest.mark.parametrize("is_listed_again", [False, True])
@simulation(nodes=3)
async def test_a_new_leader_blames_only_an_attempt_that_was_listed_to_it(
    cluster: ObservedCluster, is_listed_again: bool
) -> None:
    """Heartbeats are not replicated, so the new leader cannot rule out a lost poll response."""
    worker = await register(cluster)
    handle = await cluster.app.submit("work", max_retries=0)
    (job,) = await poll(cluster, worker)
    await heartbeat(cluster, worker, job)
    await cluster.move_leader(1)
    if is_listed_again:
        await heartbeat(cluster, worker, job)
    further_runs = await runs_until_the_end(cluster, worker, handle.id)
    assert further_runs == (0 if is_listed_again else 1)
    assert cluster.job(handle.id)["error_type"] == "dropped"


@simulation()
async def test_an_attempt_that_a_returning_worker_lists_and_then_drops_uses_a_retry(
    cluster: ObservedCluster,
) -> None:
    lost = await register(cluster)
    handle = await cluster.app.submit("work", max_retries=1)
    (job,) = await poll(cluster, lost)
    await cluster.until(lambda: not cluster.workers)
    running = [{"job_id": job["job_id"], "attempt": job["attempt"]}]
    worker = await register(cluster, lost_as=lost.rpartition("/")[2], running=running)
    assert cluster.status(handle.id) == "running"
    assert await runs_until_the_end(cluster, worker, handle.id) == 1


@simulation()
async def test_a_worker_that_obeys_a_cancellation_has_dropped_nothing(
    cluster: ObservedCluster,
) -> None:
    worker = await register(cluster)
    handle = await cluster.app.submit("work")
    (job,) = await poll(cluster, worker)
    for _ in range(3):  # longer than a TTL
        await asyncio.sleep(4)
        await heartbeat(cluster, worker, job)
    await handle.cancel()
    assert (await heartbeat(cluster, worker, job))["cancel"]
    assert await poll(cluster, worker) == []
    assert cluster.status(handle.id) == "cancelled"
    assert not cluster.leader.registry.held_attempts(*cluster.workers)
    assert not cluster.leader.registry.completions.failures


@pytest.mark.parametrize("max_retries", [0, 2])
@simulation()
async def test_an_attempt_that_a_stream_worker_omits_when_it_reconnects_uses_no_retry(
    cluster: ObservedCluster, max_retries: int
) -> None:
    """The stream has no list in its heartbeats, and an omission is its way to return a job."""
    handle = await cluster.app.submit("work", max_retries=max_retries)
    offer: dict[str, Any] = {"name": "w", "slots": 1, "queues": ["default"], "tasks": ["work"]}
    offer["speaks"] = ["all_reports"]
    async with aiohttp.ClientSession(cluster.urls[0]) as session:

        async def connect(**fields: Any) -> tuple[aiohttp.ClientWebSocketResponse, str]:
            socket = await session.ws_connect(
                "/v1/workers/stream", protocols=["quorate.msgpack.v1"]
            )
            await socket.send_bytes(msgpack.encode(["register", offer | fields]))
            return socket, msgpack.decode(await socket.receive_bytes())[1]

        socket, worker_id = await connect()
        await socket.send_bytes(msgpack.encode(["credit", 1]))
        await cluster.until_running(handle)
        await connect(worker_id=worker_id, running=[[int(handle.id), 1]])
        assert cluster.status(handle.id) == "running"
        await connect(worker_id=worker_id, running=[])
    job = cluster.job(handle.id)
    assert (job["status"], job["failures"]) == ("pending", 0)


@pytest.mark.parametrize("is_deployed", [False, True])
@simulation()
async def test_releases_are_bounded_except_in_deployments(
    cluster: ObservedCluster, is_deployed: bool
) -> None:
    worker = await register(cluster)
    handle = await cluster.app.submit("work", max_retries=0)
    for _ in range(RELEASES_MAX + 1):
        (job,) = await poll(cluster, worker)
        await ask(cluster, "PUT", f"/v1/jobs/{handle.id}/release", attempt=job["attempt"])
        if is_deployed:
            await ask(cluster, "DELETE", worker)
            worker = await register(cluster)
    job = cluster.job(handle.id)
    expected = ("pending", None) if is_deployed else ("failed", "released_too_often")
    assert (job["status"], job["error_type"]) == expected


@pytest.mark.parametrize(
    ("value", "needs", "other"),
    [
        (Secret("stripe"), "secrets", "stored"),
        (STORED, "stored", "secrets"),
    ],
    ids=["secret", "stored"],  # The text of a Secret is random.
)
@simulation(nodes=3, encryption_key="ab" * 32)
async def test_a_job_waits_for_a_worker_that_can_resolve_its_payload(
    cluster: ObservedCluster, value: Any, needs: str, other: str
) -> None:
    await cluster.app.client.secrets.set("stripe", "sk_12345678", tasks=["*"])
    worker = await register(cluster, speaks=[other], labels={"zone": "eu"})
    await cluster.move_leader(1)
    handle = await cluster.app.submit("work", {"token": value}, max_retries=0, keys={"a": "b"})
    plain = await cluster.app.submit("work", {"token": "none"})
    assert [job["job_id"] for job in await poll(cluster, worker)] == [plain.id]
    assert await poll(cluster, worker) == []
    why = await ask(cluster, "GET", f"/v1/jobs/{handle.id}/why")
    assert f'"{needs}" in `speaks`' in why["obstacles"][0]["detail"]
    assert (await ask(cluster, "GET", worker))["labels"] == {"zone": "eu"}
    (job,) = await poll(cluster, await register(cluster, speaks=[needs]))
    assert (job["job_id"], job["attempt"], job["failures"]) == (handle.id, 2, 0)
    assert cluster.job(handle.id)["keys"] == {"a": "b"}


@simulation()
async def test_one_job_of_a_batch_is_withheld_from_a_worker_that_cannot_resolve_it(
    cluster: ObservedCluster,
) -> None:
    worker = await register(cluster)
    jobs = [{"name": "work", "payload": [value]} for value in (*range(80), STORED)]
    await ask(cluster, "POST", "/v1/jobs/batch", jobs=jobs)
    assert len(await poll(cluster, worker)) == 80
    (job,) = await poll(cluster, await register(cluster, speaks=["stored"]))
    assert job["payload"] == [STORED]


@simulation()
async def test_a_job_without_room_for_another_requirement_fails(cluster: ObservedCluster) -> None:
    avoids = {f"label{number}": "x" for number in range(20)}
    handle = await cluster.app.submit("work", [STORED], avoids=avoids)
    assert await poll(cluster, await register(cluster)) == []
    assert cluster.job(handle.id)["error_type"] == "no_worker"
