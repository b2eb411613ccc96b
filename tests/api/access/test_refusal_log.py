"""Requests that get 401 or 403 reach the node's log at a bounded rate."""

import asyncio
import logging

import pytest
from tenants_rig import Tenants

from cluster.api.auth import refusal_log


async def test_a_flood_of_refusals_is_counted_and_hides_no_other_caller(
    tenants: Tenants, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(refusal_log, "LINES_MAX", 2)
    caplog.set_level(logging.INFO, "quorate.access")
    red_id = tenants.keys["red"]["Authorization"].split("_")[1]
    for _ in range(2):
        caplog.clear()
        for number in range(30):
            await tenants.api("GET", f"/v1/jobs/{number}?wait=1")
        await tenants("red", "GET", "/v1/cluster/log")
        await tenants("blue", "GET", "/v1/cluster/log")
        await tenants("blue", "GET", "/v1/jobs/1")
        await asyncio.sleep(refusal_log.WINDOW_S + 1)
        first, second, summary = [text for text in caplog.messages if text.startswith("refused")]
        assert first == "refused GET /v1/jobs/{job_id} from 127.0.0.1 with 401, key id: none"
        assert second == f"refused GET /v1/cluster/log from 127.0.0.1 with 403, key id: {red_id}"
        assert summary.startswith("refused 30 more requests")
