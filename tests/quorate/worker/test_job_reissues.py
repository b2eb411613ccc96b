"""Tests when the cluster takes an attempt back, and whether that uses a retry."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest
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
    answer = await ask(cluster, "POST", "/v1/workers", **{"tasks": ["work"], "slots": 99, **fields})
    return f"/v1/workers/{answer['worker_id']}"


async def poll(cluster: ObservedCluster, worker: str) -> list[Any]:
    await ask(cluster, "POST", f"{worker}/heartbeat", running=[])
    return list((await ask(cluster, "POST", f"{worker}/poll", max=99, wait=2))["jobs"])


@pytest.mark.matrix(2)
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


@pytest.mark.slow
@simulation()
async def test_a_dropped_attempt_uses_a_retry(cluster: ObservedCluster) -> None:
    worker, runs = await register(cluster, speaks=[]), 0
    handle = await cluster.app.submit("work", max_retries=3)
    while cluster.status(handle.id) != "failed":
        runs += len(await poll(cluster, worker))
    assert (runs, cluster.job(handle.id)["error_type"]) == (4, "dropped")


@pytest.mark.parametrize("speaks", [["all_reports"], None], ids=str)
@simulation()
async def test_a_lost_poll_response_uses_no_retry(cluster: ObservedCluster, speaks: Any) -> None:
    worker = await register(cluster, speaks=speaks)
    handle = await cluster.app.submit("work", max_retries=0, timeout=1)
    assert await poll(cluster, worker)
    while not (jobs := await poll(cluster, worker)):
        assert cluster.status(handle.id) != "failed"
    assert (jobs[0]["attempt"], jobs[0]["failures"]) == (2, 0)


@pytest.mark.slow
@pytest.mark.parametrize("is_deployed", [False, True])
@simulation()
async def test_releases_are_bounded_except_in_deployments(
    cluster: ObservedCluster, is_deployed: bool
) -> None:
    worker = await register(cluster, speaks=[])
    handle = await cluster.app.submit("work", max_retries=0)
    for _ in range(RELEASES_MAX + 1):
        (job,) = await poll(cluster, worker)
        await ask(cluster, "PUT", f"/v1/jobs/{handle.id}/release", attempt=job["attempt"])
        if is_deployed:
            await ask(cluster, "DELETE", worker)
            worker = await register(cluster, speaks=[])
    job = cluster.job(handle.id)
    expected = ("pending", None) if is_deployed else ("failed", "released_too_often")
    assert (job["status"], job["error_type"]) == expected


@pytest.mark.slow
@simulation()
async def test_an_undeclared_worker_may_release_a_job_without_limit(
    cluster: ObservedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    worker = await register(cluster)
    handle = await cluster.app.submit("work", max_retries=0)
    for _ in range(RELEASES_MAX + 2):
        (job,) = await poll(cluster, worker)
        await ask(cluster, "PUT", f"/v1/jobs/{handle.id}/release", attempt=job["attempt"])
    assert cluster.status(handle.id) == "pending"
    assert caplog.text.count("keeps releasing") == 1


@pytest.mark.slow
@simulation()
async def test_a_job_that_an_undeclared_worker_keeps_dropping_fails(
    cluster: ObservedCluster,
) -> None:
    worker = await register(cluster)
    handle = await cluster.app.submit("work", max_retries=0)
    runs = sum([len(await poll(cluster, worker)) for _ in range(8 * RELEASES_MAX)])
    assert (runs, cluster.job(handle.id)["error_type"]) == (RELEASES_MAX + 1, "released_too_often")


@simulation(encryption_key="ab" * 32)
async def test_an_undeclared_worker_gets_secrets_unless_a_declared_worker_can_resolve_them(
    cluster: ObservedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    await cluster.app.client.secrets.set("stripe", "sk_12345678")
    worker = await register(cluster)
    await register(cluster, speaks=["secrets"], tasks=["other"])
    for _ in range(2):
        handle = await cluster.app.submit("work", [Secret("stripe")])
        assert len(await poll(cluster, worker)) == 1
        answer = await ask(cluster, "POST", f"/v1/jobs/{handle.id}/secrets", attempt=1)
        assert answer["values"] == {"stripe": "sk_12345678"}
    assert caplog.text.count("gets jobs with secrets") == 1
    assert (await ask(cluster, "GET", worker))["labels"] == {}
    declared = await register(cluster, speaks=["secrets"])
    await cluster.app.submit("work", [Secret("stripe")])
    assert (len(await poll(cluster, worker)), len(await poll(cluster, declared))) == (0, 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "needs", "other"),
    [
        (Secret("stripe"), "secrets", "stored"),
        ("secret://stripe", "secrets", "stored"),
        (STORED, "stored", "secrets"),
    ],
    ids=["secret", "text reference", "stored"],  # The text of a Secret is random.
)
@simulation(nodes=3, encryption_key="ab" * 32)
async def test_a_job_waits_for_a_worker_that_can_resolve_its_payload(
    cluster: ObservedCluster, value: Any, needs: str, other: str
) -> None:
    await cluster.app.client.secrets.set("stripe", "sk_12345678")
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
async def test_one_job_of_a_batch_is_withheld_for_a_python_worker_of_an_earlier_release(
    cluster: ObservedCluster,
) -> None:
    worker = await register(cluster)
    jobs = [{"name": "work", "payload": [value]} for value in (*range(80), STORED)]
    await ask(cluster, "POST", "/v1/jobs/batch", jobs=jobs)
    assert len(await poll(cluster, worker)) == 80
    (job,) = await poll(cluster, await register(cluster, tasks=["simulate", "work"]))
    assert job["payload"] == [STORED]


@simulation()
async def test_a_job_without_room_for_another_requirement_fails(cluster: ObservedCluster) -> None:
    avoids = {f"label{number}": "x" for number in range(20)}
    handle = await cluster.app.submit("work", [STORED], avoids=avoids)
    assert await poll(cluster, await register(cluster)) == []
    assert cluster.job(handle.id)["error_type"] == "no_worker"
