"""Tests job dependencies, follow-up jobs (`on_success`, `on_failure`) and locks."""

import pytest
from api_fakes import Api, FakeWorker, until

from cluster.machine.stored.jobs import lifecycle


async def finish(api: Api, worker: FakeWorker, job_id: str, **how: object) -> None:
    """Waits until the job runs, and then completes it, or fails it if `error` is given."""
    live = api.node.raft.state.tables.jobs
    await until(lambda: live[int(job_id)].state == lifecycle.RUNNING)
    while not worker.jobs.empty():
        await worker.take()
    verb, body = ("fail", how) if "error" in how else ("complete", how)
    assert (await api("PUT", f"/v1/jobs/{job_id}/{verb}", body)).status == 204


async def status(api: Api, job_id: str) -> tuple[str, str | None]:
    job = await api.get(f"/v1/jobs/{job_id}")
    return job["status"], job["reason"]


async def test_a_job_starts_when_all_it_depends_on_have_completed(api: Api) -> None:
    worker = await api.worker()
    first, second = await api.submit(), await api.submit()
    last = await api.submit(depends_on=[first, int(second)])
    shown = await api.get(f"/v1/jobs/{last}")
    assert (shown["status"], shown["reason"]) == ("pending", "dependencies")
    assert (shown["scheduled_at"], shown["next_run"]) == (None, None)
    await finish(api, worker, first)
    assert await status(api, last) == ("pending", "dependencies")
    await finish(api, worker, second)
    assert [str(job.job_id) for job in await worker.take()] == [last]
    await finish(api, worker, last)
    late = await api.submit(depends_on=[first, last])
    assert [str(job.job_id) for job in await worker.take()] == [late]


async def test_dependents_of_a_failed_job_are_skipped_with_the_root_cause(api: Api) -> None:
    worker = await api.worker()
    first = await api.submit(max_retries=0)
    second = await api.submit(depends_on=[first])
    third = await api.submit(depends_on=[second])
    await finish(api, worker, first, error="no such file", error_type="OSError")
    for job_id in (second, third, await api.submit(depends_on=[third])):
        job = await api.get(f"/v1/jobs/{job_id}")
        assert job["status"] == "skipped"
        assert job["error_message"] == f"job {first} failed: OSError: no such file"
    gone = await api.submit()
    await api("POST", f"/v1/jobs/{gone}/cancel")
    late = await api.get(f"/v1/jobs/{await api.submit(depends_on=[gone])}")
    assert late["error_message"] == f"job {gone} was cancelled: cancelled by a client"


async def test_a_follow_up_job_gets_the_outcome_of_its_parent(api: Api) -> None:
    worker = await api.worker(tasks=("t", "after"))
    after = {"name": "after", "payload": {"order": 7}, "queue": "default"}
    job_id = await api.submit(on_success=after, on_failure={"name": "never"})
    await finish(api, worker, job_id, output={"paid": True})
    (follower,) = await worker.take()
    job = await api.get(f"/v1/jobs/{follower.job_id}")
    assert job["payload"] == {
        "order": 7,
        "job": {
            "id": job_id, "name": "t", "status": "completed", "attempt": 1,
            "error_type": None, "error_message": None, "output": {"paid": True},
        },
    }  # fmt: skip


async def test_a_replayed_dead_letter_is_followed_again(api: Api) -> None:
    worker = await api.worker(tasks=("t", "undo", "after"))
    followers = {"on_success": {"name": "after"}, "on_failure": {"name": "undo"}}
    job_id = await api.submit(max_retries=0, **followers)
    await finish(api, worker, job_id, error="no money")
    (undo,) = await worker.take()
    assert (await api.get(f"/v1/jobs/{undo.job_id}"))["payload"]["job"]["error_message"]
    await api("POST", f"/v1/jobs/{job_id}/retry")
    await finish(api, worker, job_id)
    names = {(await api.get(f"/v1/jobs/{j.job_id}"))["name"] for j in await worker.take()}
    assert names == {"after"}


async def test_a_follow_up_job_may_have_its_own_follow_up_and_timeout(api: Api) -> None:
    last = {"name": "last", "total_timeout_seconds": 9}
    job_id = await api.submit(on_failure={"name": "undo", "on_failure": last})
    await api("POST", f"/v1/jobs/{job_id}/cancel")
    (undo,) = (await api.get("/v1/jobs?name=undo"))["items"]
    await api("POST", f"/v1/jobs/{undo['id']}/cancel")
    (shown,) = (await api.get("/v1/jobs?name=last"))["items"]
    assert (shown["payload"]["job"]["id"], shown["total_timeout_seconds"]) == (undo["id"], 9.0)


async def test_jobs_with_the_same_lock_run_one_after_the_other(api: Api) -> None:
    worker = await api.worker()
    first, second = await api.submit(locks=["db:42"]), await api.submit(locks=["db:42", "tape"])
    assert await status(api, second) == ("pending", "locks")
    held = await api.get("/v1/locks/db:42")
    assert (held["owner"], held["expires_at"]) == (f"job {first}", None)
    taken = await api("POST", "/v1/locks/db:42", {"owner": "ann"})
    assert (taken.status, taken.json["detail"]) == (
        409,
        f"the lock is taken: job {first} has it for as long as that job runs",
    )
    kept = await api("DELETE", f"/v1/locks/db:42?owner=job%20{first}")
    assert (kept.status, kept.code) == (409, "lock_lost")
    await finish(api, worker, first)
    await finish(api, worker, second)
    assert (await api.get("/v1/locks"))["items"] == []


async def test_a_batch_may_mix_jobs_with_and_without_dependencies(api: Api) -> None:
    first = await api.submit()
    jobs = [{"name": "t"}, {"name": "t", "depends_on": [first]}, {"name": "t", "depends_on": []}]
    ids = (await api("POST", "/v1/jobs/batch", {"jobs": jobs})).json["ids"]
    shown = [await status(api, job_id) for job_id in ids]
    assert shown == [
        ("pending", "no_worker"),
        ("pending", "dependencies"),
        ("pending", "no_worker"),
    ]


@pytest.mark.parametrize(
    ("fields", "pointer"),
    [
        ({"depends_on": ["99"]}, "/depends_on/0"),
        ({"depends_on": ["x"]}, "/depends_on/0"),
        ({"on_failure": {}}, "/on_failure/name"),
        ({"on_failure": {"name": "t", "payload": [1]}}, "/on_failure/payload"),
        ({"on_success": {"name": "t", "payload": {"job": 1}}}, "/on_success/payload/job"),
        ({"depends_on": ["7"], "schedule": "* * * * *"}, "/depends_on"),
    ],
)
async def test_bad_links_are_refused_at_their_place(
    api: Api, fields: dict[str, object], pointer: str
) -> None:
    refused = await api("POST", "/v1/jobs", {"name": "t", **fields})
    assert (refused.status, refused.json["errors"][0]["pointer"]) == (422, pointer)


async def test_a_batch_says_which_of_its_jobs_wait_for_unknown_ones(api: Api) -> None:
    known, good = await api.submit(), {"name": "t"}
    linked = [{"name": "t", "depends_on": ids} for ids in ([known], ["98"], [known, "99"])]
    batch = {"jobs": [{"name": 7}, linked[0], linked[1], good, linked[2]]}
    refused = await api("POST", "/v1/jobs/batch", batch)
    assert refused.status == 422
    assert refused.json["errors"] == [
        {"pointer": "/jobs/2/depends_on/0", "detail": "no job has the id 98"},
        {"pointer": "/jobs/4/depends_on/1", "detail": "no job has the id 99"},
    ]
    assert len(api.node.raft.state.tables.jobs) == 1
