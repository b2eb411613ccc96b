"""/v1/scaling: how many workers each pool needs."""

from collections.abc import Sequence

from ...wire.scaling import PoolView, ScalingAnswer
from .base import Resource

__all__ = ["PoolView", "Scaling"]


class Scaling(Resource[PoolView]):
    """Fetches the leader's recommended number of workers for each pool."""

    path, view = "scaling", PoolView

    async def get(
        self,
        pool: str | None = None,
        *,
        target_seconds: float | None = None,
        worker_slots: int | None = None,
        minimum: str | Sequence[str] = (),
        timezone: str | None = None,
    ) -> Sequence[PoolView]:
        """Returns the recommendation for all pools, or for one `pool`.

        Args:
            target_seconds: The longest that a job should wait. Defaults to the cluster's setting.
            worker_slots: The slots per worker to assume for pools that have never had a worker.
            minimum: The least number of workers by time of day, such as "mon-fri 08:00-18:00=5".
            timezone: The time zone of `minimum`. Defaults to UTC.
        """
        params = {"pool": pool, "target_seconds": target_seconds, "worker_slots": worker_slots}
        periods = minimum if isinstance(minimum, str) else ";".join(minimum)
        params |= {"minimum": periods or None, "timezone": timezone}
        return (await self._request(ScalingAnswer, "GET", "/v1/scaling", params=params)).items
