"""/v1/scaling: how many workers each pool needs."""

from __future__ import annotations

from collections.abc import Sequence

from ...wire.scaling import PoolView, ScalingAnswer
from .base import Resource

__all__ = ["PoolView", "Scaling"]


class Scaling(Resource[PoolView]):
    """As the leader sees it."""

    path, view = "scaling", PoolView

    async def get(
        self,
        pool: str | None = None,
        *,
        target_seconds: float | None = None,
        worker_slots: int | None = None,
    ) -> Sequence[PoolView]:
        """All pools, or one. No job shall wait for longer than the target, which the cluster has a
        setting for. `worker_slots`: of a worker, for pools that have never had one."""
        asked = {"pool": pool, "target_seconds": target_seconds, "worker_slots": worker_slots}
        return (await self._ask(ScalingAnswer, "GET", "/v1/scaling", params=asked)).items
