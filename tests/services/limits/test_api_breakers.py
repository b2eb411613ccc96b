"""Tests that an open circuit breaker holds jobs back instead of letting them fail."""

import pytest
from api_fakes import Api, FakeWorker

from cluster.actors.workers.connection_types import AttemptError


async def fail(api: Api, worker: FakeWorker, job_id: str, error_type: str) -> None:
    attempt = (await api.get(f"/v1/jobs/{job_id}"))["attempt"]
    error = AttemptError(int(job_id), attempt, error_type, "refused")
    await api.node.registry.fail(worker.id, [error])


async def test_jobs_are_held_back_and_not_failed(api: Api) -> None:
    worker = await api.worker(slots=2)
    said = await api("PATCH", "/v1/tasks/t", {"breaker": 2, "probe_seconds": 5})
    assert (said.json["breaker"], said.json["probe_seconds"]) == (2, 5)
    assert said.json["breaker_opened_at"] is None
    ids = [await api.submit(max_retries=1) for _ in range(4)]
    assert [str((await worker.take())[0].job_id) for _ in range(2)] == ids[:2]
    for job_id in ids[:2]:
        await fail(api, worker, job_id, "requests.ConnectionError")
    api.node.registry.grant(worker.id, 2)
    held = await api.get(f"/v1/jobs/{ids[2]}")
    assert (held["status"], held["reason"]) == ("pending", "breaker_open")
    why = await api.get(f"/v1/jobs/{ids[2]}/why")
    assert (why["obstacles"][0]["gate"], why["obstacles"][0]["class"]) == ("breaker_open", "passes")
    assert "the circuit breaker of t has been open since" in why["explanation"]
    assert why["obstacles"][0]["until"] is not None
    assert [(await api.get(f"/v1/jobs/{i}"))["failures"] for i in ids] == [1, 0, 0, 0]
    closed = await api("POST", "/v1/tasks/t/breaker", {"open": False})
    assert closed.json["breaker_opened_at"] is None
    assert [str(job.job_id) for job in await worker.take()] == ids[2:]


async def test_a_breaker_of_one_key_is_opened_by_hand(api: Api) -> None:
    worker = await api.worker(slots=9)
    opened = await api("POST", "/v1/limits/api/x/breaker", {"open": True, "note": "they said so"})
    assert opened.json["breaker_opened_at"] is not None
    held = await api.submit(keys={"api": "x"})
    free = await api.submit(keys={"api": "y"})
    assert [str(job.job_id) for job in await worker.take()] == [free]
    assert "(they said so)" in (await api.get(f"/v1/jobs/{held}/why"))["explanation"]
    await api("POST", "/v1/limits/api/x/breaker", {"open": False})
    assert [str(job.job_id) for job in await worker.take()] == [held]


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("PATCH", "/v1/tasks/t", {"breaker": 0}),
        ("PATCH", "/v1/tasks/t", {"probe_seconds": 5}),
        ("PATCH", "/v1/queues/q", {"breaker": 5}),
        ("PUT", "/v1/limits/api", {"probe_seconds": 5}),
        ("POST", "/v1/tasks/t/breaker", {}),
    ],
)
async def test_what_makes_no_sense_is_refused(
    api: Api, method: str, path: str, body: object
) -> None:
    assert (await api(method, path, body)).status == 422
    assert (await api.get("/v1/tasks"))["items"] == []


async def test_a_success_resets_the_count_of_failures(api: Api) -> None:
    await api("PATCH", "/v1/tasks/t", {"breaker": 2})
    worker, registry = await api.worker(), api.node.registry

    async def is_open_after(*, succeeds: bool) -> bool:
        job_id = int(await api.submit())
        await worker.take()
        if succeeds:
            await registry.complete(worker.id, [job_id], [1], None, None)
        else:
            await registry.fail(worker.id, [AttemptError(job_id, 1, "ConnectionError", "down")])
        return (await api.get("/v1/tasks/t"))["breaker_opened_at"] is not None

    opened = [await is_open_after(succeeds=each) for each in (False, True, False, False)]
    assert opened == [False, False, False, True]
