"""`client.forecasts`: predicts when queues drain and whether scheduled runs finish in time."""

from collections.abc import Mapping, Sequence

from ...wire.forecast import ForecastAnswer, ForecastPool, QueueForecast, RunForecast
from .base import Resource

__all__ = ["ForecastAnswer", "ForecastPool", "Forecasts", "QueueForecast", "RunForecast"]

ANSWER_SECONDS = 30.0  # A busy node gives up on a forecast after 20 seconds.


class Forecasts(Resource[ForecastAnswer]):
    """Fetches the cluster's forecast for the next hours."""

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
        """Returns the forecast for the next `hours`, optionally for a what-if scenario.

        Args:
            workers: Assume this total number of workers.
            pools: Assume these numbers of workers, by pool.
            without: Leave out these queues, tasks or schedules, such as "queue:mail".
        """
        params = {
            "hours": hours,
            "workers": workers,
            "pool": [f"{name}={count}" for name, count in (pools or {}).items()],
            "without": list(without),
            "limit": limit,
        }
        return await self._request(
            ForecastAnswer, "GET", "/v1/forecast", params=params, answer_seconds=ANSWER_SECONDS
        )
