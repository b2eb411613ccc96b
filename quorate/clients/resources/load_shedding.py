"""`client.overload`: load shedding on the leader."""

from ...wire.load_shedding import OverloadRequest, OverloadView
from ..transport import Consistency
from .base import Resource

__all__ = ["Overload", "OverloadView"]


class Overload(Resource[OverloadView]):
    """Reads or overrides the leader's load-shedding stage."""

    path, view = "cluster/overload", OverloadView

    async def get(self, *, consistency: Consistency | None = "leader") -> OverloadView:
        """Returns the current load-shedding stage and the work that it reduces."""
        params = {"consistency": consistency}
        return await self._request(OverloadView, "GET", "/v1/cluster/overload", params=params)

    async def set(self, stage: int | None) -> OverloadView:
        """Fixes the stage until the leader changes. None returns to automatic control."""
        return await self._request(
            OverloadView, "POST", "/v1/cluster/overload", OverloadRequest(stage)
        )
