"""Tests that a running job can correct its cost under a rate limit, and cancelling by filter."""

from api_fakes import Api
from worker_stream_link import linked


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


async def test_costs_are_corrected_by_a_frame_of_the_jobs_own_worker(api: Api) -> None:
    await api("PUT", "/v1/limits/api", {"rate": "200/d", "burst": 200})
    job = {"keys": {"api": "x"}, "costs": {"api": 100}}
    of_another = int(await api.submit(**job))
    assert len(await (await api.worker(slots=1)).take()) == 1
    async with linked(api) as link:
        assert "costs" in (await link.register(speaks=["costs"]))[4]
        own = int(await api.submit(**job))
        await link.send("credit", 1)
        await link.next()
        waiting = await api.submit(**job)
        assert (await api.get(f"/v1/jobs/{waiting}"))["reason"] == "key_limit"
        await link.send("used", 1, [[own, 1, "api", 0], [of_another, 1, "api", 0], [99, 1, "a", 0]])
        assert await link.next() == ["ack", 1, [of_another, 99]]
        for seq, item in enumerate([[own, 2, "api", 0], [own, 1, "unknown", 0]], 2):
            await link.send("used", seq, [item])
            assert await link.next() == ["ack", seq, [own]]
        await api.submit(**job)
        await link.send("credit", 2)
        assert [item[0] for item in (await link.next())[1]] == [int(waiting)]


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
