"""/v1/forecast: when queues are empty, and whether what runs regularly ends in time."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from ...wire.forecast import ForecastAnswer, ForecastPool, QueueForecast, RunForecast
from .base import Resource

__all__ = ["ForecastAnswer", "ForecastPool", "Forecasts", "QueueForecast", "RunForecast"]

ANSWER_SECONDS = 30.0  # a busy node takes up to 20 for a forecast, and then says so


class Forecasts(Resource[ForecastAnswer]):
    """What the cluster expects of the next hours."""

    path, view = "forecast", ForecastAnswer

    async def get(
        self,
        hours: float = 12,
        *,
        workers: int | None = None,
        pools: Mapping[str, int] | None = None,
        without: Sequence[str] = (),
        limit: int = 100,
    ) -> ForecastAnswer:
        """With so many `workers` in all or in some `pools`, and `without` a queue, task or schedule
        (`queue:mail`)."""
        asked = {
            "hours": hours,
            "workers": workers,
            "pool": [f"{name}={count}" for name, count in (pools or {}).items()],
            "without": list(without),
            "limit": limit,
        }
        return await self._ask(
            ForecastAnswer, "GET", "/v1/forecast", params=asked, answer_seconds=ANSWER_SECONDS
        )
