"""/v1/cluster/overload: what the leader does less of when it has too much to do."""

from __future__ import annotations

from ...wire.overload import OverloadRequest, OverloadView
from ..transport import Consistency
from .base import Resource

__all__ = ["Overload", "OverloadView"]


class Overload(Resource[OverloadView]):
    """The leader's."""

    path, view = "cluster/overload", OverloadView

    async def get(self, *, consistency: Consistency | None = "leader") -> OverloadView:
        """What it does less of now."""
        params = {"consistency": consistency}
        return await self._ask(OverloadView, "GET", "/v1/cluster/overload", params=params)

    async def set(self, stage: int | None) -> OverloadView:
        """Holds until another node leads; None: what is measured decides again."""
        return await self._ask(OverloadView, "POST", "/v1/cluster/overload", OverloadRequest(stage))
