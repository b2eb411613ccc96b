"""Tests jobs with the same unique key that run in order, or are debounced (`after`)."""

from typing import Any

from api_fakes import Api, FakeWorker

from cluster.actors.workers.connection_types import AttemptError

SECOND_MS = 1_000


async def index(api: Api, version: int, **fields: Any) -> int:
    body = {"name": "t", "unique_key": "page", "on_conflict": "after", "payload": version}
    answer = await api("POST", "/v1/jobs", {**body, **fields})
    assert answer.status in (200, 201), answer.json
    return int(answer.json["job_id"])


async def later(api: Api, seconds: int) -> None:
    """Advances the clock, and writes a log entry so that the replicated time follows."""
    api.node.wall.advance(seconds * SECOND_MS)
    await api("POST", "/v1/events/tick", {})


async def begun(worker: FakeWorker) -> list[tuple[int, bytes]]:
    return [(job.job_id, bytes(job.payload)) for job in await worker.take()]


async def ended(api: Api, worker: FakeWorker, job_id: int, attempt: int = 1) -> None:
    assert await api.node.registry.complete(worker.id, [job_id], [attempt], None, None) == []


async def test_one_runs_and_one_waits(api: Api) -> None:
    worker = await api.worker()
    first = await index(api, 1)
    assert await begun(worker) == [(first, b"1")]
    second = await index(api, 2)
    assert {await index(api, version) for version in (3, 4)} == {second}
    view = await api.get(f"/v1/jobs/{second}")
    assert (view["status"], view["reason"], view["payload"]) == ("pending", "dependencies", 4)
    await ended(api, worker, first)
    assert await begun(worker) == [(second, b"4")]
    await ended(api, worker, second)
    third = await index(api, 5)  # the key is free at once
    assert await begun(worker) == [(third, b"5")]


async def test_a_debounced_job_is_deferred_up_to_its_maximum_delay(api: Api) -> None:
    worker = await api.worker()
    first = await index(api, 0, delay_seconds=5, delay_max_seconds=12)
    for version in range(1, 4):
        await later(api, 3)
        assert worker.jobs.empty()
        assert await index(api, version, delay_seconds=5, delay_max_seconds=12) == first
    await later(api, 3)
    assert await begun(worker) == [(first, b"3")]


async def test_a_waiting_job_of_a_batch_gets_the_newest_payload(api: Api) -> None:
    before = await index(api, 0, unique_key=None, on_conflict="return")
    asked = {"name": "t", "depends_on": [str(before)], "payload": 1}
    jobs = [{**asked, "unique_key": key} for key in ("other", "page")]
    answer = await api("POST", "/v1/jobs/batch", {"jobs": jobs})
    assert answer.status == 201, answer.json
    _, second = map(int, answer.json["ids"])
    assert await index(api, 2, delay_seconds=5) == second
    assert (await api.get(f"/v1/jobs/{second}"))["payload"] == 2


async def test_a_retry_runs_before_the_newer_job(api: Api) -> None:
    worker = await api.worker()
    first = await index(api, 1)
    await worker.take()
    second = await index(api, 2)
    error = AttemptError(first, 1, "ValueError", "no good")
    assert await api.node.registry.fail(worker.id, [error]) == []
    assert await index(api, 3) == second
    await later(api, 5)
    assert await begun(worker) == [(first, b"1")]
    await ended(api, worker, first, 2)
    assert await begun(worker) == [(second, b"3")]


async def test_the_next_job_still_waits_after_the_waiting_job_is_cancelled(api: Api) -> None:
    """It must not run at the same time as the running job."""
    worker = await api.worker()
    first = await index(api, 1)
    await worker.take()
    assert (await api("POST", f"/v1/jobs/{await index(api, 2)}/cancel")).status == 200
    third = await index(api, 3)
    assert (await api.get(f"/v1/jobs/{third}"))["reason"] == "dependencies"
    await ended(api, worker, first)
    assert await begun(worker) == [(third, b"3")]


async def test_the_next_job_waits_until_a_cancelled_job_has_stopped(api: Api) -> None:
    worker = await api.worker()
    first = await index(api, 1)
    await worker.take()
    await api("POST", f"/v1/jobs/{first}/cancel")
    second = await index(api, 2)
    assert (await api.get(f"/v1/jobs/{second}"))["reason"] == "dependencies"
    await api.node.registry.fail(worker.id, [AttemptError(first, 1, "Cancelled", "stopped")])
    assert await begun(worker) == [(second, b"2")]


async def test_debouncing_works_with_locks_but_not_with_dependencies(api: Api) -> None:
    worker = await api.worker()
    first = await index(api, 1, locks=["db"])
    assert await begun(worker) == [(first, b"1")]
    second = await index(api, 2, locks=["db"])
    assert await index(api, 3, locks=["db"]) == second
    await ended(api, worker, first)
    assert await begun(worker) == [(second, b"3")]
    body = {"name": "t", "unique_key": "x", "on_conflict": "after", "depends_on": [str(second)]}
    refused = await api("POST", "/v1/jobs", body)
    assert (refused.status, refused.json["errors"][0]["pointer"]) == (422, "/depends_on")


async def test_in_order_jobs_wait_for_their_predecessor(api: Api) -> None:
    """This holds even if a job in the middle is cancelled. Other keys are not affected."""
    worker = await api.worker()
    ids = [await index(api, version, on_conflict="in_order") for version in range(4)]
    other = await index(api, 9, on_conflict="in_order", unique_key="other")
    assert await begun(worker) == [(ids[0], b"0")]
    assert await begun(worker) == [(other, b"9")]
    why = await api.get(f"/v1/jobs/{ids[1]}/why")
    assert str(ids[0]) in why["explanation"]
    await api("POST", f"/v1/jobs/{ids[1]}/cancel")
    assert (await api.get(f"/v1/jobs/{ids[2]}"))["reason"] == "dependencies"
    for before, after in ((0, 2), (2, 3)):
        await ended(api, worker, ids[before])
        assert await begun(worker) == [(ids[after], b"%d" % after)]
    await ended(api, worker, ids[3])
    last = await index(api, 5, on_conflict="in_order")
    assert await begun(worker) == [(last, b"5")]


async def test_a_dead_letter_blocks_later_jobs_in_strict_order(api: Api) -> None:
    """Jobs from before and after the failure wait until the dead letter completes or is purged."""
    worker, strict = await api.worker(), {"on_conflict": "in_strict_order", "max_retries": 0}
    first, second = [await index(api, version, **strict) for version in (1, 2)]
    await worker.take()
    broken = AttemptError(first, 1, "ValueError", "no good")
    assert await api.node.registry.fail(worker.id, [broken]) == []
    third = await index(api, 3, **strict)
    for job_id in (second, third):
        assert (await api.get(f"/v1/jobs/{job_id}"))["reason"] == "dependencies"
    (obstacle,) = (await api.get(f"/v1/jobs/{second}/why"))["obstacles"]
    assert obstacle["class"] == "yours" and f"{first}, a dead letter" in obstacle["detail"]
    assert (await api("POST", f"/v1/jobs/{first}/retry")).status == 200
    assert await begun(worker) == [(first, b"1")]
    await ended(api, worker, first, 2)
    assert await begun(worker) == [(second, b"2")]
    broken = AttemptError(second, 1, "ValueError", "no good")
    assert await api.node.registry.fail(worker.id, [broken]) == []
    await api("POST", "/v1/dlq/purge", {"ids": [str(second)]})
    await later(api, 1)
    assert await begun(worker) == [(third, b"3")]


async def test_the_queue_timeout_starts_when_the_predecessor_ends(api: Api) -> None:
    worker, waits = await api.worker(), {"on_conflict": "in_order", "queue_timeout_seconds": 5}
    first, second = [await index(api, version, **waits) for version in (1, 2)]
    assert await begun(worker) == [(first, b"1")]
    await later(api, 60)
    await ended(api, worker, first)
    assert await begun(worker) == [(second, b"2")]


async def test_a_debounced_job_does_not_expire_while_it_is_deferred(api: Api) -> None:
    worker, waits = await api.worker(), {"delay_seconds": 5, "queue_timeout_seconds": 3}
    first = await index(api, 0, **waits)
    for version in range(1, 6):
        await later(api, 4)
        assert await index(api, version, **waits) == first
    await later(api, 5)
    assert await begun(worker) == [(first, b"5")]


async def test_a_job_that_has_not_started_gets_the_newest_payload(api: Api) -> None:
    """This holds even if the job is already due and only lacks a worker."""
    first = await index(api, 1)
    assert {await index(api, version) for version in (2, 3)} == {first}
    assert await begun(await api.worker()) == [(first, b"3")]
