"""Tests how the API sets adaptive concurrency limits, and shows their current values."""

from typing import Any

import pytest
from api_fakes import Api, FakeWorker, until
from tenants_rig import Tenants

from cluster.actors.workers.connection_types import AttemptError


async def refuse(api: Api, worker: FakeWorker, count: int, **error: Any) -> list[int]:
    """Fails the first of the worker's new jobs with outage errors, and returns their ids."""
    jobs = []
    while len(jobs) < count:
        jobs += await worker.take()
    del jobs[count:]
    errors = [AttemptError(job.job_id, job.attempt, "ReadTimeout", "", **error) for job in jobs]
    await api.node.registry.fail(worker.id, errors)
    return [job.job_id for job in jobs]


async def test_why_and_the_list_show_the_current_value(api: Api) -> None:
    view = (await api("PATCH", "/v1/tasks/t", {"concurrency": 10, "adaptive": True})).json
    assert (view["concurrency"], view["adaptive"], view["current_concurrency"]) == (10, True, 10)
    worker = await api.worker()
    ids = [await api.submit() for _ in range(11)]
    why = await api.get(f"/v1/jobs/{ids[-1]}/why")
    assert "adaptive concurrency limit of 10, which is its highest value" in why["explanation"]

    await refuse(api, worker, 1)
    why = await api.get(f"/v1/jobs/{ids[-1]}/why")
    assert why["obstacles"][0]["gate"] == "task_limit"
    assert (
        "has an adaptive concurrency limit of 7, which outage errors have lowered from 10, and is "
        "running 9 jobs"
    ) in why["explanation"]
    (listed,) = (await api.get("/v1/tasks?limited=true"))["items"]
    assert (listed["concurrency"], listed["current_concurrency"]) == (10, 7)

    view = (await api("PATCH", "/v1/tasks/t", {"adaptive": False})).json
    assert (view["concurrency"], view["adaptive"], view["current_concurrency"]) == (10, False, None)
    await until(lambda: api.node.raft.state.tables.jobs[int(ids[-1])].attempt)


async def test_the_list_of_keys_has_each_lowered_value_once(api: Api) -> None:
    await api("PUT", "/v1/limits/host", {"concurrency": 10, "adaptive": True})
    await api("PUT", "/v1/limits/host/b", {"concurrency": 5, "adaptive": True})
    worker = await api.worker()
    for host in "aaabbbc":
        await api.submit(keys={"host": host})
    await refuse(api, worker, 7)
    found, cursor = [], ""
    for _ in range(4):
        page = await api.get(f"/v1/limits?limit=1{cursor}")
        found += [(each["value"], each["current_concurrency"]) for each in page["items"]]
        cursor = f"&cursor={page['next_cursor']}"
    assert found == [(None, None), ("a", 1), ("b", 1), ("c", 7)]
    assert page["next_cursor"] is None
    await api("DELETE", "/v1/limits/host")
    assert [each["value"] for each in (await api.get("/v1/limits"))["items"]] == ["b"]


async def test_a_free_retry_waits_as_long_as_the_error_asks(api: Api) -> None:
    await api("PATCH", "/v1/tasks/t", {"concurrency": 2, "adaptive": True})
    worker = await api.worker()
    patient = await api.submit()
    hurried = await api.submit(total_timeout_seconds=30)
    await refuse(api, worker, 2, retry_after_ms=60_000)
    job = api.node.raft.state.tables.jobs[int(patient)]
    assert job.failures == 0
    assert job.run_at_ms - api.node.raft.state.now_ms == pytest.approx(60_000, abs=100)
    late = await api.get(f"/v1/jobs/{hurried}")
    assert (late["status"], late["error_type"]) == ("failed", "ReadTimeout")


async def test_a_tenant_lowers_only_its_own_limit(api: Api, tenants: Tenants) -> None:
    for tenant in ("red", "blue"):
        await tenants(tenant, "PATCH", "/v1/tasks/t", {"concurrency": 10, "adaptive": True})
    worker = await api.worker(queues=("red.default",))
    for _ in range(3):
        await tenants("red", "POST", "/v1/jobs", {"name": "t"})
    await refuse(api, worker, 1)
    assert (await tenants.get("red", "/v1/tasks/t"))["current_concurrency"] == 7
    assert (await tenants.get("blue", "/v1/tasks/t"))["current_concurrency"] == 10


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("PATCH", "/v1/tasks/t", {"adaptive": True}),
        ("PATCH", "/v1/tasks/t", {"adaptive": True, "concurrency": None}),
        ("PUT", "/v1/limits/host", {"adaptive": True, "rate": "1/s"}),
    ],
)
async def test_an_adaptive_limit_needs_a_concurrency(
    api: Api, method: str, path: str, body: Any
) -> None:
    answer = await api(method, path, body)
    assert (answer.status, answer.pointer) == (422, "/adaptive")
    assert "set `concurrency` together with `adaptive`" in answer.raw.decode()
