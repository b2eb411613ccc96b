"""Tests that an overloaded cluster holds back low-priority jobs, and finally refuses new jobs."""

from __future__ import annotations

import pytest
from api_fakes import Api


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
