"""Tests that /v1/jobs/{id}/why names every reason why a job waits, and what would help."""

from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
from api_fakes import Api

from cluster import machine
from cluster.services.why.why_waiting import STORED_ERRORS


async def why(api: Api, job_id: str) -> dict[str, Any]:
    answer: dict[str, Any] = await api.get(f"/v1/jobs/{job_id}/why")
    return answer


async def causes(api: Api, job_id: str) -> dict[str, tuple[str, str]]:
    told = (await why(api, job_id))["obstacles"]
    return {each["gate"]: (each["class"], each["detail"]) for each in told}


async def test_every_obstacle_is_named_with_what_helps(api: Api) -> None:
    worker = await api.worker(slots=2, queues=("default", "q"), tasks=("t", "send_mail"))
    await api("PATCH", "/v1/queues/q", {"paused": True, "note": "disk full"})
    await api("PATCH", "/v1/tasks/t", {"concurrency": 1})
    await api("PUT", "/v1/limits/customer", {"rate": "1/h"})
    first = await api.submit(keys={"customer": "a"})
    await worker.take()
    held = await causes(api, await api.submit(queue="q", keys={"customer": "a"}))
    assert list(held) == ["queue_paused", "task_limit", "key_limit"]
    assert held["queue_paused"][0] == "operator"
    assert held["queue_paused"][1].endswith(": disk full")
    assert held["task_limit"] == (
        "passes",
        "task t has a concurrency limit of 1, and is running 1 job",
    )
    assert held["key_limit"][1].startswith(
        "customer a has a rate limit of 1/h: the next start is at 2"
    )
    ran = await why(api, first)
    assert (ran["status"], ran["obstacles"], ran["position"]) == ("running", [], None)
    assert ran["explanation"].startswith("attempt 1 started at 2")
    later = await causes(api, await api.submit(delay_seconds=60))
    assert list(later) == ["scheduled"]  # the limit may be free by then
    follower = await api.submit(name="send_mail", depends_on=[first])
    waits = (await causes(api, follower))["dependencies"]
    assert waits == ("passes", f"it waits for the end of jobs {first}")


async def test_the_nearest_miss_among_workers_is_named(api: Api) -> None:
    worker = await api.worker(queues=("mail",), tasks=("send_mail",))
    typo = await causes(api, await api.submit(name="send_mial", queue="mail"))
    assert typo["no_worker"][0] == "yours"
    assert typo["no_worker"][1].endswith("did you mean send_mail?")
    elsewhere = await causes(api, await api.submit(name="send_mail", queue="mails"))
    assert elsewhere["no_worker"] == (
        "operator",
        f"no worker serves queue mails and runs send_mail; w{worker.id} (fake) runs send_mail, but "
        "serves only mail",
    )


async def test_a_possibly_renamed_task_gets_a_hint(api: Api) -> None:
    job = await api.submit(name="send", queue="mail")
    api.node.wall.advance(5_000)
    worker = await api.worker(queues=("mail",), tasks=("deliver",))
    assert (await causes(api, job))["no_worker"] == (
        "operator",
        "no worker serves queue mail and runs send; if its task was renamed, declare it with "
        f"@app.task(name='send') to run these jobs; w{worker.id} (fake) serves queue mail, but has "
        "no task send",
    )


async def test_work_for_an_engine_names_the_flag_that_workers_need(api: Api) -> None:
    job = await api.submit(name="container", queue="mail")
    api.node.wall.advance(5_000)
    worker = await api.worker(queues=("mail",), tasks=("send_mail",))
    assert (await causes(api, job))["no_worker"] == (
        "operator",
        "no worker serves queue mail and runs container, which needs a worker started with "
        f"--containers; w{worker.id} (fake) serves queue mail, but has no task container",
    )


async def test_a_job_waits_for_returning_workers(api: Api) -> None:
    api.node.parts.registry.returning.expect(range(1_000))
    await api.worker()
    told = await why(api, await api.submit())
    assert [each["gate"] for each in told["obstacles"]] == ["workers_returning"]


async def test_a_job_in_line_knows_its_place(api: Api) -> None:
    worker = await api.worker(slots=4)
    for _ in range(4):
        await api.submit()
        await worker.take()
    ids = (await api("POST", "/v1/jobs/batch", [{"name": "t"}] * 20)).json["ids"]
    urgent = await api.submit(priority=1)
    told = await why(api, ids[9])
    assert [each["gate"] for each in told["obstacles"]] == ["position", "no_slot"]
    assert told["position"] == 10
    assert told["estimated_start"]["p50"] < told["estimated_start"]["p90"]
    assert (await why(api, urgent))["position"] == 0


async def test_a_kept_place_is_named_with_its_job(api: Api) -> None:
    worker = await api.worker(slots=8)
    for key in ("api", "db"):
        await api("PUT", f"/v1/limits/{key}", {"concurrency": 1})
    await api.submit(keys={"api": "x", "db": "x"})
    await worker.take()
    urgent = await api.submit(keys={"api": "x", "db": "x"}, priority=1)
    await api.submit()
    await worker.take()
    await api("PUT", "/v1/limits/api", {"concurrency": 2})
    await api.submit(keys={"api": "x"})
    await worker.take()
    await api("PUT", "/v1/limits/db", {"concurrency": 2})
    later = await api.submit(keys={"db": "x"})
    await api.submit()
    await worker.take()
    text = (
        "the last free place of db x is reserved for {}, "
        "so that later jobs do not keep overtaking it"
    )
    assert (await causes(api, later))["kept_place"] == ("passes", text.format(f"job {urgent}"))
    assert (await causes(api, urgent))["kept_place"] == ("passes", text.format("this job"))


async def test_an_unknown_job_is_refused(api: Api) -> None:
    assert (await api("GET", "/v1/jobs/99/why")).code == "unknown_job"


async def test_a_job_that_needs_a_lock_names_who_has_it(api: Api) -> None:
    await api.worker()
    await api("POST", "/v1/locks/db", {"owner": "ann", "ttl_seconds": 60})
    held = await causes(api, await api.submit(locks=["db"]))
    assert held == {"locks": ("passes", "lock db is held by ann")}


async def test_a_job_that_began_late_says_what_held_it(api: Api) -> None:
    worker = await api.worker(queues=("q",))
    other = await api.submit(queue="q")
    await worker.take()
    assert (await why(api, other))["explanation"].endswith(
        "which takes queue q, 0 s after it was due"
    )

    async def late(shut: tuple[str, str, Any], opened: tuple[str, str, Any], **fields: Any) -> str:
        assert (await api(*shut)).status < 300
        job_id = await api.submit(queue="q", **fields)
        api.node.wall.advance(7_000)
        assert (await api(*opened)).status < 300
        assert [str(job.job_id) for job in await worker.take()] == [job_id]
        told: str = (await why(api, job_id))["explanation"]
        return told.partition(" s after it was due; ")[2]

    resumed = {"paused": False}
    queue, task, key = "/v1/queues/q", "/v1/tasks/t", "/v1/limits/customer/a"
    keys = {"customer": "a"}
    told = await late(
        ("PATCH", queue, {"paused": True, "note": "full"}), ("PATCH", queue, resumed), keys=keys
    )
    assert told.startswith("queue q was paused until 2") and told.endswith(": full")
    told = await late(
        ("PATCH", "/v1/queues/*", {"paused": True}), ("PATCH", "/v1/queues/*", resumed)
    )
    assert told.startswith("everything was paused until 2")
    told = await late(("PATCH", task, {"paused": True}), ("PATCH", task, resumed))
    assert told.startswith("task t was paused until 2")
    told = await late(("POST", f"{key}/pause", {}), ("POST", f"{key}/resume", {}), keys=keys)
    assert told.startswith("customer a was paused until 2")
    told = await late(("PATCH", task, {"concurrency": 1}), ("PATCH", task, {"concurrency": 20}))
    assert told == (
        "it waited for a free slot behind other jobs, or for room under a limit: "
        "task t 20 at a time"
    )
    down, up = {"open": True, "note": "they told us"}, {"open": False}
    told = await late(("POST", f"{task}/breaker", down), ("POST", f"{task}/breaker", up))
    assert told.startswith("t was blocked by its circuit breaker until 2")
    assert told.endswith(": they told us")


async def test_a_job_that_waited_for_its_worker_says_so(api: Api) -> None:
    job_id = await api.submit(queue="q")
    api.node.wall.advance(7_000)
    await (worker := await api.worker(queues=("q",))).take()
    told = (await why(api, job_id))["explanation"]
    assert f"; w{worker.id} (fake) joined only at 2" in told


async def estimated_s(api: Api, job_id: str) -> float:
    """Returns the median estimate of the seconds until the job starts."""
    told = (await why(api, job_id))["estimated_start"]["p50"]
    return datetime.fromisoformat(told).timestamp() - api.node.wall.now_ms() / 1000


async def run_for(api: Api, seconds: int, slots: int) -> None:
    """Runs a worker for `seconds` seconds, during which each job takes one second."""
    worker = await api.worker(slots=slots)
    for _ in range(seconds):
        jobs = await worker.take()
        while not worker.jobs.empty():
            jobs += await worker.take()
        api.node.wall.advance(1_000)
        ids, attempts = [job.job_id for job in jobs], [job.attempt for job in jobs]
        await api.node.registry.complete(worker.id, ids, attempts, None, None)
        api.node.registry.grant(worker.id, len(ids))
    await worker.take()  # so that jobs are running when the test asks for an estimate


async def test_a_burst_after_idle_hours_is_estimated_by_what_has_run_of_it(api: Api) -> None:
    ids = (await api("POST", "/v1/jobs/batch", [{"name": "t"}] * 30)).json["ids"]
    await run_for(api, 10, slots=1)
    assert await estimated_s(api, ids[-1]) == pytest.approx(19, abs=3)


async def test_an_estimate_heeds_the_limits_of_keys(api: Api) -> None:
    await api("PUT", "/v1/limits/customer/a", {"concurrency": 1})
    await api("PUT", "/v1/limits/customer/b", {"rate": "1/m"})
    who = ["a"] * 20 + ["b"] * 10 + ["c"] * 200
    jobs = [{"name": "t", "keys": {"customer": name}} for name in who]
    ids = (await api("POST", "/v1/jobs/batch", jobs)).json["ids"]
    await run_for(api, 10, slots=5)
    assert await estimated_s(api, ids[19]) == pytest.approx(9, abs=3)  # one a second, not five
    assert await estimated_s(api, ids[29]) == pytest.approx(9 * 60 - 10, abs=3)


async def test_a_terse_stored_error_is_explained(api: Api) -> None:
    job_id = await api.submit(queue_timeout_seconds=5)
    api.node.wall.advance(6_000)
    await api.submit()  # The next log entry fires the timer.
    assert (await why(api, job_id))["explanation"] == (
        "it never started: nobody started it before expires_at "
        "(no worker started the job before its start deadline)"
    )


@pytest.mark.parametrize("stored", STORED_ERRORS)
def test_each_explained_error_is_one_that_the_state_machine_stores(stored: str) -> None:
    sources = Path(machine.__file__).parent.rglob("*.py")
    assert any(f'"{stored}"' in source.read_text() for source in sources)
