"""Creates load and reads the scaling advice over the API."""

from typing import Any

import pytest
from api_fakes import Api

from cluster.insight.scaling import run_time_estimates


@pytest.fixture(autouse=True)
def two_seconds(monkeypatch: pytest.MonkeyPatch) -> None:
    """Assumes a run time of two seconds for tasks that have no measurements."""
    monkeypatch.setattr(run_time_estimates, "ASSUMED_S", 2.0)


async def scaling(
    api: Api, query: str = "target_seconds=60", after_ms: int = 1_500
) -> dict[str, dict[str, Any]]:
    """Advances the clock past the one-second cache and returns the advice by pool name."""
    api.node.wall.advance(after_ms)
    return {each["pool"]: each for each in (await api.get(f"/v1/scaling?{query}"))["items"]}


async def submit(api: Api, count: int, **fields: Any) -> None:
    jobs = [{"name": "t", **fields}] * count
    assert (await api("POST", "/v1/jobs/batch", jobs)).status < 300
