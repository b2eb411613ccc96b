"""Tests that a running job can correct its cost under a rate limit, and cancelling by filter."""

from __future__ import annotations

from api_fakes import Api


async def test_a_cost_is_corrected(api: Api) -> None:
    worker = await api.worker()
    await api("PUT", "/v1/limits/api", {"rate": "100/h", "burst": 100})
    job = {"keys": {"api": "x"}, "costs": {"api": 100}}
    first, second = await api.submit(**job), await api.submit(**job)
    assert [str(job.job_id) for job in await worker.take()] == [first]
    assert (await api.get(f"/v1/jobs/{second}"))["reason"] == "key_limit"
    wrong = await api("PUT", f"/v1/jobs/{first}/used", {"used": {"tokens": 0}})
    assert (wrong.status, wrong.code) == (422, "validation")
    assert (await api("PUT", f"/v1/jobs/{first}/used", {"used": {"api": 0}})).status == 204
    assert [str(job.job_id) for job in await worker.take()] == [second]
    late = await api("PUT", f"/v1/jobs/{first}/used", {"used": {"api": 1}, "attempt": 9})
    assert (late.status, late.code) == (409, "stale_attempt")


async def test_jobs_are_cancelled_by_schedule_and_age(api: Api) -> None:
    every = {"schedule": "0 0 1 1 *", "name": "t"}
    assert (await api("PUT", "/v1/schedules/yearly", every)).status == 201
    other = await api.submit()
    run = (await api("POST", "/v1/schedules/yearly/trigger")).json["job_id"]
    chosen = {"filter": {"schedule_id": "yearly"}, "dry_run": True}
    tried = (await api("POST", "/v1/jobs/cancel", chosen)).json
    assert tried["items"] == [{"id": str(run), "ok": True, "status": "pending"}]
    assert (await api.get(f"/v1/jobs/{run}"))["status"] == "pending"
    done = (await api("POST", "/v1/jobs/cancel", {**chosen, "dry_run": False})).json
    assert [item["id"] for item in done["items"]] == [str(run)]
    old = {"filter": {"older_than_seconds": 3600}}
    assert (await api("POST", "/v1/jobs/cancel", old)).json["items"] == []
    old["filter"]["older_than_seconds"] = 0
    assert [i["id"] for i in (await api("POST", "/v1/jobs/cancel", old)).json["items"]] == [other]
