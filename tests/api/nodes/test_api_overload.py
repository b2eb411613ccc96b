"""Tests that an overloaded cluster holds back low-priority jobs, and finally refuses new jobs."""

from unittest.mock import patch

import pytest
from api_fakes import Api

from cluster.services.nodes.cluster_status_and_leadership import FRESH_PER_WINDOW, WINDOW_MS


async def test_overload_stages_hold_back_and_then_refuse_jobs(api: Api) -> None:
    worker = await api.worker()
    assert (await api.get("/v1/cluster/overload"))["text"] == "everything runs"
    assert (await api("POST", "/v1/cluster/overload", {"stage": 1})).json["forced"] is True
    late, urgent = await api.submit(priority=8), await api.submit(priority=7)
    assert [str(job.job_id) for job in await worker.take()] == [urgent]
    why = await api.get(f"/v1/jobs/{late}/why")
    assert [(each["gate"], each["class"]) for each in why["obstacles"]] == [
        ("overload", "operator")
    ]
    assert why["estimated_start"] is None
    full = await api("POST", "/v1/cluster/overload", {"stage": 3})
    assert full.json["text"].endswith("new jobs are refused")
    refused = await api("POST", "/v1/jobs", {"name": "t"})
    assert (refused.status, refused.code, refused.headers["Retry-After"]) == (429, "too_busy", "5")
    batch = await api("POST", "/v1/jobs/batch", [{"name": "t"}])
    assert (batch.status, batch.code) == (429, "too_busy")
    assert "is overloaded" in (await api.get("/readyz?verbose"))["warnings"][-1]
    assert (await api("POST", "/v1/cluster/overload", {"stage": None})).json["stage"] == 0
    assert [str(job.job_id) for job in await worker.take()] == [late]


@pytest.mark.parametrize("body", [{}, {"stage": 4}, {"stage": -1}, {"stage": "auto"}])
async def test_an_invalid_stage_is_refused(api: Api, body: object) -> None:
    assert (await api("POST", "/v1/cluster/overload", body)).status == 422


async def test_a_saturated_loop_is_reported_and_refuses_nothing(api: Api) -> None:
    api.node.parts.vitals.loop.busy.share = 0.97
    status = await api.get("/v1/cluster")
    assert status["loop_busy_ratio"] == 0.97
    assert status["ready"]
    assert "the event loop is saturated (97% busy)" in status["warnings"][-1]
    worker = await api.worker()
    job_id = await api.submit(priority=10)
    assert [str(job.job_id) for job in await worker.take()] == [job_id]


async def test_a_crowd_shares_the_clusters_status_until_it_changes(api: Api) -> None:
    busy = api.node.parts.vitals.loop.busy

    async def is_fresh(query: str = "") -> bool:
        busy.share += 0.001
        return bool((await api.get(f"/v1/cluster{query}"))["loop_busy_ratio"] == busy.share)

    with patch.object(api.node.parts.clock, "monotonic_ms", return_value=0) as clock:
        for _ in range(FRESH_PER_WINDOW):
            assert await is_fresh()
        assert not await is_fresh()
        assert await is_fresh("?consistency=leader")
        await api.submit()
        assert await is_fresh()
        assert not await is_fresh()
        clock.return_value = WINDOW_MS
        assert await is_fresh()
